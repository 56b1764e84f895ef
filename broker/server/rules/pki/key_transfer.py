"""Encrypt the issuing key for transfer from the primary to a nominated standby.

The standby generates a one-time key pair and keeps it in memory. The package decrypts only with
that key and only for the same binding: the mesh, both nodes' certificates and the primary's term. A
recorded package, or one requested by another node, is useless.

Encryption does not authenticate the sender, since anyone can encrypt to a public key. The content
is trusted only after `verify_key_material` has checked it against the pin and mutual TLS has
authenticated the sender.

Uses HPKE (RFC 9180) in base mode with DHKEM(X25519, HKDF-SHA256), HKDF-SHA256 and AES-256-GCM.
"""

from collections.abc import Callable

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.serialization import load_der_private_key

from broker.common.certfiles.x509_fields import PARSE_ERRORS
from broker.common.errors import KeyRejectedError, MeshError
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.server.rules.pki.chain import (
    check_is_ca,
    check_is_intermediate_of,
    check_validity_period,
    parse_der_certificate,
)
from broker.server.rules.pki.profile import read_issuer_constraints
from broker.server.rules.pki.recovery_kit import make_hpke_suite
from broker.server.rules.pki.seal import (
    SHARED_SLOT_KINDS,
    DecryptedCAKeys,
    PlaintextCAKeyMaterial,
    SealedKeys,
)
from broker.wire.base import RedactedRepr
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.reasons import Reason

__all__ = [
    "EphemeralTransferKeyPair",
    "KeyTransferContext",
    "PlaintextCAKeyMaterial",
    "collect_ca_keys_for_transfer",
    "decrypt_key_material",
    "encrypt_key_material",
    "generate_ephemeral_key_pair",
    "verify_key_material",
]

LABEL = b"certmesh key transfer 1\x00"
LENGTH_BYTES = 2
TERM_BYTES = 8
RETRY_HINT = "request the key from the primary again"


class EphemeralTransferKeyPair(RedactedRepr, msgspec.Struct, frozen=True):
    """A one-time key pair for a transfer. Only `public` leaves the process.

    `pin` identifies the CA whose key was requested; it is empty for the active CA.
    """

    private: X25519PrivateKey
    public: bytes
    pin: str = ""


class KeyTransferContext(msgspec.Struct, frozen=True):
    """The context that a key package is bound to, which both sides know independently.

    Attributes:
        sender: Fingerprint of the primary's node certificate.
        recipient: Fingerprint of the standby's node certificate.
        term: The primary's term.
    """

    mesh_id: str
    sender: str
    recipient: str
    term: int

    def encode_hpke_info(self) -> bytes:
        """Return the HPKE `info` value, with length-prefixed parts so that it is unambiguous."""
        parts = [part.encode() for part in (self.mesh_id, self.sender, self.recipient)]
        framed = [len(part).to_bytes(LENGTH_BYTES) + part for part in parts]
        return b"".join([LABEL, *framed, self.term.to_bytes(TERM_BYTES)])


def generate_ephemeral_key_pair(pin: str = "") -> EphemeralTransferKeyPair:
    """Generate a one-time key pair for receiving a CA key from the primary.

    `pin` is the root fingerprint of the requested CA, or empty for the active CA.
    """
    private = X25519PrivateKey.generate()
    return EphemeralTransferKeyPair(private, private.public_key().public_bytes_raw(), pin)


def collect_ca_keys_for_transfer(
    sealed: SealedKeys,
    opened: DecryptedCAKeys,
    *,
    root: bytes,
    issuing: bytes,
    unattended: bool = True,
) -> PlaintextCAKeyMaterial:
    """Collect the CA key material that the primary sends to a standby.

    `root` and `issuing` are DER, and `unattended` is whether the policy allows key slots that
    unlock without an operator. The root key and machine-specific key slots, such as the credential
    file, are not included.
    """
    return PlaintextCAKeyMaterial(
        mesh_id=sealed.mesh_id,
        root=root,
        issuing=issuing,
        issuing_key=opened.issuing_key,
        totp_secret=opened.totp_secret,
        wrapping_key=opened.wrapping_key,
        slots=sealed.list_key_slots_of_kinds(*SHARED_SLOT_KINDS),
        unattended=unattended,
    )


