"""Read another node's clock over TLS, so that only a node of the same CA can answer.

The certificate's validity dates are not checked, because the local clock may be the wrong one.
"""

import http.client
import socket
import ssl
from collections.abc import Iterable
from email.utils import parsedate_to_datetime
from typing import NamedTuple

from broker.common.units import UnixSeconds
from broker.wire.routes import public_paths

NO_CHECK_TIME = 0x200000
"""`X509_V_FLAG_NO_CHECK_TIME`. Source: OpenSSL, include/openssl/x509_vfy.h."""
CONNECT_TIMEOUT_S = 2.0


class RemoteTime(NamedTuple):
    """A node's current time in whole seconds, and the expiry of its certificate."""

    now: UnixSeconds
    not_after: UnixSeconds


def fetch_remote_time(
    address: str, port: int, roots: Iterable[str], server_name: str | None = None
) -> RemoteTime:
    """Read the time from the Date header of a node's enrollment port.

    Args:
        address: The node's address.
        port: Its enrollment port.
        roots: The CA's root certificates in PEM format.
        server_name: The expected host name, or None to accept any node of this CA.

    Raises:
        OSError: The node is unreachable, or its certificate is not from this CA.
        http.client.HTTPException, ValueError, TypeError: The response is invalid.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata="\n".join(roots))
    context.verify_flags |= NO_CHECK_TIME
    context.check_hostname = server_name is not None
    with (
        socket.create_connection((address, port), CONNECT_TIMEOUT_S) as tcp_socket,
        context.wrap_socket(tcp_socket, server_hostname=server_name) as tls_socket,
    ):
        certificate = tls_socket.getpeercert() or {}
        connection = http.client.HTTPConnection(address)
        connection.sock = tls_socket
        connection.request("HEAD", public_paths.MESH_INFO)
        date_header = connection.getresponse().headers["Date"]
    not_after = ssl.cert_time_to_seconds(str(certificate["notAfter"]))
    now = parsedate_to_datetime(date_header).timestamp()
    return RemoteTime(UnixSeconds(int(now)), UnixSeconds(int(not_after)))
