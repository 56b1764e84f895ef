"""Adding, removing and unlocking key slots, which protect the CA key as LUKS key slots do."""

from collections.abc import Callable

import msgspec
import pytest

from broker.common.errors import (
    BadCredentialError,
    BadPassphraseError,
    ConflictError,
    LedgerDamagedError,
    NameNotAllowedError,
    NotFoundError,
)
from broker.server.rules.pki.key_transfer import collect_ca_keys_for_transfer
from broker.server.rules.pki.seal import (
    SLOTS_MAX,
    SealedKeys,
    decrypt_root_key,
    decrypt_root_key_with_recovery_kit,
    encrypt_ca_keys_for_standby_storage,
    encrypt_new_ca_keys,
    unlock_ca_keys_with_credential_file,
    unlock_ca_keys_with_passphrase,
    unlock_ca_keys_with_recovery_secret,
    unlock_ca_keys_with_slot_secret,
)
from broker.server.rules.pki.seal_format import CASecretEncryptor, KeySlot
from broker.server.rules.pki.slots import (
    PeerUnlockKeyShares,
    TOTPAttempt,
    add_key_slot_for_random_secret,
    add_passphrase_slot,
    remove_slot,
    verify_totp_code,
)
from broker.server.rules.pki.totp import STEP_S
from broker.wire.authority.key_slots import SlotKind
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.mesh.totp import totp_code_for_step
from tests.support.pki.factories import (
    CHEAP_KDF,
    CREDENTIAL,
    MESH_ID,
    NOW,
    PASSPHRASE,
    TOTP_SECRET,
    authority,
    make_encrypted_ca_keys,
    make_seeded_urandom,
)

SECOND_PASSPHRASE = b"barman banknote islamic"
RECOVERY = bytes(range(64, 96))
SECRET = bytes(range(96, 128))
OTHER_SECRET = bytes(range(128, 160))
SLOT_TOTP_SECRET = bytes(range(20))


def _make_key_slot_sealer(seed: bytes = b"slots") -> CASecretEncryptor:
    return CASecretEncryptor(MESH_ID, make_seeded_urandom(seed), NOW + 5)


def _keys_with_second_passphrase(sealed: SealedKeys | None = None) -> tuple[SealedKeys, KeySlot]:
    return add_passphrase_slot(
        sealed or make_encrypted_ca_keys(),
        PASSPHRASE,
        SECOND_PASSPHRASE,
        CHEAP_KDF,
        _make_key_slot_sealer(),
    )


def _keys_with_slot_of_kind(kind: SlotKind, secret: bytes = SECRET) -> tuple[SealedKeys, KeySlot]:
    sealed = make_encrypted_ca_keys()
    opened = unlock_ca_keys_with_passphrase(sealed, PASSPHRASE)
    guarded = SLOT_TOTP_SECRET if kind == "totp" else b""
    return add_key_slot_for_random_secret(
        sealed, opened, kind, secret, _make_key_slot_sealer(), guarded=guarded
    )


def _keys_with_recovery_slot() -> SealedKeys:
    return encrypt_new_ca_keys(
        authority(),
        mesh_id=MESH_ID,
        totp_secret=TOTP_SECRET,
        passphrase=PASSPHRASE,
        credential=CREDENTIAL,
        kdf=CHEAP_KDF,
        entropy=make_seeded_urandom(),
        now=NOW,
        recovery=RECOVERY,
    )


def _passphrase_unlocks_root_key(sealed: SealedKeys, passphrase: bytes) -> bool:
    try:
        return decrypt_root_key(sealed, passphrase) == authority().root_key
    except BadPassphraseError:
        return False


def test_second_passphrase_unlocks_issuing_key_and_root_key() -> None:
    sealed, slot = _keys_with_second_passphrase()
    for passphrase in (PASSPHRASE, SECOND_PASSPHRASE):
        assert (
            unlock_ca_keys_with_passphrase(sealed, passphrase).issuing_key
            == authority().issuing_key
        )
        assert decrypt_root_key(sealed, passphrase) == authority().root_key
    assert unlock_ca_keys_with_passphrase(sealed, SECOND_PASSPHRASE).slot_id == slot.slot_id
    assert slot.created_at == NOW + 5


