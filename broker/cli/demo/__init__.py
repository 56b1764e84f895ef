"""`certmesh demo`: run three real nodes on this host and verify the claims in the README.

The demo treats the mesh as a black box. It runs the `certmesh` command and opens TLS connections as
a user would, and imports no decision logic. It stops everything it starts and uses only its own
directory and the loopback addresses 127.0.0.1 to 127.0.0.3.
"""

from collections.abc import Sequence


def main(argv: Sequence[str]) -> int:
    """Run the demo with `argv` (excluding the program name) and return its exit status."""
    from broker.cli.demo.command import run_demo  # noqa: PLC0415 (keeps other commands fast)

    return run_demo(argv)
