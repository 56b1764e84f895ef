"""A TLS server with a given identity and canned responses: `python -m tests.system.lab.impostor`.

Arguments: address, port, a directory with `fullchain.pem` and `key.pem`, and a responses file. That
file is a JSON object that maps `METHOD /path` to a base64 body, and is reread for every request.
Other requests get a 404. Prints `ready`. When standard input closes, prints a JSON object with the
request counts (`asked`) and the number of clients that rejected the certificate (`refused`).
"""

import base64
import json
import socketserver
import ssl
import sys
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, override

TIMEOUT_S = 5.0


class ImpostorServer(socketserver.ThreadingTCPServer):
    """A TLS server that counts requests and failed handshakes, with one thread per connection."""

    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, endpoint: tuple[str, int], identity: Path, answers: Path) -> None:
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.load_cert_chain(identity / "fullchain.pem", identity / "key.pem")
        self.answers = answers
        self.asked: Counter[str] = Counter()
        self.refused = 0
        super().__init__(endpoint, CannedResponseHandler)

    @override
    def finish_request(self, request: Any, client_address: Any) -> None:
        """Perform the handshake and serve the connection if the client accepts the certificate."""
        request.settimeout(TIMEOUT_S)
        try:
            with self._context.wrap_socket(request, server_side=True) as wrapped:
                super().finish_request(wrapped, client_address)
        except ssl.SSLError:
            self.refused += 1
        except OSError:
            return  # the client disconnected


class CannedResponseHandler(BaseHTTPRequestHandler):
    """Serves the canned response for each method and path."""

    protocol_version = "HTTP/1.1"
    server: ImpostorServer

    def do_GET(self) -> None:
        """Send the canned response."""
        self._send_canned_response()

    def do_POST(self) -> None:
        """Discard the request body and send the canned response."""
        self.rfile.read(int(self.headers.get("Content-Length", "0")))
        self._send_canned_response()

    @override
    def log_message(self, *_: Any) -> None:
        """Suppress request logging."""

    def _send_canned_response(self) -> None:
        route = f"{self.command} {self.path.partition('?')[0]}"
        known = json.loads(self.server.answers.read_bytes()).get(route)
        self.server.asked[route] += 1
        body = b"" if known is None else base64.b64decode(known)
        self.send_response(404 if known is None else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def main() -> int:
    """Serve until standard input closes."""
    address, port, identity, answers = sys.argv[1:]
    with ImpostorServer((address, int(port)), Path(identity), Path(answers)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        sys.stdout.write("ready\n")
        sys.stdout.flush()
        sys.stdin.read()
        server.shutdown()
        sys.stdout.write(json.dumps({"asked": server.asked, "refused": server.refused}) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
