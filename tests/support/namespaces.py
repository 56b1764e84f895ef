"""Skip tests that need a Linux namespace where the machine does not provide one."""

import shutil
import subprocess

import pytest


def _can_mount_in_new_namespace() -> bool:
    # Being root is not enough: this also fails in a chroot and in most containers.
    if not (shutil.which("unshare") and shutil.which("mount")):
        return False
    command = ("unshare", "--mount", "mount", "-t", "tmpfs", "none", "/mnt")
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


needs_mount_namespace = pytest.mark.skipif(
    not _can_mount_in_new_namespace(), reason="needs a mount namespace"
)
