"""Error codes map one-to-one to exception classes and survive encoding."""

import pytest

from broker.common import errors
from broker.wire.base import ErrorReply
from broker.wire.codec import convert_error_to_reply, decode_reply_envelope, encode
from broker.wire.command_spans import pack
from broker.wire.messages import ReplyEnvelope
from contrib.generate.golden import REQUEST_ID


def list_wire_error_classes() -> list[type[errors.MeshError]]:
    """Return the error classes that can be sent over the wire, without local subclasses."""
    subclasses = errors.MeshError.__subclasses__()
    return [cls for cls in subclasses if cls.__module__ == errors.__name__]


def test_every_error_code_has_exactly_one_class() -> None:
    assert sorted(cls.code for cls in list_wire_error_classes()) == sorted(errors.ErrorCode)
    assert set(errors.map_error_codes_to_classes()) == set(errors.ErrorCode)


def test_no_wire_error_class_subclasses_another() -> None:
    """An `except` clause for one error code must not also catch another."""
    below = [kind for cls in list_wire_error_classes() for kind in cls.__subclasses__()]
    assert [kind for kind in below if kind.__module__ == errors.__name__] == []


@pytest.mark.parametrize("code", list(errors.ErrorCode))
def test_every_error_survives_encoding_as_an_error_reply(code: errors.ErrorCode) -> None:
    error = errors.map_error_codes_to_classes()[code]("why", hint="do", retry_after_ms=5)
    fault = convert_error_to_reply(error)
    arrived = decode_reply_envelope(encode(ReplyEnvelope(REQUEST_ID, fault))).reply
    assert arrived == ErrorReply(code=code.value, retry_after_ms=5, **pack(detail="why", hint="do"))


def test_very_long_error_is_truncated_so_that_its_reply_can_be_decoded() -> None:
    fault = convert_error_to_reply(errors.InternalError("x" * 5000, hint="y" * 5000))
    assert decode_reply_envelope(encode(ReplyEnvelope(REQUEST_ID, fault))).reply == fault


def test_only_transient_errors_are_retryable() -> None:
    assert {cls.code for cls in list_wire_error_classes() if cls.retryable} == {
        "unregistered",
        "unavailable",
        "busy",
        "clock_skew",
        "storage",
        "timeout",
        "throttled",
        "renewal_in_progress",
        "peer_unreachable",
        "approval_pending",
    }
