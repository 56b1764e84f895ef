"""Transfer of the issuing key to a standby, including interception and tampering."""

import contextlib
import io
import logging
import traceback

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)
from cryptography.x509.oid import NameOID
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace as bound_to
from rich.console import Console
from rich.pretty import Pretty

from broker.common.errors import KeyRejectedError
from broker.server.rules.pki import key_transfer
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.server.rules.pki.chain import NOT_SIGNED_BY_ROOT, NOT_YET_VALID, convert_to_utc_datetime
from broker.server.rules.pki.issuer import Issuer
from broker.server.rules.pki.key_transfer import (
    EphemeralTransferKeyPair,
    KeyTransferContext,
    PlaintextCAKeyMaterial,
    collect_ca_keys_for_transfer,
    decrypt_key_material,
    encrypt_key_material,
    verify_key_material,
)
from broker.server.rules.pki.seal import EncryptedBlob, KeySlot, unlock_ca_keys_with_passphrase
from broker.wire.codec import encode_untagged_struct
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.pki.factories import (
    DAY,
    MESH_ID,
    NOW,
    PASSPHRASE,
    TOTP_SECRET,
    authority,
    create_test_ca,
    make_encrypted_ca_keys,
)

PIN = compute_sha256_fingerprint(authority().root)
BINDING = KeyTransferContext(mesh_id=MESH_ID, sender="1a" * 32, recipient="2b" * 32, term=3)
replace = msgspec.structs.replace


@pytest.fixture(scope="module", name="material")
def _material() -> PlaintextCAKeyMaterial:
    sealed = make_encrypted_ca_keys()
    opened = unlock_ca_keys_with_passphrase(sealed, PASSPHRASE)
    return collect_ca_keys_for_transfer(
        sealed, opened, root=authority().root, issuing=authority().issuing
    )


@pytest.fixture(scope="module", name="key")
def _key() -> EphemeralTransferKeyPair:
    return key_transfer.generate_ephemeral_key_pair()


def _verify_and_get_rejection_detail(
    material: PlaintextCAKeyMaterial, *, pin: str = PIN, now: int = NOW
) -> str:
    with pytest.raises(KeyRejectedError) as refused:
        verify_key_material(material, pin=pin, mesh_id=MESH_ID, now=now)
    return refused.value.detail


def _assert_decryption_fails(
    sealed: bytes, key: EphemeralTransferKeyPair, binding: KeyTransferContext = BINDING
) -> None:
    with pytest.raises(KeyRejectedError, match="decrypt"):
        decrypt_key_material(sealed, key, binding)


def test_transferred_key_material_yields_working_issuer(
    material: PlaintextCAKeyMaterial, key: EphemeralTransferKeyPair
) -> None:
    received = decrypt_key_material(
        encrypt_key_material(material, key.public, BINDING), key, BINDING
    )
    assert received == material
    verify_key_material(received, pin=PIN, mesh_id=MESH_ID, now=NOW)
    Issuer.open(root=received.root, issuing=received.issuing, issuing_key=received.issuing_key)
    assert received.totp_secret == TOTP_SECRET


def test_root_key_and_credential_slots_are_not_transferred(
    material: PlaintextCAKeyMaterial,
) -> None:
    """A credential belongs to one machine, and a standby does not need the root key."""
    assert {slot.kind for slot in material.slots} == {"passphrase"}
    assert authority().root_key not in encode_untagged_struct(material)


def test_key_package_does_not_decrypt_with_another_key(
    material: PlaintextCAKeyMaterial, key: EphemeralTransferKeyPair
) -> None:
    _assert_decryption_fails(
        encrypt_key_material(material, key.public, BINDING),
        key_transfer.generate_ephemeral_key_pair(),
    )


@pytest.mark.parametrize(
    "other",
    [
        bound_to(BINDING, recipient="2c" * 32),
        bound_to(BINDING, sender="1b" * 32),
        bound_to(BINDING, sender=BINDING.recipient, recipient=BINDING.sender),
        bound_to(BINDING, term=4),
        bound_to(BINDING, mesh_id="ef" * 16),
    ],
    ids=["recipient", "sender", "swapped", "term", "mesh"],
)
def test_key_package_is_bound_to_sender_recipient_term_and_mesh(
    material: PlaintextCAKeyMaterial, key: EphemeralTransferKeyPair, other: KeyTransferContext
) -> None:
    _assert_decryption_fails(encrypt_key_material(material, key.public, other), key)


