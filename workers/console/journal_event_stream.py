"""`GET /v1/events`: stream the journal as server-sent events (WHATWG HTML, 9.2).

Each journal row is one event whose `id` is its sequence number. A stream's only state is its
position, and rows are fetched only after the client has read the previous ones. There is no queue
that could overflow, and a reconnecting client resumes without losing or repeating rows.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator

from broker.client import AsyncSubscription
from broker.common.errors import BusyError, MeshError
from broker.common.runtime.paths import Paths
from broker.wire.cluster.audit import AuditLogEntry, AuditView, ListAudit
from broker.wire.events import RosterChanged
from broker.wire.mesh_api import REPLY_JSON
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    IntQueryParameter,
    Route,
)

READERS_MAX = 32
PAGE_ROWS = 100
POLL_INTERVAL_S = 10.0
"""Poll interval in case a broker event is lost; also the keepalive that detects dead clients."""
BROKER_RETRY_S = 1.0
"""Retry delay while the broker is unavailable."""
RETRY_MS = 2000
KEEPALIVE = b":\n\n"
EVENT_STREAM = "text/event-stream"


class EventStreamWakeup:
    """Wakes all waiting streams at once."""

    def __init__(self) -> None:
        self._next = asyncio.Event()

    def notify(self) -> None:
        """Set the current event and replace it with a new one."""
        self._next.set()
        self._next = asyncio.Event()

    def get_next_wakeup_event(self) -> asyncio.Event:
        """Return the event that the next `notify` sets.

        Call this before polling, so that no wakeup is missed.
        """
        return self._next


class EventStreamHandler:
    """Streams the journal, subscribing to broker events only while a client is connected."""

    def __init__(self, paths: Paths) -> None:
        self._paths = paths
        self._notifier = EventStreamWakeup()
        self._readers = 0
        self._listening: asyncio.Task[None] | None = None

    def routes(self) -> tuple[Route, ...]:
        return (
            Route(
                method="GET",
                path="/v1/events",
                summary="Stream new journal entries as server-sent events.",
                reply=AuditLogEntry,
                serve=self._serve,
                scope="read",
                media=EVENT_STREAM,
                query=(
                    IntQueryParameter(
                        name="after",
                        summary="Start after this entry (default: Last-Event-ID, or only "
                        "new entries).",
                    ),
                ),
            ),
        )

    async def _serve(self, request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
        if self._readers >= READERS_MAX:
            raise BusyError("too many event streams are open", retry_after_ms=RETRY_MS)
        after = request.get_int_query_parameter("after", default=-1)
        if request.last_event.isdecimal():  # browsers reconnect with the original ?after
            after = int(request.last_event[:15])
        if after < 0:
            view = await broker.ask(ListAudit(after=-1, limit=1), AuditView)
            after = view.head_sequence
        return HTTPResponse(
            content_type=EVENT_STREAM, stream=self._stream_journal_entries(broker, after)
        )

    async def _stream_journal_entries(
        self, broker: BrokerRequester, after: int
    ) -> AsyncIterator[bytes]:
        yield f"retry: {RETRY_MS}\n\n".encode()
        with self._track_connected_client():
            while True:
                wakeup = self._notifier.get_next_wakeup_event()
                try:
                    view = await broker.ask(ListAudit(after=after, limit=PAGE_ROWS), AuditView)
                except MeshError:  # keep the stream open while the broker restarts
                    yield KEEPALIVE
                    await _wait_for_wakeup(wakeup, BROKER_RETRY_S)
                    continue
                if view.rows:
                    after = view.rows[-1].sequence
                    yield b"".join(map(_format_server_sent_event, view.rows))
                    continue
                after = min(after, view.head_sequence)  # a merge can renumber rows
                if not await _wait_for_wakeup(wakeup, POLL_INTERVAL_S):
                    yield KEEPALIVE

    @contextlib.contextmanager
    def _track_connected_client(self) -> Iterator[None]:
        self._readers += 1
        if self._listening is None:
            self._listening = asyncio.create_task(self._listen_for_broker_events())
        try:
            yield
        finally:
            self._readers -= 1
            if not self._readers:
                self._listening.cancel()
                self._listening = None

    async def _listen_for_broker_events(self) -> None:
        async with AsyncSubscription(self._paths, (RosterChanged,)) as events:
            async for _changed in events:
                self._notifier.notify()


async def _wait_for_wakeup(wakeup: asyncio.Event, seconds: float) -> bool:
    """Return whether `wakeup` was set within `seconds`."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            return await wakeup.wait()
    return False


def _format_server_sent_event(line: AuditLogEntry) -> bytes:
    """Format a journal entry as a server-sent event.

    Compact JSON has no newlines, so one `data` line is enough.
    """
    return b"id: %d\ndata: %s\n\n" % (line.sequence, REPLY_JSON.encode(line))
