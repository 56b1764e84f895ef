"""Find out how a server treats a client certificate, and whether it asks for one.

The server is not verified, and gets at most an HTTP HEAD request and a farewell. In TLS 1.3, the
client finishes the handshake before the server checks its certificate, and nginx reports a refusal
only in its HTTP response. The outcome therefore depends on what follows the handshake.
"""

import socket
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Final, Literal, NamedTuple

from broker.common.clock import boottime_ms
from broker.common.host import farewell
from broker.common.host.starttls import connect_and_prepare_for_tls_handshake
from broker.common.settings.probe_target import TLSProbeTarget

CONNECT_TIMEOUT_S: Final = 3.0
RESPONSE_TIMEOUT_S: Final = 2.0
"""How long to wait for a refusal. A server that is still silent is waiting for a request."""
RESPONSE_BYTES_MAX: Final = 4096

_CHANGE_CIPHER_SPEC = 20
_HANDSHAKE = 22
_ENCRYPTED = 23
_CERTIFICATE: Final = 11
_HEADER_BYTES: Final = 5


class Session(NamedTuple):
    """What a server did. `response` holds its first bytes if it `answered`.

    `asks_for_certificate` covers only the handshake. Apache can also ask later, for one location.
    MariaDB asks whether or not it is set up to verify clients, and blocks a host whose certificates
    it keeps refusing. Its request therefore counts only in a session that has a certificate.
    """

    outcome: Literal["answered", "silent", "refused", "unreached"]
    asks_for_certificate: bool = False
    response: bytes = b""


def run(
    target: TLSProbeTarget,
    name: str,
    pair: tuple[Path, Path] | None = None,
    wait_s: float = RESPONSE_TIMEOUT_S,
) -> Session:
    """Open one session and end it politely.

    Args:
        target: Where to connect.
        name: The SNI name, or "" for none.
        pair: The files of a client certificate and its key.
        wait_s: How long the server may be silent after the handshake.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if target.protocol == "tcp":
        context.set_alpn_protocols(["http/1.1"])
    if pair is not None:
        context.load_cert_chain(*pair)
    try:
        connection = connect_and_prepare_for_tls_handshake(target, CONNECT_TIMEOUT_S)
    except OSError:
        return Session("unreached")
    with connection:
        stream = _Stream(connection, context, name)
        try:
            stream.do_handshake()
            response = _read_response(stream, name or target.url_host, wait_s)
        except TimeoutError:
            session = Session("silent", stream.was_asked)
        except OSError:
            return Session("refused", stream.was_asked)
        else:
            session = Session("answered" if response else "refused", stream.was_asked, response)
        farewell.end_session(stream, target, has_read=True)
    if target.scheme == "mysql" and pair is None:
        return session._replace(asks_for_certificate=False)
    return session


class _Stream:
    """TLS over memory buffers, because `ssl` does not say whether a certificate was requested."""

    def __init__(self, connection: socket.socket, context: ssl.SSLContext, name: str) -> None:
        self._connection = connection
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._timeout_s = CONNECT_TIMEOUT_S
        self._sent = b""
        self.tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=name or None)
        self.was_asked = False

    def do_handshake(self) -> None:
        try:
            self._complete(self.tls.do_handshake)
        finally:
            self.was_asked = _has_certificate_message(self._sent)

    def settimeout(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s

    def sendall(self, data: bytes) -> None:
        self._complete(lambda: self.tls.write(data))

    def recv(self, size: int) -> bytes:
        return self._complete(lambda: self.tls.read(size))

    def unwrap(self) -> None:
        self._complete(self.tls.unwrap)

    def _complete[T](self, operation: Callable[[], T]) -> T:
        deadline_ms = boottime_ms() + self._timeout_s * 1000
        while (left_ms := deadline_ms - boottime_ms()) > 0:
            self._connection.settimeout(left_ms / 1000)
            try:
                return operation()
            except ssl.SSLWantReadError:
                pass
            finally:
                if data := self._outgoing.read():
                    self._sent += data
                    self._connection.sendall(data)
            if data := self._connection.recv(RESPONSE_BYTES_MAX):
                self._incoming.write(data)
            else:
                self._incoming.write_eof()
        raise TimeoutError


def _read_response(stream: _Stream, host: str, wait_s: float) -> bytes:
    if stream.tls.selected_alpn_protocol() is not None:
        stream.sendall(f"HEAD / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
    stream.settimeout(wait_s)
    return stream.recv(RESPONSE_BYTES_MAX)


def _has_certificate_message(records: bytes) -> bool:
    """Return whether a client's handshake has a Certificate, which it sends only when asked.

    A client without a certificate sends an empty one (RFC 8446 section 4.4.2). TLS 1.3 encrypts
    it, but OpenSSL gives each message a record, and the only other encrypted one is Finished.
    """
    kinds: list[int] = []
    while len(records) > _HEADER_BYTES:
        is_readable = records[0] == _HANDSHAKE and _CHANGE_CIPHER_SPEC not in kinds
        if is_readable and records[_HEADER_BYTES] == _CERTIFICATE:
            return True
        kinds.append(records[0])
        records = records[_HEADER_BYTES + int.from_bytes(records[3:_HEADER_BYTES]) :]
    return kinds.count(_ENCRYPTED) > 1
