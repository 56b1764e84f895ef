"""Report an operator's change that no standby has stored.

The broker judges; see `cluster.replication.changes`. The warning goes into a response header, which
the CLI prints, and stays on the dashboard's pages until a standby has caught up.
"""

import asyncio
import contextlib
from contextvars import ContextVar
from typing import override

from msgspec.structs import replace

from broker.common.errors import MeshError
from broker.wire.base import Request
from broker.wire.cluster.forwarding import CheckReplication, ReplicationVerdict
from broker.wire.monitoring.problems import WARNING_HEADER, ProblemCode
from workers.shared.httpserver.connection import Connection
from workers.shared.httpserver.dispatch import RequestDispatcher
from workers.shared.httpserver.routes import BrokerRequester, HTTPRequest, HTTPResponse, Route

POLL_DELAYS_S = (0.02,) * 5 + (0.1,) * 19
CHECK_TIMEOUT_MS = 2_000

_warnings: ContextVar[list[str]] = ContextVar("warnings")
"""A list, because a route may ask the broker from another task, which has a copy of the context."""


def get_warning() -> str:
    """Return the warning for the HTTP request that is being handled, or ""."""
    return next(iter(_warnings.get([])), "")


class ChangeWatcher:
    """Waits briefly for each change to reach a standby, and remembers the last that did not."""

    def __init__(self, broker: BrokerRequester) -> None:
        self._broker = broker
        self._unreplicated: CheckReplication | None = None

    async def watch(self, request: Request, check: CheckReplication) -> None:
        """Record a warning if needed. The request has succeeded, so this never fails it."""
        if not hasattr(request, "operator") or getattr(request, "dry_run", False):
            return
        verdict = ReplicationVerdict()
        with contextlib.suppress(MeshError):
            verdict = await self._ask(check)
            for delay_s in POLL_DELAYS_S:
                if not verdict.should_wait:
                    break
                await asyncio.sleep(delay_s)
                verdict = await self._ask(check)
        if verdict.warning:
            self._unreplicated = check
            _warnings.get([]).append(verdict.warning)

    async def recheck(self) -> str:
        """Return the warning about the last unreplicated change, or "" if it no longer applies."""
        if (check := self._unreplicated) is None:
            return ""
        warning = (await self._ask(check)).warning
        if not warning and self._unreplicated is check:
            self._unreplicated = None
        return warning

    async def _ask(self, check: CheckReplication) -> ReplicationVerdict:
        return await self._broker.ask(check, ReplicationVerdict, timeout_ms=CHECK_TIMEOUT_MS)


class WarningDispatcher(RequestDispatcher):
    """Adds the warning to the response of any route."""

    @override
    async def _call_route_handler(
        self, route: Route, request: HTTPRequest, connection: Connection
    ) -> HTTPResponse:
        _warnings.set([])
        response = await super()._call_route_handler(route, request, connection)
        if not (text := get_warning()):
            return response
        header = {WARNING_HEADER: f"{ProblemCode.CHANGE_UNREPLICATED} {text}"}
        return replace(response, headers={**response.headers, **header})
