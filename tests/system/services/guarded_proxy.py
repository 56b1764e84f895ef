"""A real proxy with one of certmesh's sites, in front of the real check and an echo server."""

import asyncio
import http.client
import json
import queue
import socket
import ssl
import threading
from concurrent.futures import Future
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from broker.common.clock import wall_clock_s
from broker.common.settings.sections import Settings
from broker.wire.certificates import guests
from broker.wire.ids import Service
from broker.wire.people.sites import SiteListStarted, StartSiteList
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr
from tests.support.polling import PATIENCE_S
from tests.support.services.proxies import SITE
from workers.gateway.check.server import RevocationCheck
from workers.shared.httpserver.limits import HTTPServerLimits


class _Echo(BaseHTTPRequestHandler):
    """Answers 200 to everything, as a single-page application does."""

    def do_GET(self):
        self.server.paths.append(self.path)
        size = len(self.rfile.read(int(self.headers.get("Content-Length", 0))))
        seen = {key.lower(): value for key, value in self.headers.items()}
        body = json.dumps(seen | {"size": size}).encode()
        self.send_response(self.server.status)
        for header in self.server.headers.items():
            self.send_header(*header)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET  # noqa: N815 (the base class's names)

    def log_message(self, *_args):
        pass


@contextmanager
def running_echo():
    with ThreadingHTTPServer(("127.0.0.1", 0), _Echo) as server:
        server.paths, server.status, server.headers = [], 200, {}
        server.address = f"127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def _encode_key(key):
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    ).decode()


def _write_stranger(file, days):
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=anna-phone")
    end = datetime.fromtimestamp(wall_clock_s(), UTC) + timedelta(days=days)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, end - timedelta(days=9), end)
    pem = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    file.write_text(pem.decode() + _encode_key(key))


class _Mesh:
    """A CA whose site `photos` admits anna, but not ben. It lives in the check's thread."""

    meter = None

    def __init__(self, home, files):
        self.broker = InProcessBroker.create_with_new_mesh(home)
        for person in ("anna", "ben"):
            self._write(files / f"{person}.pem", f"{person}-phone", use="client", person=person)
        root = self._write(files / "fullchain.pem", "server", names=(SITE,))
        (files / "key.pem").symlink_to("fullchain.pem")
        (files / "ca.pem").write_text(ssl.DER_cert_to_PEM_cert(root))
        _write_stranger(files / "foreign.pem", 1)
        _write_stranger(files / "expired.pem", -1)
        grant = guests.AuthorizeServiceCertificate(
            label="photos", host="atlas", names=("photos.local",), operator="ann"
        )
        self.broker.ask(Service.CONSOLE, grant, guests.GuestView)
        self.broker.ask(Service.CONSOLE, StartSiteList(("anna",), label="photos"), SiteListStarted)

    def _write(self, file, label, **options):
        key = ec.generate_private_key(ec.SECP256R1())
        csr = make_csr(label, key=key)
        request = guests.IssueGuestCertificate(label, csr, operator="ann", **options)
        issued = self.broker.ask(Service.CONSOLE, request, guests.GuestCertificateIssued).issued
        chain = "".join(map(ssl.DER_cert_to_PEM_cert, (issued.leaf, issued.issuing)))
        file.write_text(chain + _encode_key(key))
        return issued.root

    async def ask(self, request, reply):
        return self.broker.ask(Service.GATEWAY, request, reply)


@contextmanager
def running_check(home, files):
    """Write the identities to `files`, and yield the check's address."""
    address, stop = Future(), queue.Queue()

    async def serve():
        mesh = _Mesh(home, files)
        check = RevocationCheck(Settings(), mesh.broker.paths, mesh, HTTPServerLimits())
        listener = socket.create_server(("127.0.0.1", 0))
        listener.setblocking(False)
        check.server.open(listener, None)
        check.start_refreshing()
        address.set_result(f"127.0.0.1:{listener.getsockname()[1]}")
        await asyncio.to_thread(stop.get)
        await check.close()

    thread = threading.Thread(target=lambda: asyncio.run(serve()))
    thread.start()
    try:
        yield address.result(PATIENCE_S)
    finally:
        stop.put(None)
        thread.join()


def visit(port, files, identity, headers=(), upload=None):
    """Return the status, the headers and the page that a client gets."""
    context = ssl.create_default_context(cafile=files / "ca.pem")
    if identity:
        context.load_cert_chain(files / f"{identity}.pem")
    with closing(http.client.HTTPConnection(SITE, port)) as connection:
        plain = socket.create_connection(("127.0.0.1", port), PATIENCE_S)
        connection.sock = context.wrap_socket(plain, server_hostname=SITE)
        connection.request("POST" if upload else "GET", "/page", upload, dict(headers))
        response = connection.getresponse()
        return response.status, response.headers, response.read().decode()
