"""Load, persist and announce this node's role in the election.

A node gets the CA key before it becomes a standby, and deletes the key when a verified row removes
that role.

A broker that restarts quickly keeps its role, but one that was down for more than half the grace
period may have been replaced. `common.runtime.last_tick` records the last tick, which only a
primary that has other hosts needs to do.
"""

from functools import partial

import msgspec

from broker.common.clock import boottime_ms
from broker.common.errors import LedgerDamagedError, MeshError
from broker.common.runtime import last_tick
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.units import Millis
from broker.server.authority.keys import inactive_ca_keys, root_key
from broker.server.authority.keys.vault import remove_ca_key_directory
from broker.server.authority.signing.bundle import LOCAL_PRIMARY, KnownPrimary
from broker.server.authority.signing.unlock import drop_unlocked_keys
from broker.server.cluster.failover.state import FailoverState
from broker.server.engine.core.batch import Batch
from broker.server.rules.failover_election.election import PRIMARY_PHASES, STANDBY_PHASES, Election
from broker.server.rules.failover_election.inputs import (
    ElectionConfig,
    ElectionTiming,
    PersistedElectionState,
)
from broker.server.rules.failover_election.lease_election import LeasedElection
from broker.server.rules.failover_election.phases import Phase, PhaseChangedEffect, TransitionReason
from broker.server.rules.failover_election.standby_progress import StandbyProgressTracker
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.events import CALockStateChanged, RoleChanged, RosterSyncRequested
from broker.wire.processes.work import RenewMember, RequestApproval


def can_be_replaced_as_primary(failover: FailoverState) -> bool:
    """Return whether this node is the primary, and has a host to ask whether it still is."""
    node = failover.node
    if node.role != "primary":
        return False
    return bool(node.get_other_key_holder_endpoints()) or any(node.presence.ids())


def is_primary_suspected_down(failover: FailoverState) -> bool:
    """Return whether this node is a standby that no longer hears from the primary."""
    election = failover.node.election
    return election is not None and election.phase is Phase.SUSPECTING


LOCAL_ELECTION = "election"

TRANSITION_EVENTS: dict[TransitionReason, EventName] = {
    TransitionReason.ADMITTED: EventName.STANDBY_READY,
    TransitionReason.DISMISSED: EventName.STANDBY_REMOVED,
    TransitionReason.SILENCE: EventName.FAILOVER_SUSPECTED,
    TransitionReason.LIFE: EventName.FAILOVER_CALMED,
    TransitionReason.PROMOTED: EventName.FAILOVER_PROMOTED,
    TransitionReason.PROMOTED_ALONE: EventName.FAILOVER_PROMOTED,
    TransitionReason.OUTRANKED: EventName.FAILOVER_DEMOTED,
    TransitionReason.LOCKED: EventName.FAILOVER_DEMOTED,
    TransitionReason.LEFT: EventName.FAILOVER_DEMOTED,
    TransitionReason.AWAY: EventName.FAILOVER_PENDING,
    TransitionReason.SETTLED: EventName.FAILOVER_SETTLED,
    TransitionReason.SETTLED_ALONE: EventName.FAILOVER_SETTLED,
    TransitionReason.CONFIRMED: EventName.FAILOVER_CONFIRMED,
}
"""The log event for each transition reason."""


def restore_election_from_saved_state(failover: FailoverState, now_ms: Millis) -> None:
    """Restore the election from its persisted state, if this node belongs to a mesh.

    Raises:
        LedgerDamagedError: The persisted state is unreadable. A role is never guessed.
    """
    if failover.node.membership is None:
        return
    settings = failover.settings.failover
    beat_ms = failover.settings.heartbeat.interval.ms
    config = ElectionConfig(
        timing=ElectionTiming(settings.tick.ms, settings.grace.ms, settings.stagger.ms, beat_ms),
        mode=settings.mode,
        witnesses=settings.witnesses,
        lone_pair=settings.lone_pair,
    )
    downtime_ms = last_tick.read_downtime_ms(failover.paths.broker_runtime_dir, now_ms)
    election_class = LeasedElection if failover.ledger.is_shared else Election
    election = election_class(
        failover.node.host, config, _load_election_state(failover), now_ms, downtime_ms
    )
    failover.node.set_election(election)
    if election.is_serving_as_primary:
        start_tracking_standby_replication(failover, now_ms)


