"""A fake console (admin API) that serves canned replies over HTTP on a Unix socket.

Replies are the broker's own structs encoded as JSON, so the CLI decodes them as in production.
"""

import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import override

import msgspec

from broker.common.errors import MeshError
from broker.wire.command_spans import pack
from broker.wire.mesh_api import ProblemDocument
from broker.wire.people.operator_names import OPERATOR_HEADER
from broker.wire.revocation.enforcement import EnforcementReport, Reach, RevocationReport
from tests.support.cli.sample_views import endpoint

NOT_FOUND = 404
Answer = tuple[int, bytes, dict[str, str]]


@dataclass(frozen=True, slots=True)
class RecordedRequest:
    """An HTTP request that the fake console received."""

    method: str
    path: str
    body: bytes
    operator: str = field(default="", compare=False)


@dataclass
class FakeConsole:
    """Canned replies and received requests. The next `hang_ups` requests get no reply."""

    answers: dict[tuple[str, str], Answer] = field(default_factory=dict)
    turns: dict[tuple[str, str], list[Answer]] = field(default_factory=dict)
    asked: list[RecordedRequest] = field(default_factory=list)
    hang_ups: int = 0

    def answer(self, method: str, path: str, reply: msgspec.Struct) -> None:
        """Set the reply for a method and path."""
        self.answers[method, path] = (200, msgspec.json.encode(reply), {})

    def report_enforcement(self) -> None:
        """Say that nothing lags behind a revocation."""
        parts = EnforcementReport(nodes=Reach(3), key_holders=Reach(1), proxies=Reach())
        self.answer("GET", "/v1/revocation-report", RevocationReport(parts))

    def set_reply_sequence(self, method: str, path: str, *replies: msgspec.Struct) -> None:
        """Set a sequence of replies for a method and path. The last one repeats."""
        self.turns[method, path] = [(200, msgspec.json.encode(reply), {}) for reply in replies]

    def next_reply(self, method: str, path: str) -> Answer:
        """Return the next reply for a method and path."""
        waiting = self.turns.get((method, path))
        if waiting:
            return waiting.pop(0) if len(waiting) > 1 else waiting[0]
        missing: Answer = (NOT_FOUND, b'{"no": "such answer"}', {})
        asked = (path, f"{path.partition('?')[0]}?*")
        return next(
            (self.answers[method, p] for p in asked if (method, p) in self.answers), missing
        )

    def set_error_reply(
        self, method: str, path: str, error: MeshError, status: int = 409, **headers: str
    ) -> None:
        """Reply to a method and path with this error, as a problem document."""
        problem = ProblemDocument(
            type="about:blank",
            title="Refused",
            status=status,
            code=error.code.value,
            **pack(detail=error.marked_detail, hint=error.marked_hint),
            retry_after_ms=error.retry_after_ms,
            already=error.already,
            reason=error.reason,
            primary=endpoint(error.leader) if error.leader else None,
        )
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        self.answers[method, path] = (status, msgspec.json.encode(problem), named)

    def set_raw_reply(self, method: str, path: str, raw: bytes, status: int = 200) -> None:
        """Reply to a method and path with a raw body."""
        self.answers[method, path] = (status, raw, {})


class _UnixConsoleServer(socketserver.ThreadingMixIn, socketserver.UnixStreamServer):
    daemon_threads = False
    block_on_close = True
    console: FakeConsole


class _RequestHandler(BaseHTTPRequestHandler):
    server: _UnixConsoleServer

    def _serve(self) -> None:
        length = int(self.headers.get("Content-Length", "0"))
        console = self.server.console
        # http.server decodes headers as Latin-1, but the CLI sends UTF-8.
        operator = self.headers.get(OPERATOR_HEADER, "").encode("latin-1").decode()
        asked = RecordedRequest(self.command, self.path, self.rfile.read(length), operator)
        console.asked.append(asked)
        if console.hang_ups:
            console.hang_ups -= 1
            self.close_connection = True
            return
        status, raw, headers = console.next_reply(self.command, self.path)
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(raw)))
        self.end_headers()
        self.wfile.write(raw)

    do_GET = do_POST = do_PUT = do_DELETE = _serve  # noqa: N815 (the names http.server calls)

    @override
    def address_string(self) -> str:
        """Return a fixed client name, because a Unix socket has no peer address."""
        return "local"

    def log_message(self, format: str, *args: object) -> None:  # type: ignore[explicit-override]  # noqa: A002
        """Suppress request logging."""


@contextmanager
def running_fake_console(path: Path) -> Iterator[FakeConsole]:
    """Serve a fake console on the socket at `path` until the block ends."""
    with _UnixConsoleServer(str(path), _RequestHandler) as server:
        server.console = FakeConsole()
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield server.console
        finally:
            server.shutdown()
            thread.join()
