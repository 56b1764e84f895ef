"""Encrypt (seal) and unlock the CA keys at rest.

A random wrapping key encrypts the issuing key and the TOTP secret. Each slot encrypts the wrapping
key with its own secret, so adding a slot never touches the keys. The root key is encrypted
separately, only under passphrases and the recovery secret, each copy with its own salt. No other
slot can unlock it, and neither can an unlocked broker.

A standby has the same wrapping key and the mesh's passphrase and recovery slots, so one passphrase
unlocks every key holder. Its other slots are local, and its only copy of the root key is the one in
the journal (see `rules.pki.shared_root_key`).

See `rules.pki.seal_format` for the on-disk format and `rules.pki.slots` for adding and removing
slots. The caller supplies all randomness.
"""

from itertools import product
from typing import Annotated, override

from msgspec import Meta

from broker.common.errors import BadPassphraseError, LedgerDamagedError, NotFoundError
from broker.common.sentences import Command
from broker.server.rules.pki.authority import CreatedAuthority
from broker.server.rules.pki.passphrase import list_variants
from broker.server.rules.pki.recovery_kit import decrypt_with_recovery_kit
from broker.server.rules.pki.seal_format import (
    CREDENTIAL_BYTES,
    ISSUING_KEY_PURPOSE,
    KEY_BYTES,
    LINK_PURPOSE,
    MEMORY_KIB_MAX,
    RECOVERY_ROOT_PURPOSE,
    ROOT_PURPOSE,
    SEAL_VERSION,
    SLOTS_MAX,
    TOTP_SECRET_PURPOSE,
    CASecretEncryptor,
    DecryptedCAKeys,
    EncryptedBlob,
    EncryptedRootKey,
    Entropy,
    KDFCost,
    KeySlot,
    SealedBytes,
    SealedKeys,
    ShortText,
    decrypt_blob,
    derive_hkdf_key,
    derive_passphrase_key,
    make_aead_associated_data,
    make_key_slot_binding_label,
)
from broker.wire.authority.key_slots import SlotKind
from broker.wire.base import Body
from broker.wire.ids import DER

__all__ = [
    "CREDENTIAL_BYTES",
    "KEY_BYTES",
    "MEMORY_KIB_MAX",
    "SEAL_VERSION",
    "SHARED_SLOT_KINDS",
    "SLOTS_MAX",
    "DecryptedCAKeys",
    "EncryptedBlob",
    "EncryptedRootKey",
    "KDFCost",
    "KeySlot",
    "PlaintextCAKeyMaterial",
    "SealedKeys",
    "decrypt_root_key",
    "decrypt_root_key_with_recovery_kit",
    "encrypt_ca_keys_for_standby_storage",
    "encrypt_new_ca_keys",
    "unlock_ca_keys_with_credential_file",
    "unlock_ca_keys_with_passphrase",
    "unlock_ca_keys_with_recovery_secret",
    "unlock_ca_keys_with_slot_secret",
]

SHARED_SLOT_KINDS: tuple[SlotKind, ...] = ("passphrase", "recovery")
"""Slot kinds that are mesh-wide and sent to standbys; the others belong to one machine."""


class PlaintextCAKeyMaterial(Body, frozen=True):
    """The plaintext keys that a standby needs to become primary. Only ever sent encrypted.

    `unattended` is whether the policy allows unattended slots; the standby needs it before it has
    the roster. `link` and `back` are set for the next CA of a rollover (see `SealedKeys`).

    Both `repr` and the Rich representation show only the mesh ID.
    """

    mesh_id: ShortText
    root: DER
    issuing: DER
    issuing_key: SealedBytes
    totp_secret: SealedBytes
    wrapping_key: Annotated[bytes, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]
    slots: Annotated[tuple[KeySlot, ...], Meta(max_length=SLOTS_MAX)]
    unattended: bool = True
    link: EncryptedBlob | None = None
    back: EncryptedBlob | None = None

    @override
    def __repr__(self) -> str:
        return f"KeyMaterial(mesh_id={self.mesh_id!r})"

    @override
    def __rich_repr__(self) -> list[tuple[str, object]]:
        return [("mesh_id", self.mesh_id)]