def test_transfer_binding_encoding_preserves_field_boundaries() -> None:
    shifted = bound_to(BINDING, sender=BINDING.sender + "2b", recipient=BINDING.recipient[2:])
    assert shifted.sender + shifted.recipient == BINDING.sender + BINDING.recipient
    assert shifted.encode_hpke_info() != BINDING.encode_hpke_info()
    assert BINDING.encode_hpke_info().startswith(b"certmesh key transfer 1\x00")


hexes = st.text("0123456789abcdef", max_size=64)
bindings = st.builds(KeyTransferContext, hexes, hexes, hexes, st.integers(0, 2**53 - 1))


@given(one=bindings, other=bindings)
def test_transfer_binding_encoding_is_injective(
    one: KeyTransferContext, other: KeyTransferContext
) -> None:
    assert (one.encode_hpke_info() == other.encode_hpke_info()) == (one == other)


def test_key_package_with_flipped_bit_is_rejected(
    material: PlaintextCAKeyMaterial, key: EphemeralTransferKeyPair
) -> None:
    sealed = encrypt_key_material(material, key.public, BINDING)
    for index in [*range(40), *range(40, len(sealed), 29), len(sealed) - 1]:
        flipped = bytearray(sealed)
        flipped[index] ^= 1 << (index % 7)
        _assert_decryption_fails(bytes(flipped), key)


@pytest.mark.parametrize("sealed", [b"", b"\x00" * 16, b"\x00" * 200, b"\xff" * 65_536])
def test_garbage_key_package_is_rejected(key: EphemeralTransferKeyPair, sealed: bytes) -> None:
    _assert_decryption_fails(sealed, key)


@pytest.mark.parametrize("public_key", [b"", b"\x00" * 32, b"\x01" + b"\x00" * 31, b"\x09" * 33])
def test_invalid_or_low_order_x25519_key_is_rejected(
    material: PlaintextCAKeyMaterial, public_key: bytes
) -> None:
    """A low-order point gives a predictable shared secret (RFC 7748, section 6.1)."""
    with pytest.raises(KeyRejectedError, match="valid X25519"):
        encrypt_key_material(material, public_key, BINDING)


def test_each_key_package_uses_fresh_ephemeral_key(
    material: PlaintextCAKeyMaterial, key: EphemeralTransferKeyPair
) -> None:
    first, second = (encrypt_key_material(material, key.public, BINDING) for _ in range(2))
    assert first[:32] != second[:32]
    assert first[32:] != second[32:]


small = st.binary(max_size=200)
exact = {size: st.binary(min_size=size, max_size=size) for size in (12, 16, 32)}
slots = st.builds(
    KeySlot,
    slot_id=st.text(max_size=40),
    kind=st.just("passphrase"),
    created_at=st.integers(0, 2**40),
    salt=exact[16],
    memory_kib=st.integers(0, 4_194_304),
    passes=st.integers(0, 1024),
    lanes=st.integers(0, 1024),
    box=st.builds(EncryptedBlob, nonce=exact[12], ciphertext=small),
)
materials = st.builds(
    PlaintextCAKeyMaterial,
    mesh_id=st.text(max_size=64),
    root=small,
    issuing=small,
    issuing_key=small,
    totp_secret=small,
    wrapping_key=exact[32],
    slots=st.lists(slots, max_size=4).map(tuple),
)


@pytest.mark.long
@settings(max_examples=60, deadline=None)
@given(material=materials, binding=bindings)
def test_key_material_encryption_round_trips(
    material: PlaintextCAKeyMaterial, binding: KeyTransferContext
) -> None:
    key = key_transfer.generate_ephemeral_key_pair()
    sealed = encrypt_key_material(material, key.public, binding)
    assert decrypt_key_material(sealed, key, binding) == material
    assert material.wrapping_key not in sealed


def test_mismatched_issuing_key_is_rejected(material: PlaintextCAKeyMaterial) -> None:
    swapped = replace(material, issuing_key=create_test_ca().issuing_key)
    assert (
        "issuing key is invalid: it does not match the issuing certificate"
        in _verify_and_get_rejection_detail(swapped)
    )


