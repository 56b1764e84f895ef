"""Planned handover: write the term's last journal entry, wait for replication, step down.

No further entries are written once the handover starts. The final leader heartbeat, marked `left`,
names the successor and lets the standbys skip the grace period.
"""

from broker.common.errors import ConflictError
from broker.common.runtime import restart_note
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command
from broker.common.units import Millis
from broker.server.authority.signing.unlock import will_start_locked
from broker.server.cluster.failover.gossip import sign_next_leader_heartbeat
from broker.server.cluster.failover.reachability import (
    explain_faulty_standby,
    explain_unreachable_standby,
)
from broker.server.cluster.failover.role import (
    apply_election_phase_change,
    save_election_state_if_changed,
)
from broker.server.cluster.failover.state import FailoverState
from broker.server.engine.core.batch import Batch
from broker.server.engine.node.state import PendingPrimaryHandover
from broker.server.rules.failover_election.phases import TransitionReason
from broker.wire.events import RoleChanged
from broker.wire.journal.facts import PrimarySteppedDown

HANDOVER_TIMEOUT_MS = 2_000
"""How long to wait for the successor to fetch the last journal entry.

After that, the entry reaches the successor through a merge.
"""
RESTART_DELAY_MS = HANDOVER_TIMEOUT_MS + 3_000
"""By then, the successor has also received the final heartbeat."""


def has_prolonged_write_failure(failover: FailoverState, now_ms: Millis) -> bool:
    """Return whether this primary has been unable to write to its own disk for a grace period.

    It then stops announcing itself, so that a healthy standby takes over. With a shared ledger, a
    primary that cannot write loses the lease instead.
    """
    storage_failure = failover.core.storage
    grace_ms = failover.settings.failover.grace.ms
    has_local_ledger = not failover.ledger.is_shared
    return (
        has_local_ledger
        and storage_failure is not None
        and now_ms - storage_failure.since_ms >= grace_ms
    )


def list_ready_standbys(failover: FailoverState, now_ms: Millis) -> list[str]:
    """Return the standbys that are replicating, promotable and reachable, in rank order."""
    followers = failover.node.followers
    election = failover.node.election
    if followers is None or election is None:
        return []
    since_ms = Millis(now_ms - failover.settings.failover.grace.ms)
    standbys = failover.node.get_other_key_holder_endpoints()  # a report outlasts a revocation
    return sorted(
        host
        for host, claim in failover.role_reports.items()
        if host in standbys
        and claim.promotable
        and (failover.ledger.is_shared or followers.get_durable_sequence(host))
        and not followers.is_stalled(host, failover.ledger.head.sequence, now_ms)
        and election.contacts.has_contact_since(host, since_ms)
        and not explain_unreachable_standby(failover, host, now_ms)
        and not explain_faulty_standby(failover, host, now_ms)
    )


def choose_standby_for_handover(failover: FailoverState, requested: str, now_ms: Millis) -> str:
    """Return the requested successor, or the best-ranked ready standby.

    Raises:
        ConflictError: The requested standby is not ready, or none is.
    """
    ready = list_ready_standbys(failover, now_ms)
    if requested and requested not in ready:
        raise ConflictError(
            f"{requested} is not ready to take over",
            hint=t"see {Command('certmesh standby list')}",
        )
    if not ready:
        raise ConflictError(
            "no standby is ready to take over",
            hint=t"see {Command('certmesh standby list')}, or add one: "
            t"{Command('certmesh standby nominate HOST')}",
        )
    return requested or ready[0]


def start_handover(
    failover: FailoverState, batch: Batch, successor: str, cause: str, now_ms: Millis
) -> None:
    """Start handing over the primary role by writing the last journal entry of this term."""
    node = failover.node
    if not node.is_active_primary:
        return
    row = batch.append(PrimarySteppedDown(node.host, cause, successor), "failover")
    node.set_pending_primary_handover(
        PendingPrimaryHandover(successor, row.sequence, now_ms + HANDOVER_TIMEOUT_MS)
    )
    batch.on_rollback.append(lambda: node.set_pending_primary_handover(None))
    log(EventName.FAILOVER_STARTED, successor=successor, cause=cause)


def finish_handover(failover: FailoverState, batch: Batch, now_ms: Millis) -> None:
    """Step down once the successor has the last journal entry or the handover has timed out."""
    handover = failover.node.handover
    if handover is None or failover.node.election is None:
        return
    followers = failover.node.followers
    is_replicated = failover.ledger.is_shared or (
        followers is not None
        and followers.get_durable_sequence(handover.successor) >= handover.sequence
    )
    if is_replicated or now_ms >= handover.until_ms:
        resign_as_primary(failover, batch, handover.successor, now_ms)


def _find_successor(failover: FailoverState, now_ms: Millis) -> str:
    """Return the standby that this node can hand over to now, or ""."""
    node = failover.node
    election = failover.node.election
    if election is None or not node.is_active_primary:
        return ""
    if election.write_blocker(node.get_election_inputs(), now_ms):
        return ""
    return next(iter(list_ready_standbys(failover, now_ms)), "")


def _find_successor_for_restart(failover: FailoverState, now_ms: Millis) -> str:
    """A primary keeps its role through a restart, unless it would then be unable to sign."""
    return _find_successor(failover, now_ms) if will_start_locked(failover.authority) else ""


def prepare_for_broker_restart(failover: FailoverState, batch: Batch, now_ms: Millis) -> Millis:
    """Hand over if the broker would come back locked, and return when it may be restarted."""
    if not (successor := _find_successor_for_restart(failover, now_ms)):
        return now_ms
    start_handover(failover, batch, successor, "the restart locks the CA key", now_ms)
    return Millis(now_ms + RESTART_DELAY_MS)


def prepare_for_shutdown(failover: FailoverState, batch: Batch, now_ms: Millis) -> str:
    """Announce the stop and hand over, unless the role outlasts it. Return the successor, or "".

    This runs when supervisord begins to shut down. The failover worker, which it stops after all
    other workers, is woken to deliver the role report.
    """
    node = failover.node
    election = failover.node.election
    if not node.shutdown:
        is_restart = restart_note.take(failover.paths)
        keeps_role = is_restart and not _find_successor_for_restart(failover, now_ms)
        node.set_shutdown("restart" if keeps_role else "stop")
    if node.shutdown == "restart" or election is None or node.role == "member":
        return ""
    if not failover.ledger.is_shared:  # a lease needs no witness, and the database may be down
        election.record_own_stop(node.get_election_inputs(), now_ms)
    batch.publish(RoleChanged(node.role, node.term))
    if successor := _find_successor(failover, now_ms):
        resign_as_primary(failover, batch, successor, now_ms)
    save_election_state_if_changed(failover, batch)
    return successor


def resign_as_primary(
    failover: FailoverState, batch: Batch, successor: str, now_ms: Millis
) -> None:
    """Step down, and sign a final leader heartbeat unless the CA key is locked."""
    election = failover.node.election
    assert election is not None
    if failover.authority.keys.issuer is None:
        change = election.step_down(TransitionReason.LOCKED, now_ms, "the CA key is locked")
    else:
        beat = sign_next_leader_heartbeat(failover, left=True, successor=successor)
        change = election.step_down_voluntarily(beat, now_ms)
    apply_election_phase_change(failover, batch, change, successor)
    save_election_state_if_changed(failover, batch)