def encrypt_new_ca_keys(  # noqa: PLR0913 (each secret and option is a named argument)
    created: CreatedAuthority,
    *,
    mesh_id: str,
    totp_secret: bytes,
    passphrase: bytes,
    credential: bytes | None,
    kdf: KDFCost,
    entropy: Entropy,
    now: int,
    recovery: bytes | None = None,
) -> SealedKeys:
    """Seal a new CA's keys. Slow: it runs two Argon2id derivations.

    Args:
        created: The new CA.
        mesh_id: Bound to every ciphertext as associated data.
        totp_secret: The enrollment secret.
        passphrase: Unlocks both the issuing key and the root key.
        credential: 32 random bytes for unattended unlocking, or None.
        kdf: The cost of each passphrase attempt.
        entropy: Returns the requested number of random bytes.
        now: The slots' creation time.
        recovery: The recovery kit's 32-byte secret, which also unlocks the root key, or None.

    Raises:
        ValueError: The passphrase is empty, or a secret has the wrong length.
    """
    lengths = {len(secret) for secret in (credential, recovery) if secret is not None}
    if not passphrase or lengths - {CREDENTIAL_BYTES}:
        raise ValueError("the passphrase is empty, or a secret has the wrong length")
    sealer = CASecretEncryptor(mesh_id, entropy, now)
    wrapping_key = entropy(KEY_BYTES)
    slots = [sealer.create_passphrase_slot(wrapping_key, passphrase, kdf)]
    more_roots: tuple[EncryptedRootKey, ...] = ()
    if credential is not None:
        slots.append(
            sealer.create_key_slot_for_random_secret("credential", wrapping_key, credential)
        )
    if recovery is not None:
        slots.append(sealer.create_key_slot_for_random_secret("recovery", wrapping_key, recovery))
        more_roots = (
            sealer.seal_root_key_for_recovery(created.root_key, recovery, slots[-1].slot_id),
        )
    return SealedKeys(
        version=SEAL_VERSION,
        mesh_id=mesh_id,
        root=sealer.encrypt_root_key_with_passphrase(
            created.root_key, passphrase, kdf, slots[0].slot_id
        ),
        issuing_key=sealer.encrypt(wrapping_key, ISSUING_KEY_PURPOSE, created.issuing_key),
        totp=sealer.encrypt(wrapping_key, TOTP_SECRET_PURPOSE, totp_secret),
        slots=tuple(slots),
        more_roots=more_roots,
    )


def encrypt_ca_keys_for_standby_storage(
    material: PlaintextCAKeyMaterial, *, credential: bytes | None, entropy: Entropy, now: int
) -> SealedKeys:
    """Seal verified key material for storage on a standby. Fast, because it needs no passphrase.

    The passphrase and recovery slots are kept as received; they wrap the same key, so the mesh's
    secrets work here too. If `credential` (32 random bytes) is given, a local slot is added for
    unattended unlocking.

    Raises:
        ValueError: There is no passphrase slot, or the credential has the wrong length.
    """
    slots = [slot for slot in material.slots if slot.kind in SHARED_SLOT_KINDS]
    if all(slot.kind != "passphrase" for slot in slots) or (
        credential is not None and len(credential) != CREDENTIAL_BYTES
    ):
        raise ValueError("there is no passphrase slot, or the credential has the wrong length")
    sealer = CASecretEncryptor(material.mesh_id, entropy, now)
    wrapping_key = material.wrapping_key
    if credential is not None:
        slots.append(
            sealer.create_key_slot_for_random_secret("credential", wrapping_key, credential)
        )
    return SealedKeys(
        version=SEAL_VERSION,
        mesh_id=material.mesh_id,
        root=None,
        issuing_key=sealer.encrypt(wrapping_key, ISSUING_KEY_PURPOSE, material.issuing_key),
        totp=sealer.encrypt(wrapping_key, TOTP_SECRET_PURPOSE, material.totp_secret),
        slots=tuple(slots),
    )


