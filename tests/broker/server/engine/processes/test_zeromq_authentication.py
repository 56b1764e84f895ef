"""Parsing and answering ZeroMQ authentication (ZAP, RFC 27) requests."""

import os
import random

import pytest

from broker.server.engine.processes.logic.remote import (
    DOMAIN,
    MalformedZAPRequestError,
    ZAPRequest,
    build_zap_malformed_request_reply,
    build_zap_reply,
    build_zap_temporary_error_reply,
    parse_zap_request,
)

KEY = bytes(range(32))
FRAMES = [b"1.0", b"7", DOMAIN, b"192.0.2.9", b"", b"CURVE", KEY]
PARSED_REQUEST = ZAPRequest(b"7", "192.0.2.9", KEY.hex())


def _replace_zap_request_frame(index: int, frame: bytes) -> list[bytes]:
    return [*FRAMES[:index], frame, *FRAMES[index + 1 :]]


def test_valid_zap_request_is_parsed() -> None:
    assert parse_zap_request(FRAMES) == PARSED_REQUEST


@pytest.mark.parametrize(
    "frames",
    [
        [],
        FRAMES[:5],
        FRAMES[:6],
        [*FRAMES, KEY],
        _replace_zap_request_frame(0, b"2.0"),
        _replace_zap_request_frame(2, b"global"),
        _replace_zap_request_frame(2, b""),
        _replace_zap_request_frame(5, b"NULL"),
        _replace_zap_request_frame(5, b"PLAIN"),
        _replace_zap_request_frame(6, KEY[:31]),
        _replace_zap_request_frame(6, KEY + b"x"),
        _replace_zap_request_frame(6, b""),
        _replace_zap_request_frame(1, b"i" * 256),
    ],
    ids=lambda frames: f"{len(frames)} frames, {sum(map(len, frames))} bytes",
)
def test_malformed_or_non_curve_zap_request_gets_status_500(frames: list[bytes]) -> None:
    with pytest.raises(MalformedZAPRequestError) as problem:
        parse_zap_request(frames)
    version, request_id, status, _, user_id, metadata = build_zap_malformed_request_reply(
        problem.value
    )
    assert (version, status, user_id, metadata) == (b"1.0", b"500", b"", b"")
    assert request_id in {b"", b"7"}


def test_granted_key_becomes_zap_user_id() -> None:
    assert build_zap_reply(PARSED_REQUEST, granted=True) == [
        b"1.0",
        b"7",
        b"200",
        b"OK",
        KEY.hex().encode(),
        b"",
    ]


def test_zap_status_is_400_for_denial_and_300_for_retry() -> None:
    denied = build_zap_reply(PARSED_REQUEST, granted=False)
    assert denied[:3] == [b"1.0", b"7", b"400"]
    assert denied[4] == b""
    assert build_zap_temporary_error_reply(PARSED_REQUEST)[2] == b"300"


def test_random_zap_frames_raise_only_malformed_error() -> None:
    rng = random.Random(5)
    for _ in range(2000):
        frames = [os.urandom(rng.randrange(40)) for _ in range(rng.randrange(9))]
        if rng.random() < 0.5:
            frames = _replace_zap_request_frame(rng.randrange(7), os.urandom(rng.randrange(40)))
        try:
            parse_zap_request(frames)
        except MalformedZAPRequestError:
            continue
