"""The commands `cert check`, `cert needs-renewal` and `cert path`, which need no running node."""

import datetime as dt
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from broker.clock import wall_clock_s
from broker.runtime.exit_codes import Exit
from broker.runtime.paths import Paths
from tests.cli.cli_runner import Certmesh

DAY_S = 86_400


def write_key_and_certificate(
    directory: Path, *, serial: int, from_days: int, to_days: int
) -> Path:
    """Write a key and a self-signed certificate whose validity is given in days from now."""
    directory.mkdir(parents=True, exist_ok=True)
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "atlas")])
    now = dt.datetime.fromtimestamp(wall_clock_s(), dt.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(serial)
        .not_valid_before(now + dt.timedelta(days=from_days))
        .not_valid_after(now + dt.timedelta(days=to_days))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("atlas.internal")]), False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    (directory / "cert.pem").write_bytes(certificate.public_bytes(pem))
    (directory / "key.pem").write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    return directory / "cert.pem"


@contextmanager
def serve_one_mutual_tls_connection(pair: Path) -> Iterator[str]:
    """Serve one TLS connection that requires a client certificate, and yield its address."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair / "cert.pem", pair / "key.pem")
    context.verify_mode = ssl.CERT_REQUIRED
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(10)
        thread = threading.Thread(target=_accept_one_handshake, args=(listener, context))
        thread.start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        thread.join()


def _accept_one_handshake(listener: socket.socket, context: ssl.SSLContext) -> None:
    accepted, _ = listener.accept()
    with accepted:
        try:
            context.wrap_socket(accepted, server_side=True).close()
        except OSError:
            return  # the client has no certificate, but it has already seen ours


def test_cert_check_reads_certificate_from_mutual_tls_server(
    tmp_path: Path, certmesh: Certmesh
) -> None:
    write_key_and_certificate(tmp_path / "p", serial=0x4C11, from_days=-1, to_days=10)
    with serve_one_mutual_tls_connection(tmp_path / "p") as address:
        result = certmesh("cert", "check", address, "--json")
    assert result.status == Exit.OK
    assert (result.body["serial"], result.body["names"]) == ("4c11", ["atlas.internal"])
    assert result.body["matches"] is None


def test_cert_check_reports_stale_if_served_certificate_differs_from_disk(
    member_home: Paths, tmp_path: Path, certmesh: Certmesh
) -> None:
    live = member_home.certificates / "atlas" / "live"
    write_key_and_certificate(live, serial=0xB39D, from_days=-1, to_days=30)
    write_key_and_certificate(tmp_path / "p", serial=0x4C11, from_days=-1, to_days=10)
    with serve_one_mutual_tls_connection(tmp_path / "p") as address:
        stale = certmesh("cert", "check", address, "--name", "atlas")
    assert stale.status == Exit.ATTENTION
    assert "STALE: the live certificate is b39d" in stale.out
    with serve_one_mutual_tls_connection(live) as address:
        assert certmesh("cert", "check", address, "--name", "atlas").status == Exit.OK


def test_cert_check_exits_3_for_expired_certificate(tmp_path: Path, certmesh: Certmesh) -> None:
    write_key_and_certificate(tmp_path / "p", serial=1, from_days=-9, to_days=-2)
    with serve_one_mutual_tls_connection(tmp_path / "p") as address:
        result = certmesh("cert", "check", address)
    assert result.status == Exit.ATTENTION
    assert "expired" in result.out


def test_cert_check_exits_4_for_closed_port_and_rejects_invalid_address(certmesh: Certmesh) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    assert certmesh("cert", "check", f"127.0.0.1:{port}").status == Exit.UNREACHABLE
    for text in ("localhost", "localhost:", ":1", "localhost:99999", "a:b"):
        assert certmesh("cert", "check", text).status == Exit.USAGE


@pytest.mark.parametrize("name", ["../../etc", "..", "nobody", "a/b"])
def test_cert_check_name_option_rejects_paths_and_unknown_hosts(
    name: str, member_home: Paths, certmesh: Certmesh
) -> None:
    assert member_home.home.exists()
    assert certmesh("cert", "check", "127.0.0.1:1", "--name", name).status == Exit.NO_MESH


@pytest.mark.parametrize(
    ("from_days", "to_days", "status"), [(-25, 5, 0), (-1, 29, 1), (-40, -10, 0)]
)
def test_needs_renewal_exits_0_if_due_and_1_if_not(
    from_days: int, to_days: int, status: int, member_home: Paths, certmesh: Certmesh
) -> None:
    """The exit codes match those of the `step` CLI."""
    live = member_home.certificates / "atlas" / "live"
    write_key_and_certificate(live, serial=1, from_days=from_days, to_days=to_days)
    assert certmesh("cert", "needs-renewal").status == status


def test_needs_renewal_accepts_file_and_threshold_and_reports_file_errors(
    paths: Paths, tmp_path: Path, certmesh: Certmesh
) -> None:
    assert paths.settings.exists()
    file = write_key_and_certificate(tmp_path / "p", serial=1, from_days=-1, to_days=10)
    assert certmesh("cert", "needs-renewal", str(file), "--expires-in", "11d").status == 0
    assert certmesh("cert", "needs-renewal", str(file), "--expires-in", "9d").status == 1
    assert certmesh("cert", "needs-renewal", str(tmp_path / "none.pem")).status == 2
    file.write_text("no certificate")
    assert certmesh("cert", "needs-renewal", str(file)).status == 255
    assert certmesh("cert", "needs-renewal", str(tmp_path)).status == 255
    assert certmesh("cert", "needs-renewal", "--json").body["state"] == "missing"


def test_cert_path_prints_paths_through_live_symlink(
    member_home: Paths, certmesh: Certmesh
) -> None:
    live = member_home.certificates / "atlas" / "live"
    assert certmesh("cert", "path").status == Exit.NO_MESH
    write_key_and_certificate(live, serial=1, from_days=-1, to_days=10)
    assert certmesh("cert", "path").out == f"{live}\n"
    assert certmesh("cert", "path", "fullchain").out == f"{live}/fullchain.pem\n"
    assert certmesh("cert", "path", "--json").body["files"]["key"] == f"{live}/key.pem"


def test_needs_renewal_checks_a_file_on_a_host_without_a_node(
    paths: Paths, tmp_path: Path, certmesh: Certmesh
) -> None:
    paths.settings.unlink()
    file = write_key_and_certificate(tmp_path / "p", serial=1, from_days=-25, to_days=5)
    assert certmesh("cert", "needs-renewal", str(file)).status == 0
