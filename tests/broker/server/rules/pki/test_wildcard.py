"""Wildcard leaf certificates."""

import shutil
import subprocess
from pathlib import Path

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.verification import PolicyBuilder, Store, VerificationError

from broker.common.errors import NameNotAllowedError
from broker.server.rules.pki.chain import convert_to_utc_datetime
from broker.server.rules.pki.csr import parse_csr
from tests.support.pki.factories import (
    NOW,
    authority,
    get_shared_ca_issuer,
    make_csr_der,
    make_leaf_profile,
)

SANS = ("web.home.arpa", "*.apps.home.arpa")
needs_openssl = pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not on PATH")


def sign_leaf(*sans: str, wildcards: bool = True) -> bytes:
    """Return a leaf certificate with these SANs."""
    leaf = msgspec.structs.replace(make_leaf_profile(sans=sans), wildcards=wildcards)
    return get_shared_ca_issuer().sign_member_certificate(parse_csr(make_csr_der()), leaf)


@pytest.mark.parametrize(
    ("name", "matches"),
    [
        ("shop.apps.home.arpa", True),
        ("web.home.arpa", True),
        ("apps.home.arpa", False),
        ("a.b.apps.home.arpa", False),
        ("nas.home.arpa", False),
    ],
)
def test_wildcard_matches_exactly_one_label(
    name: str,
    matches: bool,  # noqa: FBT001 (parametrized)
) -> None:
    """A wildcard matches one DNS label, as RFC 6125, section 6.4.3, specifies."""
    created = authority()
    store = Store([x509.load_der_x509_certificate(created.root)])
    builder = PolicyBuilder().store(store).time(convert_to_utc_datetime(NOW))
    verifier = builder.build_server_verifier(x509.DNSName(name))
    leaf, chain = sign_leaf(*SANS), [x509.load_der_x509_certificate(created.issuing)]
    if matches:
        verifier.verify(x509.load_der_x509_certificate(leaf), chain)
        return
    with pytest.raises(VerificationError):
        verifier.verify(x509.load_der_x509_certificate(leaf), chain)


@pytest.mark.parametrize(
    "san",
    [
        "*.internal",
        "*.example.com",
        "*.*.home.arpa",
        "web.*.home.arpa",
        "*.",
        "*",
        "*.10.0.0.5",
        "*.-x.home.arpa",
        "*x.home.arpa",
    ],
)
def test_malformed_or_too_broad_wildcard_is_rejected(san: str) -> None:
    with pytest.raises(NameNotAllowedError):
        sign_leaf("web.home.arpa", san)


def test_wildcard_is_rejected_unless_profile_allows_it() -> None:
    with pytest.raises(NameNotAllowedError, match="wildcard"):
        sign_leaf(*SANS, wildcards=False)


@needs_openssl
def test_openssl_accepts_wildcard_within_name_constraints(tmp_path: Path) -> None:
    created = authority()
    for name, der in (
        ("root", created.root),
        ("issuing", created.issuing),
        ("leaf", sign_leaf(*SANS)),
    ):
        certificate = x509.load_der_x509_certificate(der)
        (tmp_path / f"{name}.pem").write_bytes(certificate.public_bytes(Encoding.PEM))
    verify = ["openssl", "verify", "-attime", str(NOW), "-CAfile", "root.pem"]
    verify += ["-untrusted", "issuing.pem", "-verify_hostname", "shop.apps.home.arpa", "leaf.pem"]
    done = subprocess.run(verify, cwd=tmp_path, capture_output=True, check=False, timeout=20)
    assert done.returncode == 0, done.stderr
