"""A web server that answers ACME challenges correctly or incorrectly.

The only argument is a PEM file with the certificate and key. The last path segment of a request
selects the behavior. Listens on ports 80 and 443, prints `ready`, and exits when standard input
closes.
"""

import ssl
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

KEY_AUTHORIZATION = b"right.thumbprint"
SECRET = b"only for this network"
DRIP_S = 0.5


class ChallengeHandler(BaseHTTPRequestHandler):
    """Responds with the behavior that the last path segment selects."""

    def do_GET(self) -> None:
        """Send the selected response."""
        token = self.path.rpartition("/")[2]
        is_plain = not isinstance(self.connection, ssl.SSLSocket)
        if token == "secured" and is_plain:
            self._send(301, b"", f"https://{self.headers['Host']}{self.path}")
        elif token == "astray":
            self._send(302, b"", f"http://192.168.78.3{self.path}")
        elif token == "missing":
            self._send(404, SECRET)
        elif token == "slow":
            self._send_endless_response()
        else:
            self._send(200, SECRET if token == "other" else KEY_AUTHORIZATION + b"\n")

    def _send(self, status: int, body: bytes, location: str = "") -> None:
        self.send_response(status)
        if location:
            self.send_header("Location", location)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def _send_endless_response(self) -> None:
        """Send an endless response, one byte at a time."""
        self.send_response(200)
        self.end_headers()
        while True:
            self.wfile.write(b".")
            threading.Event().wait(DRIP_S)


def main() -> int:
    """Serve until standard input closes."""
    plain = ThreadingHTTPServer(("", 80), ChallengeHandler)
    secured = ThreadingHTTPServer(("", 443), ChallengeHandler)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(sys.argv[1])
    secured.socket = context.wrap_socket(secured.socket, server_side=True)
    for server in (plain, secured):
        threading.Thread(target=server.serve_forever, daemon=True).start()
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    sys.stdin.read()
    return 0


if __name__ == "__main__":
    sys.exit(main())
