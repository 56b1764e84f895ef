"""Add and remove unlock slots. Pure functions on `SealedKeys`.

The keys are never re-encrypted: each slot wraps the same wrapping key. An attacker with a copy of
the old file and an old secret still has the keys, and only a rollover to a new CA fixes that.

Rules enforced here:

- The last passphrase slot cannot be removed, and a removal requires the passphrase of a slot that
  remains. A typo in a new passphrase is thus found before the old one is gone.
- The root key follows the passphrases. Adding one, authorized by a passphrase that unlocks the root
  key, seals a copy for the new one. A removal never deletes the last copy that the remaining
  passphrase can unlock.

The secret of each kind of slot:

- `passphrase`: stretched with Argon2id.
- `recovery`, `credential`, `systemd`: 32 random bytes.
- `totp`: 32 random bytes in a local file, which the broker uses only after it has checked a code
  against the TOTP secret in the slot's `guard`. Everything is on one disk, so this stops someone at
  the keyboard but does not protect a stolen disk. A code has only 20 bits, so no key derived from
  it could.
- `peer`: two shares of 32 random bytes, one local and one on a named member. Either is useless
  alone; both are input key material to a single HKDF extraction (RFC 5869).
"""

import msgspec
from cryptography.hazmat.primitives import constant_time

from broker.common.errors import (
    BadCredentialError,
    BadPassphraseError,
    ConflictError,
    LedgerDamagedError,
    NameNotAllowedError,
    NotFoundError,
)
from broker.common.sentences import Command
from broker.server.rules.pki.passphrase import normalize_passphrase
from broker.server.rules.pki.seal import decrypt_root_key, unlock_ca_keys_with_passphrase
from broker.server.rules.pki.seal_format import (
    SLOTS_MAX,
    CASecretEncryptor,
    DecryptedCAKeys,
    EncryptedRootKey,
    KDFCost,
    KeySlot,
    SealedKeys,
    decrypt_blob,
    derive_hkdf_key,
)
from broker.server.rules.pki.totp import find_matching_time_step
from broker.wire.authority.key_slots import KEY_SHARE_BYTES, SlotKind
from broker.wire.base import RedactedRepr
from broker.wire.reasons import Reason

__all__ = [
    "PASSPHRASE_LENGTH_MAX",
    "PASSPHRASE_LENGTH_MIN",
    "SECRET_BYTES",
    "PeerUnlockKeyShares",
    "TOTPAttempt",
    "add_key_slot_for_random_secret",
    "add_passphrase_slot",
    "add_passphrase_to_unlocked",
    "remove_passphrase_root_keys",
    "remove_slot",
    "verify_totp_code",
]

PASSPHRASE_LENGTH_MIN = 12
PASSPHRASE_LENGTH_MAX = 256
"""The limit of `ca unlock`. A longer passphrase could be added but never used."""
SECRET_BYTES = 32
CODE_WINDOW = 1
"""Steps accepted on either side of the current one (RFC 6238 section 5.2)."""

GUARD_PURPOSE = "slot guard"
RESET_COMMAND = Command("certmesh ca slot add passphrase --kit")


class PeerUnlockKeyShares(RedactedRepr, msgspec.Struct, frozen=True):
    """The two shares of a secret that unlocks the CA key: this node's and another node's."""

    local: bytes
    remote: bytes

    @property
    def secret(self) -> bytes:
        """The combined secret that unlocks the slot.

        Raises:
            ValueError: A share has the wrong length.
        """
        if len(self.local) != KEY_SHARE_BYTES or len(self.remote) != KEY_SHARE_BYTES:
            raise ValueError("a key share must be 32 bytes long")
        return self.local + self.remote


def add_passphrase_slot(
    sealed: SealedKeys, passphrase: bytes, new: bytes, kdf: KDFCost, sealer: CASecretEncryptor
) -> tuple[SealedKeys, KeySlot]:
    """Add a slot for the passphrase `new`; return the updated keys and the slot.

    `passphrase` authorizes the change. If it unlocks the root key, a copy is sealed for `new`. This
    is slow, because it runs several Argon2id derivations.

    Raises:
        BadPassphraseError: `passphrase` is wrong.
        NameNotAllowedError: The new passphrase is too short or too long.
        ConflictError: The two passphrases are the same, or there are too many slots.
    """
    _check_new_passphrase(sealed, new)
    if constant_time.bytes_eq(normalize_passphrase(passphrase), normalize_passphrase(new)):
        raise ConflictError(
            "the new passphrase is the same as the current one",
            hint="nothing was changed",
            reason=Reason.PASSPHRASE_UNCHANGED,
        )
    opened = unlock_ca_keys_with_passphrase(sealed, passphrase)
    root_key = _try_decrypt_root_key(sealed, passphrase)
    return add_passphrase_to_unlocked(sealed, opened, new, kdf, sealer, root_key=root_key)


