"""Trust bundle verification, including forged bundles."""

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from broker.common.errors import BundleRejectedError
from broker.common.units import UnixSeconds
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.server.rules.pki.bundle import CONTEXT, sign_bundle, verify_bundle
from broker.server.rules.pki.chain import NOT_SIGNED_BY_ROOT, NOT_YET_VALID, convert_to_utc_datetime
from broker.wire.cluster.signed_statements import JournalHeadPosition
from broker.wire.codec import encode_untagged_struct
from broker.wire.hosts.roster import SignedTrustBundle, TrustBundleContents
from tests.support.pki.factories import (
    DAY,
    MESH_ID,
    NOW,
    authority,
    create_test_ca,
    get_shared_ca_issuer,
    make_issuer_for_ca,
)

PIN = compute_sha256_fingerprint(authority().root)


def _make_trust_bundle_body(mesh_id: str = MESH_ID, pin: str = PIN) -> TrustBundleContents:
    return TrustBundleContents(
        mesh_id=mesh_id,
        pin=pin,
        head=JournalHeadPosition(
            term=3, sequence=41, hash="00" * 32, primary="nas", issued_at=UnixSeconds(NOW)
        ),
        bundle_sequence=40,
        key_holders=(),
        revoked_serials=("0a",),
        revoked_members=("0b",),
    )


def _verify_with_shared_ca(signed: SignedTrustBundle, now: int = NOW) -> TrustBundleContents:
    return verify_bundle(signed, root=authority().root, pin=PIN, mesh_id=MESH_ID, now=now)


def _verify_and_get_rejection_detail(signed: SignedTrustBundle, now: int = NOW) -> str:
    with pytest.raises(BundleRejectedError) as rejected:
        _verify_with_shared_ca(signed, now)
    return rejected.value.detail


def test_bundle_signed_by_pinned_ca_is_accepted() -> None:
    assert (
        _verify_with_shared_ca(sign_bundle(get_shared_ca_issuer(), _make_trust_bundle_body()))
        == _make_trust_bundle_body()
    )


def test_bundle_signed_by_another_ca_is_rejected() -> None:
    """Only the pinned root is trusted, not a chain that the attacker supplies."""
    own = make_issuer_for_ca(create_test_ca())
    assert NOT_SIGNED_BY_ROOT in _verify_and_get_rejection_detail(
        sign_bundle(own, _make_trust_bundle_body())
    )


def test_bundle_is_rejected_when_stored_root_does_not_match_pin() -> None:
    own = create_test_ca()
    signed = sign_bundle(make_issuer_for_ca(own), _make_trust_bundle_body())
    with pytest.raises(BundleRejectedError, match="does not match the pin"):
        verify_bundle(signed, root=own.root, pin=PIN, mesh_id=MESH_ID, now=NOW)


def test_bundle_with_genuine_certificate_but_foreign_signature_is_rejected() -> None:
    own = sign_bundle(make_issuer_for_ca(create_test_ca()), _make_trust_bundle_body())
    signed = SignedTrustBundle(own.body, get_shared_ca_issuer().issuing_der, own.signature)
    assert "signature is invalid" in _verify_and_get_rejection_detail(signed)


def test_bundle_signed_by_leaf_certificate_is_rejected() -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    root_key = serialization.load_der_private_key(authority().root_key, password=None)
    assert isinstance(root_key, ec.EllipticCurvePrivateKey)
    root = x509.load_der_x509_certificate(authority().root)
    leaf = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([]))
        .issuer_name(root.subject)
        .public_key(key.public_key())
        .serial_number(9)
        .not_valid_before(convert_to_utc_datetime(NOW - 60))
        .not_valid_after(convert_to_utc_datetime(NOW + DAY))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_make_key_usage_extension(key_cert_sign=False), critical=True)
        .sign(root_key, hashes.SHA256())
        .public_bytes(Encoding.DER)
    )
    raw = encode_untagged_struct(_make_trust_bundle_body())
    signature = key.sign(CONTEXT + raw, ec.ECDSA(hashes.SHA256()))
    assert "not a CA certificate" in _verify_and_get_rejection_detail(
        SignedTrustBundle(raw, leaf, signature)
    )


