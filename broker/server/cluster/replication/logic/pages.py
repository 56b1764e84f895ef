"""Compress and decompress pages of journal entries, both replicated and unreplicated.

A page is untrusted until its signed head is verified, so decompression is bounded and every
decoding failure raises `MalformedMessageError`.
"""

import zlib

from broker.common.errors import MalformedMessageError, MeshError, OversizedMessageError
from broker.wire.base import Body
from broker.wire.cluster.replication import PAGE_BYTES_MAX, JournalPage, UnreplicatedEntryBatch
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct

UNPACKED_BYTES_MAX = 2 * PAGE_BYTES_MAX
"""Allows for framing, and for a single row that exceeds `PAGE_BYTES_MAX`."""

PACKED_BYTES_MAX = 786_432
"""The size limit of the `PageBytes` message field."""

HASH_HEX_LENGTH = 64

_LEVEL = 1
"""The fastest level, because pages are compressed on the event loop."""


def compress_journal_page(page: JournalPage) -> bytes:
    """Encode and compress a journal page, or raise `OversizedMessageError`."""
    return _encode_and_compress(page)


def decompress_journal_page(packed: bytes) -> JournalPage:
    """Decompress and decode a journal page, or raise `MalformedMessageError`."""
    page = _decompress_and_decode(packed, JournalPage)
    _check_row_hash_length(page.after.hash)
    return page


def pack_unreplicated_entries(page: UnreplicatedEntryBatch) -> bytes:
    """Encode and compress a page of unreplicated entries, or raise `OversizedMessageError`."""
    return _encode_and_compress(page)


def unpack_unreplicated_entries(packed: bytes) -> UnreplicatedEntryBatch:
    """Decompress and decode a page of unreplicated entries, or raise `MalformedMessageError`."""
    page = _decompress_and_decode(packed, UnreplicatedEntryBatch)
    for orphan in page.lines:
        _check_row_hash_length(orphan.hash)
    return page


def _encode_and_compress(page: Body) -> bytes:
    plain = encode_untagged_struct(page)
    packed = zlib.compress(plain, _LEVEL)
    if len(plain) > UNPACKED_BYTES_MAX or len(packed) > PACKED_BYTES_MAX:
        raise OversizedMessageError(
            f"the page is too large: {len(plain)} bytes, {len(packed)} compressed"
        )
    return packed


def _decompress_and_decode[Page: Body](packed: bytes, kind: type[Page]) -> Page:
    plain = _decompress_with_size_limit(packed)
    try:
        return decode_untagged_struct(plain, kind)
    except MeshError as error:
        raise MalformedMessageError(f"invalid page: {error.detail}") from None


def _decompress_with_size_limit(packed: bytes) -> bytes:
    if len(packed) > PACKED_BYTES_MAX:
        raise MalformedMessageError(
            f"invalid page: {len(packed)} compressed bytes exceed the limit"
        )
    stream = zlib.decompressobj()
    try:
        plain = stream.decompress(packed, UNPACKED_BYTES_MAX + 1)
    except zlib.error:
        raise MalformedMessageError("invalid page: decompression failed") from None
    if len(plain) > UNPACKED_BYTES_MAX:
        raise MalformedMessageError(
            f"invalid page: it exceeds {UNPACKED_BYTES_MAX} bytes when decompressed"
        )
    if not stream.eof or stream.unused_data:
        raise MalformedMessageError("invalid page: it is truncated or has trailing data")
    return plain


def _check_row_hash_length(text: str) -> None:
    if len(text) != HASH_HEX_LENGTH:
        raise MalformedMessageError("invalid page: a row hash has the wrong length")
