"""Paste a printed setup into a shell in which one server, and systemd, are stand-ins."""

import os
import subprocess
from pathlib import Path

_SYSTEMCTL = """
cd "$(dirname "$0")"
case "$*" in
*is-active*) exec test -e running ;;
reset-failed*) exit ;;
reload\\ *) test -e running || exit ;;
esac
echo "$1" >>actions
if sh ./can-start; then touch running; else rm -f running; exit "$(cat crash-status)"; fi
"""


class StandInSystemd:
    """The server survives a reload or restart if the shell command `can_start` succeeds.

    `crash_status` is what `systemctl` exits with otherwise. It is 0 for a server that exits later.
    """

    def __init__(self, directory: Path, can_start: str = ":", crash_status: int = 1) -> None:
        self.directory = directory
        directory.mkdir(exist_ok=True)
        self.running = directory / "running"
        self.running.touch()
        (directory / "actions").write_text("")
        (directory / "can-start").write_text(can_start)
        (directory / "crash-status").write_text(str(crash_status))
        self.add_program("systemctl", _SYSTEMCTL)
        self.add_program("sudo", 'exec "$@"')
        for name in ("sleep", "a2enmod", "a2ensite"):
            self.add_program(name, ":")

    def add_program(self, name: str, script: str) -> None:
        (self.directory / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.directory / name).chmod(0o755)

    def list_actions(self) -> list[str]:
        return (self.directory / "actions").read_text().split()

    def paste(self, setup: str) -> subprocess.CompletedProcess[str]:
        """The output ends with "status N" if the user's shell has survived."""
        return subprocess.run(
            ["sh", "-c", f'{setup}echo "status $?"'],
            env={"PATH": f"{self.directory}:{os.environ['PATH']}"},
            capture_output=True,
            text=True,
            check=False,
        )
