"""When the dashboard's HTTPS listener opens, changes its certificate and closes."""

import socket
import ssl
from collections.abc import Iterator
from urllib.parse import urlsplit

import pytest
import requests
from cryptography import x509

from broker.cli.node.readiness import accepts_tcp_connections
from broker.common.errors import ConflictError, UnavailableError
from tests.support.pages.dashboard_test_server import RunningDashboard, run_test_dashboard_server
from tests.support.polling import PATIENCE_S, eventually
from tests.support.ports import reserve_ports
from tests.support.workers.tls_server_test_ca import (
    TLSServerTestCA,
    install_live_certificate,
    write_membership_file,
)
from workers.shared.httpserver.tls import WAITING_FOR_MEMBERSHIP

pytestmark = pytest.mark.long


@pytest.fixture
def site() -> Iterator[RunningDashboard]:
    with run_test_dashboard_server() as running:
        yield running


def install_certificate(site: RunningDashboard) -> str:
    """Install a new certificate for the node and return its serial."""
    ca = TLSServerTestCA()
    pair = ca.issue_leaf()
    write_membership_file(site.paths, ca.root_pem)
    install_live_certificate(site.paths, pair)
    (site.paths.certificates / "atlas" / "live" / "cert.pem").write_bytes(pair.chain)
    return pair.serial


def fetch_serial(port: int) -> str:
    pem = ssl.get_server_certificate(("127.0.0.1", port), timeout=PATIENCE_S)
    return f"{x509.load_pem_x509_certificate(pem.encode()).serial_number:x}"


@pytest.mark.filterwarnings("ignore::urllib3.exceptions.InsecureRequestWarning")
def test_https_listener_serves_renewed_certificate_and_closes_after_last_logout(
    site: RunningDashboard,
) -> None:
    port = reserve_ports(1)
    with socket.create_server(("127.0.0.1", port)):
        with pytest.raises(UnavailableError, match=WAITING_FOR_MEMBERSHIP):
            site.create_login_link(https_port=port)
        first = install_certificate(site)
        with pytest.raises(UnavailableError, match="cannot listen"):
            site.create_login_link(https_port=port)
    origin, path = (
        f"https://127.0.0.1:{port}",
        urlsplit(site.create_login_link(https_port=port)).path,
    )
    assert fetch_serial(port) == first
    with pytest.raises(ConflictError, match=f"already open on port {port}"):
        site.create_login_link(https_port=1)
    with requests.Session() as browser:
        browser.trust_env, browser.verify = False, False
        assert browser.get(origin + path, timeout=PATIENCE_S).ok
        renewed = install_certificate(site)
        site.harness.open_or_reload_listeners(site.console)
        assert fetch_serial(port) == renewed
        browser.post(f"{origin}/logout", headers={"Origin": origin}, timeout=PATIENCE_S)
    site.harness.open_or_reload_listeners(site.console)
    eventually(lambda: not accepts_tcp_connections(f"127.0.0.1:{port}"))
    site.create_login_link(https_port=port)
    assert fetch_serial(port) == renewed
