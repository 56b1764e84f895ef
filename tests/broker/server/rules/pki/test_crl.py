"""CRL signing, checked with `cryptography` and openssl."""

import shutil
import subprocess
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from broker.common.errors import InternalError
from broker.server.rules.pki.authority import der_to_pem
from broker.server.rules.pki.chain import convert_to_utc_datetime
from broker.server.rules.pki.crl import sign_crl
from broker.server.rules.pki.csr import parse_csr
from broker.server.rules.pki.issuer import Issuer
from tests.support.pki.factories import (
    DAY,
    NOW,
    authority,
    get_cached_member_key,
    get_shared_ca_issuer,
    make_csr_der,
    make_leaf_profile,
)

needs_openssl = pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not on PATH")


def _make_signed_crl(*revoked: tuple[int, int]) -> x509.CertificateRevocationList:
    der = sign_crl(get_shared_ca_issuer(), revoked, number=7, now=NOW, next_update=NOW + DAY)
    return x509.load_der_x509_crl(der)


def test_crl_has_issuer_number_and_update_times() -> None:
    """RFC 5280, sections 5.1.2 and 5.2, requires these CRL fields."""
    crl = _make_signed_crl((5, NOW - 10))
    issuing = x509.load_der_x509_certificate(get_shared_ca_issuer().issuing_der)
    assert crl.issuer == issuing.subject
    assert crl.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number == 7
    aki = crl.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
    ski = issuing.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    assert aki.key_identifier == ski.digest
    assert crl.last_update_utc == convert_to_utc_datetime(NOW)
    assert crl.next_update_utc == convert_to_utc_datetime(NOW + DAY)
    key = issuing.public_key()
    assert crl.is_signature_valid(key)  # type: ignore[arg-type]  # an EC key


def test_crl_lists_each_serial_once_with_earliest_revocation_time() -> None:
    crl = _make_signed_crl((9, NOW - 5), (5, NOW - 1), (9, NOW - 50), (9, NOW))
    assert [(entry.serial_number, entry.revocation_date_utc) for entry in crl] == [
        (5, convert_to_utc_datetime(NOW - 1)),
        (9, convert_to_utc_datetime(NOW - 50)),
    ]


def test_empty_crl_is_valid() -> None:
    assert list(_make_signed_crl()) == []


def test_crl_with_10000_entries_can_be_signed() -> None:
    """Signing a large CRL takes seconds if the builder copies its list for each entry."""
    revoked = [(serial, NOW) for serial in range(1, 10_001)]
    der = sign_crl(get_shared_ca_issuer(), revoked, number=1, now=NOW, next_update=NOW + DAY)
    assert len(x509.load_der_x509_crl(der)) == 10_000


@pytest.mark.parametrize(("number", "next_update"), [(1, NOW), (1, NOW - 1), (-1, NOW + DAY)])
def test_negative_crl_number_or_past_next_update_raises_value_error(
    number: int, next_update: int
) -> None:
    with pytest.raises(ValueError, match="next_update="):
        sign_crl(get_shared_ca_issuer(), [], number=number, now=NOW, next_update=next_update)


def test_crl_signed_with_wrong_key_raises_internal_error() -> None:
    certificate = x509.load_der_x509_certificate(authority().issuing)
    broken = Issuer(authority().root, certificate, get_cached_member_key())
    with pytest.raises(InternalError, match="failed verification"):
        sign_crl(broken, [], number=1, now=NOW, next_update=NOW + DAY)


@needs_openssl
@pytest.mark.parametrize("revoked", [True, False])
def test_openssl_crl_check_rejects_only_revoked_leaf(tmp_path: Path, *, revoked: bool) -> None:
    leaf = make_leaf_profile()
    der = get_shared_ca_issuer().sign_member_certificate(parse_csr(make_csr_der()), leaf)
    crl = _make_signed_crl((leaf.serial if revoked else leaf.serial ^ 1, NOW - 10))
    (tmp_path / "ca.pem").write_text(
        der_to_pem(authority().root) + der_to_pem(authority().issuing), encoding="ascii"
    )
    (tmp_path / "leaf.pem").write_text(der_to_pem(der), encoding="ascii")
    (tmp_path / "crl.pem").write_bytes(crl.public_bytes(Encoding.PEM))
    command = ["openssl", "verify", "-attime", str(NOW + 1), "-crl_check", "-CAfile", "ca.pem"]
    done = subprocess.run(
        [*command, "-CRLfile", "crl.pem", "leaf.pem"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
        timeout=20,
    )
    assert (done.returncode != 0) is revoked, done.stderr
    assert ("certificate revoked" in done.stderr) is revoked
