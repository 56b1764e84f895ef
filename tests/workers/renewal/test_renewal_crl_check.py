"""Tests for detecting which CRL a service has loaded, from the client certificates it rejects."""

import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from broker.settings.probe_target import TLSProbeTarget
from broker.wire.console_api import CRLState
from tests.support.ports import reserve_ports
from tests.support.workers.small_ca import SmallCA
from workers.renewal.logic import REFUSED, SILENT, UNREACHABLE, infer_crl_loaded_by_service
from workers.renewal.services.crl_check import probe_service_with_client_cert

OK, BAD = "HTTP/1.1 200", "HTTP/1.1 400"


@pytest.mark.parametrize(
    ("own", "newest", "always", "none", "has"),
    [
        (OK, BAD, BAD, BAD, "newest"),
        (SILENT, REFUSED, REFUSED, REFUSED, "newest"),
        (OK, OK, BAD, BAD, "old"),
        (SILENT, SILENT, REFUSED, REFUSED, "old"),
        (OK, OK, OK, BAD, "none"),
        (OK, OK, OK, OK, "open"),
        (REFUSED, REFUSED, REFUSED, REFUSED, "shut"),
        (UNREACHABLE, UNREACHABLE, UNREACHABLE, UNREACHABLE, "silent"),
    ],
)
def test_crl_loaded_by_a_service_is_inferred_from_the_certificates_it_rejects(
    own: str, newest: str, always: str, none: str, has: CRLState
) -> None:
    reactions = {"own": own, "newest": newest, "always": always, "none": none}
    assert infer_crl_loaded_by_service(reactions.__getitem__) == has


@contextmanager
def running_mtls_server(ca: SmallCA, directory: Path) -> Iterator[TLSProbeTarget]:
    """Run a TLS server that requires a client certificate from `ca` and sends nothing."""
    chain, key = ca.issue_server_chain_and_key("web")
    (directory / "web.pem").write_bytes(chain + key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "web.pem")
    context.load_verify_locations(cadata=ca.root_pem)
    context.verify_mode = ssl.CERT_REQUIRED

    def accept_one_tls_connection() -> None:
        accepted, _ = listener.accept()
        accepted.settimeout(10)
        try:
            with context.wrap_socket(accepted, server_side=True) as secured:
                secured.recv(1)
        except OSError:
            return  # the handshake failed or the client disconnected

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=accept_one_tls_connection)
        thread.start()
        yield TLSProbeTarget("tcp", "127.0.0.1", listener.getsockname()[1])
        thread.join()


@pytest.mark.long
@pytest.mark.parametrize(("known", "said"), [(True, SILENT), (False, REFUSED)])
def test_try_client_certificate_detects_rejection_after_the_handshake(
    tmp_path: Path, *, known: bool, said: str
) -> None:
    """In TLS 1.3, the client's handshake finishes before the server checks its certificate."""
    ca = SmallCA()
    chain, key = (ca if known else SmallCA("other")).issue_server_chain_and_key("nas")
    (tmp_path / "nas.pem").write_bytes(chain + key)
    pair = (tmp_path / "nas.pem", tmp_path / "nas.pem")
    with running_mtls_server(ca, tmp_path) as target:
        assert probe_service_with_client_cert(target, "web.test.internal", pair) == said


def test_try_client_certificate_reports_a_closed_port_as_unreachable() -> None:
    port = reserve_ports(1)
    assert (
        probe_service_with_client_cert(TLSProbeTarget("tcp", "127.0.0.1", port), "web", None)
        == UNREACHABLE
    )
