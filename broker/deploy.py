"""The root helper: `python -m broker.deploy DESCRIPTIONS`, connected by stdin and stdout."""

import contextlib
import sys
from pathlib import Path

from broker.common.deploy import helper
from broker.common.runtime.exit_codes import Exit


def main(argv: list[str]) -> int:
    """Serve one connection."""
    if len(argv) != 1:
        sys.stderr.write("usage: python -m broker.deploy DESCRIPTIONS\n")
        return Exit.USAGE
    # A node that stops does not wait for the reply. Python would flush `sys.stdout` again at exit.
    with (
        contextlib.suppress(BrokenPipeError),
        open(sys.stdout.fileno(), "wb", closefd=False) as sink,
    ):
        helper.serve(Path(argv[0]), sys.stdin.buffer, sink)
    return Exit.OK


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