def save_election_state_if_changed(failover: FailoverState, batch: Batch) -> None:
    """Persist the role, terms and leader with this batch if they changed."""
    election = failover.node.election
    if election is None:
        return
    current = msgspec.structs.replace(election.persisted_state, beat_number=0)
    if current == failover.stored_election:
        return
    previous = failover.stored_election
    failover.stored_election = current
    batch.on_rollback.append(lambda: setattr(failover, "stored_election", previous))
    batch.set_node_local_value(LOCAL_ELECTION, encode_untagged_struct(election.persisted_state))


def save_election_state_with_heartbeat(failover: FailoverState, batch: Batch) -> None:
    """Persist the election state, including the number of the newest leader heartbeat.

    After a restart, replaying a heartbeat up to that number cannot delay a takeover. Replaying
    later ones can, by at most the interval between saves, unless an honest node relays a newer one.
    """
    election = failover.node.election
    if election is None:
        return
    raw = encode_untagged_struct(election.persisted_state)
    if failover.ledger.get_local_value(LOCAL_ELECTION) != raw:
        batch.set_node_local_value(LOCAL_ELECTION, raw)


def apply_election_phase_change(
    failover: FailoverState, batch: Batch, change: PhaseChangedEffect, successor: str = ""
) -> None:
    """Log a phase change, start or stop the primary's duties, and notify the workers.

    A leader lease that this node releases is reserved for `successor`. Otherwise a primary that is
    shutting down could acquire it again, and the standby would have to wait until it expires.
    """
    node = failover.node
    assert node.election is not None
    log(
        TRANSITION_EVENTS[change.cause],
        before=change.before,
        after=change.after,
        term=node.election.term,
        cause=change.cause,
        detail=change.detail,
    )
    if change.after in (Phase.SERVING, Phase.CARETAKING):
        if change.cause is not TransitionReason.CONFIRMED:
            start_tracking_standby_replication(failover, boottime_ms())
    elif change.after is not Phase.PENDING:
        if (
            change.cause in (TransitionReason.LEFT, TransitionReason.LOCKED)
            and failover.ledger.is_shared
        ):
            batch.run_unreplicated_ledger_write(
                lambda ledger: ledger.release_leader_lease(successor)
            )
        node.set_standby_progress_tracker(None)
        node.set_pending_primary_handover(None)
        for callback in failover.on_step_down:
            callback()
        # Mesh-wide work now belongs to the new primary. Late results are rejected.
        failover.processes.leases.withdraw_leases_by_item_type((RenewMember, RequestApproval))
    batch.publish(RoleChanged(node.role, node.term))
    batch.publish(RosterSyncRequested())


def apply_leader_change(failover: FailoverState, batch: Batch, host: str, term: int) -> None:
    """Record a new primary and its endpoint, and notify the workers."""
    node = failover.node
    endpoint = node.get_other_key_holder_endpoints().get(host)
    if endpoint is not None and host != node.host:
        batch.set_node_local_value(
            LOCAL_PRIMARY, encode_untagged_struct(KnownPrimary(term, endpoint))
        )
        batch.after_commit.append(lambda: setattr(node.mesh_view, "primary", endpoint))
    node.mesh_view.term = max(node.mesh_view.term, term)
    batch.publish(RoleChanged(node.role, node.term))
    batch.publish(RosterSyncRequested())


def _load_election_state(failover: FailoverState) -> PersistedElectionState:
    raw = failover.ledger.get_local_value(LOCAL_ELECTION)
    if raw is not None:
        try:
            return decode_untagged_struct(raw, PersistedElectionState)
        except MeshError as error:
            raise LedgerDamagedError(f"the stored role cannot be read: {error.detail}") from None
    term = failover.ledger.term
    if failover.authority.keys.vault is not None and failover.node.get_mesh_row() is not None:
        return PersistedElectionState(Phase.SERVING, term, term, failover.node.host, term)
    return PersistedElectionState(Phase.MEMBER, 0, failover.node.mesh_view.term)


