"""The root unit that inspects a host's sites: `python -m broker.common.proxy HOME`.

It reads nothing from the node, and writes an `Inspection` as JSON to standard output.
"""

import sys
from contextlib import suppress
from pathlib import Path

import msgspec

from broker.common.host import nginx_logs
from broker.common.proxy import inspection, process
from broker.common.runtime.exit_codes import Exit


def main(argv: list[str]) -> int:
    if len(argv) != 1:
        sys.stderr.write("usage: python -m broker.common.proxy HOME\n")
        return Exit.USAGE
    if pid := process.read_main_pid("nginx"):
        with suppress(OSError):  # nginx's sites are then not inspected
            nginx_logs.hide(pid)
    if (result := inspection.inspect_host(Path(argv[0]))) is not None:
        sys.stdout.buffer.write(msgspec.json.encode(result))
    return Exit.OK


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
