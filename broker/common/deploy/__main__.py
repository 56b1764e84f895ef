"""The root helper: `python -m broker.deploy DESCRIPTIONS`, connected by stdin and stdout."""

import sys
from pathlib import Path

from broker.common.deploy import helper
from broker.common.runtime.exit_codes import Exit


def main(argv: list[str]) -> int:
    """Serve one request."""
    if len(argv) != 1:
        sys.stderr.write("usage: python -m broker.deploy DESCRIPTIONS\n")
        return Exit.USAGE
    helper.serve(Path(argv[0]), sys.stdin.buffer, sys.stdout.buffer)
    return Exit.OK


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
