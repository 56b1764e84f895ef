"""Name constraints as enforced by the `cryptography` verifier and by openssl."""

import ipaddress
import shutil
import subprocess
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID
from cryptography.x509.verification import VerificationError

from broker.server.rules.pki.authority import der_to_pem
from broker.server.rules.pki.chain import convert_to_utc_datetime
from broker.server.rules.pki.csr import CertificateRequest, parse_csr
from broker.server.rules.pki.profile import LeafProfile
from tests.broker.server.rules.pki.verification import verify_server_certificate
from tests.support.pki.factories import (
    DAY,
    NOW,
    authority,
    create_test_ca,
    get_cached_member_key,
    get_shared_ca_issuer,
    make_ca_profile,
    make_csr_der,
    make_leaf_profile,
)

needs_openssl = pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not on PATH")
LONG_HOST = f"{'a' * 40}.{'b' * 40}.home.arpa"


def _make_parsed_csr() -> CertificateRequest:
    return parse_csr(make_csr_der())


def _sign_leaf_without_lint(san: str, created_key: bytes, created_cert: bytes) -> bytes:
    """Sign a leaf directly with the issuing key, as an attacker who stole it would."""
    key = serialization.load_der_private_key(created_key, password=None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    parent = x509.load_der_x509_certificate(created_cert)
    parent_id = parent.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    try:
        name: x509.GeneralName = x509.IPAddress(ipaddress.ip_address(san))
    except ValueError:
        name = x509.DNSName(san)
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    certificate = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([]))
        .issuer_name(parent.subject)
        .public_key(get_cached_member_key().public_key())
        .serial_number(5)
        .not_valid_before(convert_to_utc_datetime(NOW - 60))
        .not_valid_after(convert_to_utc_datetime(NOW + DAY))
        .add_extension(x509.SubjectAlternativeName([name]), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(parent_id),
            critical=False,
        )
        .sign(key, hashes.SHA256())
    )
    return certificate.public_bytes(Encoding.DER)


FORBIDDEN_SANS = ["mail.example.com", "8.8.8.8", "2001:db8::1"]


@pytest.mark.parametrize("san", FORBIDDEN_SANS)
def test_cryptography_rejects_leaf_outside_name_constraints(san: str) -> None:
    created = authority()
    der = _sign_leaf_without_lint(san, created.issuing_key, created.issuing)
    with pytest.raises(VerificationError):
        verify_server_certificate(der, san, root=created.root, issuing=created.issuing)


def _run_openssl_verify(
    directory: Path, leaf: bytes, root: bytes, issuing: bytes, *extra: str
) -> subprocess.CompletedProcess[str]:
    for name, der in (("root", root), ("issuing", issuing), ("leaf", leaf)):
        (directory / f"{name}.pem").write_text(der_to_pem(der), encoding="ascii")
    command = ["openssl", "verify", "-x509_strict", "-attime", str(NOW), *extra]
    chain = ["-CAfile", "root.pem", "-untrusted", "issuing.pem", "leaf.pem"]
    return subprocess.run(
        [*command, *chain], cwd=directory, capture_output=True, text=True, check=False, timeout=20
    )


@needs_openssl
@pytest.mark.parametrize("purpose", ["sslserver", "sslclient"])
@pytest.mark.parametrize(
    "leaf",
    [
        make_leaf_profile(),
        make_leaf_profile(host=LONG_HOST, sans=(LONG_HOST,)),
        make_leaf_profile(sans=("10.0.0.5", "fd00::5")),
        make_leaf_profile(host="nas.home.arpa", sans=("nas.home.arpa", "nas.lab.internal")),
    ],
    ids=["usual", "long-host", "addresses-only", "dotted-host"],
)
def test_issued_leaf_passes_strict_openssl_verification(
    tmp_path: Path, leaf: LeafProfile, purpose: str
) -> None:
    created = authority()
    der = get_shared_ca_issuer().sign_member_certificate(_make_parsed_csr(), leaf)
    done = _run_openssl_verify(tmp_path, der, created.root, created.issuing, "-purpose", purpose)
    assert done.returncode == 0, done.stderr


@needs_openssl
@pytest.mark.parametrize("san", [*FORBIDDEN_SANS, "webhome.arpa"])
def test_openssl_rejects_leaf_outside_name_constraints(tmp_path: Path, san: str) -> None:
    created = authority()
    der = _sign_leaf_without_lint(san, created.issuing_key, created.issuing)
    done = _run_openssl_verify(tmp_path, der, created.root, created.issuing)
    assert done.returncode != 0
    assert "permitted subtree violation" in done.stderr


@needs_openssl
@pytest.mark.parametrize(
    ("names", "networks", "san"),
    [
        ((), ("10.0.0.0/8",), "web.home.arpa"),
        (("*.home.arpa",), (), "10.0.0.5"),
        (("*.home.arpa",), ("10.0.0.0/8",), "fd00::5"),
    ],
)
def test_openssl_rejects_name_type_with_no_permitted_subtree(
    tmp_path: Path, names: tuple[str, ...], networks: tuple[str, ...], san: str
) -> None:
    created = create_test_ca(make_ca_profile(names=names, networks=networks))
    der = _sign_leaf_without_lint(san, created.issuing_key, created.issuing)
    done = _run_openssl_verify(tmp_path, der, created.root, created.issuing)
    assert done.returncode != 0
    assert "subtree violation" in done.stderr
