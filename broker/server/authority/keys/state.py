"""In-memory state of the CA subsystem: keys, key slot changes, peer retries and trust.

None of it is persistent. A crash discards a slot change in progress and leaves the CA key directory
unchanged.
"""

from collections.abc import Callable

import msgspec

from broker.common.errors import CALockedError
from broker.common.units import Millis, UnixSeconds
from broker.server.authority.keys.vault import StoredCA
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.state import CoreState
from broker.server.engine.core.subsystem import Subsystem
from broker.server.engine.node.cache import SingleValueCache
from broker.server.engine.node.state import NodeState
from broker.server.engine.processes.state import ProcessRegistry
from broker.server.ledger.rows import MemberRow, MeshRow
from broker.server.rules.pki.issuer import Issuer
from broker.server.rules.pki.seal import DecryptedCAKeys
from broker.server.rules.pki.seal_format import KeySlot, SealedKeys
from broker.wire.base import RedactedRepr
from broker.wire.certificates.expiry_dates import ExpiryDates
from broker.wire.ids import CAState

TOTP_ROTATION_TTL_MS = 600_000
"""Time to confirm a new TOTP secret: enough to fetch a phone, but too short to be left on a
screen."""


class PendingTOTPRotation(RedactedRepr, msgspec.Struct, frozen=True):
    """A new TOTP secret that must be confirmed by `until_ms` (boot clock). Never logged."""

    secret: bytes
    until_ms: Millis

    def is_expired(self, now_ms: Millis) -> bool:
        return now_ms >= self.until_ms


PEER_RETRY_DELAYS_MS = (5_000, 15_000, 60_000)
"""Delays between failed key share requests to a peer; the last one repeats."""


class NewKeySlot(RedactedRepr, msgspec.Struct, frozen=True):
    """A newly generated slot and its secrets, before any of it is written to disk.

    Attributes:
        sealed: The sealed keys, including the new slot.
        secret: The content of the slot's local file; empty if it has none.
        peer_share: The key share that the peer stores; empty unless this is a peer slot.
        totp_secret: The secret of a TOTP slot, which is shown once.
        next_ca: The next CA of a rollover before and after it got the slot, if it needs it now.
    """

    sealed: SealedKeys
    slot: KeySlot
    secret: bytes = b""
    peer_share: bytes = b""
    totp_secret: bytes = b""
    next_ca: tuple[StoredCA, StoredCA] | None = None


class KeySlotChange(msgspec.Struct):
    """A key slot addition or removal in progress.

    `vault` holds the stored CA keys that the change was computed from. `new_slot` is set while
    waiting for the peer of a new peer slot to store its key share.
    """

    caller: Caller
    operator: str
    vault: StoredCA
    until_ms: int
    new_slot: NewKeySlot | None = None


class KeyShareRequestBackoff(msgspec.Struct):
    """Backoff for key share requests: (consecutive failures, next attempt time) by slot ID."""

    by_slot: dict[str, tuple[int, int]] = msgspec.field(default_factory=dict)

    def get_next_attempt_time_ms(self, slot_id: str) -> int:
        """Return the earliest time at which this slot's peer may be contacted."""
        return self.by_slot.get(slot_id, (0, 0))[1]

    def record_failure(self, slot_id: str, now_ms: int) -> None:
        """Record a failed request and schedule the next attempt."""
        failures = self.by_slot.get(slot_id, (0, 0))[0]
        wait_ms = PEER_RETRY_DELAYS_MS[min(failures, len(PEER_RETRY_DELAYS_MS) - 1)]
        self.by_slot[slot_id] = (failures + 1, now_ms + wait_ms)


def _noop(_batch: Batch, _argument: object) -> None:
    return None


