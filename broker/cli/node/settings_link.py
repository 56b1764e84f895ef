"""Detect a settings file that links into a directory which systemd hides from the running node."""

import os
import shlex
from pathlib import Path

from broker.cli.node.supervisor import Supervisor
from broker.common.errors import SettingsError

_HIDING_SOURCES = ("/systemd/inaccessible/", "/systemd-private-")
"""What systemd mounts over a directory for ProtectHome and for PrivateTmp."""


def check_visible_to_node(link: Path, supervisor: Supervisor) -> None:
    """Raise `SettingsError` if a program that restarts could not follow `link`."""
    if not os.path.islink(link) or (pid := supervisor.pid()) is None:  # noqa: PTH114 (never raises)
        return
    target = Path(os.path.realpath(link))
    sources = [source for point, source in _read_mounts(pid) if target.is_relative_to(point)]
    if sources and any(part in sources[-1] for part in _HIDING_SOURCES):
        copy = ("sudo", "cp", "-p", "--remove-destination", str(target), str(link))
        raise SettingsError(
            f"{link} links to {target}, which the systemd unit's sandbox hides from the node",
            hint=f"replace the link with the file: {shlex.join(copy)}",
        )


def _read_mounts(pid: int) -> list[tuple[str, str]]:
    """Return each mount point that a process sees and its source directory, innermost last."""
    try:
        text = os.fsdecode(Path(f"/proc/{pid}/mountinfo").read_bytes())
    except OSError:
        return []
    mounts = [(fields[4], fields[3]) for fields in map(str.split, text.splitlines())]
    return sorted(mounts, key=lambda mount: len(mount[0]))
