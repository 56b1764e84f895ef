"""A fake supervisord that serves canned XML-RPC replies on a Unix socket and records calls."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingUnixStreamServer
from typing import Any, override
from xmlrpc.client import dumps, loads

from broker.cli.node.build_id import compute_build_id

ANSWERS: dict[str, Any] = {
    "supervisor.getIdentification": compute_build_id(),
    "supervisor.getAllProcessInfo": [],
    "supervisor.reloadConfig": [[["renewal"], [], []]],
    "supervisor.addProcessGroup": True,
}


@contextmanager
def run_fake_supervisord(socket: Path) -> Iterator[list[str]]:
    """Serve on `socket` and yield the list of method names called."""
    called: list[str] = []

    class XMLRPCHandler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            length = int(self.headers["Content-Length"])
            _, method = loads(self.rfile.read(length).decode())
            assert method is not None
            called.append(method)
            body = dumps((ANSWERS[method],), methodresponse=True).encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        @override
        def log_message(self, *_words: object) -> None:
            """Suppress request logging."""

    socket.parent.mkdir(parents=True, exist_ok=True)
    with ThreadingUnixStreamServer(str(socket), XMLRPCHandler) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield called
        finally:
            server.shutdown()
            thread.join()