class CAKeyState(RedactedRepr, msgspec.Struct):
    """The stored CA and, while it is unlocked, its keys. No other process holds the issuing key.

    Attributes:
        totp_secret: The mesh's initial enrollment secret; see `enrollment_secret` for the active
            one.
        rotation: A new enrollment secret that is awaiting confirmation.
        opened_by: The key slot that unlocked the CA while this node could not write to the journal.
            The audit entry is written once the node is the active primary.
    """

    vault: StoredCA | None = None
    issuer: Issuer | None = None
    totp_secret: bytes = b""
    opened: DecryptedCAKeys | None = None
    rotation: PendingTOTPRotation | None = None
    opened_by: str = ""
    locks: int = 0
    change: KeySlotChange | None = None
    peer_backoff: KeyShareRequestBackoff = msgspec.field(default_factory=KeyShareRequestBackoff)

    @property
    def state(self) -> CAState:
        if self.vault is None:
            return "absent"
        return "locked" if self.issuer is None else "unlocked"


class TrustSyncState(msgspec.Struct):
    """Progress of `authority.signing.trust` and of the current rollover on this node.

    Attributes:
        synced_inputs: The ledger head, bundle, role and vault at the last synchronization.
        synced_kit: The recovery kit, vault and lock state when the slots last matched the kit.
        retry_at_ms: When to retry a failed synchronization; 0 if none failed.
        last_error: The last error logged, so that it is not repeated.
        target_pins: The roots that the node's next certificate must come with.
        serial: The live certificate's serial when `due_at` was set.
        due_at: When to renew this node's certificate to pick up `target_pins`.
        scan_cursor: The last member checked for a certificate from the retiring CA.
        is_creating_ca: Whether the next CA's keys are being generated.
        next_key_request_ms: When this standby may next request a CA key that it lacks.
        retiring_key_requests: How often it has requested the retiring CA's key in vain.
        bundle: The bundle for which `signer` is cached.
        signer: The issuing certificate that signed `bundle`.
    """

    synced_inputs: tuple[object, ...] = ()
    synced_kit: tuple[object, ...] = ()
    retry_at_ms: int = 0
    last_error: str = ""
    target_pins: tuple[str, ...] = ()
    serial: str = ""
    due_at: UnixSeconds | None = None
    scan_cursor: str = ""
    is_creating_ca: bool = False
    next_key_request_ms: int = 0
    retiring_key_requests: int = 0
    bundle: bytes = b""
    signer: bytes = b""


class AuthorityState(Subsystem):
    """State of this node's CA.

    Attributes:
        keys: The vault and, while unlocked, the keys.
        trust: Progress of trust synchronization and of a rollover.
        crls_installed: Number of CRLs installed from other nodes.
        expiry_dates: The last known expiry dates of the CA certificates and CRLs.
        machine_public_key: Cached under a digest of the private key, which is not kept in memory.
        before_lock: Called just before the CA is locked, while it can still sign.
        start_renewal: Starts the renewal of a member whose SANs have changed in this batch.
    """

    core: CoreState
    node: NodeState
    processes: ProcessRegistry
    keys: CAKeyState = msgspec.field(default_factory=CAKeyState)
    trust: TrustSyncState = msgspec.field(default_factory=TrustSyncState)
    crls_installed: int = 0
    expiry_dates: ExpiryDates = ExpiryDates()
    machine_public_key: SingleValueCache[str] = msgspec.field(default_factory=SingleValueCache)
    before_lock: Callable[[Batch, Millis], None] = _noop
    start_renewal: Callable[[Batch, MemberRow], None] = _noop

    def get_current_vault(self) -> StoredCA | None:
        """Return the stored CA, unless the trust bundle may know of a later one."""
        is_following_bundle = self.node.is_cut_off and self.node.mesh_view.bundle is not None
        return None if is_following_bundle else self.keys.vault

    def get_unlocked_issuer_or_raise(self) -> Issuer:
        """Return the unlocked issuer of the active primary.

        Raises:
            NotPrimaryError: This node is not the active primary.
            CALockedError: The CA is locked.
        """
        return self.require_ability_to_sign()[1]

    def require_ability_to_sign(self) -> tuple[MeshRow, Issuer]:
        """Return the mesh row and the issuer. This raises like `get_unlocked_issuer_or_raise`."""
        mesh = self.node.require_active_primary_role()
        if self.keys.issuer is None:
            raise CALockedError.on_host(self.node.host)
        return mesh, self.keys.issuer
