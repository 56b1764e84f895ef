"""Rebuild the CA's key slots (as in LUKS) on a new machine after restoring a backup.

Slots tied to the lost machine's files and peers are dropped, so that a thief with that machine
cannot unlock this one. The mesh-wide slots (passphrases and the recovery kit) are kept.
"""

import msgspec
from msgspec.structs import replace

from broker.common.errors import ConflictError, NameNotAllowedError
from broker.server.rules.pki import seal_format
from broker.server.rules.pki.passphrase import normalize_passphrase
from broker.server.rules.pki.seal import SHARED_SLOT_KINDS, decrypt_root_key_with_recovery_kit
from broker.server.rules.pki.slots import PASSPHRASE_LENGTH_MIN
from broker.wire.base import RedactedRepr


class RestoredKeySlotSecrets(RedactedRepr, msgspec.Struct, frozen=True):
    """The secrets used to create the key slots of a node restored from a backup.

    Attributes:
        recovery: The recovery kit's secret.
        credential: 32 random bytes for the new machine's credential file, or None.
        passphrase: An additional passphrase, or empty.
    """

    recovery: bytes
    credential: bytes | None = None
    passphrase: bytes = b""


def rebuild_key_slots(
    sealed: seal_format.SealedKeys,
    opened: seal_format.DecryptedCAKeys,
    secrets: RestoredKeySlotSecrets,
    kdf: seal_format.KDFCost,
    sealer: seal_format.CASecretEncryptor,
) -> seal_format.SealedKeys:
    """Return the sealed keys with the new machine's slots. Slow if a passphrase is added.

    Raises:
        NameNotAllowedError: The new passphrase is too short.
        ConflictError: There would be too many slots.
        BadPassphraseError: The recovery kit does not unlock the root key.
    """
    slots = [slot for slot in sealed.slots if slot.kind in SHARED_SLOT_KINDS]
    copies: tuple[seal_format.EncryptedRootKey, ...] = ()
    if secrets.credential is not None:
        slots.append(
            sealer.create_key_slot_for_random_secret(
                "credential", opened.wrapping_key, secrets.credential
            )
        )
    if secrets.passphrase:
        if (
            len(normalize_passphrase(secrets.passphrase).decode(errors="replace"))
            < PASSPHRASE_LENGTH_MIN
        ):
            raise NameNotAllowedError(
                f"the new passphrase must have at least {PASSPHRASE_LENGTH_MIN} characters",
                hint="use a longer one, such as six random words",
            )
        slot = sealer.create_passphrase_slot(opened.wrapping_key, secrets.passphrase, kdf)
        slots.append(slot)
        # A CA created by an older release's rollover has no root key copy for the recovery kit.
        if sealed.has_kit_root_key:
            root_key = decrypt_root_key_with_recovery_kit(sealed, secrets.recovery)
            copies = (
                sealer.encrypt_root_key_with_passphrase(
                    root_key, secrets.passphrase, kdf, slot.slot_id
                ),
            )
    if len(slots) > seal_format.SLOTS_MAX:
        raise ConflictError(
            f"the restored CA would have {len(slots)} unlock slots; the maximum "
            f"is {seal_format.SLOTS_MAX}"
        )
    return replace(sealed, slots=tuple(slots), more_roots=(*sealed.more_roots, *copies))
