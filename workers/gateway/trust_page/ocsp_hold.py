"""Hold OCSP requests through a short outage, because servers treat `tryLater` as a rejection."""

import asyncio
from collections.abc import Awaitable, Callable

from broker.common.clock import monotonic_ms
from workers.shared.httpserver.routes import HTTPResponse

REASON_HEADER = "Certmesh-OCSP"
TRANSIENT_REASONS = frozenset({"not-primary", "unreachable", "isolated", "recovering", "busy"})
HOLD_MS = 45_000
"""Covers a restart and the wait for heartbeats after it. nginx gives up after 60 seconds."""
RETRY_S = 0.5
HELD_MAX = 24
"""Leaves connections for other routes, and keeps the retries within a key holder's rate limit."""


class RequestHold:
    """Retries during the first `HOLD_MS` of an outage. Later requests fail without a delay.

    An outage ends with a signed answer, or when nothing has been refused for `HOLD_MS`.
    """

    def __init__(self) -> None:
        self._held = 0
        self._until_ms = 0
        self._refused_ms: int | None = None

    async def answer(self, attempt: Callable[[], Awaitable[HTTPResponse]]) -> HTTPResponse:
        response = await attempt()
        self._track_outage(response)
        if self._held >= HELD_MAX:
            return response
        until_ms = self._until_ms
        self._held += 1
        try:
            while _is_transient(response) and monotonic_ms() < until_ms:
                await asyncio.sleep(RETRY_S)
                response = await attempt()
                self._track_outage(response)
        finally:
            self._held -= 1
        return response

    def _track_outage(self, response: HTTPResponse) -> None:
        if _is_transient(response):
            now_ms = monotonic_ms()
            if self._refused_ms is None or now_ms - self._refused_ms > HOLD_MS:
                self._until_ms = now_ms + HOLD_MS
            self._refused_ms = now_ms
        elif REASON_HEADER not in response.headers:
            self._refused_ms = None


def _is_transient(response: HTTPResponse) -> bool:
    return response.headers.get(REASON_HEADER) in TRANSIENT_REASONS