def unlock_ca_keys_with_passphrase(
    sealed: SealedKeys, passphrase: bytes, *, exclude_slot: str = ""
) -> DecryptedCAKeys:
    """Unlock the issuing key and TOTP secret with a UTF-8 passphrase.

    This is slow: one Argon2id derivation per passphrase slot and passphrase variant. `exclude_slot`
    is skipped, for example because it is about to be removed.

    Raises:
        BadPassphraseError: The passphrase matches no slot.
        LedgerDamagedError: A slot was unlocked, but the keys could not be decrypted.
    """
    slots = [
        slot
        for slot in sealed.list_key_slots_of_kinds("passphrase")
        if slot.slot_id != exclude_slot
    ]
    for variant, slot in product(list_variants(passphrase), slots):
        wrapping_key = _decrypt_wrapping_key_in_slot(
            sealed, slot, derive_passphrase_key(slot, variant)
        )
        if wrapping_key is not None:
            return _decrypt_keys(sealed, slot, wrapping_key)
    raise _make_wrong_passphrase_error()


def unlock_ca_keys_with_slot_secret(
    sealed: SealedKeys, kind: SlotKind, secret: bytes, slot_id: str = ""
) -> DecryptedCAKeys:
    """Unlock the issuing key and TOTP secret with a 256-bit secret, which needs no stretching.

    Args:
        sealed: The sealed keys.
        kind: Any slot kind except `passphrase`.
        secret: The slot's secret. For a peer slot, the local share followed by the peer's.
        slot_id: The slot to try; by default, all slots of this kind.

    Raises:
        BadPassphraseError: The secret matches no slot.
        LedgerDamagedError: A slot was unlocked, but the keys could not be decrypted.
    """
    for slot in sealed.list_key_slots_of_kinds(kind):
        if slot_id in ("", slot.slot_id):
            key = derive_hkdf_key(slot.salt, sealed.mesh_id, kind, secret)
            wrapping_key = _decrypt_wrapping_key_in_slot(sealed, slot, key, secret)
            if wrapping_key is not None:
                return _decrypt_keys(sealed, slot, wrapping_key)
    raise BadPassphraseError(
        f"the {_SECRET_DESCRIPTIONS.get(kind, kind)} does not unlock this CA",
        hint=t"unlock with the passphrase: {Command('certmesh ca unlock')}",
    )


_SECRET_DESCRIPTIONS: dict[str, str] = {
    "credential": "credential file",
    "systemd": "systemd credential",
    "totp": "TOTP slot's secret file",
    "peer": "peer's key share",
    "recovery": "recovery kit",
}


def unlock_ca_keys_with_credential_file(sealed: SealedKeys, credential: bytes) -> DecryptedCAKeys:
    return unlock_ca_keys_with_slot_secret(sealed, "credential", credential)


def unlock_ca_keys_with_recovery_secret(sealed: SealedKeys, secret: bytes) -> DecryptedCAKeys:
    """Unlock the CA keys with the recovery kit's secret; see `unlock_ca_keys_with_slot_secret`."""
    return unlock_ca_keys_with_slot_secret(sealed, "recovery", secret)


def decrypt_root_key(sealed: SealedKeys, passphrase: bytes) -> bytes:
    """Decrypt the root key (PKCS #8 DER). Slow: one derivation per copy and passphrase variant.

    Raises:
        NotFoundError: The root key is not here; only the node that created the mesh has it.
        BadPassphraseError: The root key was not sealed with this passphrase.
    """
    if not sealed.has_passphrase_root_key:
        raise NotFoundError(
            "this host does not hold the root key in a form that the passphrase opens",
            hint=t"use the recovery kit with --kit-file PATH; to see where the key is: "
            t"{Command('certmesh ca show')}",
        )
    copies = [root for root in sealed.root_key_copies if root.is_passphrase_protected]
    for variant, root in product(list_variants(passphrase), copies):
        opened = decrypt_blob(
            derive_passphrase_key(root, variant), sealed.mesh_id, ROOT_PURPOSE, root.box
        )
        if opened is not None:
            return opened
    raise _make_wrong_passphrase_error()


