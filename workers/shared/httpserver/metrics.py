"""Metrics for one HTTP server: responses by route, and rejected clients.

Label values come from the route table, status codes, known methods, and constants of certmesh or
OpenSSL. A client cannot create arbitrary labels.
"""

from collections.abc import Awaitable, Callable

from aiohttp import web

from broker.common.clock import boottime_ms
from broker.common.errors import ErrorCode
from broker.common.runtime.metrics import OTHER, MetricsRecorder
from broker.wire.monitoring.metrics import Metric

Serve = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]

ROUTE_KEY = web.RequestKey("route", str)
ERROR_CODE_KEY = web.RequestKey("refusal", ErrorCode)
"""Request keys under which the dispatcher stores the matched route and the error code."""

METHODS = frozenset({"GET", "HEAD", "POST", "PUT", "DELETE"})
AUTH_FAILURE_CODES = frozenset(
    {
        ErrorCode.BAD_CREDENTIAL,
        ErrorCode.BAD_PASSPHRASE,
        ErrorCode.CERTIFICATE_EXPIRED,
        ErrorCode.FORBIDDEN,
        ErrorCode.INVITE_EXPIRED,
        ErrorCode.INVITE_USED,
        ErrorCode.NOT_A_MEMBER,
        ErrorCode.REVOKED,
        ErrorCode.THROTTLED,
    }
)
"""Errors about the client's identity or request rate, as opposed to the request's content."""


class ListenerMetrics:
    """Records the metrics of one listener."""

    def __init__(self, meter: MetricsRecorder, listener: str) -> None:
        self._meter = meter
        self._listener = listener

    def wrap_handler_with_metrics(self, serve: Serve) -> Serve:
        """Wrap a request handler so that each response is recorded."""

        async def serve_and_record(request: web.BaseRequest) -> web.StreamResponse:
            started_ms = boottime_ms()
            response = await serve(request)
            self._record_response(request, response.status, boottime_ms() - started_ms)
            return response

        return serve_and_record

    def count_throttled_client(self) -> None:
        """Count a client that exceeded a rate or connection limit."""
        self._count_auth_failure(ErrorCode.THROTTLED)

    def count_handshake_failure(self, reason: str) -> None:
        self._meter.count(Metric.TLS_HANDSHAKE_FAILURES_TOTAL, self._listener, reason)

    def _record_response(self, request: web.BaseRequest, status: int, took_ms: int) -> None:
        method = request.method if request.method in METHODS else OTHER
        labels = (self._listener, request.get(ROUTE_KEY, OTHER), method, str(status))
        self._meter.observe_duration_ms(Metric.HTTP_REQUEST_DURATION_SECONDS, took_ms, *labels)
        code = request.get(ERROR_CODE_KEY)
        if code in AUTH_FAILURE_CODES:
            self._count_auth_failure(code)

    def _count_auth_failure(self, code: ErrorCode) -> None:
        self._meter.count(Metric.AUTH_FAILURES_TOTAL, self._listener, code.value)