def _make_key_usage_extension(*, key_cert_sign: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=key_cert_sign,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )


def test_bundle_of_another_mesh_is_rejected() -> None:
    """Two meshes can share a CA restored from the same backup."""
    signed = sign_bundle(get_shared_ca_issuer(), _make_trust_bundle_body(mesh_id="ef" * 16))
    assert "another mesh" in _verify_and_get_rejection_detail(signed)


def test_bundle_that_names_a_different_root_fingerprint_is_rejected() -> None:
    assert "pin does not match" in _verify_and_get_rejection_detail(
        sign_bundle(get_shared_ca_issuer(), _make_trust_bundle_body(pin="00" * 32))
    )


@pytest.mark.parametrize("field", ["body", "issuing", "signature"])
def test_bundle_with_flipped_bit_is_rejected(field: str) -> None:
    signed = sign_bundle(get_shared_ca_issuer(), _make_trust_bundle_body())
    raw = getattr(signed, field)
    for index in range(0, len(raw), 7):
        flipped = bytearray(raw)
        flipped[index] ^= 1 << (index % 8)
        with pytest.raises(BundleRejectedError):
            _verify_with_shared_ca(msgspec.structs.replace(signed, **{field: bytes(flipped)}))


@pytest.mark.parametrize("field", ["body", "issuing", "signature"])
@pytest.mark.parametrize("raw", [b"", b"\x00" * 16, b"\xff" * 200])
def test_bundle_with_garbage_field_is_rejected(field: str, raw: bytes) -> None:
    signed = sign_bundle(get_shared_ca_issuer(), _make_trust_bundle_body())
    with pytest.raises(BundleRejectedError):
        _verify_with_shared_ca(msgspec.structs.replace(signed, **{field: raw}))


def test_bundle_with_expired_or_future_issuing_certificate_is_rejected() -> None:
    signed = sign_bundle(get_shared_ca_issuer(), _make_trust_bundle_body())
    assert "expired" in _verify_and_get_rejection_detail(signed, NOW + 730 * DAY + 1)
    assert NOT_YET_VALID in _verify_and_get_rejection_detail(signed, NOW - DAY)
    assert _verify_with_shared_ca(signed, NOW + 730 * DAY) == _make_trust_bundle_body()


def test_bundle_signature_without_context_prefix_is_rejected() -> None:
    raw = encode_untagged_struct(_make_trust_bundle_body())
    signed = SignedTrustBundle(
        raw, get_shared_ca_issuer().issuing_der, get_shared_ca_issuer().sign(raw)
    )
    assert "signature is invalid" in _verify_and_get_rejection_detail(signed)


def test_correctly_signed_body_of_wrong_type_is_rejected() -> None:
    raw = encode_untagged_struct(_make_trust_bundle_body().head)
    signed = SignedTrustBundle(
        raw, get_shared_ca_issuer().issuing_der, get_shared_ca_issuer().sign(CONTEXT + raw)
    )
    assert "cannot decode" in _verify_and_get_rejection_detail(signed)


def test_bundle_with_unknown_fields_is_accepted() -> None:
    """Fields from a newer release are ignored but still covered by the signature."""
    fields = msgspec.msgpack.decode(encode_untagged_struct(_make_trust_bundle_body()))
    raw = msgspec.msgpack.encode({**fields, "added_later": 1})
    signed = SignedTrustBundle(
        raw, get_shared_ca_issuer().issuing_der, get_shared_ca_issuer().sign(CONTEXT + raw)
    )
    assert _verify_with_shared_ca(signed) == _make_trust_bundle_body()