def decrypt_root_key_with_recovery_kit(sealed: SealedKeys, secret: bytes) -> bytes:
    """Decrypt the root key (PKCS #8 DER) with the recovery kit's secret.

    Raises:
        NotFoundError: The root key is not here; only the node that created the mesh has it.
        BadPassphraseError: The secret is not from this mesh's kit, or the mesh has no kit.
    """
    _require_root_key_present(sealed)
    for root in sealed.root_key_copies:
        if not root.is_passphrase_protected:
            key = derive_hkdf_key(root.salt, sealed.mesh_id, RECOVERY_ROOT_PURPOSE, secret)
            opened = decrypt_blob(key, sealed.mesh_id, RECOVERY_ROOT_PURPOSE, root.box)
            opened = opened or _decrypt_with_recovery_kit(
                sealed, RECOVERY_ROOT_PURPOSE, secret, root.box
            )
            if opened is not None:
                return opened
    raise BadPassphraseError(
        "the recovery kit does not unlock this CA's root key",
        hint=t"use the passphrase, or the current recovery kit: {Command('certmesh ca show')}",
    )


def _require_root_key_present(sealed: SealedKeys) -> None:
    if not sealed.root_key_copies:
        raise NotFoundError(
            "this host does not hold the root key in a form that this secret opens",
            hint=t"to see where it is and what opens it: {Command('certmesh ca show')}",
        )


def _decrypt_wrapping_key_in_slot(
    sealed: SealedKeys, slot: KeySlot, key: bytes, kit: bytes = b""
) -> bytes | None:
    """Decrypt the wrapping key in a key slot. `kit` is the recovery secret, for a recovery slot."""
    purpose = make_key_slot_binding_label(slot.kind, slot.slot_id)
    unwrapped = decrypt_blob(key, sealed.mesh_id, purpose, slot.box)
    if unwrapped is None and slot.kind == "recovery":
        return _decrypt_with_recovery_kit(sealed, purpose, kit, slot.box)
    return unwrapped


def _decrypt_with_recovery_kit(
    sealed: SealedKeys, purpose: str, kit: bytes, box: EncryptedBlob
) -> bytes | None:
    """Decrypt a blob that was encrypted to the recovery kit's public key.

    See `rules.pki.wrapping_keys`.
    """
    return decrypt_with_recovery_kit(
        kit, box.ciphertext, make_aead_associated_data(sealed.mesh_id, purpose)
    )


def _decrypt_keys(sealed: SealedKeys, slot: KeySlot, wrapped: bytes) -> DecryptedCAKeys:
    """Decrypt the issuing key and TOTP secret, given the key unwrapped from a key slot."""
    wrapping_key: bytes | None = wrapped
    for link in slot.links:
        wrapping_key = wrapping_key and decrypt_blob(
            wrapping_key, sealed.mesh_id, LINK_PURPOSE, link
        )
    if wrapping_key is None:
        raise _make_damaged_keys_error()
    issuing_key = decrypt_blob(
        wrapping_key, sealed.mesh_id, ISSUING_KEY_PURPOSE, sealed.issuing_key
    )
    totp_secret = decrypt_blob(wrapping_key, sealed.mesh_id, TOTP_SECRET_PURPOSE, sealed.totp)
    if issuing_key is None or totp_secret is None:
        raise _make_damaged_keys_error()
    return DecryptedCAKeys(slot.slot_id, issuing_key, totp_secret, wrapping_key)


def _make_damaged_keys_error() -> LedgerDamagedError:
    return LedgerDamagedError(
        "the sealed keys are damaged: a slot was unlocked, but the keys could not be decrypted",
        hint="restore keys.sealed from a backup",
    )


def _make_wrong_passphrase_error() -> BadPassphraseError:
    # Use one message for every cause, so that it does not reveal which slot or step failed.
    return BadPassphraseError(
        "the passphrase does not unlock this CA",
        hint="check it for typos; nothing was changed",
    )
