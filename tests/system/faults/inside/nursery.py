"""A fork server that preloads the broker's code and forks one broker at a time.

`python -m tests.system.faults.inside.nursery` reads a settings file path from standard input, forks
a broker and prints its PID. When the broker exits, it prints the exit status (`-9` for SIGKILL).

A fork starts ten times faster than a new interpreter, which makes hundreds of kills practical. The
broker's disk and socket behavior is the same.
"""

import os
import sys
from pathlib import Path

from tests.system.faults.inside import failpoints


def main() -> int:
    """Fork brokers until standard input ends."""
    if failpoints.VARIABLE in os.environ:
        failpoints.install_failpoints("broker")
    from broker.__main__ import main as run_broker  # noqa: PLC0415 (import after the failpoints are installed)
    from broker.common.runtime.parent_death import die_with_parent  # noqa: PLC0415

    for line in sys.stdin:
        child = os.fork()
        if child == 0:
            die_with_parent()
            # Log next to the home, so that disk faults inside it lose no output.
            _redirect_output_to_log(Path(line.strip()).parent.with_suffix(".log"))
            os._exit(run_broker([line.strip(), "--foreground"]))
        _print_line(str(child))
        _, status = os.waitpid(child, 0)
        _print_line(str(os.waitstatus_to_exitcode(status)))
    return 0


def _redirect_output_to_log(log: Path) -> None:
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    written = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    os.dup2(written, 1)
    os.dup2(written, 2)


def _print_line(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
