"""`python -m broker.common.disconnect HOME` answers one request on standard input."""

import sys
from pathlib import Path

import msgspec

from broker.common.disconnect import handler, messages
from broker.common.errors import MalformedMessageError
from broker.common.runtime.exit_codes import Exit
from broker.wire.json_files import decode_json


def main(argv: list[str]) -> int:
    if len(argv) != 1:
        sys.stderr.write("usage: python -m broker.common.disconnect HOME\n")
        return Exit.USAGE
    try:
        request = decode_json(sys.stdin.buffer.read(messages.MESSAGE_BYTES_MAX), messages.Request)
    except MalformedMessageError:
        sys.stderr.write("the node has sent no valid request\n")
        return Exit.FAILED
    sys.stdout.buffer.write(msgspec.json.encode(handler.handle(Path(argv[0]), request)))
    return Exit.OK


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
