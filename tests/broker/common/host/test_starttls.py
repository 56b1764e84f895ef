"""STARTTLS negotiation against scripted servers."""

import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from broker.common.host.starttls import NegotiationError
from broker.common.host.tls_probe import fetch_certificate_chain
from broker.common.settings.probe_target import Scheme, TLSProbeTarget
from tests.support.workers.small_ca import SmallCA

CA = SmallCA()
EHLO, START_LDAP = b"EHLO [127.0.0.1]\r\n", b"0\x1d\x02\x01\x01w\x18\x80\x161.3.6.1.4.1.1466.20037"
UNBIND = b"0\x05\x02\x01\x02B\x00"


@contextmanager
def run_server(
    scheme: Scheme, greeting: bytes, replies: list[bytes], pair: Path | None = None
) -> Iterator[tuple[TLSProbeTarget, list[bytes]]]:
    """Reply to each message in turn, then start TLS if there is a `pair`. Yield what was received.

    The final `b""` of a TLS session is recorded only after a close_notify.
    """
    received: list[bytes] = []

    def serve() -> None:
        with suppress(OSError), listener.accept()[0] as connection:
            connection.settimeout(30)
            connection.sendall(greeting)
            for reply in replies:
                received.append(connection.recv(1024))
                connection.sendall(reply)
            if pair is None:
                received.append(connection.recv(1024))
                return
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF
            context.load_cert_chain(pair)
            with context.wrap_socket(connection, True, suppress_ragged_eofs=False) as secured:
                received.append(secured.recv(1024))
                secured.sendall(b"bye\r\n")
                received.append(secured.recv(1024))

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield TLSProbeTarget(scheme, *listener.getsockname()), received
        thread.join(30)


@pytest.mark.parametrize(
    ("scheme", "greeting", "replies", "expected"),
    [
        ("smtp", b"220-a\r\n220 b\r\n", [b"250-a\r\n250-starttls\r\n250 DSN\r\n", b"220 go\r\n"],
         [EHLO, b"STARTTLS\r\n", b"QUIT\r\n"]),
        ("imap", b"* OK hi\r\n", [b"* CAPABILITY x\r\na OK go\r\n"],
         [b"a STARTTLS\r\n", b"b LOGOUT\r\n"]),
        ("ldap", b"", [bytes.fromhex("300c 020101 7807 0a0100 0400 0400")], [START_LDAP, UNBIND]),
        ("ldap", b"", [bytes.fromhex("308400000010 020101 788400000007 0a0100 0400 0400")],
         [START_LDAP, UNBIND]),
    ],
)  # fmt: skip
def test_probe_negotiates_tls_and_ends_the_session_politely(
    tmp_path: Path, scheme: Scheme, greeting: bytes, replies: list[bytes], expected: list[bytes]
) -> None:
    (tmp_path / "pair").write_bytes(b"".join(CA.issue_server_chain_and_key("app")))
    with run_server(scheme, greeting, replies, tmp_path / "pair") as (target, received):
        assert fetch_certificate_chain(target, "", 30)[1] == CA.issuing
    assert received == [*expected, b""]


@pytest.mark.parametrize(
    ("scheme", "greeting", "replies", "farewell"),
    [
        ("mysql", b"\x03\0\0\0\xff\x6a\x04", [], b""),
        ("mysql", b"\x12\0\0\0\x0a8\0" + bytes(13) + b"\xff\xf7", [], b""),
        ("smtp", b"554 no\r\n", [], b"QUIT\r\n"),
        ("smtp", b"220 a\r\n", [b"250 a\r\n"], b"QUIT\r\n"),
        ("smtp", b"220 a\r\n", [b"250 STARTTLS\r\n", b"454 no key\r\n"], b"QUIT\r\n"),
        ("imap", b"* OK hi\r\n", [b"a BAD no\r\n"], b"b LOGOUT\r\n"),
        ("ldap", b"", [bytes.fromhex("300c 020101 7807 0a0102 0400 0400")], UNBIND),
    ],
)
def test_server_without_tls_is_left_politely(
    scheme: Scheme, greeting: bytes, replies: list[bytes], farewell: bytes
) -> None:
    with run_server(scheme, greeting, replies) as (target, got), pytest.raises(NegotiationError):
        fetch_certificate_chain(target, "", 30)
    assert got[-1] == farewell


@pytest.mark.parametrize(
    ("scheme", "greeting"),
    [
        ("smtp", b"SSH-2.0-x\r\n"),
        ("smtp", b"220-more\r\n" * 2_000),
        ("imap", b"* " + b"x" * 20_000),
        ("ldap", b"220 mail\r\n"),
        ("ldap", bytes.fromhex("300c 020101 7884ffffffff")),
    ],
    ids=range(5),
)
def test_other_protocol_or_endless_reply_is_rejected(scheme: Scheme, greeting: bytes) -> None:
    with (
        run_server(scheme, greeting, [b""]) as (target, _),
        pytest.raises(NegotiationError, match="does not speak"),
    ):
        fetch_certificate_chain(target, "", 30)


def test_server_that_never_finishes_its_greeting_times_out() -> None:
    with run_server("smtp", b"220-a\r\n", []) as (target, _), pytest.raises(TimeoutError):
        fetch_certificate_chain(target, "", 0.1)
