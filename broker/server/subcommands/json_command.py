"""The protocol of one-shot subcommands: one line of JSON on stdout, a result or an error."""

import sys
from collections.abc import Callable

import msgspec

from broker.common.errors import MeshError, MeshExistsError
from broker.common.runtime.exit_codes import Exit


def run_json_command(command: Callable[[], object]) -> int:
    """Print the result of `command`, or the `MeshError` that it raises. Return the exit status."""
    try:
        reply = command()
        status = Exit.OK
    except MeshError as error:
        reply = error.to_dict()
        status = Exit.CONFLICT if isinstance(error, MeshExistsError) else Exit.FAILED
    sys.stdout.write(msgspec.json.encode(reply).decode() + "\n")
    return status
