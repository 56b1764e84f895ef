"""A session shows whether the server asks for a certificate, and ends as its protocol asks."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from broker.common.host import farewell, tls_probe, tls_session
from broker.common.settings import probe_target
from tests.support.pki.openssl_helpers import run_command_in_directory

GREETING = b"hello\r\n"


@pytest.fixture(scope="module")
def pem(tmp_path_factory):
    file = tmp_path_factory.mktemp("server") / "pair.pem"
    command = "openssl req -x509 -newkey rsa:2048 -nodes -keyout - -subj /CN=mail"
    file.write_bytes(run_command_in_directory(file.parent, command))
    return file


@contextmanager
def serve_once(pem, mode=ssl.CERT_NONE, version=ssl.TLSVersion.TLSv1_3):
    """Yield a target, and a future of what the client sent before its close_notify."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    context.load_verify_locations(pem)
    context.verify_mode, context.maximum_version = mode, version

    def answer():
        plain, received = listener.accept()[0], b""
        plain.settimeout(30)
        with context.wrap_socket(plain, server_side=True, suppress_ragged_eofs=False) as tls:
            tls.sendall(GREETING)
            while data := tls.recv():
                received += data
                tls.sendall(b"bye\r\n")
        return received

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        listener.settimeout(30)
        yield probe_target.TLSProbeTarget("tcp", *listener.getsockname()), pool.submit(answer)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("mode", list(ssl.VerifyMode))
@pytest.mark.parametrize("has_certificate", [False, True])
def test_request_for_a_certificate_is_recognized(pem, version, mode, has_certificate):
    with serve_once(pem, mode, version) as (target, _):
        session = tls_session.run(target, "mail.lan", (pem, pem) if has_certificate else None)
    if mode == ssl.CERT_REQUIRED and not has_certificate:
        assert session == ("refused", True, b"")
    else:
        assert session == ("answered", mode != ssl.CERT_NONE, GREETING)


@pytest.mark.parametrize(
    "connect", [tls_session.run, lambda *path: tls_probe.fetch_certificate_chain(*path, 30)]
)
@pytest.mark.parametrize(
    ("port", "sent"), [(465, b"QUIT\r\n"), (993, b"b LOGOUT\r\n"), (995, b"QUIT\r\n"), (443, b"")]
)
def test_session_ends_with_the_farewell_of_its_port(pem, monkeypatch, connect, port, sent):
    protocol = probe_target.TLSProbeTarget("tcp", "", port).protocol
    monkeypatch.setattr(farewell, "TIMEOUT_S", 30)
    with serve_once(pem) as (target, received):
        monkeypatch.setattr(probe_target, "_PORT_PROTOCOLS", {target.port: protocol})
        connect(target, "")
        assert received.result() == sent
