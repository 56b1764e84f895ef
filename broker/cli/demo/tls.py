"""TLS client helpers for the demo: connect with or without a certificate and report the result."""

import http.client
import socket
import ssl
from pathlib import Path
from typing import override

import msgspec
from cryptography import x509

from broker.cli.demo.checks import StepError
from broker.cli.demo.node import MESH_PORT, DemoNode

TIMEOUT_S = 5.0
APP_PORT = 18443


class TLSIdentity(msgspec.Struct, frozen=True):
    """The paths of a certificate chain and its private key."""

    certificate: Path
    key: Path


class TLSEndpoint(msgspec.Struct, frozen=True):
    """The address of a TLS server and the name that its certificate must contain."""

    address: str
    port: int
    server_name: str


def get_live_tls_identity(node: DemoNode) -> TLSIdentity:
    """Return the paths of the node's current certificate and key, with symlinks resolved.

    A concurrent renewal then cannot replace one file of the pair.
    """
    version = node.live_certificate_dir.resolve()
    return TLSIdentity(version / "fullchain.pem", version / "key.pem")


def get_mesh_tls_endpoint(node: DemoNode) -> TLSEndpoint:
    """Return the node's mutual-TLS endpoint."""
    return TLSEndpoint(node.address, MESH_PORT, node.server_name)


def get_sample_service_endpoint(node: DemoNode) -> TLSEndpoint:
    return TLSEndpoint(node.address, APP_PORT, node.server_name)


def create_client_tls_context(ca_file: Path, identity: TLSIdentity | None) -> ssl.SSLContext:
    """Return a TLS client context that trusts only `ca_file` and presents `identity`, if any."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_verify_locations(ca_file)
    if identity is not None:
        context.load_cert_chain(identity.certificate, identity.key)
    return context


class NonReconnectingTLSConnection(http.client.HTTPSConnection):
    """An HTTPS connection to an IP address that verifies a server name and never reconnects."""

    auto_open = 0

    def __init__(
        self, endpoint: TLSEndpoint, context: ssl.SSLContext, session: ssl.SSLSession | None = None
    ) -> None:
        super().__init__(endpoint.server_name, endpoint.port, timeout=TIMEOUT_S, context=context)
        self._endpoint = endpoint
        self._tls_context = context
        self._tls_session = session

    @override
    def connect(self) -> None:
        """Connect to the address and verify the server name."""
        plain = socket.create_connection((self._endpoint.address, self._endpoint.port), TIMEOUT_S)
        self.sock = self._tls_context.wrap_socket(
            plain, server_hostname=self._endpoint.server_name, session=self._tls_session
        )

    @property
    def tls(self) -> ssl.SSLSocket:
        """The socket of the open connection."""
        assert isinstance(self.sock, ssl.SSLSocket)
        return self.sock

    def get(self, path: str) -> tuple[int, bytes]:
        """Send a GET on the open connection and return the status and body."""
        self.request("GET", path)
        response = self.getresponse()
        return response.status, response.read()


def fetch_served_serial(endpoint: TLSEndpoint, context: ssl.SSLContext) -> str:
    """Return the serial number of the certificate that `endpoint` presents in a new handshake."""
    with (
        socket.create_connection((endpoint.address, endpoint.port), TIMEOUT_S) as plain,
        context.wrap_socket(plain, server_hostname=endpoint.server_name) as wrapped,
    ):
        der = wrapped.getpeercert(binary_form=True)
    assert der is not None
    return f"{x509.load_der_x509_certificate(der).serial_number:x}"


def check_endpoint_rejects_client(
    endpoint: TLSEndpoint, context: ssl.SSLContext, path: str = "/"
) -> str:
    """Check that `endpoint` rejects this client, and return a description of the rejection.

    Raises:
        StepError: The server accepted the request or timed out.
    """
    connection = NonReconnectingTLSConnection(endpoint, context)
    try:
        connection.connect()
        status, _ = connection.get(path)
    except TimeoutError:
        raise StepError(
            f"{endpoint.address}:{endpoint.port} timed out instead of rejecting the client"
        ) from None
    except ssl.SSLError as error:
        return error.reason or "TLS alert"
    except ConnectionError, http.client.HTTPException:
        return "connection closed"
    finally:
        connection.close()
    raise StepError(
        f"{endpoint.address}:{endpoint.port} accepted a client that it should have rejected "
        f"(HTTP {status})"
    )


def read_live_certificate_serial(node: DemoNode) -> str:
    """Return the serial number of the node's live certificate on disk."""
    pem = (node.live_certificate_dir / "cert.pem").read_bytes()
    return f"{x509.load_pem_x509_certificate(pem).serial_number:x}"
