"""A rollover creates a new wrapping key, and every existing key slot keeps working."""

import os

import pytest
from msgspec.structs import replace

from broker.common.errors import BadPassphraseError, LedgerDamagedError
from broker.server.rules.pki import wrapping_keys
from broker.server.rules.pki.recovery_kit import derive_recovery_public_key
from broker.server.rules.pki.seal import (
    DecryptedCAKeys,
    PlaintextCAKeyMaterial,
    encrypt_new_ca_keys,
    unlock_ca_keys_with_passphrase,
    unlock_ca_keys_with_slot_secret,
)
from broker.server.rules.pki.seal_format import CASecretEncryptor, SealedKeys, decrypt_blob
from broker.server.rules.pki.slots import add_key_slot_for_random_secret, add_passphrase_slot
from broker.server.rules.pki.wrapping_keys import (
    UnattendedUnlockSecrets,
    encrypt_rollover_ca_keys,
    encrypt_wrapping_key_with_wrapping_key,
    sync_key_slots_from_active_ca,
)
from broker.wire.authority.key_slots import SlotKind
from tests.support.pki.factories import (
    CHEAP_KDF,
    MESH_ID,
    NOW,
    PASSPHRASE,
    TOTP_SECRET,
    authority,
    create_test_ca,
)

SECOND_PASSPHRASE = b"barman banknote islamic"
KIT = bytes(range(1, 33))
SECRETS: dict[SlotKind, bytes] = {
    "credential": b"c" * 32,
    "systemd": b"s" * 32,
    "totp": b"t" * 32,
    "peer": b"p" * 64,
    "recovery": KIT,
}
SEALER = CASecretEncryptor(MESH_ID, os.urandom, NOW)


def keys_with_all_slot_kinds() -> SealedKeys:
    """Return encrypted CA keys that have a slot of every kind."""
    sealed = encrypt_new_ca_keys(
        authority(),
        mesh_id=MESH_ID,
        totp_secret=TOTP_SECRET,
        passphrase=PASSPHRASE,
        credential=SECRETS["credential"],
        kdf=CHEAP_KDF,
        entropy=os.urandom,
        now=NOW,
        recovery=KIT,
    )
    opened = unlock_ca_keys_with_passphrase(sealed, PASSPHRASE)
    for kind in ("systemd", "totp", "peer"):
        guarded = TOTP_SECRET if kind == "totp" else b""
        sealed, _ = add_key_slot_for_random_secret(
            sealed, opened, kind, SECRETS[kind], SEALER, guarded=guarded
        )
    return add_passphrase_slot(sealed, PASSPHRASE, SECOND_PASSPHRASE, CHEAP_KDF, SEALER)[0]


def collect_key_slot_secrets(
    sealed: SealedKeys, *kinds: SlotKind, kit: str = ""
) -> UnattendedUnlockSecrets:
    """Return the first passphrase and the secrets of the slots of these kinds."""
    secrets = {slot.slot_id: SECRETS[slot.kind] for slot in sealed.list_key_slots_of_kinds(*kinds)}
    return UnattendedUnlockSecrets({**secrets, sealed.slots[0].slot_id: PASSPHRASE}, kit)


def create_rollover_ca_keys(
    present: SealedKeys, available: UnattendedUnlockSecrets
) -> tuple[SealedKeys, bytes]:
    """Return a new CA's encrypted keys before activation, and their wrapping key."""
    old, key, made = (
        unlock_ca_keys_with_passphrase(present, PASSPHRASE),
        os.urandom(32),
        create_test_ca(),
    )
    material = PlaintextCAKeyMaterial(
        mesh_id=MESH_ID,
        root=made.root,
        issuing=made.issuing,
        issuing_key=made.issuing_key,
        totp_secret=old.totp_secret,
        wrapping_key=key,
        slots=(),
        link=encrypt_wrapping_key_with_wrapping_key(SEALER, old.wrapping_key, key),
        back=encrypt_wrapping_key_with_wrapping_key(SEALER, key, old.wrapping_key),
    )
    return wrapping_keys.update_slots_to_current(
        encrypt_rollover_ca_keys(material, present, SEALER), key, available, SEALER
    ), key


