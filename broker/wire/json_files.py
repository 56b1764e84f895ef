"""Decode JSON from this node's files and subprocesses, with a single error type.

This is separate from `codec` so that a command that reads one file need not import every message.
"""

from collections.abc import Sequence

import msgspec

from broker.common.errors import MalformedMessageError


def decode_json[S: msgspec.Struct | Sequence[msgspec.Struct]](raw: bytes, kind: type[S]) -> S:
    """Decode JSON into a struct, or a sequence of them.

    Raises:
        MalformedMessageError: The input is invalid. This includes bad UTF-8 and excessive nesting,
            for which msgspec raises other exceptions.
    """
    try:
        return msgspec.json.decode(raw, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, ValueError) as error:
        raise MalformedMessageError(f"invalid {kind.__name__} JSON: {error}") from None
