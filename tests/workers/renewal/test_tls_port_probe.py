"""Tests for probing TLS ports to see which certificate they serve."""

import contextlib
import socket
import ssl
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography import x509

from broker.common.certfiles.chain_check import NAME_LENGTH_MAX
from tests.support.polling import PATIENCE_S
from tests.support.workers.small_ca import DOMAIN, SmallCA
from workers.renewal.hook import BlockingHookWaiter
from workers.renewal.outcomes import decide_deployment_outcome
from workers.renewal.probe import (
    ServedCertificate,
    TLSPortProber,
    fetch_served_certificate,
)

APP = f"app.{DOMAIN}"


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    return SmallCA()


@contextlib.contextmanager
def run_tls_server(
    ca: SmallCA, directory: Path, host: str = "app", address: str = "127.0.0.1"
) -> Iterator[tuple[str, str, list[str]]]:
    """Run a TLS server and yield its probe target, its serial and the SNI names it received."""
    fullchain, key = ca.issue_server_chain_and_key(host)
    (directory / "c.pem").write_bytes(fullchain)
    (directory / "k.pem").write_bytes(key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "c.pem", directory / "k.pem")
    asked: list[str] = []
    context.sni_callback = lambda _socket, name, _context: asked.append(name)
    serial = format(x509.load_pem_x509_certificate(fullchain).serial_number, "x")
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.create_server((address, 0), family=family) as listener:

        def accept_one_tls_connection() -> None:
            with contextlib.suppress(OSError):
                connection, *_ = listener.accept()
                listener.close()  # refuse the request for another key type
                with context.wrap_socket(connection, server_side=True) as secured:
                    secured.recv(1)

        port = listener.getsockname()[1]
        thread = threading.Thread(target=accept_one_tls_connection, daemon=True)
        thread.start()
        shown = f"[{address}]" if ":" in address else address
        yield f"tcp://{shown}:{port}", serial, asked
        thread.join(PATIENCE_S)


def test_probe_port_returns_the_serial_of_the_served_certificate(
    ca: SmallCA, tmp_path: Path
) -> None:
    with run_tls_server(ca, tmp_path) as (target, serial, _):
        assert fetch_served_certificate(target, APP).serial == serial


def test_probe_port_sends_the_server_name_as_sni(ca: SmallCA, tmp_path: Path) -> None:
    with run_tls_server(ca, tmp_path) as (target, _, asked):
        fetch_served_certificate(target, APP)
    assert asked == [APP]


@pytest.mark.skipif(not socket.has_ipv6, reason="this machine has no IPv6")
def test_probe_port_supports_ipv6_targets(ca: SmallCA, tmp_path: Path) -> None:
    with run_tls_server(ca, tmp_path, address="::1") as (target, serial, _):
        assert target.startswith("tcp://[::1]:")
        assert fetch_served_certificate(target, APP).serial == serial


def test_unrelated_certificate_is_reported_with_its_subject_and_issuer(
    ca: SmallCA, tmp_path: Path
) -> None:
    with run_tls_server(ca, tmp_path, host="printer") as (target, serial, _):
        seen = fetch_served_certificate(target, APP)
        prober = TLSPortProber(BlockingHookWaiter(), probe_function=lambda *_: seen)
        results = [prober.probe_target(target, "1", APP)]
        verdict = decide_deployment_outcome((), results, may_roll_back=False)
    assert seen.serial == serial
    assert seen.foreign_identity.startswith("subject CN=printer,")
    assert seen.foreign_identity.endswith(", issuer CN=test issuing")
    assert verdict.state == "stale"
    assert verdict.detail == f"{target} serves an unrelated certificate: {seen.foreign_identity}"


def test_names_from_an_unrelated_certificate_are_sanitized_and_truncated(
    tmp_path: Path,
) -> None:
    evil = SmallCA("\x1b[2J\n" + "y" * 47)
    with run_tls_server(evil, tmp_path, host="e" * 60) as (target, _, _):
        identity = fetch_served_certificate(target, APP).foreign_identity
    assert identity.isprintable()
    assert len(identity) == len("subject , issuer ") + 2 * NAME_LENGTH_MAX


def test_outcome_names_the_port_serving_an_old_certificate() -> None:
    served = {"tcp://a:1": "aa", "tcp://b:2": "old"}
    prober = TLSPortProber(
        BlockingHookWaiter(),
        probe_function=lambda target, _: ServedCertificate(served[target]),
    )
    results = [prober.probe_target(target, "aa", APP) for target in served]
    assert [result.served for result in results] == [True, False]
    assert (
        decide_deployment_outcome((), results, may_roll_back=False).detail
        == "tcp://b:2 still serves serial old"
    )


@pytest.mark.parametrize(
    "target",
    ["tcp://127.0.0.1:1", "udp://127.0.0.1:1", "127.0.0.1:443", "tcp://[::1", "tcp://h:99999"],
)
def test_probe_port_returns_empty_result_for_a_closed_or_invalid_target(target: str) -> None:
    assert fetch_served_certificate(target, APP).serial == ""


def test_probe_port_returns_empty_result_for_a_non_tls_server() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def send_plaintext_smtp_greeting() -> None:
            connection, _ = listener.accept()
            with connection:
                connection.sendall(b"220 mail.example ESMTP\r\n")
                connection.recv(1024)

        thread = threading.Thread(target=send_plaintext_smtp_greeting, daemon=True)
        thread.start()
        seen = fetch_served_certificate(f"tcp://127.0.0.1:{listener.getsockname()[1]}", APP)
        assert (seen.serial, "does not use TLS" in seen.problem) == ("", True)
        thread.join(PATIENCE_S)


@contextlib.contextmanager
def run_fake_postgresql_server(
    ca: SmallCA, directory: Path, answer: bytes
) -> Iterator[tuple[str, str]]:
    """Run a server that replies to a PostgreSQL SSLRequest, and yield its target and serial.

    It continues with a TLS handshake if `answer` is `S`.
    """
    fullchain, key = ca.issue_server_chain_and_key("app")
    (directory / "c.pem").write_bytes(fullchain)
    (directory / "k.pem").write_bytes(key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "c.pem", directory / "k.pem")
    serial = format(x509.load_pem_x509_certificate(fullchain).serial_number, "x")
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def answer_postgresql_ssl_request() -> None:
            with contextlib.suppress(OSError):
                connection, *_ = listener.accept()
                listener.close()  # refuse the request for another key type
                with connection:
                    if connection.recv(8) == bytes.fromhex("0000000804d2162f"):
                        connection.sendall(answer)
                    if answer == b"S":
                        with context.wrap_socket(connection, server_side=True) as secured:
                            secured.recv(1)

        thread = threading.Thread(target=answer_postgresql_ssl_request, daemon=True)
        thread.start()
        yield f"postgresql://127.0.0.1:{listener.getsockname()[1]}", serial
        thread.join(PATIENCE_S)


def test_postgresql_probe_sends_ssl_request_before_the_handshake(
    ca: SmallCA, tmp_path: Path
) -> None:
    with run_fake_postgresql_server(ca, tmp_path, b"S") as (target, serial):
        assert fetch_served_certificate(target, APP).serial == serial


def test_postgresql_probe_returns_empty_result_if_tls_is_declined(
    ca: SmallCA, tmp_path: Path
) -> None:
    with run_fake_postgresql_server(ca, tmp_path, b"N") as (target, _):
        assert fetch_served_certificate(target, APP).serial == ""