def test_adding_slot_with_wrong_passphrase_is_rejected() -> None:
    sealed = make_encrypted_ca_keys()
    with pytest.raises(BadPassphraseError):
        add_passphrase_slot(
            sealed, PASSPHRASE + b"x", SECOND_PASSPHRASE, CHEAP_KDF, _make_key_slot_sealer()
        )


def test_removing_passphrase_slot_requires_another_valid_passphrase() -> None:
    """Requiring the other passphrase catches a typo in it while the old one still works."""
    sealed, slot = _keys_with_second_passphrase()
    first = sealed.slots[0].slot_id
    for unproved in (PASSPHRASE, SECOND_PASSPHRASE + b"x"):
        with pytest.raises(BadPassphraseError):
            remove_slot(sealed, unproved, first)
    after = remove_slot(sealed, SECOND_PASSPHRASE, first)
    assert unlock_ca_keys_with_passphrase(after, SECOND_PASSPHRASE).slot_id == slot.slot_id
    with pytest.raises(BadPassphraseError):
        unlock_ca_keys_with_passphrase(after, PASSPHRASE)


def test_removed_passphrase_no_longer_unlocks_root_key() -> None:
    sealed, _ = _keys_with_second_passphrase()
    after = remove_slot(sealed, SECOND_PASSPHRASE, sealed.slots[0].slot_id)
    assert _passphrase_unlocks_root_key(after, SECOND_PASSPHRASE)
    assert not _passphrase_unlocks_root_key(after, PASSPHRASE)
    assert len(after.root_key_copies) == 1


def test_removing_added_passphrase_restores_original_keys() -> None:
    sealed, slot = _keys_with_second_passphrase()
    after = remove_slot(sealed, PASSPHRASE, slot.slot_id)
    assert after == make_encrypted_ca_keys()


def test_last_passphrase_slot_cannot_be_removed() -> None:
    sealed = make_encrypted_ca_keys()
    with pytest.raises(ConflictError, match="last passphrase"):
        remove_slot(sealed, PASSPHRASE, sealed.slots[0].slot_id)


def test_only_passphrase_that_unlocks_root_key_cannot_be_removed() -> None:
    sealed, _ = _keys_with_second_passphrase()
    assert sealed.root is not None
    for slot_id in (sealed.slots[0].slot_id, ""):
        root = msgspec.structs.replace(sealed.root, slot_id=slot_id)
        only = msgspec.structs.replace(sealed, root=root, more_roots=())
        with pytest.raises(ConflictError, match="root key"):
            remove_slot(only, SECOND_PASSPHRASE, only.slots[0].slot_id)


def test_removing_a_key_slot_keeps_root_key_copies_that_belong_to_unknown_slots() -> None:
    """A former primary keeps a root key copy for a slot that the new primary has replaced.

    This happens when the new primary changes the passphrases.
    """
    sealed, _ = _keys_with_second_passphrase()
    assert sealed.root is not None
    foreign = msgspec.structs.replace(sealed.root, slot_id="ff" * 8)
    kept = msgspec.structs.replace(sealed, root=foreign, more_roots=())
    assert remove_slot(kept, SECOND_PASSPHRASE, sealed.slots[0].slot_id).root_key_copies == (
        foreign,
    )


def test_passphrase_can_be_changed_on_keys_encrypted_by_the_first_release() -> None:
    """In keys from the first release, the encrypted root key has no key slot ID."""
    old = make_encrypted_ca_keys()
    assert old.root is not None
    old = msgspec.structs.replace(old, root=msgspec.structs.replace(old.root, slot_id=""))
    sealed, _ = _keys_with_second_passphrase(old)
    after = remove_slot(sealed, SECOND_PASSPHRASE, old.slots[0].slot_id)
    assert _passphrase_unlocks_root_key(after, SECOND_PASSPHRASE)
    assert not _passphrase_unlocks_root_key(after, PASSPHRASE)


