"""Open connections for a TLS handshake, negotiating first if the protocol requires it."""

import socket
from typing import Final

from broker.runtime.probe_target import TLSProbeTarget

SSL_REQUEST: Final = (8).to_bytes(4) + (80_877_103).to_bytes(4)
"""The SSLRequest message of the PostgreSQL protocol. A server that supports TLS replies `S`."""


def connect_and_prepare_for_tls_handshake(
    target: TLSProbeTarget, timeout_s: float
) -> socket.socket:
    """Connect to a target and return a socket that is ready for the TLS handshake.

    Raises:
        OSError: The connection failed or timed out, or the server does not support TLS.
    """
    connection = socket.create_connection((target.host, target.port), timeout=timeout_s)
    try:
        if target.scheme == "postgresql":
            connection.sendall(SSL_REQUEST)
            if connection.recv(1) != b"S":
                raise ConnectionRefusedError("the server does not support TLS")
    except OSError:
        connection.close()
        raise
    return connection