def start_tracking_standby_replication(failover: FailoverState, now_ms: Millis) -> None:
    """Start tracking the standbys' replication progress for a new term.

    A journal head that was already published stays published.
    """
    assert failover.node.election is not None
    durable = failover.ledger.committed_head.sequence
    published = min(failover.node.election.highest_head.sequence, durable)
    failover.node.set_standby_progress_tracker(
        StandbyProgressTracker(failover.settings.failover.grace.ms, now_ms, published)
    )


def sync_role_with_roster(failover: FailoverState, batch: Batch, now_ms: Millis) -> None:
    """Become a standby or a plain member, according to the newest verified roster."""
    election = failover.node.election
    if (
        election is None
        or election.phase in PRIMARY_PHASES
        or failover.authority.keys.vault is None
    ):
        return
    if failover.restored is not None and failover.restored.promotion_blocked_reason:
        return  # roles in a backup are stale, and this may be the last copy of the key
    is_key_holder = _is_listed_as_key_holder_in_roster(failover)
    if is_key_holder and election.phase is Phase.MEMBER:
        apply_election_phase_change(failover, batch, election.become_standby(now_ms))
        failover.node.mesh_view.nominated = False
        save_election_state_if_changed(failover, batch)
    elif is_key_holder is False and election.phase in STANDBY_PHASES:
        _demote_to_member(failover, batch)
    elif is_key_holder is False and not failover.node.mesh_view.nominated:
        _unload_and_delete_ca_key(failover, batch)  # finish a removal that a crash interrupted


def _is_listed_as_key_holder_in_roster(failover: FailoverState) -> bool | None:
    """Return whether the roster lists this node as a key holder, or None if that is unknown."""
    membership = failover.node.membership
    bundle = failover.node.mesh_view.bundle
    assert membership is not None
    row = failover.ledger.member(membership.member_id)
    head = failover.ledger.head
    if bundle is not None and (bundle.head.term, bundle.head.sequence) > (head.term, head.sequence):
        # Prefer the newer signed bundle: a removed standby can no longer fetch journal rows.
        return any(h.member_id == membership.member_id for h in bundle.key_holders)
    if row is None:
        return None
    return row.state == "active" and row.role in {"primary", "standby"}


def _demote_to_member(failover: FailoverState, batch: Batch) -> None:
    election = failover.node.election
    assert election is not None
    apply_election_phase_change(failover, batch, election.demote_to_plain_member())
    save_election_state_if_changed(failover, batch)
    batch.publish(RosterSyncRequested())
    _unload_and_delete_ca_key(failover, batch)


def _unload_and_delete_ca_key(failover: FailoverState, batch: Batch) -> None:
    drop_unlocked_keys(failover.authority)
    keep = not root_key.is_spare_copy(failover.authority, failover.authority.keys.vault)
    failover.authority.keys.vault = None
    batch.publish(CALockStateChanged("absent"))
    batch.after_commit.append(lambda: _delete_ca_key_files(failover, keep_root_key=keep))


def _delete_ca_key_files(failover: FailoverState, *, keep_root_key: bool) -> None:
    try:
        root_key_path = remove_ca_key_directory(
            failover.paths.authority, keep_root_key=keep_root_key
        )
        if root_key_path is not None:
            log(EventName.STANDBY_REMOVED, detail=f"the root key was kept in {root_key_path}")
        is_spare = partial(root_key.is_spare_copy, failover.authority)
        inactive_ca_keys.destroy_unneeded(failover.paths.authority, is_spare)
        failover.paths.ca_unlock_secret_file.unlink(missing_ok=True)
    except (MeshError, OSError) as error:
        log(EventName.STORAGE_FAILED, detail=f"cannot remove the CA key: {error}")
