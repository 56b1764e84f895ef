"""The demo's sample service: a small HTTPS server that requires a client certificate.

Usage: `python -m broker.cli.demo.app LIVE_DIR ADDRESS PORT PIDFILE`. SIGHUP reloads the live
certificate into a new TLS context, which the SNI callback swaps in. Open connections are
unaffected, and if the new certificate or key is invalid, the old pair stays in use.
"""

import contextlib
import os
import signal
import ssl
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, override

SERVED_SUFFIX = ".served"
"""Suffix of the file next to the PID file that names the certificate version last loaded."""


class GreetingHandler(BaseHTTPRequestHandler):
    """Responds to every GET with a greeting and keeps the connection open."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        """Greet the client by the common name in its certificate."""
        peer: Any = self.connection.getpeercert()
        subject = {name: text for part in peer["subject"] for name, text in part}
        body = f"hello {subject['commonName']}, this is {get_node_name(self.server)}\n".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    @override
    def log_message(self, format: str, *args: object) -> None:
        """Suppress request logging; the demo prints its own output."""


class SampleServer(ThreadingHTTPServer):
    """HTTPS server that handshakes in each connection's thread, so no client can block others."""

    daemon_threads = True
    name = ""

    @override
    def finish_request(self, request: Any, client_address: Any) -> None:
        """Serve one connection, ignoring handshake failures."""
        with contextlib.suppress(OSError):
            super().finish_request(request, client_address)


def get_node_name(server: object) -> str:
    """Return the node name the app was started with."""
    return server.name if isinstance(server, SampleServer) else ""


def load_server_context(live: Path) -> tuple[ssl.SSLContext, str]:
    """Return a TLS server context for the live certificate, and that certificate's version."""
    version = live.resolve()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0  # a resumed session would skip certificate verification
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(version / "chain.pem")
    context.load_cert_chain(version / "fullchain.pem", version / "key.pem")
    return context, version.name


def main(argv: list[str]) -> int:
    """Serve until SIGTERM."""
    live = Path(argv[0])
    address = argv[1]
    port = int(argv[2])
    pid_file = Path(argv[3])
    listener_context, _ = load_server_context(live)
    served = [listener_context]

    def reload_certificate(*_: object) -> None:
        with contextlib.suppress(OSError):  # invalid certificate or key: keep the old pair
            served[0], version = load_server_context(live)
            pid_file.with_suffix(SERVED_SUFFIX).write_text(version)

    def switch_to_latest_tls_context(
        connection: ssl.SSLObject, _name: str | None, _front: ssl.SSLContext
    ) -> None:
        connection.context = served[0]

    listener_context.sni_callback = switch_to_latest_tls_context
    signal.signal(signal.SIGHUP, reload_certificate)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    app = SampleServer((address, port), GreetingHandler)
    app.name = live.parent.name
    app.socket = listener_context.wrap_socket(
        app.socket, server_side=True, do_handshake_on_connect=False
    )
    reload_certificate()
    pid_file.write_text(str(os.getpid()))
    app.serve_forever()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
