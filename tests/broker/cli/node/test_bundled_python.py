"""What differs when certmesh runs on a package's own Python."""

import ssl
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from broker.cli.doctor import package
from broker.cli.node import build_id
from broker.cli.node.build_id import compute_build_id
from broker.common.runtime import bundle
from broker.server.ledger.postgres.session import resolve_system_roots
from tests.support.workers.tls_server_test_ca import TLSServerTestCA
from workers.renewal import hook
from workers.shared.peers.external_post import build_tls_context


@pytest.fixture(autouse=True)
def roots(tmp_path, monkeypatch):
    monkeypatch.setattr(bundle, "FILE", tmp_path / "bundle")
    monkeypatch.setattr(bundle, "SYSTEM_ROOTS", (tmp_path / "missing", tmp_path / "roots.pem"))
    bundle.FILE.write_text("2 2030-01-15\n")
    (tmp_path / "roots.pem").write_text(TLSServerTestCA().root_pem)
    return tmp_path / "roots.pem"


def test_version_says_whether_python_is_bundled(certmesh):
    assert "2030-01-15" in certmesh("version", "--json").body["bundled"]
    bundle.FILE.unlink()
    assert certmesh("version", "--json").body["bundled"] == "no"


@pytest.mark.parametrize(("month", "is_old"), [(7, False), (8, True)])
def test_doctor_mentions_old_components(month, is_old, monkeypatch):
    monkeypatch.setattr(ssl, "OPENSSL_VERSION", "OpenSSL 9.0.0 1 Jan 2030")
    now = datetime(2030, month, 1, tzinfo=UTC).timestamp()
    (finding,) = package.check_age(SimpleNamespace(now=now))
    assert (finding.state != "ok", bool(finding.hint)) == (is_old, is_old)


@pytest.mark.parametrize(
    ("version", "day", "state"), [("3.5.9", 7, "ok"), ("3.5.9", 8, "warn"), ("3.6.5", 7, "warn")]
)
def test_doctor_warns_of_unsupported_openssl_in_a_recent_build(version, day, state, monkeypatch):
    monkeypatch.setattr(ssl, "OPENSSL_VERSION", f"OpenSSL {version} 29 Sep 2026")
    now = datetime(2030, 4, day, tzinfo=UTC).timestamp()
    (finding,) = package.check_age(SimpleNamespace(now=now))
    assert finding.state == state


def test_new_revision_of_the_same_code_restarts_the_node():
    before = compute_build_id.__wrapped__()
    bundle.FILE.write_text("3 2030-01-15\n")
    assert compute_build_id.__wrapped__() != before


@pytest.mark.parametrize("is_package", [True, False])
def test_build_id_follows_the_record_only_in_a_package(is_package, tmp_path, monkeypatch):
    monkeypatch.setattr(build_id, "ROOT", tmp_path)
    record = tmp_path / "certmesh_lan-1.0.dist-info/RECORD"
    source = tmp_path / "broker/module.py"
    for file in (record, source):
        file.parent.mkdir()
        file.write_text("old")
    if not is_package:
        bundle.FILE.unlink()
    before = compute_build_id.__wrapped__()
    (record if is_package else source).write_text("new")
    assert compute_build_id.__wrapped__() != before


def test_host_roots_are_trusted_unless_the_environment_names_others(roots, paths, monkeypatch):
    root = ssl.PEM_cert_to_DER_cert(roots.read_text())
    assert root in build_tls_context(paths).get_ca_certs(binary_form=True)
    monkeypatch.setenv("SSL_CERT_FILE", str(roots.with_name("other.pem")))
    assert root not in build_tls_context(paths).get_ca_certs(binary_form=True)


def test_database_uses_host_roots_only_with_full_verification(roots):
    url = "postgresql://db/ledger?sslrootcert=system"
    assert {f"sslrootcert={roots}", "sslmode=verify-full"} < set(resolve_system_roots(url).split())
    assert resolve_system_roots(f"{url}&sslmode=require") == f"{url}&sslmode=require"


def test_hooks_find_the_hosts_python_first(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:/usr/bin")
    directories = hook._get_inherited_environment(("PATH",))["PATH"].split(":")
    assert (directories[0], directories[-1]) == ("/usr/bin", f"{tmp_path}/bin")
