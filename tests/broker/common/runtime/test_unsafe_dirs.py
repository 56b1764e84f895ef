"""Directories and symlinks pre-created by another local user are never used or followed."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.common.errors import SettingsError
from broker.common.runtime.files import ensure_private_directory, write_atomic
from broker.common.runtime.logfile import LogFile
from broker.common.runtime.unsafe_dirs import reject_path_other_users_could_create
from broker.wire.reasons import Reason
from tests.support.errors import has_reason

NOBODY = 65_534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")


@pytest.fixture
def world_writable_dir() -> Iterator[Path]:
    """A world-writable sticky directory, like /tmp."""
    path = Path(tempfile.mkdtemp(prefix="cm-square-", dir="/tmp"))
    path.chmod(0o1777)
    yield path
    shutil.rmtree(path)


def run_as_nobody(code: str) -> subprocess.CompletedProcess[str]:
    """Run Python code as the user `nobody`, switching after the interpreter has started."""
    program = (
        "import os; from pathlib import Path\n"
        "os.setgroups([]); os.setgid(65534); os.setuid(65534)\n" + code
    )
    return subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=False, cwd="/"
    )


@needs_root
def test_directory_precreated_by_another_user_is_rejected(world_writable_dir: Path) -> None:
    """A directory's owner could put sockets and keys into it, whatever its mode."""
    path = world_writable_dir / "run"
    assert run_as_nobody(f"Path({str(path)!r}).mkdir()").returncode == 0
    with pytest.raises(SettingsError, check=has_reason(Reason.FILE_UNSAFE_DIRECTORY, path, NOBODY)):
        ensure_private_directory(path)
    with pytest.raises(SettingsError, match=str(path)):
        ensure_private_directory(path / "deeper")
    assert path.stat().st_mode & 0o777 != 0o700
    assert list(path.iterdir()) == []


@needs_root
def test_symlink_precreated_by_another_user_is_not_followed(
    world_writable_dir: Path, home: Path
) -> None:
    """A symlink's owner can change its target at any time."""
    victim = home / "victim"
    victim.mkdir(mode=0o755)
    assert (
        run_as_nobody(
            f"Path({str(world_writable_dir)!r}, 'run').symlink_to({str(victim)!r})"
        ).returncode
        == 0
    )
    for path in (world_writable_dir / "run", world_writable_dir / "run" / "deeper"):
        with pytest.raises(
            SettingsError, check=has_reason(Reason.FILE_UNSAFE_DIRECTORY, "link", NOBODY)
        ):
            ensure_private_directory(path)
    assert victim.stat().st_mode & 0o777 == 0o755
    assert list(victim.iterdir()) == []


def test_own_directories_and_symlinks_in_world_writable_directory_are_accepted(
    world_writable_dir: Path, home: Path
) -> None:
    (world_writable_dir / "link").symlink_to(home)
    ensure_private_directory(world_writable_dir / "run")
    reject_path_other_users_could_create(world_writable_dir / "link" / "deeper")
    reject_path_other_users_could_create(world_writable_dir / "not" / "there")


@pytest.mark.long
@needs_root
def test_init_rejects_run_dir_precreated_by_another_user(
    world_writable_dir: Path, home: Path
) -> None:
    """The error names the path and its owner, and nothing is written there."""
    run_as_nobody(f"Path({str(world_writable_dir)!r}, 'run').mkdir()")
    command = [sys.executable, "-m", "broker.cli", "--home", str(home), "--no-input"]
    options = ["init", "x", "--setting", f'node.run_dir="{world_writable_dir}/run"']
    done = subprocess.run([*command, *options], capture_output=True, text=True, check=False)
    assert done.returncode == 78
    assert f"{world_writable_dir}/run is a directory owned by uid {NOBODY}" in done.stderr
    assert list((world_writable_dir / "run").iterdir()) == []


@needs_root
def test_other_user_cannot_read_files_in_node_home(home: Path) -> None:
    """The directory's mode protects the files regardless of their own modes."""
    ensure_private_directory(home)
    secret = home / "secret"
    write_atomic(secret, b"key")
    secret.chmod(0o644)
    tried = run_as_nobody(f"print(Path({str(secret)!r}).read_text())")
    assert tried.returncode != 0
    assert "PermissionError" in tried.stderr


def test_log_file_is_not_opened_through_symlink(home: Path) -> None:
    """Write access to the log directory must not allow appending to other files."""
    victim = home / "victim"
    victim.write_text("mine")
    (home / "watchdog.log").symlink_to(victim)
    with pytest.raises(OSError, match="symbolic link"):
        LogFile(home / "watchdog.log")
    assert victim.read_text() == "mine"