@pytest.mark.parametrize("new", [b"", b"eleven char", b"x" * 257])
def test_new_passphrase_of_invalid_length_is_rejected(new: bytes) -> None:
    with pytest.raises(NameNotAllowedError, match="12 to 256"):
        add_passphrase_slot(
            make_encrypted_ca_keys(), PASSPHRASE, new, CHEAP_KDF, _make_key_slot_sealer()
        )


def test_adding_same_passphrase_again_is_rejected() -> None:
    with pytest.raises(ConflictError, check=has_reason(Reason.PASSPHRASE_UNCHANGED)):
        add_passphrase_slot(
            make_encrypted_ca_keys(), PASSPHRASE, PASSPHRASE, CHEAP_KDF, _make_key_slot_sealer()
        )


@pytest.mark.parametrize("kind", ["credential", "systemd", "totp", "peer"])
def test_secret_unlocks_only_its_own_slot_kind(kind: SlotKind) -> None:
    sealed, slot = _keys_with_slot_of_kind(kind)
    opened = unlock_ca_keys_with_slot_secret(sealed, kind, SECRET, slot.slot_id)
    assert (opened.slot_id, opened.issuing_key) == (slot.slot_id, authority().issuing_key)
    kinds: tuple[SlotKind, ...] = ("credential", "systemd", "totp", "peer", "recovery")
    for other in kinds:
        if other != kind:
            with pytest.raises(BadPassphraseError):
                unlock_ca_keys_with_slot_secret(sealed, other, SECRET)
    with pytest.raises(BadPassphraseError):
        unlock_ca_keys_with_slot_secret(sealed, kind, SECRET, "00" * 8)


def test_slot_with_tampered_kind_does_not_unlock() -> None:
    sealed, slot = _keys_with_slot_of_kind("peer")
    renamed = msgspec.structs.replace(slot, kind="credential")
    forged = msgspec.structs.replace(sealed, slots=(sealed.slots[0], renamed))
    with pytest.raises(BadPassphraseError):
        unlock_ca_keys_with_credential_file(forged, SECRET)


def test_key_slot_shared_with_a_peer_needs_both_key_shares_to_unlock() -> None:
    shares = PeerUnlockKeyShares(SECRET, OTHER_SECRET)
    sealed, slot = _keys_with_slot_of_kind("peer", shares.secret)
    assert (
        unlock_ca_keys_with_slot_secret(sealed, "peer", shares.secret, slot.slot_id).slot_id
        == slot.slot_id
    )
    noise = bytes(32)
    for wrong in (
        SECRET,
        OTHER_SECRET,
        PeerUnlockKeyShares(OTHER_SECRET, SECRET).secret,
        PeerUnlockKeyShares(SECRET, noise).secret,
        PeerUnlockKeyShares(noise, OTHER_SECRET).secret,
    ):
        with pytest.raises(BadPassphraseError):
            unlock_ca_keys_with_slot_secret(sealed, "peer", wrong, slot.slot_id)


@pytest.mark.parametrize(("own", "peers"), [(b"", SECRET), (SECRET, b""), (SECRET, SECRET + b"x")])
def test_key_share_of_wrong_length_is_rejected(own: bytes, peers: bytes) -> None:
    with pytest.raises(ValueError, match="32 bytes"):
        assert PeerUnlockKeyShares(own, peers).secret


@pytest.mark.parametrize("remove", ["credential", "systemd", "totp", "peer"])
def test_removing_slot_leaves_other_slots_and_root_key_unchanged(remove: SlotKind) -> None:
    sealed, slot = _keys_with_slot_of_kind(remove)
    after = remove_slot(sealed, PASSPHRASE, slot.slot_id)
    assert after == make_encrypted_ca_keys()
    with pytest.raises(BadPassphraseError):
        unlock_ca_keys_with_slot_secret(after, remove, SECRET)


