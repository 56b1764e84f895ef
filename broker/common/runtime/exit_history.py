"""Read from the supervisord log how each of a node's processes last exited.

The supervisord process table forgets an exit status once the process restarts, but the log keeps
it. The result is advisory, for display and restart backoff: a missing line means that the status is
unknown. The line formats come from the class `Subprocess` in
supervisor/process.py.
"""

import os
import re
from pathlib import Path

import msgspec

TAIL_BYTES = 65_536
TEXT_LENGTH_MAX = 200
_LOG_LINE_PATTERN = re.compile(
    r" (?:(?P<how>exited|stopped): (?P<ended>\S+) \((?P<words>.*?)(?:; (?:not )?expected)?\)"
    r"|spawned: '(?P<spawned>[^']+)' with pid (?P<pid>\d+))$"
)


class ProcessExit(msgspec.Struct, frozen=True):
    """How one process exited.

    Attributes:
        words: The status as logged, such as `exit status 1` or `terminated by SIGKILL`.
        was_asked: Whether supervisord stopped the process on purpose.
    """

    words: str
    was_asked: bool

    @property
    def was_killed(self) -> bool:
        """Whether the process got SIGKILL, from an operator, the watchdog or the kernel."""
        return self.words.startswith("terminated by SIGKILL")


def read_last_exit_of_each_process(log: Path) -> dict[str, ProcessExit]:
    """Return the previous exit of each process, by name, from the tail of the log.

    A process is missing if its exit was not logged, because supervisord died or the log was
    rotated.
    """
    exits: dict[str, ProcessExit] = {}
    spawn_counts: dict[str, int] = {}
    for line in reversed(_read_tail(log)):
        match = _LOG_LINE_PATTERN.search(line)
        if match is None:
            continue
        name = match["ended"] or match["spawned"]
        if match["spawned"]:
            # After two starts with no exit between them, an earlier exit is from an older run.
            spawn_counts[name] = spawn_counts.get(name, 0) + 1
        elif name not in exits and spawn_counts.get(name, 0) <= 1:
            exits[name] = ProcessExit(match["words"][:TEXT_LENGTH_MAX], match["how"] == "stopped")
    return exits


def _read_tail(log: Path) -> list[str]:
    try:
        with log.open("rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - TAIL_BYTES))
            return file.read(TAIL_BYTES).decode(errors="replace").splitlines()
    except OSError:
        return []