def encrypt_key_material(
    material: PlaintextCAKeyMaterial, public_key: bytes, binding: KeyTransferContext
) -> bytes:
    """Encrypt `material` to a raw X25519 public key.

    Raises:
        KeyRejectedError: The public key is invalid, for example a point of small order.
    """
    try:
        recipient = X25519PublicKey.from_public_bytes(public_key)
        return make_hpke_suite().encrypt(
            encode_untagged_struct(material), recipient, info=binding.encode_hpke_info()
        )
    except ValueError:
        raise KeyRejectedError("the transfer key is not a valid X25519 public key") from None


def decrypt_key_material(
    sealed: bytes, key: EphemeralTransferKeyPair, binding: KeyTransferContext
) -> PlaintextCAKeyMaterial:
    """Decrypt a key package. The result is untrusted until `verify_key_material` accepts it.

    Raises:
        KeyRejectedError: The package cannot be decrypted with this key and binding, or decoded.
    """
    try:
        raw = make_hpke_suite().decrypt(sealed, key.private, info=binding.encode_hpke_info())
    except InvalidTag, ValueError:
        raise KeyRejectedError(
            "cannot decrypt the key package: this host's certificate was renewed during the "
            "transfer, or the package is for another request or was modified in transit",
            hint=RETRY_HINT,
        ) from None
    try:
        return decode_untagged_struct(raw, PlaintextCAKeyMaterial)
    except MeshError:
        # Omit the decoder's message, which could reveal secret content.
        raise KeyRejectedError(
            "the decrypted key package is not in a format that this release supports",
            hint="use the same release on both hosts",
            reason=Reason.KEY_PACKAGE_UNSUPPORTED,
        ) from None


def verify_key_material(
    material: PlaintextCAKeyMaterial, *, pin: str, mesh_id: str, now: int
) -> None:
    """Verify that received keys belong to this mesh's pinned CA and are currently valid.

    Raises:
        KeyRejectedError: The detail lists every mismatch.
    """
    problems = []
    if compute_sha256_fingerprint(material.root) != pin:
        problems.append("the root certificate does not match the pin")
    if material.mesh_id != mesh_id:
        problems.append("it belongs to another mesh")
    kinds = {slot.kind for slot in material.slots}
    if "passphrase" not in kinds or kinds - set(SHARED_SLOT_KINDS):
        problems.append("it must contain a passphrase slot, and only passphrase and recovery slots")
    problems += _find_ca_certificate_problems(material, now)
    if problems:
        raise KeyRejectedError(
            f"rejected the received CA key: {'; '.join(problems)}", hint=RETRY_HINT
        )


def _find_ca_certificate_problems(material: PlaintextCAKeyMaterial, now: int) -> list[str]:
    try:
        root = parse_der_certificate(material.root)
        issuing = parse_der_certificate(material.issuing)
    except ValueError as error:
        return [f"one of its certificates is invalid: {error}"]
    checks: tuple[tuple[str, Callable[[], object]], ...] = (
        ("root certificate", lambda: check_is_ca(root)),
        ("root certificate", lambda: check_validity_period(root, now)),
        ("issuing certificate", lambda: check_is_ca(issuing)),
        ("issuing certificate", lambda: check_is_intermediate_of(issuing, root)),
        ("issuing certificate", lambda: read_issuer_constraints(issuing)),
        ("issuing certificate", lambda: check_validity_period(issuing, now)),
        ("issuing key", lambda: _check_key_matches_certificate(material.issuing_key, issuing)),
    )
    outcomes = ((label, _run_check_and_describe_failure(check)) for label, check in checks)
    return [f"the {label} is invalid: {reason}" for label, reason in outcomes if reason]


def _run_check_and_describe_failure(check: Callable[[], object]) -> str:
    try:
        check()
    except ValueError as error:
        return str(error)
    return ""


def _check_key_matches_certificate(der: bytes, issuing: x509.Certificate) -> None:
    # Loading fails if the embedded public key does not match the private key.
    try:
        key = load_der_private_key(der, password=None)
    except PARSE_ERRORS:
        raise ValueError("it is not a valid PKCS #8 key") from None
    if key.public_key() != issuing.public_key():
        raise ValueError("it does not match the issuing certificate")
