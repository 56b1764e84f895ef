"""Tests for detecting which CRL a service has loaded, from the client certificates it rejects."""

import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain, repeat
from pathlib import Path

import pytest

from broker.common.settings.probe_target import TLSProbeTarget
from broker.wire.console_api import CRLState
from tests.support.ports import reserve_ports
from tests.support.workers.fake_sites import CLIENTS, VERDICT
from tests.support.workers.small_ca import SmallCA
from workers.renewal.services.crl_check import judge_port
from workers.renewal.services.site_probe import fetch_response
from workers.renewal.services.site_verdict import REFUSED, SILENT, UNREACHABLE, Response, classify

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
    assert judge_port(lambda client: Response(reactions[client])) == has


@pytest.mark.parametrize(
    ("statuses", "result"),
    [
        ((200, 403, 403), "enforced"),
        ((503, 400, 400), "enforced"),
        ((403, VERDICT, VERDICT), "enforced"),
        ((403, 403, VERDICT), "outdated"),
        ((403, 403, 403), "same_error"),
        ((502, 502, 502), "same_error"),
        ((400, 400, 400), "refuses_valid"),
        ((503, 503, 200), "admits_revoked"),
        ((302, 429, 302), "admits_revoked"),
        ((403, 200, 200), "admits_revoked"),
    ],
)
def test_only_a_refusal_of_the_revoked_client_passes(statuses, result):
    responses = {c: Response(f"HTTP/1.1 {s}") for c, s in zip(CLIENTS, statuses, strict=False)}
    assert classify(responses.get, "newest") == result


@pytest.mark.parametrize("answer", [SILENT, OK])
@pytest.mark.parametrize("start", range(4))
@pytest.mark.parametrize("stops", [False, True])
def test_connection_closed_by_a_restart_or_stop_is_no_refusal(answer, start, stops):
    texts = chain(repeat(answer, start), [REFUSED], repeat(UNREACHABLE if stops else answer))
    result = classify(lambda _: Response(next(texts)), "newest")
    assert result == ("unreachable" if stops else "admits_revoked")


def test_request_that_times_out_is_no_refusal():
    assert classify(lambda c: Response(OK if c == "own" else SILENT), "newest") == "unreachable"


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
        assert fetch_response(target.url, "web.test.internal", pair).text == said


def test_try_client_certificate_reports_a_closed_port_as_unreachable() -> None:
    port = reserve_ports(1)
    assert fetch_response(f"tcp://127.0.0.1:{port}", "web", None).text == UNREACHABLE
