"""`Issuer` validates its key and certificates and verifies what it signs."""

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from broker.common.errors import InternalError, LedgerDamagedError
from broker.server.rules.pki.chain import NOT_SIGNED_BY_ROOT
from broker.server.rules.pki.csr import CertificateRequest, parse_csr
from broker.server.rules.pki.issuer import Issuer
from broker.server.rules.pki.profile import read_issuer_constraints
from tests.support.pki.factories import (
    DAY,
    NOW,
    authority,
    create_test_ca,
    get_shared_ca_issuer,
    make_csr_der,
    make_issuer_for_ca,
    make_leaf_profile,
)


def _make_parsed_csr() -> CertificateRequest:
    return parse_csr(make_csr_der())


def test_sign_leaf_with_wrong_key_raises_internal_error() -> None:
    certificate = x509.load_der_x509_certificate(authority().issuing)
    broken = Issuer(authority().root, certificate, ec.generate_private_key(ec.SECP256R1()))
    with pytest.raises(InternalError, match=r"signature is invalid|failed verification"):
        broken.sign_member_certificate(_make_parsed_csr(), make_leaf_profile())


def test_signed_certificate_that_differs_from_profile_raises_internal_error() -> None:
    leaf, request = make_leaf_profile(), _make_parsed_csr()
    finished = x509.load_der_x509_certificate(
        get_shared_ca_issuer().sign_member_certificate(request, leaf)
    )
    ordered = list(finished.extensions)
    get_shared_ca_issuer()._verify_signed_certificate(finished, leaf, ordered)
    for other in (
        msgspec.structs.replace(leaf, serial=leaf.serial ^ 1),
        msgspec.structs.replace(leaf, not_after=leaf.not_after + 1),
    ):
        with pytest.raises(InternalError, match="does not match its profile"):
            get_shared_ca_issuer()._verify_signed_certificate(finished, other, ordered)
    with pytest.raises(InternalError, match="does not match its profile"):
        get_shared_ca_issuer()._verify_signed_certificate(finished, leaf, ordered[:-1])


def test_issuer_open_rejects_key_that_does_not_match_certificate() -> None:
    ours, theirs = authority(), create_test_ca()
    with pytest.raises(LedgerDamagedError, match="does not match"):
        Issuer.open(root=ours.root, issuing=ours.issuing, issuing_key=theirs.issuing_key)


def test_issuer_open_rejects_certificate_from_another_root() -> None:
    ours, theirs = authority(), create_test_ca()
    with pytest.raises(LedgerDamagedError, match=NOT_SIGNED_BY_ROOT):
        Issuer.open(root=theirs.root, issuing=ours.issuing, issuing_key=ours.issuing_key)


@pytest.mark.parametrize("part", ["root", "issuing", "issuing_key"])
def test_issuer_open_rejects_garbage_input(part: str) -> None:
    created = authority()
    parts = {"root": created.root, "issuing": created.issuing, "issuing_key": created.issuing_key}
    with pytest.raises(LedgerDamagedError):
        Issuer.open(**{**parts, part: b"garbage"})


def test_issuer_open_rejects_root_as_issuing_certificate() -> None:
    created = authority()
    with pytest.raises(LedgerDamagedError, match="root's key"):
        Issuer.open(root=created.root, issuing=created.root, issuing_key=created.root_key)


def test_issuer_constraints_are_read_from_certificate() -> None:
    constraints = read_issuer_constraints(x509.load_der_x509_certificate(authority().issuing))
    assert constraints.names == ("home.arpa", "internal")
    assert [str(network) for network in constraints.networks] == [
        "10.0.0.0/8",
        "192.168.0.0/16",
        "fc00::/7",
    ]
    assert get_shared_ca_issuer().not_after == NOW + 730 * DAY


def test_issuer_repr_hides_key() -> None:
    fresh = create_test_ca()
    assert fresh.issuing_key.hex() not in repr(make_issuer_for_ca(fresh))


def test_issuer_signature_verifies_with_issuing_certificate() -> None:
    signature = get_shared_ca_issuer().sign(b"message")
    key = x509.load_der_x509_certificate(get_shared_ca_issuer().issuing_der).public_key()
    assert isinstance(key, ec.EllipticCurvePublicKey)
    key.verify(signature, b"message", ec.ECDSA(hashes.SHA256()))
