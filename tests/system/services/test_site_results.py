"""The CRL test's results for real servers. No node is needed."""

import socket
from functools import partial

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from broker.common.host import tls_session
from tests.support.ports import reserve_ports
from tests.support.services.third_party_programs import (
    find_program_or_skip_test,
    run_server_process,
    wait_for_port,
)
from tests.support.workers.small_ca import DAY, SmallCA, certificate_der_to_pem, now
from workers.renewal.services.site_probe import fetch_response
from workers.renewal.services.site_verdict import classify

SITES = {
    "enforced": "ssl_verify_client on; ssl_crl newest.crl;",
    "outdated": "ssl_verify_client on; ssl_crl always.crl;",
    "admits_revoked": "ssl_verify_client on;",
    "public": "",
    "same_error": "ssl_verify_client on; return 502;",
    "refuses_valid": "ssl_verify_client on; ssl_crl own.crl;",
    "unreachable": "ssl_reject_handshake on;",
}


@pytest.fixture
def files(tmp_path):
    """Provide each client's certificate, and a CRL that revokes only that one."""
    ca = SmallCA()
    (tmp_path / "ca.pem").write_bytes(ca.root_pem.encode() + certificate_der_to_pem(ca.issuing))
    builder = x509.CertificateRevocationListBuilder().last_update(now()).next_update(now() + DAY)
    builder = builder.issuer_name(x509.load_der_x509_certificate(ca.root).subject)
    root_crl = builder.sign(ca.root_key, hashes.SHA256()).public_bytes(Encoding.PEM)
    for client in ("own", "newest", "always"):
        chain, key = ca.issue_server_chain_and_key(client)
        (tmp_path / f"{client}.pem").write_bytes(chain + key)
        crl = ca.make_crl_revoking_serial(x509.load_pem_x509_certificate(chain).serial_number)
        (tmp_path / f"{client}.crl").write_bytes(crl + root_crl)
    return tmp_path


def connect(files, port, name, client):
    file = files / f"{client}.pem"
    return fetch_response(f"tcp://127.0.0.1:{port}", name, (file, file))


@pytest.mark.long
@pytest.mark.parametrize("version", ["TLSv1.2", "TLSv1.3"])
def test_each_nginx_site_gets_its_own_result(files, version):
    port, config, log = reserve_ports(1), files / "nginx.conf", files / "log"
    kinds = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
    temp_paths = " ".join(f"{kind}_temp_path {files}/temp;" for kind in kinds)
    servers = " ".join(
        f"server {{ listen 127.0.0.1:{port} ssl; server_name {name}; {lines} return 200; }}"
        for name, lines in SITES.items()
    )
    config.write_text(
        f"daemon off; pid {files}/pid; error_log stderr; events {{}} http {{ access_log off; "
        f"{temp_paths} ssl_protocols {version}; ssl_certificate own.pem; "
        f"ssl_certificate_key own.pem; ssl_client_certificate ca.pem; {servers} }}"
    )
    with run_server_process([find_program_or_skip_test("nginx"), "-c", str(config)], log):
        wait_for_port(port, log)
        results = [classify(partial(connect, files, port, name), "newest") for name in SITES]
    assert results == list(SITES)


def test_server_that_hangs_is_not_taken_for_a_public_one(files, monkeypatch):
    monkeypatch.setattr(tls_session, "CONNECT_TIMEOUT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        assert classify(partial(connect, files, port, "web"), "newest") == "unreachable"
