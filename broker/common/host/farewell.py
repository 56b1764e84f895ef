"""End a TLS session as its protocol asks, so that the server does not count a lost connection."""

from contextlib import suppress
from typing import Final, Protocol

from broker.common.host.starttls import FAREWELLS, MYSQL_SSL_REQUEST
from broker.common.settings.probe_target import TLSProbeTarget

TIMEOUT_S: Final = 0.25
"""For each step. The result is already known, so a slow server is not worth more."""
READ_BYTES: Final = 4096

_MYSQL_LOGIN: Final = MYSQL_SSL_REQUEST[4:] + b"\0\0mysql_native_password\0"
"""A HandshakeResponse41 without a user name or password."""
_MYSQL_OK = b"\x00"
_MYSQL_AUTH_SWITCH = b"\xfe"
_MYSQL_QUIT = b"\x01"


class Stream(Protocol):
    """The part of `ssl.SSLSocket` that ending a session needs."""

    def settimeout(self, timeout_s: float, /) -> None: ...
    def sendall(self, data: bytes, /) -> None: ...
    def recv(self, size: int, /) -> bytes: ...
    def unwrap(self) -> object: ...


def end_session(stream: Stream, target: TLSProbeTarget, *, has_read: bool = False) -> None:
    """Log out and send close_notify. Unread data would turn the close into a reset.

    `has_read` means that the caller has already waited for the server's greeting.
    """
    stream.settimeout(TIMEOUT_S)
    if target.scheme == "tcp" and target.protocol in {"smtp", "imap", "pop3"} and not has_read:
        with suppress(OSError):
            stream.recv(READ_BYTES)
    with suppress(OSError):
        if target.scheme == "mysql":
            _finish_mysql_handshake(stream)
        elif farewell := FAREWELLS.get(target.protocol):
            stream.sendall(farewell)
            stream.recv(READ_BYTES)
    with suppress(OSError):
        stream.unwrap()


def _finish_mysql_handshake(stream: Stream) -> None:
    """An abandoned handshake counts toward max_connect_errors, but a refused login does not."""

    def exchange(sequence: int, payload: bytes) -> bytes:
        stream.sendall(len(payload).to_bytes(3, "little") + bytes([sequence]) + payload)
        return stream.recv(READ_BYTES)[4:]

    reply = exchange(2, _MYSQL_LOGIN)
    if reply.startswith(_MYSQL_AUTH_SWITCH):
        reply = exchange(4, b"")
    if reply.startswith(_MYSQL_OK):
        exchange(0, _MYSQL_QUIT)
