"""Keep the CA's key slots working when a CA rollover replaces the wrapping key.

As in LUKS, each key slot encrypts the wrapping key, which in turn encrypts the CA's secrets. An
attacker who copied a CA node's disk may have the wrapping key, so the next CA gets a new one. The
new key is never in the journal; nodes exchange it through the encrypted key transfer. A slot is
rewrapped with the new key if that needs no operator input: either its secret is available, or it is
the recovery slot, whose public key suffices. Any other slot keeps its old wrapped key and gets a
link, which is the new key encrypted under the old one. Links are stored only in `keys.sealed`.
Before the next CA becomes active it has one link as a whole; afterward, only the slots that need a
link have one.
"""

from collections.abc import Iterator, Mapping

import msgspec
from msgspec.structs import replace

from broker.server.rules.pki import passphrase, seal_format
from broker.server.rules.pki.recovery_kit import encrypt_to_recovery_public_key
from broker.server.rules.pki.seal import PlaintextCAKeyMaterial
from broker.wire.base import RedactedRepr

UNUSED_NONCE = bytes(seal_format.NONCE_BYTES)
"""Placeholder nonce for blobs encrypted to the public recovery key; HPKE derives its own."""


class UnattendedUnlockSecrets(RedactedRepr, msgspec.Struct, frozen=True):
    """The key slot secrets that are available without asking an operator.

    `secrets` maps slot IDs to secrets, such as the content of a slot's file. `kit` is the recovery
    kit's public key in hex, or empty if the mesh has none.
    """

    secrets: Mapping[str, bytes]
    kit: str = ""


def encrypt_wrapping_key_with_wrapping_key(
    sealer: seal_format.CASecretEncryptor, key: bytes, target: bytes
) -> seal_format.EncryptedBlob:
    """Encrypt the wrapping key `target` under the wrapping key `key`."""
    return sealer.encrypt(key, seal_format.LINK_PURPOSE, target)


def decrypt_for_inactive_ca(sealed: seal_format.SealedKeys, key: bytes) -> bytes | None:
    """Return an inactive CA's wrapping key, given the active CA's; None if that fails.

    A CA created by an early release's rollover has no link and shares the active CA's key.
    """
    wrapping_key = (
        key
        if sealed.link is None
        else seal_format.decrypt_blob(key, sealed.mesh_id, seal_format.LINK_PURPOSE, sealed.link)
    )
    if (
        wrapping_key is None
        or seal_format.decrypt_blob(
            wrapping_key, sealed.mesh_id, seal_format.ISSUING_KEY_PURPOSE, sealed.issuing_key
        )
        is None
    ):
        return None
    return wrapping_key


def encrypt_rollover_ca_keys(
    material: PlaintextCAKeyMaterial,
    active: seal_format.SealedKeys,
    sealer: seal_format.CASecretEncryptor,
) -> seal_format.SealedKeys:
    """Encrypt a rollover's new CA keys so that the active CA's key slots can unlock them.

    The root key is excluded. The slots in `material` already wrap the new wrapping key.
    """
    sealed = seal_format.SealedKeys(
        version=active.version,
        mesh_id=active.mesh_id,
        root=None,
        issuing_key=sealer.encrypt(
            material.wrapping_key, seal_format.ISSUING_KEY_PURPOSE, material.issuing_key
        ),
        totp=sealer.encrypt(
            material.wrapping_key, seal_format.TOTP_SECRET_PURPOSE, material.totp_secret
        ),
        slots=material.slots,
        link=material.link,
        back=material.back,
    )
    return sync_key_slots_from_active_ca(sealed, active)


def sync_key_slots_from_active_ca(
    sealed: seal_format.SealedKeys, active: seal_format.SealedKeys
) -> seal_format.SealedKeys:
    """Return an inactive CA's sealed keys, with its key slots synced to the active CA's.

    A slot that the inactive CA lacks is copied from the active CA. The copy also stores a link: the
    inactive CA's wrapping key, encrypted under the active CA's.
    """
    link = () if sealed.link is None else (sealed.link,)
    slots = tuple(
        sealed.find_slot(slot.slot_id) or replace(slot, links=(*slot.links, *link))
        for slot in active.slots
    )
    return replace(sealed, slots=slots)


def update_slots_to_current(
    sealed: seal_format.SealedKeys,
    wrapping_key: bytes,
    available: UnattendedUnlockSecrets,
    sealer: seal_format.CASecretEncryptor,
) -> seal_format.SealedKeys:
    """Re-encrypt the current wrapping key into key slots that still hold an older one.

    Such a slot reaches `wrapping_key` only through a chain of encrypted keys (links). A slot is
    left unchanged if the secret it needs is not in `available`. Slow for a passphrase slot.
    """
    slots = tuple(
        (_rewrap_slot(slot, wrapping_key, available, sealer) or slot) if slot.links else slot
        for slot in sealed.slots
    )
    return replace(sealed, slots=slots)


def _rewrap_slot(
    slot: seal_format.KeySlot,
    wrapping_key: bytes,
    available: UnattendedUnlockSecrets,
    sealer: seal_format.CASecretEncryptor,
) -> seal_format.KeySlot | None:
    purpose = seal_format.make_key_slot_binding_label(slot.kind, slot.slot_id)
    if slot.kind == "recovery" and available.kit:
        kit = slot.recovery_key or available.kit
        blob = encrypt_blob_to_recovery_key(sealer, kit, purpose, wrapping_key)
        return replace(slot, box=blob, links=())
    secret = available.secrets.get(slot.slot_id)
    if secret is None:
        return None
    for key in _derive_candidate_slot_keys(slot, secret, sealer.mesh_id):
        if seal_format.decrypt_blob(key, sealer.mesh_id, purpose, slot.box) is not None:
            return replace(slot, box=sealer.encrypt(key, purpose, wrapping_key), links=())
    return None  # not this slot's secret, so keep the link


def _derive_candidate_slot_keys(
    slot: seal_format.KeySlot, secret: bytes, mesh_id: str
) -> Iterator[bytes]:
    if slot.kind == "passphrase":
        yield from (
            seal_format.derive_passphrase_key(slot, variant)
            for variant in passphrase.list_variants(secret)
        )
    else:
        yield seal_format.derive_hkdf_key(slot.salt, mesh_id, slot.kind, secret)


def encrypt_blob_to_recovery_key(
    sealer: seal_format.CASecretEncryptor, kit: str, purpose: str, secret: bytes
) -> seal_format.EncryptedBlob:
    """Encrypt `secret` to the public recovery key `kit`."""
    sealed = encrypt_to_recovery_public_key(
        kit, secret, seal_format.make_aead_associated_data(sealer.mesh_id, purpose)
    )
    return seal_format.EncryptedBlob(UNUSED_NONCE, sealed)