def test_remove_slot_requires_passphrase_and_existing_slot() -> None:
    sealed, slot = _keys_with_slot_of_kind("systemd")
    with pytest.raises(BadPassphraseError):
        remove_slot(sealed, SECRET, slot.slot_id)
    with pytest.raises(NotFoundError, match="does not exist"):
        remove_slot(sealed, PASSPHRASE, "00" * 8)


def test_slot_count_is_limited() -> None:
    sealed = make_encrypted_ca_keys()
    opened = unlock_ca_keys_with_passphrase(sealed, PASSPHRASE)
    sealer = _make_key_slot_sealer()
    while len(sealed.slots) < SLOTS_MAX:
        sealed, _ = add_key_slot_for_random_secret(sealed, opened, "systemd", SECRET, sealer)
    with pytest.raises(ConflictError, match="maximum of"):
        add_key_slot_for_random_secret(sealed, opened, "systemd", SECRET, sealer)
    with pytest.raises(ConflictError, match="maximum of"):
        add_passphrase_slot(sealed, PASSPHRASE, SECOND_PASSPHRASE, CHEAP_KDF, sealer)


@pytest.mark.parametrize(
    ("kind", "secret", "guarded"),
    [("credential", b"short", b""), ("totp", SECRET, b""), ("systemd", SECRET, SLOT_TOTP_SECRET)],
)
def test_short_secret_or_misplaced_totp_secret_raises_value_error(
    kind: SlotKind, secret: bytes, guarded: bytes
) -> None:
    opened = unlock_ca_keys_with_passphrase(make_encrypted_ca_keys(), PASSPHRASE)
    with pytest.raises(ValueError, match="invalid secret"):
        add_key_slot_for_random_secret(
            make_encrypted_ca_keys(), opened, kind, secret, _make_key_slot_sealer(), guarded=guarded
        )


# TOTP slots


def _verify_totp_slot_code(
    code: str, last_step: int = 0, secret: bytes = SECRET, now: int = NOW
) -> int:
    sealed, slot = _keys_with_slot_of_kind("totp")
    return verify_totp_code(sealed, slot, secret, TOTPAttempt(code, now, last_step))


def test_totp_code_is_accepted_within_one_step() -> None:
    step = NOW // STEP_S
    for off in (-1, 0, 1):
        assert (
            _verify_totp_slot_code(totp_code_for_step(SLOT_TOTP_SECRET, step + off)) == step + off
        )
    for off in (-2, 2):
        with pytest.raises(BadCredentialError):
            _verify_totp_slot_code(totp_code_for_step(SLOT_TOTP_SECRET, step + off))


def test_totp_code_for_used_or_earlier_step_is_rejected() -> None:
    step = NOW // STEP_S
    for last in (step, step + 1):
        with pytest.raises(BadCredentialError, check=has_reason(Reason.TOTP_REJECTED)):
            _verify_totp_slot_code(totp_code_for_step(SLOT_TOTP_SECRET, step), last_step=last)