def test_private_key_with_forged_embedded_public_key_is_rejected(
    material: PlaintextCAKeyMaterial,
) -> None:
    other = ec.generate_private_key(ec.SECP256R1())
    point = Encoding.X962, PublicFormat.UncompressedPoint
    theirs = other.public_key().public_bytes(*point)
    ours = Issuer.open(
        root=material.root, issuing=material.issuing, issuing_key=material.issuing_key
    )._public.public_bytes(*point)
    lying = _encode_pkcs8(other).replace(theirs, ours)
    assert ours in lying
    assert "issuing key is invalid: it is not a valid" in _verify_and_get_rejection_detail(
        replace(material, issuing_key=lying)
    )


@pytest.mark.parametrize("kind", ["rubbish", "ed25519"])
def test_unparsable_or_non_p256_issuing_key_is_rejected(
    material: PlaintextCAKeyMaterial, kind: str
) -> None:
    key = b"rubbish" if kind == "rubbish" else _encode_pkcs8(ed25519.Ed25519PrivateKey.generate())
    assert "the issuing key is invalid" in _verify_and_get_rejection_detail(
        replace(material, issuing_key=key)
    )


def _encode_pkcs8(key: ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey) -> bytes:
    return key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())


def test_key_material_with_wrong_pin_is_rejected(material: PlaintextCAKeyMaterial) -> None:
    other = create_test_ca()
    whole = replace(material, root=other.root, issuing=other.issuing, issuing_key=other.issuing_key)
    assert _verify_and_get_rejection_detail(whole).endswith(
        ": the root certificate does not match the pin"
    )


def test_issuing_certificate_from_another_root_is_rejected(
    material: PlaintextCAKeyMaterial,
) -> None:
    other = create_test_ca()
    detail = _verify_and_get_rejection_detail(
        replace(material, issuing=other.issuing, issuing_key=other.issuing_key)
    )
    assert "issuing" in detail.split()
    assert detail.endswith(NOT_SIGNED_BY_ROOT)


def test_root_used_as_issuing_certificate_is_rejected(material: PlaintextCAKeyMaterial) -> None:
    keys = {"issuing": authority().root, "issuing_key": authority().root_key}
    assert "root's key" in _verify_and_get_rejection_detail(replace(material, **keys))


@pytest.mark.parametrize(("ca_root", "ca_issuing"), [(True, False), (False, True)])
def test_key_material_with_non_ca_certificate_is_rejected(
    material: PlaintextCAKeyMaterial, *, ca_root: bool, ca_issuing: bool
) -> None:
    root_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    root = _build_certificate("root", root_key, root_key, ca=ca_root)
    issuing = _build_certificate("issuing", key, root_key, ca=ca_issuing)
    made = replace(material, root=root, issuing=issuing, issuing_key=_encode_pkcs8(key))
    detail = _verify_and_get_rejection_detail(made, pin=compute_sha256_fingerprint(root))
    what = "issuing" if ca_root else "root"
    assert detail.endswith(f": the {what} certificate is invalid: it is not a CA certificate")


def _build_certificate(
    name: str, key: ec.EllipticCurvePrivateKey, signer: ec.EllipticCurvePrivateKey, *, ca: bool
) -> bytes:
    def x509_name(text: str) -> x509.Name:
        return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])

    return (
        x509.CertificateBuilder(x509_name("root"), x509_name(name), key.public_key(), 9)
        .not_valid_before(convert_to_utc_datetime(NOW - 60))
        .not_valid_after(convert_to_utc_datetime(NOW + DAY))
        .add_extension(x509.BasicConstraints(ca=ca, path_length=None), critical=True)
        .add_extension(
            x509.KeyUsage(
                digital_signature=True,
                content_commitment=False,
                key_encipherment=False,
                data_encipherment=False,
                key_agreement=False,
                key_cert_sign=True,
                crl_sign=True,
                encipher_only=False,
                decipher_only=False,
            ),
            critical=True,
        )
        .add_extension(x509.NameConstraints([x509.DNSName("home.arpa")], None), critical=True)
        .sign(signer, hashes.SHA256())
        .public_bytes(Encoding.DER)
    )


