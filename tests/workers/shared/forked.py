"""A test program that prints its arguments, environment and signal handlers as JSON."""

import asyncio
import atexit
import json
import os
import signal
import sys
import threading
from pathlib import Path


def main() -> None:
    """Print the process state, then exit in the way that the first argument selects."""
    how = sys.argv[1]
    write_line(
        json.dumps(
            {
                "argv": sys.argv[1:],
                "name": __name__,
                "line": Path("/proc/self/cmdline").read_text(encoding="utf-8").rstrip("\0"),
                "environ": dict(os.environ),
                "handled": [n.name for n in signal.Signals if callable(signal.getsignal(n))],
                "loop": asyncio.run(_asyncio_smoke_test()),
                "input": sys.stdin.readline(),
            }
        )
    )
    threading.Thread(target=write_line, args=("the thread is done",)).start()
    atexit.register(write_line, "the last word")
    if how == "crash":
        raise RuntimeError("as asked")
    sys.exit({"words": "why", "none": None}.get(how, int(how) if how.isdecimal() else 0))


def write_line(text: str) -> None:
    """Write a line to stdout."""
    sys.stdout.write(f"{text}\n")


async def _asyncio_smoke_test() -> int:
    return 42


if __name__ == "__main__":
    main()
