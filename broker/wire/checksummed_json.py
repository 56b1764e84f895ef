"""JSON files with an embedded checksum, to detect corruption.

A flipped bit in a name or a pin would otherwise still parse. CRC-32 detects any burst error of up
to 32 bits and does not need OpenSSL. The checksum covers all fields, including those of a newer
release. A file without a checksum, from an older release, is accepted. This does not protect
against tampering: anyone who can write the file can also update the checksum.
"""

import zlib
from typing import Any

import msgspec

from broker.common.errors import MalformedMessageError

CHECKSUM = "checksum"


def encode_with_checksum(body: msgspec.Struct) -> bytes:
    """Encode `body` as indented JSON with a checksum field."""
    fields: dict[str, Any] = msgspec.to_builtins(body)
    return msgspec.json.format(
        msgspec.json.encode({**fields, CHECKSUM: _compute_crc32_of_fields(fields)})
    )


def verify_checksum(raw: bytes) -> None:
    """Verify the checksum of a JSON object, if it has one.

    Raises:
        MalformedMessageError: The checksum does not match, or the input is not a JSON object.
    """
    try:
        fields = msgspec.json.decode(raw, type=dict[str, Any])
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError, ValueError:
        raise MalformedMessageError("not a JSON object") from None
    stored = fields.pop(CHECKSUM, None)
    if stored is not None and stored != _compute_crc32_of_fields(fields):
        raise MalformedMessageError("checksum mismatch: the file was modified or is corrupt")


def _compute_crc32_of_fields(fields: dict[str, Any]) -> str:
    return f"{zlib.crc32(msgspec.json.encode(fields, order='sorted')):08x}"
