"""The copy of the root key that the journal carries to every key holder.

It has two layers. The inner one is HPKE (RFC 9180) to the recovery kit's public key. Its secret has
256 random bits and is on no node, so a key holder can neither open the copy nor guess at it. The
outer one is AES-256-GCM under the CA's wrapping key, so the kit is useless with only a database or
an audit export. Both layers are bound to the mesh and to the root.
"""

from broker.common.errors import BadPassphraseError, LedgerDamagedError
from broker.common.sentences import Command, Sentence, Wording
from broker.server.rules.pki import recovery_kit, seal_format
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.server.rules.pki.chain import parse_der_certificate
from broker.server.rules.pki.cross_sign import load_root_key
from broker.server.rules.pki.seal import unlock_ca_keys_with_recovery_secret
from broker.wire.authority.recovery_kit import format_kit_id


def encrypt(
    root: bytes,
    root_key: bytes,
    recovery_key: str,
    wrapping_key: bytes,
    sealer: seal_format.CASecretEncryptor,
) -> bytes:
    """Return the journal's copy of `root_key`. `recovery_key` is the kit's public key in hex."""
    purpose = _make_purpose(root)
    inner = recovery_kit.encrypt_to_recovery_public_key(
        recovery_key, root_key, seal_format.make_aead_associated_data(sealer.mesh_id, purpose)
    )
    outer = sealer.encrypt(wrapping_key, purpose, inner)
    return outer.nonce + outer.ciphertext


def encrypt_with_secret(
    root: bytes,
    root_key: bytes,
    sealed: seal_format.SealedKeys,
    secret: bytes,
    entropy: seal_format.Entropy,
) -> bytes:
    """Encrypt `root_key` given the recovery secret itself, and check that the result opens."""
    wrapping_key = unlock(sealed, secret).wrapping_key
    sealer = seal_format.CASecretEncryptor(sealed.mesh_id, entropy, 0)
    recovery_key = recovery_kit.derive_recovery_public_key(secret)
    copy = encrypt(root, root_key, recovery_key, wrapping_key, sealer)
    decrypt(copy, root, sealed, secret)
    return copy


def unwrap(copy: bytes, root: bytes, mesh_id: str, wrapping_key: bytes) -> bytes | None:
    """Remove the outer layer, or return None if no key holder of this CA made the copy."""
    nonce = copy[: seal_format.NONCE_BYTES]
    ciphertext = copy[seal_format.NONCE_BYTES :]
    if not ciphertext:
        return None
    outer = seal_format.EncryptedBlob(nonce, ciphertext)
    return seal_format.decrypt_blob(wrapping_key, mesh_id, _make_purpose(root), outer)


def decrypt(copy: bytes, root: bytes, sealed: seal_format.SealedKeys, secret: bytes) -> bytes:
    """Return the root key (PKCS #8 DER), given a key holder's sealed keys and the recovery secret.

    Raises:
        BadPassphraseError: The secret is not this mesh's.
        LedgerDamagedError: The copy is not the key of `root`.
    """
    wrapping_key = unlock(sealed, secret).wrapping_key
    root_key = try_decrypt(copy, root, sealed.mesh_id, wrapping_key, secret)
    if root_key is None:
        raise LedgerDamagedError(
            "the journal's copy of the root key does not belong to this root",
            hint=t"use the host that created the CA, or replace the CA: "
            t"{Command('certmesh ca rollover start')}",
        )
    return root_key


def try_decrypt(
    copy: bytes, root: bytes, mesh_id: str, wrapping_key: bytes, secret: bytes
) -> bytes | None:
    """Remove both layers, or return None unless that yields the key of `root`."""
    inner = unwrap(copy, root, mesh_id, wrapping_key) or b""
    info = seal_format.make_aead_associated_data(mesh_id, _make_purpose(root))
    root_key = recovery_kit.decrypt_with_recovery_kit(secret, inner, info) or b""
    try:
        load_root_key(parse_der_certificate(root), root_key)
    except ValueError:
        return None
    return root_key


def unlock(sealed: seal_format.SealedKeys, secret: bytes) -> seal_format.DecryptedCAKeys:
    """Open the CA keys for an operator who has only the recovery secret."""
    try:
        return unlock_ca_keys_with_recovery_secret(sealed, secret)
    except BadPassphraseError as error:
        kit_id = format_kit_id(recovery_kit.derive_recovery_public_key(secret))
        hint: Wording = Sentence(
            t"you gave kit {kit_id}; use the one that the CA has now: {Command('certmesh ca show')}"
        )
        if not sealed.list_key_slots_of_kinds("recovery"):
            hint = "this host has no recovery slot, so use the passphrase"
        raise BadPassphraseError(error.detail, hint=hint) from None


def _make_purpose(root: bytes) -> str:
    return f"shared root-key {compute_sha256_fingerprint(root)}"
