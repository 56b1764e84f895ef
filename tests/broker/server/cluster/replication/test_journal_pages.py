"""Packing and unpacking journal pages: invalid input raises one error type, in bounded memory."""

import tracemalloc
import zlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.common.errors import MalformedMessageError, MeshError, OversizedMessageError
from broker.common.units import UnixSeconds
from broker.server.cluster.replication.logic.pages import (
    PACKED_BYTES_MAX,
    UNPACKED_BYTES_MAX,
    compress_journal_page,
    decompress_journal_page,
    pack_unreplicated_entries,
    unpack_unreplicated_entries,
)
from broker.wire import codec
from broker.wire.cluster import replication as replica
from broker.wire.cluster.replication import (
    JournalPage,
    JournalPosition,
    ReplicatedJournalEntry,
    UnreplicatedEntryBatch,
    UnreplicatedJournalEntry,
)
from broker.wire.cluster.signed_statements import SignedJournalHead
from broker.wire.messages import ReplyEnvelope

HASH = "5a" * 32
HEAD = SignedJournalHead(b"head", b"signature")


def _make_journal_entry(payload: bytes = b"payload") -> ReplicatedJournalEntry:
    return ReplicatedJournalEntry(
        3, UnixSeconds(1_700_000_000), "atlas", "ab", "ann", "ca.locked", payload
    )


def _make_journal_page(*payloads: bytes, after: str = HASH) -> JournalPage:
    return JournalPage(
        JournalPosition(7, after), tuple(map(_make_journal_entry, payloads)), HEAD, 12
    )


def _make_unreplicated_entries_page(row_hash: str = HASH) -> UnreplicatedEntryBatch:
    return UnreplicatedEntryBatch((UnreplicatedJournalEntry(9, row_hash, _make_journal_entry()),))


def _encode_journal_reply(packed: bytes) -> list[bytes]:
    return codec.encode(ReplyEnvelope(bytes(16), replica.JournalPageReply(packed)))


def _encode_and_compress_page_body(body: object) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(body))


@given(st.lists(st.binary(max_size=300), max_size=8))
def test_page_round_trips_through_pack_and_unpack(payloads: list[bytes]) -> None:
    page = _make_journal_page(*payloads)
    assert decompress_journal_page(compress_journal_page(page)) == page
    assert (
        unpack_unreplicated_entries(pack_unreplicated_entries(_make_unreplicated_entries_page()))
        == _make_unreplicated_entries_page()
    )


@given(st.binary(max_size=400))
def test_random_bytes_raise_malformed_message_error(noise: bytes) -> None:
    for packed in (noise, zlib.compress(noise)):
        for unpack in (decompress_journal_page, unpack_unreplicated_entries):
            with pytest.raises(MalformedMessageError):
                unpack(packed)


@given(st.data())
def test_corrupted_page_is_rejected_or_decodes_unchanged(data: st.DataObject) -> None:
    page = _make_journal_page(b"one", b"two")
    packed = bytearray(compress_journal_page(page))
    packed[data.draw(st.integers(0, len(packed) - 1))] ^= data.draw(st.integers(1, 255))
    try:
        assert decompress_journal_page(bytes(packed)) == page
    except MalformedMessageError:
        return


@pytest.mark.parametrize("cut", [1, 4, 20, 60])
def test_truncated_page_is_rejected(cut: int) -> None:
    with pytest.raises(MalformedMessageError, match="truncated"):
        decompress_journal_page(compress_journal_page(_make_journal_page(b"one"))[:-cut])


def test_page_with_trailing_data_is_rejected() -> None:
    with pytest.raises(MalformedMessageError, match="trailing data"):
        decompress_journal_page(compress_journal_page(_make_journal_page(b"one")) + b"x")


@pytest.mark.long
def test_decompression_bomb_is_rejected_in_bounded_memory() -> None:
    squeeze = zlib.compressobj(9)
    bomb = b"".join(squeeze.compress(bytes(1 << 20)) for _ in range(100)) + squeeze.flush()
    assert len(bomb) < PACKED_BYTES_MAX
    tracemalloc.start()
    with pytest.raises(MalformedMessageError, match="when decompressed"):
        decompress_journal_page(bomb)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 4 * UNPACKED_BYTES_MAX


def test_oversized_page_is_rejected_before_decompression() -> None:
    with pytest.raises(MalformedMessageError, match="compressed bytes exceed the limit"):
        decompress_journal_page(bytes(PACKED_BYTES_MAX + 1))


@pytest.mark.parametrize("text", ["", "5a", "5a" * 31, "5a" * 33, "5" * 63])
def test_page_with_wrong_hash_length_is_rejected(text: str) -> None:
    with pytest.raises(MalformedMessageError):
        decompress_journal_page(compress_journal_page(_make_journal_page(b"one", after=text)))
    with pytest.raises(MalformedMessageError):
        unpack_unreplicated_entries(
            pack_unreplicated_entries(_make_unreplicated_entries_page(text))
        )


@pytest.mark.parametrize("body", [[], {}, 7, {"after": {"sequence": -1, "hash": HASH}}])
def test_valid_msgpack_of_wrong_type_is_rejected(body: object) -> None:
    with pytest.raises(MalformedMessageError):
        decompress_journal_page(_encode_and_compress_page_body(body))
    with pytest.raises(MalformedMessageError):
        decompress_journal_page(pack_unreplicated_entries(_make_unreplicated_entries_page()))


def test_pack_page_rejects_page_too_large_to_unpack() -> None:
    with pytest.raises(OversizedMessageError):
        compress_journal_page(_make_journal_page(bytes(UNPACKED_BYTES_MAX)))


def test_largest_incompressible_page_fits_in_one_message() -> None:
    digest = zlib.crc32(b"")
    noise = bytearray()
    while len(noise) < replica.PAGE_BYTES_MAX:
        digest = zlib.crc32(digest.to_bytes(4)) ^ len(noise) * 2_654_435_761 & 0xFFFFFFFF
        noise += digest.to_bytes(4)
    packed = compress_journal_page(_make_journal_page(bytes(noise)))
    assert codec.encode(
        codec.decode_reply_envelope(_encode_journal_reply(packed))
    ) == _encode_journal_reply(packed)
    assert decompress_journal_page(packed).lines[0].payload == bytes(noise)


@pytest.mark.parametrize("beyond", [0, 1])
def test_compressed_page_size_limit_equals_the_message_field_limit(beyond: int) -> None:
    try:
        codec.decode_reply_envelope(_encode_journal_reply(bytes(PACKED_BYTES_MAX + beyond)))
    except MeshError:
        assert beyond
    else:
        assert not beyond
