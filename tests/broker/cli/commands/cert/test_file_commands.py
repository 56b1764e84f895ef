"""`cert inspect`, `ca export --format`, and a throttled `cert renew`."""

import os
import plistlib
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.serialization import Encoding, pkcs12
from msgspec.structs import replace

from broker.common.errors import ThrottledError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.wire.base import Ack
from broker.wire.hosts.enrollment import CACertificatesAndCRLsReply
from tests.broker.cli.commands.mutual_tls import write_key_and_certificate
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole
from tests.support.cli.sample_views import node
from tests.support.small_mesh import build_console_responses


def load_pair(directory: Path) -> tuple:
    key = serialization.load_pem_private_key((directory / "key.pem").read_bytes(), None)
    return key, x509.load_pem_x509_certificate((directory / "cert.pem").read_bytes())


def test_inspect_opens_pkcs12_without_a_node_and_prints_no_key(
    tmp_path: Path, certmesh: Certmesh
) -> None:
    write_key_and_certificate(tmp_path, serial=0xAB, from_days=-1, to_days=9)
    encryption = serialization.BestAvailableEncryption(b"open")
    file = tmp_path / "x.p12"
    file.write_bytes(
        pkcs12.serialize_key_and_certificates(b"x", *load_pair(tmp_path), None, encryption)
    )
    assert "--password-file" in certmesh("cert", "inspect", str(file)).err
    words = ("cert", "inspect", str(file), "--password-file", "-")
    certificate, key = certmesh(*words, "--json", typed="open\n").body["items"]
    assert (certificate["names"], certificate["from_this_mesh"]) == (["atlas.internal"], None)
    assert (key["kind"], key["problem"]) == ("private key", "")
    assert "PRIVATE" not in certmesh(*words, typed="open\n").out


def test_cert_inspect_reports_expired_certificate_mismatched_key_and_invalid_input(
    tmp_path: Path, certmesh: Certmesh
) -> None:
    expired = write_key_and_certificate(tmp_path / "a", serial=1, from_days=-9, to_days=-1)
    write_key_and_certificate(tmp_path / "b", serial=2, from_days=-1, to_days=9)
    mixed = expired.read_bytes() + (tmp_path / "b/key.pem").read_bytes()
    result = certmesh("cert", "inspect", "-", "--json", typed=mixed)
    assert result.status == Exit.ATTENTION
    assert [bool(item["problem"]) for item in result.body["items"]] == [True, True]
    assert certmesh("cert", "inspect", "-", typed="hello").status == Exit.REFUSED


def test_inspect_checks_the_mesh_crl(paths: Paths, tmp_path: Path, certmesh: Certmesh) -> None:
    own = write_key_and_certificate(tmp_path / "own", serial=7, from_days=-1, to_days=9)
    other = write_key_and_certificate(tmp_path / "other", serial=7, from_days=-1, to_days=9)
    key, ca = load_pair(own.parent)
    entry = x509.RevokedCertificateBuilder(7, ca.not_valid_before_utc).build()
    crl = x509.CertificateRevocationListBuilder(
        ca.subject, ca.not_valid_before_utc, ca.not_valid_after_utc, [], [entry]
    ).sign(key, hashes.SHA256())
    paths.trust.mkdir()
    (paths.trust / "ca.pem").write_bytes(own.read_bytes())
    (paths.trust / "crl.pem").write_bytes(crl.public_bytes(Encoding.PEM))
    files = (own, other, paths.trust / "crl.pem")
    items = [certmesh("cert", "inspect", str(file), "--json").body["items"][0] for file in files]
    assert [(item["from_this_mesh"], item["problem"], item["entries"]) for item in items] == [
        (True, "revoked", None),
        (False, "", None),
        (None, "", 1),
    ]


def test_ca_export_overwrites_a_regular_file_but_not_a_fifo_or_descriptor_link(
    console: FakeConsole, tmp_path: Path, certmesh: Certmesh
) -> None:
    console.answer("GET", "/v1/ca/trust", CACertificatesAndCRLsReply(b"root", b"issuing", b"", 1))
    file, fifo, link = (tmp_path / name for name in ("file", "fifo", "link"))
    file.touch()
    os.mkfifo(fifo)
    with file.open("rb") as opened:
        link.symlink_to(f"/proc/self/fd/{opened.fileno()}")  # as /dev/stdout is
        for path in (fifo, link):
            result = certmesh("ca", "export", "-o", str(path))
            assert result.status == Exit.FAILED
            assert "not a regular file" in " ".join(result.err.split())
    assert (fifo.is_fifo(), link.is_symlink(), file.read_bytes()) == (True, True, b"")
    link.unlink()
    link.symlink_to(file)
    for path in (link, file):
        assert certmesh("ca", "export", "-o", str(path)).status == Exit.OK
        assert path.read_bytes()


def test_ca_export_writes_each_format(
    console: FakeConsole, tmp_path: Path, certmesh: Certmesh
) -> None:
    console.answer(
        "GET", "/v1/ca/trust", CACertificatesAndCRLsReply(b"root", b"issuing", b"crl", 1)
    )
    console.answer("GET", "/v1/node", node())

    def export(name: str, *words: str) -> bytes:
        assert certmesh("ca", "export", "-o", str(tmp_path / name), *words).status == Exit.OK
        return (tmp_path / name).read_bytes()

    assert ssl.PEM_cert_to_DER_cert(export("a.crt").decode()) == b"root"
    assert export("b.crt", "--format", "der") == export("c.der") == b"root"
    assert export("d.crl", "--crl", "--format", "der") == b"crl"
    profile = plistlib.loads(export("e.mobileconfig"))
    assert profile["PayloadContent"][0]["PayloadContent"] == b"root"
    assert certmesh("ca", "export", "--bundle", "--format", "der").status == Exit.USAGE


def test_rate_limited_cert_renew_waits_for_retry_after_unless_no_wait_is_given(
    console: FakeConsole, certmesh: Certmesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    view = build_console_responses()["/v1/certificate"]
    console.answer("GET", "/v1/certificate", view)
    route = ("POST", "/v1/certificate/renew")
    console.set_error_reply(*route, ThrottledError("too recent"), 429, Retry_After="43")
    assert certmesh("cert", "renew", "--no-wait").status == Exit.REFUSED
    assert certmesh("cert", "renew", "--timeout", "5s").status == Exit.REFUSED
    waits = []

    def let_time_pass(_probe: object, timeout_ms: int) -> None:
        waits.append(timeout_ms)
        console.answer(*route, Ack())
        console.answer("GET", "/v1/certificate", replace(view, serial="ff"))

    module = "broker.cli.commands.cert.command"
    monkeypatch.setattr(f"{module}.poll_until_result_or_timeout", let_time_pass)
    assert certmesh("cert", "renew", "--json").body["after"] == "ff"
    assert waits == [43_000]
