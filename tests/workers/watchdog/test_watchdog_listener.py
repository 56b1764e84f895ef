"""Tests for the watchdog's implementation of supervisord's event listener protocol."""

import os

import pytest
from hypothesis import given
from hypothesis import strategies as st

from workers.watchdog.supervisord_event_listener import (
    DONE,
    HEADER_BYTES_MAX,
    READY,
    EventListener,
    EventParser,
    ProtocolError,
    SupervisorEvent,
)

PAYLOAD = b"processname:console groupname:console from_state:STARTING pid:42"
EVENT = (
    b"ver:3.0 server:supervisor serial:21 pool:watchdog poolserial:10 "
    b"eventname:PROCESS_STATE_RUNNING len:%d\n%s" % (len(PAYLOAD), PAYLOAD)
)
PARSED_EVENT = SupervisorEvent(
    "PROCESS_STATE_RUNNING",
    {
        "processname": "console",
        "groupname": "console",
        "from_state": "STARTING",
        "pid": "42",
    },
)


@given(st.lists(st.integers(min_value=1, max_value=60), min_size=1, max_size=20))
def test_event_parser_reassembles_events_split_at_any_offset(cuts: list[int]) -> None:
    stream = EVENT * 3
    parser, found, start = EventParser(), [], 0
    for size in [*cuts, len(stream)]:
        found += parser.feed_bytes_and_parse_events(stream[start : start + size])
        start += size
    assert found == [PARSED_EVENT] * 3


def test_event_parser_accepts_an_empty_payload() -> None:
    assert EventParser().feed_bytes_and_parse_events(
        b"eventname:SUPERVISOR_STATE_CHANGE_RUNNING len:0\n"
    ) == [SupervisorEvent("SUPERVISOR_STATE_CHANGE_RUNNING", {})]


@pytest.mark.parametrize(
    "garbage",
    [
        b"hello\n",
        b"eventname:X\n",
        b"len:0\n",
        b"eventname:X len:-1\n",
        b"eventname:X len:999999999\n",
        b"eventname:X len:\xc2\xb2\n",
        b"x" * (HEADER_BYTES_MAX + 1),
    ],
)
def test_event_parser_raises_protocol_error_on_a_malformed_header(garbage: bytes) -> None:
    with pytest.raises(ProtocolError):
        EventParser().feed_bytes_and_parse_events(garbage)


def test_listener_acknowledges_each_event_once_and_raises_on_eof() -> None:
    source, feeder = os.pipe()
    reader, sink = os.pipe()
    listener = EventListener(source, sink)
    try:
        listener.send_ready()
        os.write(feeder, EVENT + EVENT + EVENT[:10])
        assert listener.read_events() == (PARSED_EVENT, PARSED_EVENT)
        os.write(feeder, EVENT[10:40])
        assert listener.read_events() == ()
        assert os.read(reader, 1000) == READY + (DONE + READY) * 2
        os.close(feeder)
        with pytest.raises(ProtocolError, match="closed"):
            listener.read_events()
    finally:
        for descriptor in (source, reader, sink):
            os.close(descriptor)
