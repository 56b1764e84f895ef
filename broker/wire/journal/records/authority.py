"""Journal records about the CA and the whole mesh: keys, rollover, backups, destruction."""

from broker.wire import ids
from broker.wire.authority.root_key import SealedRootKey
from broker.wire.base import JournalRecord


class AuthorityUnlocked(JournalRecord, frozen=True, tag="ca.unlocked"):
    """The issuing key was unlocked."""

    slot: ids.Text


class AuthorityUnlockFailed(JournalRecord, frozen=True, tag="ca.unlock_failed"):
    """An unlock attempt did not match any key slot."""

    slot: ids.Text


class AuthorityLocked(JournalRecord, frozen=True, tag="ca.locked"):
    """The CA was locked and the issuing key removed from memory."""


class KeySlotAdded(JournalRecord, frozen=True, tag="ca.slot_added"):
    """A key slot for unlocking the CA was added on `host`."""

    host: ids.Host
    slot: ids.Text
    slot_kind: ids.Text


class KeySlotRemoved(JournalRecord, frozen=True, tag="ca.slot_removed"):
    """A key slot for unlocking the CA was removed on `host`."""

    host: ids.Host
    slot: ids.Text
    slot_kind: ids.Text


class UnlockKeyShareSentToPeer(JournalRecord, frozen=True, tag="ca.half_given"):
    """This node sent a peer the key share that the peer needs to unlock its own CA key."""

    host: ids.Host
    slot: ids.Text


class RolloverStarted(JournalRecord, frozen=True, tag="ca.rollover_started"):
    """A CA rollover started. Every node must trust the new root as well as the old one.

    The new issuing key is not included; standbys fetch it from the primary. Older releases stored
    it in `nonce` and `ciphertext`, encrypted with the key holders' shared wrapping key, and
    rollovers that they started still use those fields. `retiring_*` describes the active CA.
    `cross` is the new root cross-signed by the old one, or empty if the old root key was
    unavailable. `sealed_root_key` is as in `MeshCreated`, and is set if the old key was shared.
    """

    root: ids.DER
    issuing: ids.DER
    pin: ids.Hex
    retiring_pin: ids.Hex = ""
    retiring_root: ids.DER = b""
    retiring_issuing: ids.DER = b""
    nonce: bytes = b""
    ciphertext: bytes = b""
    root_crl: ids.DER = b""
    cross: ids.DER = b""
    sealed_root_key: SealedRootKey = b""


class RolloverFinished(JournalRecord, frozen=True, tag="ca.rollover_finished"):
    """The new CA now signs certificates. The old root remains trusted until it is retired."""

    pin: ids.Hex
    retired_pin: ids.Hex


class RolloverAborted(JournalRecord, frozen=True, tag="ca.rollover_aborted"):
    """The rollover was aborted before the new CA signed anything."""

    pin: ids.Hex


class RolloverOldRootRetired(JournalRecord, frozen=True, tag="ca.rollover_retired"):
    """The old root is no longer trusted, because no member still serves its certificates."""

    pin: ids.Hex


class RootKeyShared(JournalRecord, frozen=True, tag="ca.root_key_shared"):
    """The key of the root `pin` was given to all key holders. Only the recovery kit opens it."""

    pin: ids.Hex
    sealed_root_key: SealedRootKey


class RootKeyDeclined(JournalRecord, frozen=True, tag="ca.root_key_declined"):
    """An operator chose not to share root keys. A later `RootKeyShared` overrides this."""


class KitReplaced(JournalRecord, frozen=True, tag="ca.kit_replaced"):
    """The recovery kit was replaced by the one with the public key `recovery_key`.

    `sealed_root_key` is the key of the root `pin` for the new kit, if it is shared.
    """

    recovery_key: ids.Hex
    pin: ids.Hex
    sealed_root_key: SealedRootKey = b""


class RootCrossSigned(JournalRecord, frozen=True, tag="ca.vouched"):
    """An external root cross-signed this mesh's root, or was asked to.

    `pin` identifies the mesh's root. `root` is the external root, with any intermediates given in
    the request. `cross` is what services send along with their certificates (see `Issued`); it is
    empty until the signed response is installed.
    """

    pin: ids.Hex
    root: ids.DER
    cross: ids.DER = b""


class BackupCreated(JournalRecord, frozen=True, tag="backup.created"):
    """A backup was written and verified."""

    host: ids.Host
    name: ids.Text
    digest: ids.Hex


class BackupRestored(JournalRecord, frozen=True, tag="backup.restored"):
    """The journal was restored from a backup.

    `revoked` counts the revocations that were recovered from running members.
    """

    host: ids.Host
    digest: ids.Hex
    asked: ids.Count
    answered: ids.Count
    revoked: ids.Count


class MeshDestroyed(JournalRecord, frozen=True, tag="mesh.destroyed"):
    """The mesh was deliberately destroyed; this is its last journal record."""

    host: ids.Host


class JournalHeadMismatchDetected(JournalRecord, frozen=True, tag="audit.broken"):
    """The journal position and hash that a member saw earlier do not match this journal."""

    host: ids.Host
    sequence: ids.Sequence
    here: ids.Hex
    there: ids.Hex


class ActionRefused(JournalRecord, frozen=True, tag="action.refused"):
    """A change requested by an authenticated caller was rejected.

    `action` is the request's kind, and `subject` is the host or ID as given in the request.
    """

    action: ids.Text
    subject: ids.Text
    code: ids.Text
