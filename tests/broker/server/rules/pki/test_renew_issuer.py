"""Renewing the issuing CA certificate and recognizing a valid renewal."""

import itertools
from collections.abc import Callable

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from broker.server.rules.pki.authority import CreatedAuthority
from broker.server.rules.pki.chain import get_p256_public_key
from broker.server.rules.pki.cross_sign import find_earliest_not_after, load_root_key
from broker.server.rules.pki.issuer import Issuer
from broker.server.rules.pki.renew_issuer import (
    IntermediateProfile,
    extend_issuing_certificate_validity,
    is_renewal_of_issuing_certificate,
    reissue_issuing_certificate,
)
from tests.support.pki.factories import DAY, NOW, authority, create_test_ca


def make_renewed_issuing_certificate(
    created: CreatedAuthority, days: int = 3650, serial: int = 7
) -> bytes:
    """Return the CA's issuing certificate, re-signed with a new expiry."""
    end = NOW + days * DAY
    return extend_issuing_certificate_validity(
        created.issuing, created.root, created.root_key, serial=serial, not_after=end
    )


def test_renewed_issuing_certificate_differs_only_in_serial_and_expiry() -> None:
    ca = authority()
    old, new = (
        x509.load_der_x509_certificate(der)
        for der in (ca.issuing, make_renewed_issuing_certificate(ca))
    )
    assert list(new.extensions) == list(old.extensions)
    assert (new.subject, new.issuer, new.public_key()) == (
        old.subject,
        old.issuer,
        old.public_key(),
    )
    assert new.not_valid_before_utc == old.not_valid_before_utc
    assert new.serial_number != old.serial_number
    Issuer.open(
        root=ca.root, issuing=make_renewed_issuing_certificate(ca), issuing_key=ca.issuing_key
    )


def test_renewed_issuing_certificate_does_not_outlive_root() -> None:
    assert find_earliest_not_after(
        make_renewed_issuing_certificate(authority(), days=9000)
    ) == find_earliest_not_after(authority().root)


def test_renewal_with_wrong_root_key_is_rejected() -> None:
    ca = replace(authority(), root_key=create_test_ca().root_key)
    with pytest.raises(ValueError, match="does not match the root"):
        make_renewed_issuing_certificate(ca)


def renewal_without_name_constraints() -> bytes:
    """Return a renewed issuing certificate that has no name constraints."""
    ca = authority()
    root, present = map(x509.load_der_x509_certificate, (ca.root, ca.issuing))
    draft = x509.CertificateBuilder(root.subject, present.subject, get_p256_public_key(present), 5)
    draft = draft.not_valid_before(present.not_valid_before_utc)
    draft = draft.not_valid_after(root.not_valid_after_utc)
    for extension in present.extensions:
        if not isinstance(extension.value, x509.NameConstraints):
            draft = draft.add_extension(extension.value, critical=extension.critical)
    return draft.sign(load_root_key(root, ca.root_key), SHA256()).public_bytes(Encoding.DER)


@pytest.mark.parametrize(
    "found",
    [
        lambda: make_renewed_issuing_certificate(authority(), days=30),
        lambda: authority().issuing,
        lambda: make_renewed_issuing_certificate(create_test_ca()),
        renewal_without_name_constraints,
        lambda: authority().root,
        lambda: b"no certificate",
        lambda: b"",
    ],
    ids=["earlier", "same", "other root", "no constraints", "root", "garbage", "nothing"],
)
def test_other_certificates_are_not_accepted_as_a_renewal_of_the_issuing_ca(
    found: Callable[[], bytes],
) -> None:
    """A renewed CA certificate is untrusted: it can come from a compromised standby."""
    ca = authority()
    assert is_renewal_of_issuing_certificate(
        make_renewed_issuing_certificate(ca), ca.issuing, ca.root
    )
    assert not is_renewal_of_issuing_certificate(found(), ca.issuing, ca.root)


def test_later_reissued_ca_certificate_supersedes_earlier_reissues_and_renewals() -> None:
    ca, profile = authority(), IntermediateProfile(("*.lan",), (), False, "")

    def reissue(issuing: bytes, now: int) -> bytes:
        return reissue_issuing_certificate(
            issuing, ca.root, ca.root_key, profile=profile, serial=2**127 - now, now=now
        )

    independent = reissue(ca.issuing, NOW + DAY)
    after_clock_went_back = reissue(independent, NOW)
    renewed = make_renewed_issuing_certificate(ca)
    order = [ca.issuing, renewed, reissue(ca.issuing, NOW), independent, after_clock_went_back]
    for older, newer in itertools.combinations(order, 2):
        assert is_renewal_of_issuing_certificate(newer, older, ca.root)
        assert not is_renewal_of_issuing_certificate(older, newer, ca.root)
    assert x509.load_der_x509_certificate(independent).serial_number < 2**159  # RFC 5280 4.1.2.2