def make_ca_keys_after_rollover(
    present: SealedKeys, available: UnattendedUnlockSecrets
) -> tuple[SealedKeys, bytes]:
    """Return a new CA's encrypted keys after activation, and their wrapping key."""
    sealed, key = create_rollover_ca_keys(present, available)
    return replace(sync_key_slots_from_active_ca(sealed, present), link=None, back=None), key


def unlock_with_every_slot(sealed: SealedKeys) -> list[DecryptedCAKeys]:
    unlocked = [
        unlock_ca_keys_with_slot_secret(sealed, kind, secret) for kind, secret in SECRETS.items()
    ]
    return unlocked + [
        unlock_ca_keys_with_passphrase(sealed, typed) for typed in (PASSPHRASE, SECOND_PASSPHRASE)
    ]


@pytest.mark.parametrize(
    "kinds", [(), ("credential",), ("credential", "systemd", "totp"), tuple(SECRETS)]
)
def test_all_slots_unlock_new_ca_even_if_secret_was_unavailable_at_rollover(
    kinds: tuple[SlotKind, ...],
) -> None:
    sealed = keys_with_all_slot_kinds()
    for _ in range(3):
        available = collect_key_slot_secrets(sealed, *kinds, kit=derive_recovery_public_key(KIT))
        sealed, key = make_ca_keys_after_rollover(sealed, available)
        unlocked = unlock_with_every_slot(sealed)
        assert {opened.wrapping_key for opened in unlocked} == {key}
        assert {opened.totp_secret for opened in unlocked} == {TOTP_SECRET}


def test_key_slot_links_to_old_wrapping_key_only_if_its_secret_was_absent_at_rollover() -> None:
    sealed = keys_with_all_slot_kinds()
    available = collect_key_slot_secrets(
        sealed, "credential", "systemd", "totp", kit=derive_recovery_public_key(KIT)
    )
    after, _ = make_ca_keys_after_rollover(sealed, available)
    assert [slot.kind for slot in after.slots if slot.links] == ["peer", "passphrase"]


def test_wrong_secret_at_rollover_does_not_break_slot() -> None:
    sealed = keys_with_all_slot_kinds()
    (slot,) = sealed.list_key_slots_of_kinds("systemd")
    after, key = make_ca_keys_after_rollover(
        sealed, UnattendedUnlockSecrets({slot.slot_id: b"x" * 32})
    )
    assert unlock_ca_keys_with_slot_secret(after, "systemd", SECRETS["systemd"]).wrapping_key == key


def test_next_wrapping_key_can_be_recovered_only_with_the_current_one() -> None:
    sealed = keys_with_all_slot_kinds()
    old = unlock_ca_keys_with_passphrase(sealed, PASSPHRASE).wrapping_key
    after, key = create_rollover_ca_keys(sealed, UnattendedUnlockSecrets({}))
    assert wrapping_keys.decrypt_for_inactive_ca(after, old) == key
    assert wrapping_keys.decrypt_for_inactive_ca(after, b"x" * 32) is None
    assert (
        wrapping_keys.decrypt_for_inactive_ca(
            replace(after, link=encrypt_wrapping_key_with_wrapping_key(SEALER, old, b"y" * 32)), old
        )
        is None
    )
    assert wrapping_keys.decrypt_for_inactive_ca(sealed, old) == old
    assert after.back is not None
    assert decrypt_blob(key, MESH_ID, "wrapping-key", after.back) == old


def test_corrupt_encrypted_wrapping_key_is_reported_as_damage_not_as_a_wrong_passphrase() -> None:
    after, _ = make_ca_keys_after_rollover(keys_with_all_slot_kinds(), UnattendedUnlockSecrets({}))
    damaged = tuple(
        replace(slot, links=(encrypt_wrapping_key_with_wrapping_key(SEALER, b"x" * 32, b"y" * 32),))
        for slot in after.slots
    )
    with pytest.raises(LedgerDamagedError, match="a slot was unlocked"):
        unlock_ca_keys_with_passphrase(replace(after, slots=damaged), PASSPHRASE)


def test_wrong_recovery_secret_is_rejected_after_rollover() -> None:
    sealed = keys_with_all_slot_kinds()
    after, _ = make_ca_keys_after_rollover(
        sealed, collect_key_slot_secrets(sealed, kit=derive_recovery_public_key(KIT))
    )
    with pytest.raises(BadPassphraseError):
        unlock_ca_keys_with_slot_secret(after, "recovery", bytes(32))