def test_totp_slot_with_wrong_secret_file_is_reported_as_corruption() -> None:
    with pytest.raises(LedgerDamagedError, match="does not match the slot"):
        _verify_totp_slot_code(
            totp_code_for_step(SLOT_TOTP_SECRET, NOW // STEP_S), secret=OTHER_SECRET
        )


def test_totp_secret_copied_from_another_slot_is_rejected() -> None:
    sealed, slot = _keys_with_slot_of_kind("totp")
    opened = unlock_ca_keys_with_passphrase(sealed, PASSPHRASE)
    mine = add_key_slot_for_random_secret(
        sealed,
        opened,
        "totp",
        SECRET,
        _make_key_slot_sealer(b"mine"),
        guarded=b"my own secret, twenty",
    )[1]
    forged = msgspec.structs.replace(slot, guard=mine.guard)
    with pytest.raises(LedgerDamagedError):
        verify_totp_code(sealed, forged, SECRET, TOTPAttempt("000000", NOW, 0))


# Recovery slots


def test_recovery_secret_unlocks_issuing_key_and_root_key() -> None:
    sealed = _keys_with_recovery_slot()
    assert (
        unlock_ca_keys_with_recovery_secret(sealed, RECOVERY).issuing_key == authority().issuing_key
    )
    assert decrypt_root_key_with_recovery_kit(sealed, RECOVERY) == authority().root_key
    assert decrypt_root_key(sealed, PASSPHRASE) == authority().root_key


@pytest.mark.parametrize(
    "opens", [unlock_ca_keys_with_recovery_secret, decrypt_root_key_with_recovery_kit]
)
def test_recovery_slot_rejects_other_secrets(
    opens: Callable[[SealedKeys, bytes], object],
) -> None:
    for wrong in (b"", PASSPHRASE, CREDENTIAL, bytes(32)):
        with pytest.raises(BadPassphraseError):
            opens(_keys_with_recovery_slot(), wrong)
    with pytest.raises(BadPassphraseError):
        opens(make_encrypted_ca_keys(), RECOVERY)


def test_standby_receives_only_passphrase_and_recovery_slots() -> None:
    sealed = _keys_with_recovery_slot()
    opened = unlock_ca_keys_with_passphrase(sealed, PASSPHRASE)
    for kind in ("systemd", "peer"):
        sealed, _ = add_key_slot_for_random_secret(
            sealed, opened, kind, SECRET, _make_key_slot_sealer(kind.encode())
        )
    material = collect_ca_keys_for_transfer(
        sealed, opened, root=authority().root, issuing=authority().issuing
    )
    standby = encrypt_ca_keys_for_standby_storage(
        material, credential=None, entropy=make_seeded_urandom(), now=NOW
    )
    assert [slot.kind for slot in standby.slots] == ["passphrase", "recovery"]
    assert (
        unlock_ca_keys_with_recovery_secret(standby, RECOVERY).issuing_key
        == authority().issuing_key
    )
    with pytest.raises(NotFoundError):
        decrypt_root_key_with_recovery_kit(standby, RECOVERY)


def test_removing_recovery_slot_removes_its_copy_of_root_key() -> None:
    sealed = _keys_with_recovery_slot()
    (kit,) = sealed.list_key_slots_of_kinds("recovery")
    after = remove_slot(sealed, PASSPHRASE, kit.slot_id)
    assert [root.is_passphrase_protected for root in after.root_key_copies] == [True]
    with pytest.raises(BadPassphraseError):
        decrypt_root_key_with_recovery_kit(after, RECOVERY)


def test_last_passphrase_for_root_key_cannot_be_removed_despite_a_recovery_slot() -> None:
    sealed, _ = _keys_with_second_passphrase(_keys_with_recovery_slot())
    root = tuple(
        each for each in sealed.root_key_copies if each.slot_id != sealed.slots[-1].slot_id
    )
    without = msgspec.structs.replace(sealed, root=root[0], more_roots=root[1:])
    with pytest.raises(ConflictError, match="root key"):
        remove_slot(without, SECOND_PASSPHRASE, sealed.slots[0].slot_id)


def test_slot_secrets_are_hidden_from_encoding_and_repr() -> None:
    sealed, slot = _keys_with_slot_of_kind("totp")
    assert decode_untagged_struct(encode_untagged_struct(sealed), SealedKeys) == sealed
    assert slot.guard is not None
    assert SLOT_TOTP_SECRET not in encode_untagged_struct(sealed)
    assert repr(PeerUnlockKeyShares(SECRET, OTHER_SECRET)) == "PeerUnlockKeyShares(...)"
    assert "123456" not in repr(TOTPAttempt("123456", NOW, 0))
