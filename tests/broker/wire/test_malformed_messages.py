"""Decoding malformed or malicious messages raises only `MeshError` subclasses."""

import contextlib

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from broker.common import errors
from broker.wire import codec
from broker.wire.events import RosterChanged
from broker.wire.hosts.roster import SignedTrustBundle
from broker.wire.ids import Service
from broker.wire.messages import RequestEnvelope
from broker.wire.processes.liveness import Goodbye, RegisterWorker
from contrib.generate.golden import REQUEST_ID, load_golden_encodings

CALL = RequestEnvelope(request_id=REQUEST_ID, ttl_ms=5000, request=Goodbye(reason="stopping"))
FUZZ_SETTINGS = settings(max_examples=300, deadline=None, suppress_health_check=list(HealthCheck))


def _frames_for_raw_request(request: object) -> list[bytes]:
    body = {"request_id": REQUEST_ID, "ttl_ms": 1, "request": request}
    return [codec.VERSION_FRAME, msgspec.msgpack.encode(body)]


@pytest.mark.parametrize("frames", [[], [b"\x01"], [b"\x01", b"", b""], [b""] * 9])
def test_wrong_number_of_frames_is_malformed(frames: list[bytes]) -> None:
    with pytest.raises(errors.MalformedMessageError):
        codec.decode_request_envelope(frames)


@pytest.mark.parametrize("version", [b"", b"\x00", b"\x01", b"\x03", b"\x02\x00", b"HTTP/1.1"])
def test_other_wire_version_raises_unsupported_version(version: bytes) -> None:
    """The hint says that both sides need the same release."""
    with pytest.raises(errors.UnsupportedVersionError) as caught:
        codec.decode_request_envelope([version, codec.encode(CALL)[1]])
    assert "release" in caught.value.hint


def test_unknown_message_kind_raises_unknown_kind_error() -> None:
    """An unknown kind is not malformed, so that a newer peer can fall back."""
    with pytest.raises(errors.UnknownKindError):
        codec.decode_request_envelope(_frames_for_raw_request({"kind": "brew-coffee"}))
    with pytest.raises(errors.UnknownKindError):
        codec.decode_event([codec.VERSION_FRAME, msgspec.msgpack.encode({"kind": "tea-time"})])
    with pytest.raises(errors.UnknownKindError):
        codec.decode_journal_record(msgspec.msgpack.encode({"kind": "coffee.brewed"}))


def test_reply_sent_as_request_raises_unknown_kind_error() -> None:
    with pytest.raises(errors.UnknownKindError):
        codec.decode_request_envelope(_frames_for_raw_request({"kind": "ack"}))


@pytest.mark.parametrize(
    "request_body",
    [
        None,
        17,
        [],
        {},
        {"kind": 1},
        {"kind": "goodbye"},
        {"kind": "goodbye", "reason": 7},
        {"kind": "goodbye", "reason": "x" * 1025},
        {"kind": "ready", "service": "root", "instance": "", "boot_id": "", "pid": 1, "wire": 1},
        {"kind": "renew-with-lease", "lease_id": 1, "csr": b"0" * 65_537},
        {"kind": "get-member", "host": ""},
        {"kind": "get-member", "host": "h" * 254},
        {"kind": "get-approval", "approval_id": "../../etc"},
        {"kind": "get-approval", "approval_id": "ab\n"},
    ],
)
def test_body_with_wrong_types_or_bounds_is_malformed(request_body: object) -> None:
    with pytest.raises(errors.MalformedMessageError):
        codec.decode_request_envelope(_frames_for_raw_request(request_body))


def test_request_id_of_wrong_length_is_malformed() -> None:
    body = {"request_id": b"short", "ttl_ms": 1, "request": {"kind": "get-node"}}
    with pytest.raises(errors.MalformedMessageError):
        codec.decode_request_envelope([codec.VERSION_FRAME, msgspec.msgpack.encode(body)])


def test_oversized_frame_is_rejected_before_decoding() -> None:
    valid = _frames_for_raw_request(
        {"kind": "goodbye", "reason": "x", "padding": b"\0" * codec.MESSAGE_BYTES_MAX}
    )
    with pytest.raises(errors.OversizedMessageError):
        codec.decode_request_envelope(valid)
    with pytest.raises(errors.OversizedMessageError):
        codec.decode_reply_envelope(valid)
    with pytest.raises(errors.OversizedMessageError):
        codec.decode_event(valid)
    with pytest.raises(errors.OversizedMessageError):
        codec.decode_untagged_struct(valid[1], SignedTrustBundle)
    assert codec.extract_request_id(valid) is None