def add_passphrase_to_unlocked(
    sealed: SealedKeys,
    opened: DecryptedCAKeys,
    new: bytes,
    kdf: KDFCost,
    sealer: CASecretEncryptor,
    *,
    root_key: bytes | None,
) -> tuple[SealedKeys, KeySlot]:
    """Like `add_passphrase_slot`, for a caller that has opened the keys with any secret."""
    _check_new_passphrase(sealed, new)
    slot = sealer.create_passphrase_slot(opened.wrapping_key, new, kdf)
    copies: tuple[EncryptedRootKey, ...] = ()
    if root_key is not None:
        copies = (sealer.encrypt_root_key_with_passphrase(root_key, new, kdf, slot.slot_id),)
    return _copy_keys_with_added_slot(sealed, slot, copies), slot


def add_key_slot_for_random_secret(
    sealed: SealedKeys,
    opened: DecryptedCAKeys,
    kind: SlotKind,
    secret: bytes,
    sealer: CASecretEncryptor,
    *,
    peer: tuple[str, str] = ("", ""),
    guarded: bytes = b"",
) -> tuple[SealedKeys, KeySlot]:
    """Add a slot for a random secret; return the updated keys and the slot.

    Args:
        sealed: The current sealed keys.
        opened: The unlocked keys, which supply the wrapping key.
        kind: `credential`, `systemd`, `totp` or `peer`.
        secret: At least 32 random bytes.
        sealer: This mesh's sealer.
        peer: For a peer slot, the peer's host name and member ID.
        guarded: For a TOTP slot, the TOTP secret.

    Raises:
        ConflictError: There are too many slots.
        ValueError: `secret` is too short, or `guarded` does not fit the slot kind.
    """
    _require_free_slot(sealed)
    if len(secret) < SECRET_BYTES or bool(guarded) != (kind == "totp"):
        raise ValueError(f"invalid secret for a {kind} slot")
    slot = sealer.create_key_slot_for_random_secret(kind, opened.wrapping_key, secret, peer)
    if guarded:
        key = derive_hkdf_key(slot.salt, sealed.mesh_id, GUARD_PURPOSE, secret)
        slot = msgspec.structs.replace(
            slot, guard=sealer.encrypt(key, _make_totp_secret_purpose_label(slot), guarded)
        )
    return _copy_keys_with_added_slot(sealed, slot, ()), slot


def remove_slot(sealed: SealedKeys, passphrase: bytes, slot_id: str) -> SealedKeys:
    """Return the keys without the given slot. `passphrase` must unlock a slot that remains.

    This is slow: one derivation per passphrase slot and root key copy.

    Raises:
        NotFoundError: The slot does not exist.
        ConflictError: It is the last passphrase slot, or the root key would become inaccessible.
        BadPassphraseError: The passphrase does not unlock any remaining slot.
    """
    slot = sealed.find_slot(slot_id)
    if slot is None:
        raise NotFoundError(
            f"slot {slot_id[:64]!r} does not exist", hint=Command("certmesh ca slot list")
        )
    others = [
        other for other in sealed.list_key_slots_of_kinds("passphrase") if other.slot_id != slot_id
    ]
    if not others:
        raise ConflictError(
            "cannot remove the last passphrase: losing a key file would then lock you out of "
            "the CA",
            hint=t"add another one first: {Command('certmesh ca slot add passphrase')}",
        )
    unlock_ca_keys_with_passphrase(sealed, passphrase, exclude_slot=slot_id)
    roots = sealed.root_key_copies
    if roots and slot.kind == "passphrase":
        roots = _root_key_copies_after_removal(sealed, slot_id, passphrase)
    elif slot.kind == "recovery":
        if roots and not sealed.has_passphrase_root_key:
            raise ConflictError(
                "cannot remove the recovery slot: only the recovery kit opens the root key",
                hint=t"to replace the kit instead: {Command('certmesh ca slot add recovery')}",
            )
        roots = tuple(root for root in roots if root.slot_id != slot_id)
    slots = tuple(other for other in sealed.slots if other.slot_id != slot_id)
    return msgspec.structs.replace(sealed, slots=slots).with_root_key_copies(roots)


def remove_passphrase_root_keys(sealed: SealedKeys) -> SealedKeys:
    """Return the keys with only those copies of the root key that the recovery kit opens."""
    roots = tuple(root for root in sealed.root_key_copies if not root.is_passphrase_protected)
    return sealed.with_root_key_copies(roots)


