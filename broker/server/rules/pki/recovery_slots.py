"""Add and remove what a recovery kit opens in `SealedKeys`. Only the kit's public key is needed.

A slot names its kit by that key, except that the slot of a mesh's first kit has an empty name.
"""

from msgspec.structs import replace

from broker.server.rules.pki import seal_format
from broker.server.rules.pki.seal_format import (
    CASecretEncryptor,
    EncryptedRootKey,
    KeySlot,
    SealedKeys,
)
from broker.server.rules.pki.wrapping_keys import encrypt_blob_to_recovery_key


def find(sealed: SealedKeys, recovery_key: str) -> KeySlot | None:
    slots = sealed.list_key_slots_of_kinds("recovery")
    return next((slot for slot in slots if slot.recovery_key == recovery_key), None)


def create(recovery_key: str, wrapping_key: bytes, sealer: CASecretEncryptor) -> KeySlot:
    """Create a kit's slot, which has the same ID on every key holder."""
    slot_id = recovery_key[: 2 * seal_format.SLOT_ID_BYTES]
    purpose = seal_format.make_key_slot_binding_label("recovery", slot_id)
    box = encrypt_blob_to_recovery_key(sealer, recovery_key, purpose, wrapping_key)
    salt = sealer.entropy(seal_format.SALT_BYTES)
    return KeySlot(slot_id, "recovery", sealer.now, salt, 0, 0, 0, box, recovery_key=recovery_key)


def add(sealed: SealedKeys, slot: KeySlot) -> SealedKeys:
    """Add a slot, or replace the one that an interrupted attempt has left."""
    others = (other for other in sealed.slots if other.slot_id != slot.slot_id)
    return replace(sealed, slots=(*others, slot))


def add_root_key(
    sealed: SealedKeys, root_key: bytes, recovery_key: str, slot_id: str, sealer: CASecretEncryptor
) -> SealedKeys:
    purpose = seal_format.RECOVERY_ROOT_PURPOSE
    box = encrypt_blob_to_recovery_key(sealer, recovery_key, purpose, root_key)
    copy = EncryptedRootKey(sealer.entropy(seal_format.SALT_BYTES), 0, 0, 0, box, slot_id)
    return sealed.with_root_key_copies((*sealed.root_key_copies, copy))


def remove_others(sealed: SealedKeys, recovery_key: str) -> SealedKeys:
    """Remove the slots and the root key copies of every kit but this one."""
    slots = tuple(
        slot
        for slot in sealed.slots
        if slot.kind != "recovery" or slot.recovery_key == recovery_key
    )
    slot_ids = {slot.slot_id for slot in slots}
    copies = tuple(
        copy
        for copy in sealed.root_key_copies
        if copy.is_passphrase_protected or copy.slot_id in slot_ids
    )
    return replace(sealed, slots=slots).with_root_key_copies(copies)