def test_frame_of_exactly_maximum_size_is_decoded() -> None:
    empty = len(
        _frames_for_raw_request({"kind": "goodbye", "reason": "x", "padding": b"\0" * 70_000})[1]
    )
    padding = b"\0" * (70_000 + codec.MESSAGE_BYTES_MAX - empty)
    frames = _frames_for_raw_request({"kind": "goodbye", "reason": "x", "padding": padding})
    assert len(frames[1]) == codec.MESSAGE_BYTES_MAX
    assert codec.decode_request_envelope(frames).request == Goodbye(reason="x")


def test_deeply_nested_body_is_malformed() -> None:
    """Reaching the decoder's recursion limit must not crash the process."""
    for opener in (b"\x91", b"\x81\xa4kind"):
        bomb = opener * (codec.MESSAGE_BYTES_MAX // len(opener))
        with pytest.raises(errors.MalformedMessageError):
            codec.decode_request_envelope([codec.VERSION_FRAME, bomb])
        with pytest.raises(errors.MalformedMessageError):
            codec.decode_journal_record(bomb)
        assert codec.extract_request_id([codec.VERSION_FRAME, bomb]) is None


def test_deep_nesting_in_unknown_field_is_malformed() -> None:
    head = msgspec.msgpack.encode({"kind": "roster-moved", "extra": None})
    bomb = head[:-1] + b"\x91" * 100_000
    with pytest.raises(errors.MalformedMessageError):
        codec.decode_event([codec.VERSION_FRAME, bomb])


def test_invalid_utf8_is_malformed() -> None:
    body = codec.encode(CALL)[1].replace(b"stopping", b"stop\xff\xfe\xfd\xfc")
    with pytest.raises(errors.MalformedMessageError):
        codec.decode_request_envelope([codec.VERSION_FRAME, body])


def test_request_id_can_be_read_from_a_request_of_unknown_kind() -> None:
    """The broker needs the request ID to send an error before the caller times out."""
    assert codec.extract_request_id(_frames_for_raw_request({"kind": "brew-coffee"})) == REQUEST_ID
    assert codec.extract_request_id([b"\x01"]) is None
    assert codec.extract_request_id([b"\x01", b"\xc1"]) is None


@pytest.mark.long
@FUZZ_SETTINGS
@given(frames=st.lists(st.binary(max_size=200), max_size=4))
def test_random_frames_raise_only_mesh_errors(frames: list[bytes]) -> None:
    for decode in (codec.decode_request_envelope, codec.decode_reply_envelope, codec.decode_event):
        with contextlib.suppress(errors.MeshError):
            decode(frames)
    codec.extract_request_id(frames)


@pytest.mark.long
@FUZZ_SETTINGS
@given(body=st.binary(max_size=400))
def test_random_bodies_raise_only_mesh_errors(body: bytes) -> None:
    for decode in (codec.decode_request_envelope, codec.decode_reply_envelope, codec.decode_event):
        with contextlib.suppress(errors.MeshError):
            decode([codec.VERSION_FRAME, body])
    with contextlib.suppress(errors.MeshError):
        codec.decode_journal_record(body)
    with contextlib.suppress(errors.MeshError):
        codec.decode_untagged_struct(body, SignedTrustBundle)


@pytest.mark.long
@FUZZ_SETTINGS
@given(
    name=st.sampled_from(sorted(load_golden_encodings())),
    place=st.integers(0, 10_000),
    flip=st.integers(1, 255),
    cut=st.integers(0, 50),
)
def test_corrupted_golden_messages_raise_only_mesh_errors(
    name: str, place: int, flip: int, cut: int
) -> None:
    """Nearly valid bytes reach deeper into the decoder than random ones."""
    body = bytearray(load_golden_encodings()[name])
    body[place % len(body)] ^= flip
    damaged = bytes(body[: len(body) - cut])
    for decode in (codec.decode_request_envelope, codec.decode_reply_envelope, codec.decode_event):
        with contextlib.suppress(errors.MeshError):
            decode([codec.VERSION_FRAME, damaged])
    with contextlib.suppress(errors.MeshError):
        codec.decode_journal_record(damaged)
    codec.extract_request_id([codec.VERSION_FRAME, damaged])


def test_call_and_event_decoders_reject_each_others_frames() -> None:
    ready = RegisterWorker(
        service=Service.RENEWAL, instance="renewal-1", boot_id="b", pid=1, wire=1
    )
    with pytest.raises(errors.MeshError):
        codec.decode_event(codec.encode(RequestEnvelope(REQUEST_ID, 1, ready)))
    with pytest.raises(errors.MeshError):
        codec.decode_request_envelope(codec.encode(RosterChanged(term=1, sequence=1)))
