"""The console's server-sent event stream: ordering, resumption and limits."""

import http.client
import json
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest
import requests

from tests.support.pages.dashboard_test_server import RunningDashboard, run_test_dashboard_server
from tests.support.polling import PATIENCE_S, eventually
from workers.console.journal_event_stream import READERS_MAX

Open = Callable[..., "EventStreamClient"]


class EventStreamClient:
    """A client for the server-sent event stream."""

    def __init__(self, address: str, headers: dict[str, str]) -> None:
        self._wire = http.client.HTTPConnection(address, timeout=15)
        self._wire.request("GET", "/v1/events", headers=headers)
        self.answer = self._wire.getresponse()

    def begin(self) -> EventStreamClient:
        """Read the first line, which confirms that the server has registered this client."""
        assert self.answer.readline() == b"retry: 2000\n"
        return self

    def rows(self, count: int) -> list[dict[str, Any]]:
        """Read the next `count` events and check that each ID equals the row's sequence number."""
        found: list[dict[str, Any]] = []
        name = b""
        while len(found) < count:
            line = self.answer.readline()
            assert line, f"the stream ended after {found}"
            if line.startswith(b"data: "):
                found.append(json.loads(line.removeprefix(b"data: ")))
                assert name == b"id: %d\n" % found[-1]["sequence"]
            name = line
        return found

    def close(self) -> None:
        self.answer.close()
        self._wire.close()


@pytest.fixture(scope="module")
def live_dashboard() -> Iterator[RunningDashboard]:
    """A console shared by all tests in this module."""
    with run_test_dashboard_server() as live:
        yield live


@pytest.fixture(scope="module")
def session_cookie(live_dashboard: RunningDashboard) -> str:
    """The session cookie of a read-only user."""
    return (
        requests.get(live_dashboard.create_login_link("read"), timeout=PATIENCE_S)
        .headers["Set-Cookie"]
        .partition(";")[0]
    )


@pytest.fixture
def open_event_stream(live_dashboard: RunningDashboard, session_cookie: str) -> Iterator[Open]:
    """A factory that opens event streams and closes them after the test."""
    with ExitStack() as stack:

        def open_stream_with_headers(**headers: str) -> EventStreamClient:
            named = {name.replace("_", "-"): value for name, value in headers.items()}
            made = EventStreamClient(
                live_dashboard.console.dashboard.address, {"Cookie": session_cookie, **named}
            )
            return stack.enter_context(closing(made))

        yield open_stream_with_headers


def test_new_audit_events_are_streamed_in_order(
    live_dashboard: RunningDashboard, open_event_stream: Open
) -> None:
    reader = open_event_stream().begin()
    live_dashboard.record_and_publish_event("ca.locked", "ann")
    live_dashboard.record_and_publish_event("ca.unlocked", "ann")
    assert [row["event"] for row in reader.rows(2)] == ["ca.locked", "ca.unlocked"]


def test_last_event_id_resumes_stream_without_gaps(
    live_dashboard: RunningDashboard, open_event_stream: Open
) -> None:
    seen = live_dashboard.mesh.rows[-4].sequence
    rows = open_event_stream(Last_Event_ID=str(seen)).rows(3)
    assert [row["sequence"] for row in rows] == [seen + 1, seen + 2, seen + 3]


@pytest.mark.long
def test_stream_survives_broker_restart(
    live_dashboard: RunningDashboard, open_event_stream: Open
) -> None:
    """A browser stops reconnecting for good after one error response."""
    reader = open_event_stream().begin()
    live_dashboard.broker.restart()
    live_dashboard.record_and_publish_event("ca.locked", "ann")
    assert reader.rows(1)[0]["event"] == "ca.locked"


def test_readers_beyond_limit_get_http_429(
    open_event_stream: Open, live_dashboard: RunningDashboard
) -> None:
    # The streams of earlier tests count until the server notices that they are closed.
    eventually(lambda: live_dashboard.console.dashboard.connection_count == 0)
    readers = [open_event_stream().begin() for _ in range(READERS_MAX)]
    response = open_event_stream().answer
    assert (response.status, response.headers["Retry-After"]) == (429, "2")
    readers[0].close()
    eventually(lambda: open_event_stream().answer.status == 200)


def test_client_that_does_not_read_is_disconnected(
    live_dashboard: RunningDashboard, session_cookie: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("workers.shared.httpserver.dispatch.STREAM_WRITE_TIMEOUT_S", 0.2)
    for _ in range(2000):
        live_dashboard.mesh.write("ca.slot_added", "ann", host="h" * 4000)
    host, _, port = live_dashboard.console.dashboard.address.partition(":")
    eventually(lambda: live_dashboard.console.dashboard.connection_count == 0)
    with socket.socket() as idle:
        idle.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        idle.connect((host, int(port)))
        head = (
            f"GET /v1/events?after=0 HTTP/1.1\r\nHost: {host}\r\nCookie: {session_cookie}\r\n\r\n"
        )
        idle.sendall(head.encode())
        idle.settimeout(15)
        assert idle.recv(1, socket.MSG_PEEK)  # the response has begun
        eventually(lambda: live_dashboard.console.dashboard.connection_count == 0)