def test_key_material_of_another_mesh_is_rejected(material: PlaintextCAKeyMaterial) -> None:
    assert "another mesh" in _verify_and_get_rejection_detail(replace(material, mesh_id="ef" * 16))


def test_key_material_with_expired_or_future_ca_is_rejected(
    material: PlaintextCAKeyMaterial,
) -> None:
    assert "issuing certificate is invalid: it has expired" in _verify_and_get_rejection_detail(
        material, now=NOW + 731 * DAY
    )
    assert "root certificate is invalid: it has expired" in _verify_and_get_rejection_detail(
        material, now=NOW + 3651 * DAY
    )
    assert NOT_YET_VALID in _verify_and_get_rejection_detail(material, now=NOW - DAY)


def test_key_material_without_slots_or_with_credential_slot_is_rejected(
    material: PlaintextCAKeyMaterial,
) -> None:
    assert "slots" in _verify_and_get_rejection_detail(replace(material, slots=()))
    assert "slots" in _verify_and_get_rejection_detail(
        replace(material, slots=make_encrypted_ca_keys().slots)
    )


@pytest.mark.parametrize("field", ["root", "issuing"])
def test_key_material_with_garbage_certificate_is_rejected(
    material: PlaintextCAKeyMaterial, field: str
) -> None:
    assert "not a valid X.509" in _verify_and_get_rejection_detail(
        replace(material, **{field: b"rubbish"})
    )


def test_verify_key_material_reports_all_problems_in_one_error(
    material: PlaintextCAKeyMaterial,
) -> None:
    wrong = replace(material, mesh_id="ef" * 16, slots=(), issuing_key=create_test_ca().issuing_key)
    detail = _verify_and_get_rejection_detail(wrong, pin="00" * 32, now=NOW + 731 * DAY)
    assert detail.count(";") == 4


def test_undecodable_key_material_is_rejected_without_leaking_content(
    key: EphemeralTransferKeyPair,
) -> None:
    wrong = msgspec.msgpack.encode({"mesh_id": "secret-" * 30})
    sealed = _encrypt_raw_bytes(wrong, key)
    with pytest.raises(
        KeyRejectedError, check=has_reason(Reason.KEY_PACKAGE_UNSUPPORTED)
    ) as refused:
        decrypt_key_material(sealed, key, BINDING)
    assert "secret-" not in "".join(traceback.format_exception(refused.value))


def _encrypt_raw_bytes(content: bytes, key: EphemeralTransferKeyPair) -> bytes:
    """Encrypt arbitrary bytes as a key package."""
    raw = msgspec.Raw(content)
    return encrypt_key_material(raw, key.public, BINDING)  # type: ignore[arg-type]  # encodes as is


def test_wrapping_key_of_wrong_length_is_rejected(
    material: PlaintextCAKeyMaterial, key: EphemeralTransferKeyPair
) -> None:
    short = replace(material, wrapping_key=b"short")
    with pytest.raises(KeyRejectedError, check=has_reason(Reason.KEY_PACKAGE_UNSUPPORTED)):
        decrypt_key_material(encrypt_key_material(short, key.public, BINDING), key, BINDING)


def test_key_material_secrets_are_hidden_from_repr_and_logs(
    material: PlaintextCAKeyMaterial,
    key: EphemeralTransferKeyPair,
    caplog: pytest.LogCaptureFixture,
) -> None:
    console = Console(file=io.StringIO(), width=4000)
    console.print(Pretty(material), Pretty({"kept": material}))
    with caplog.at_level(logging.INFO), contextlib.suppress(KeyRejectedError):
        logging.getLogger("certmesh").info("accepted %s %r %r", material, material, key)
        verify_key_material(material, pin="00" * 32, mesh_id="", now=0)
    assert isinstance(console.file, io.StringIO)
    shown = [repr(material), str(material), f"{[material]}", repr(key), str(BINDING)]
    everything = "".join([*shown, console.file.getvalue(), caplog.text])
    secrets = (material.issuing_key, material.totp_secret, material.wrapping_key)
    for secret in (*secrets, key.private.private_bytes_raw()):
        for form in (repr(secret)[2:-1], secret.hex(), repr(secret[:8])[2:-1]):
            assert form not in everything
    assert MESH_ID in repr(material)
    assert repr(key) == "EphemeralTransferKeyPair(...)"
