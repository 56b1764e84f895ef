"""Tracks a session's open connections, so that another thread can abort blocked calls.

A blocked read cannot be canceled, but shutting down its socket makes it fail. Connections are
registered when they open and unregistered when they close.
"""

import contextlib
import socket
import ssl
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol, override

from broker.common.settings.validation import is_public_address

if TYPE_CHECKING:
    from urllib3.connectionpool import HTTPConnectionPool, HTTPSConnectionPool


class SocketConnection(Protocol):
    """A client connection of any protocol that exposes its socket as `sock`."""

    @property
    def sock(self) -> object:
        """The socket, or a placeholder such as None while the connection is closed."""
        ...

    def close(self) -> None:
        """Close the connection."""
        ...


PeerCheck = Callable[[bytes], None]
"""Receives the server's verified DER certificate, and raises `ssl.SSLError` to reject it."""


class OpenSockets:
    """The open connections of one session. All methods are thread-safe.

    Args:
        check_peer: Called with each server's certificate before any request is sent.
    """

    def __init__(self, check_peer: PeerCheck | None = None) -> None:
        self._check_peer = check_peer
        self._lock = threading.Lock()
        self._open: set[SocketConnection] = set()
        self._is_aborted = False

    def make_abortable_https_pool_class(self) -> type[HTTPSConnectionPool]:
        """Return an HTTPS pool class whose connections are registered here."""
        from urllib3.connection import HTTPSConnection  # noqa: PLC0415 (costs 5 MB; plain sockets do not need it)
        from urllib3.connectionpool import HTTPSConnectionPool  # noqa: PLC0415 (as above)

        sockets = self

        class Connection(HTTPSConnection):
            @override
            def connect(self) -> None:
                super().connect()
                sockets.check_server_certificate(self)
                sockets.register(self)

            @override
            def close(self) -> None:
                sockets.unregister(self)
                super().close()

        class Pool(HTTPSConnectionPool):
            ConnectionCls = Connection

        return Pool

    def make_abortable_http_pool_class(self) -> type[HTTPConnectionPool]:
        """Return a plain HTTP pool class whose connections are registered here.

        They refuse a public address before sending anything, whatever a host name resolved to.
        """
        from urllib3.connection import HTTPConnection  # noqa: PLC0415 (as above)
        from urllib3.connectionpool import HTTPConnectionPool  # noqa: PLC0415 (as above)

        sockets = self

        class Connection(HTTPConnection):
            @override
            def connect(self) -> None:
                super().connect()
                if self.sock is not None and is_public_address(self.sock.getpeername()[0]):
                    self.close()
                    raise PermissionError("plain HTTP is not allowed to a public address")
                sockets.register(self)

            @override
            def close(self) -> None:
                sockets.unregister(self)
                super().close()

        class Pool(HTTPConnectionPool):
            ConnectionCls = Connection

        return Pool

    def check_server_certificate(self, connection: SocketConnection) -> None:
        """Pass the server's certificate to the `check_peer` callback, if there is one.

        Raises:
            ssl.SSLError: The callback rejected the certificate, and the connection was closed.
        """
        if self._check_peer is None:
            return
        tls_socket = connection.sock
        assert isinstance(tls_socket, ssl.SSLSocket), "expected a new TLS connection"
        try:
            self._check_peer(tls_socket.getpeercert(binary_form=True) or b"")
        except ssl.SSLError:
            connection.close()
            raise

    def register(self, connection: SocketConnection) -> None:
        """Register a newly opened connection.

        Raises:
            ConnectionAbortedError: `abort` was already called, and the connection was closed.
        """
        with self._lock:
            if not self._is_aborted:
                self._open.add(connection)
                return
        connection.close()
        raise ConnectionAbortedError("the request was aborted")

    def unregister(self, connection: SocketConnection) -> None:
        with self._lock:
            self._open.discard(connection)

    def abort(self) -> None:
        """Abort all calls in progress, and make all future ones fail."""
        with self._lock:
            self._is_aborted = True
            for connection in self._open:
                _shut_down_socket(connection)

    def close(self) -> None:
        """Abort any remaining calls. Each connection is still closed by its owner."""
        self.abort()


def _shut_down_socket(connection: SocketConnection) -> None:
    sock = connection.sock
    with contextlib.suppress(OSError):
        if isinstance(sock, socket.socket):
            # Bypass SSLSocket.shutdown, which would discard the TLS state that the reader is using.
            socket.socket.shutdown(sock, socket.SHUT_RDWR)
