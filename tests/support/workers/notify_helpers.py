"""Helpers for notification tests: a sample notification and a plain HTTP server on loopback."""

import http.server
import threading
from collections.abc import Callable
from typing import Any, Self, override

from broker.common.runtime.paths import Paths
from broker.common.settings.loading import parse_settings
from broker.common.settings.sections import NotifySettings
from broker.common.units import UnixSeconds
from broker.wire.monitoring.notifications import Notification
from tests.support.polling import PATIENCE_S
from tests.support.workers.fake_node import CannedResponse, RecordedRequest
from workers.notify.targets import build_senders
from workers.shared.peers.abortable_sockets import OpenSockets

NOTICE = Notification(
    notice_id="0a" * 16,
    event="hook.failed",
    severity="warning",
    at=UnixSeconds(1_795_440_000),
    mesh="home",
    node="atlas",
    subject="nas",
    summary="nas rolled its renewal back: a hook or a probe failed",
    detail="hook nginx: exit 1",
    hint="on nas: certmesh hook log",
    key="hook.failed:01",
)


def make_notify_settings(**settings: Any) -> NotifySettings:
    """Return a parsed `[notify]` section with these settings."""
    return parse_settings({"notify": {"timeout": "5s", **settings}}, "test settings").notify


def deliver(notify: NotifySettings, paths: Paths, notice: Notification = NOTICE) -> str:
    """Send a notification to the only target in `notify`."""
    (sender,) = build_senders(notify, paths).values()
    return sender.deliver(notice, OpenSockets())


def write_secret_file(paths: Paths, name: str, secret: bytes, mode: int = 0o600) -> None:
    """Write a secret file below the node's home."""
    path = paths.home / name
    path.write_bytes(secret + b"\n")
    path.chmod(mode)


class PlainHTTPServer:
    """An HTTP server without TLS. `respond` returns a response, or None to drop the connection."""

    def __init__(
        self,
        respond: Callable[[RecordedRequest], CannedResponse | None] = lambda _: CannedResponse(),
    ) -> None:
        self.visits: list[RecordedRequest] = []
        self.respond = respond
        self._server = _QuietThreadingHTTPServer(self)
        self._thread = threading.Thread(target=self._serve, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._thread.join(PATIENCE_S)
        self._server.server_close()

    @property
    def url(self) -> str:
        """The server's base URL."""
        return f"http://127.0.0.1:{self._server.server_address[1]}"

    def _serve(self) -> None:
        self._server.serve_forever(poll_interval=0.01)


class _QuietThreadingHTTPServer(http.server.ThreadingHTTPServer):
    daemon_threads = True
    block_on_close = False

    def __init__(self, plain: PlainHTTPServer) -> None:
        self.plain = plain
        super().__init__(("127.0.0.1", 0), _RecordingRequestHandler)

    @override
    def handle_error(self, request: Any, client_address: Any) -> None:
        """Suppress error output."""


class _RecordingRequestHandler(http.server.BaseHTTPRequestHandler):
    server: _QuietThreadingHTTPServer

    def log_message(self, format: str, *args: Any) -> None:  # type: ignore[explicit-override]  # noqa: A002 (the parent's name)
        """Suppress request logging."""

    def do_POST(self) -> None:
        """Record the request and send the configured response."""
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        request = RecordedRequest("POST", self.path, dict(self.headers.items()), body, None)
        self.server.plain.visits.append(request)
        page = self.server.plain.respond(request)
        if page is None:
            self.close_connection = True
            return
        self.send_response(page.status)
        for name, value in {"Content-Length": str(len(page.body)), **page.headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(page.body)
