"""An ACME client over HTTPS that, unlike real clients, a test can drive one step at a time."""

import http.client
import json
import socket
import ssl
from contextlib import closing
from typing import Any

from cryptography import x509

from tests.support.acme.client import (
    Key,
    encode_base64url,
    generate_account_key,
    make_external_account_binding,
    sign_jws,
)
from tests.support.mesh.in_process_broker import make_csr
from tests.support.workers.server_harness import HTTPResponse

TIMEOUT_S = 40.0
"""Longer than the ACME server holds a request while it waits for a primary."""


class ACMEProblem(AssertionError):  # noqa: N818 (named after the ACME problem document)
    """An ACME error response: the problem document and its HTTP headers."""

    def __init__(self, problem: dict[str, Any], headers: dict[str, str]) -> None:
        super().__init__(problem)
        self.kind = str(problem["type"]).rpartition(":")[2]
        self.detail = str(problem["detail"])
        self.status = int(problem["status"])
        self.headers = headers


class ACMEClient:
    """An ACME client with one account, which can switch to another server address.

    Args:
        place: `name:port` of the ACME server.
        root: The root certificate, PEM.
        address: The IP address to connect to, if the name does not resolve.
    """

    def __init__(self, place: str, root: str, address: str = "") -> None:
        self.place = place
        self.address = address
        self.key: Key = generate_account_key()
        self.kid = ""
        self._context = ssl.create_default_context(cadata=root)
        self._context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # an old root may lack keyUsage

    def open(self, kid: str = "", mac_key: str = "") -> None:
        """Create the account."""
        payload: dict[str, Any] = {"termsOfServiceAgreed": True}
        url = self.url("new-account")
        if kid:
            payload["externalAccountBinding"] = make_external_account_binding(
                self.key, kid, mac_key, url
            )
        _body, headers = self.post("new-account", payload)
        self.kid = headers["Location"]

    def place_order(self, *names: str) -> str:
        """Place an order and return its id."""
        wanted = {"identifiers": [{"type": "dns", "value": name} for name in names]}
        body, headers = self.post("new-order", wanted)
        assert json.loads(body)["status"] == "ready"
        return headers["Location"].rpartition("/")[2]

    def finish(self, order_id: str, *names: str) -> x509.Certificate:
        """Finalize the order with a new key and return the certificate."""
        return self.finalize_with_csr(order_id, make_csr(names[0], names))

    def finalize_with_csr(self, order_id: str, csr: bytes) -> x509.Certificate:
        """Finalize the order with this CSR and return the certificate."""
        body, _headers = self.post(f"order/{order_id}/finalize", {"csr": encode_base64url(csr)})
        assert json.loads(body)["status"] == "valid"
        chain, _headers = self.post(f"cert/{order_id}", "")
        return x509.load_pem_x509_certificates(chain)[0]

    def url(self, path: str) -> str:
        """Return the URL of an ACME resource."""
        return f"https://{self.place}/acme/{path}"

    def post(self, path: str, payload: object) -> tuple[bytes, dict[str, str]]:
        """POST a signed request. Raises `ACMEProblem` on an error response."""
        return self.ask("POST", path, self.sign(path, payload))

    def sign(self, path: str, payload: object, url: str = "") -> bytes:
        """Return the body of a signed request with a fresh nonce."""
        _body, headers = self.ask("HEAD", "new-nonce")
        header: dict[str, Any] = {"nonce": headers["Replay-Nonce"], "url": url or self.url(path)}
        if self.kid:
            header["kid"] = self.kid
        else:
            header["jwk"] = self.key.as_dict(private=False)
        return json.dumps(sign_jws(self.key, payload, **header)).encode()

    def connect(self) -> ssl.SSLSocket:
        """Open a TLS connection to the ACME server."""
        host, _, port = self.place.rpartition(":")
        plain = socket.create_connection((self.address or host, int(port)), TIMEOUT_S)
        return self._context.wrap_socket(plain, server_hostname=host)

    def ask(
        self, method: str, path: str, body: bytes | None = None
    ) -> tuple[bytes, dict[str, str]]:
        """Send one request. Raises `ACMEProblem` on an error response."""
        response = self.send(method, path, body)
        if response.status >= http.client.BAD_REQUEST:
            raise ACMEProblem(response.json, dict(response.headers))
        return response.body, dict(response.headers)

    def send(
        self, method: str, path: str, body: bytes | None = None, more: dict[str, str] | None = None
    ) -> HTTPResponse:
        """Send one HTTP request on a new connection, adding the headers in `more`."""
        host, _, port = self.place.rpartition(":")
        connection = http.client.HTTPConnection(host, int(port))
        connection.sock = self.connect()
        connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        headers = {"Content-Type": "application/jose+json", "User-Agent": "conversation/1"}
        with closing(connection):
            connection.request(method, f"/acme/{path}", body, headers | (more or {}))
            answer = connection.getresponse()
            return HTTPResponse(answer.status, dict(answer.headers), answer.read())
