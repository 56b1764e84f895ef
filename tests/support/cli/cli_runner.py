"""Helpers for running the `certmesh` command in tests."""

import json
import os
import pty
import re
import shlex
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

COMMAND = (sys.executable, "-m", "broker.cli")


@dataclass(frozen=True, slots=True)
class CommandResult:
    """The exit status and output of one command run."""

    status: int
    out: str
    err: str

    @property
    def body(self) -> dict[str, Any]:
        """Stdout, parsed as a single JSON object."""
        found = json.loads(self.out)
        assert isinstance(found, dict)
        return found


Certmesh = Callable[..., CommandResult]


def get_suggested_command(result: CommandResult) -> list[str]:
    """Return the arguments of the first `certmesh` command in the hint of a `--json` error."""
    command = re.search(r"certmesh ([^;]*?)(?:[,;] |$)", result.body["hint"])
    assert command is not None, result.body
    return shlex.split(command[1])


def run_cli_on_pseudo_terminal(words: tuple[str, ...], typed: bytes) -> tuple[int, bytes]:
    """Run the command on a pseudo-terminal. Return its exit status and terminal output."""
    ours, theirs = pty.openpty()
    try:
        with subprocess.Popen(
            [*COMMAND, *words], stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True
        ) as child:
            shown = b""
            while b":" not in shown:
                shown += os.read(ours, 4096)
            os.write(ours, typed)
            status = child.wait(timeout=20)
        os.set_blocking(ours, False)
        try:
            while more := os.read(ours, 4096):
                shown += more
        except OSError:
            pass
        return status, shown
    finally:
        os.close(ours)
        os.close(theirs)