class TOTPAttempt(RedactedRepr, msgspec.Struct, frozen=True):
    """A submitted TOTP code, the current time, and the last time step that was accepted."""

    code: str
    now: int
    last_step: int


def verify_totp_code(sealed: SealedKeys, slot: KeySlot, secret: bytes, attempt: TOTPAttempt) -> int:
    """Verify a code for a `totp` slot and return its time step, which must not be reused.

    `secret` is the content of the slot's file. Steps up to `attempt.last_step` are rejected.

    Raises:
        BadCredentialError: The code is wrong, expired or already used; the message is the same.
        LedgerDamagedError: The slot's file does not decrypt its TOTP secret.
    """
    guard = slot.guard
    key = derive_hkdf_key(slot.salt, sealed.mesh_id, GUARD_PURPOSE, secret)
    totp_secret = (
        None
        if guard is None
        else decrypt_blob(key, sealed.mesh_id, _make_totp_secret_purpose_label(slot), guard)
    )
    if totp_secret is None:
        raise LedgerDamagedError(
            "the TOTP slot's secret file does not match the slot",
            hint="unlock with the passphrase, then remove the slot and add it again",
        )
    step = find_matching_time_step(totp_secret, attempt.code, attempt.now, CODE_WINDOW)
    if step is None or step <= attempt.last_step:
        raise BadCredentialError(
            "the code is wrong or has already been used",
            hint="wait for the next code",
            reason=Reason.TOTP_REJECTED,
        )
    return step


def _check_new_passphrase(sealed: SealedKeys, new: bytes) -> None:
    _require_free_slot(sealed)
    length = len(normalize_passphrase(new).decode(errors="replace"))
    if not PASSPHRASE_LENGTH_MIN <= length <= PASSPHRASE_LENGTH_MAX:
        raise NameNotAllowedError(
            f"the new passphrase has {length} characters, but must have {PASSPHRASE_LENGTH_MIN} "
            f"to {PASSPHRASE_LENGTH_MAX}",
            hint="use a passphrase such as six random words",
        )


def _require_free_slot(sealed: SealedKeys) -> None:
    if len(sealed.slots) >= SLOTS_MAX:
        raise ConflictError(
            f"the CA already has the maximum of {len(sealed.slots)} slots",
            hint=t"remove one first: {Command('certmesh ca slot list')}",
        )


def _copy_keys_with_added_slot(
    sealed: SealedKeys, slot: KeySlot, copies: tuple[EncryptedRootKey, ...]
) -> SealedKeys:
    return msgspec.structs.replace(
        sealed, slots=(*sealed.slots, slot), more_roots=(*sealed.more_roots, *copies)
    )


def _root_key_copies_after_removal(
    sealed: SealedKeys, slot_id: str, passphrase: bytes
) -> tuple[EncryptedRootKey, ...]:
    """Return the root key copies that remain after a passphrase slot is removed.

    A copy from the first release has no slot ID; it is assumed to belong to the removed slot unless
    `passphrase` unlocks it. Copies for slots that are not on this node are kept.
    """
    remaining = tuple(root for root in sealed.root_key_copies if root.slot_id not in ("", slot_id))
    legacy = tuple(root for root in sealed.root_key_copies if not root.slot_id)
    remaining = (
        *(
            root
            for root in legacy
            if _can_passphrase_decrypt_root_key_copy(sealed, root, passphrase)
        ),
        *remaining,
    )
    if len(remaining) == len(sealed.root_key_copies):
        return remaining
    if any(
        root.is_passphrase_protected
        and _can_passphrase_decrypt_root_key_copy(sealed, root, passphrase)
        for root in remaining
    ):
        return remaining
    raise ConflictError(
        "this slot's passphrase is the only one that unlocks the root key",
        hint=t"use that passphrase to add a new one, then remove the slot; if it is lost, use the "
        t"recovery kit ({RESET_COMMAND}), or else create a new CA first: "
        t"{Command('certmesh ca rollover start')}",
    )


def _can_passphrase_decrypt_root_key_copy(
    sealed: SealedKeys, root: EncryptedRootKey, passphrase: bytes
) -> bool:
    return _try_decrypt_root_key(sealed.with_root_key_copies((root,)), passphrase) is not None


def _try_decrypt_root_key(sealed: SealedKeys, passphrase: bytes) -> bytes | None:
    """Return the root key, or None if it is absent or this passphrase does not unlock it."""
    try:
        return decrypt_root_key(sealed, passphrase)
    except BadPassphraseError, NotFoundError:
        return None


def _make_totp_secret_purpose_label(slot: KeySlot) -> str:
    return f"{GUARD_PURPOSE} {slot.slot_id}"
