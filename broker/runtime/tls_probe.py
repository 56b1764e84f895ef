"""Read the certificates that a port presents, even from an old device.

The handshake accepts any protocol version, cipher and certificate. That is safe only because it
sends no client certificate and no application data, so its context never leaves this module.
"""

import socket
import ssl
from collections.abc import Callable
from functools import cache

from broker.runtime.probe_target import TLSProbeTarget
from broker.runtime.starttls import connect_and_prepare_for_tls_handshake

_OP_LEGACY_SERVER_CONNECT = 0x4
"""Accept servers that predate RFC 5746. `ssl` names this option only from Python 3.12."""


def fetch_certificate_chain(
    target: TLSProbeTarget,
    server_name: str,
    timeout_s: float,
    on_connected: Callable[[socket.socket], None] = lambda _socket: None,
) -> tuple[bytes, ...]:
    """Return the unverified DER certificates that a target presents, leaf first.

    `timeout_s` limits the connection and the handshake separately. `on_connected` receives the
    socket, so that another thread can abort the handshake.

    Raises:
        OSError: The connection failed, or the server presented no certificate.
    """
    with (
        connect_and_prepare_for_tls_handshake(target, timeout_s) as connection,
        _create_permissive_tls_context().wrap_socket(
            connection, server_hostname=server_name or None, do_handshake_on_connect=False
        ) as tls_socket,
    ):
        on_connected(tls_socket)
        try:
            tls_socket.do_handshake()
        except OSError:
            # Up to TLS 1.2, a server that wants a client certificate aborts after sending its own.
            if not _get_unverified_chain(tls_socket):
                raise
        if chain := _get_unverified_chain(tls_socket):
            return chain
    raise ConnectionError("the server presented no certificate")


@cache
def _create_permissive_tls_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED
    context.set_ciphers("ALL:!aNULL:@SECLEVEL=0")
    context.options |= _OP_LEGACY_SERVER_CONNECT
    return context


def _get_unverified_chain(tls_socket: ssl.SSLSocket) -> tuple[bytes, ...]:
    """Return the peer's chain, which `getpeercert` withholds after a failed handshake."""
    # `SSLSocket.get_unverified_chain` wraps this from Python 3.13.
    chain = tls_socket._sslobj.get_unverified_chain()  # type: ignore[attr-defined]  # noqa: SLF001
    return tuple(ssl.PEM_cert_to_DER_cert(entry.public_bytes()) for entry in chain or ())
