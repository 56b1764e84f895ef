"""Drive the election and apply its effects in a safe order.

A promotion commits together with the term's first row, and nothing is announced before that commit.
A step-down takes effect before it is written, so that a failing disk cannot keep a node serving.
"""

from collections.abc import Iterable

from broker.common.errors import StorageError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.units import Millis
from broker.server.authority.revocation import adoption
from broker.server.authority.signing.crl import load_crls
from broker.server.cluster.failover import member_queries, recovery_reviews, role
from broker.server.cluster.failover.gossip import (
    sign_next_leader_heartbeat,
    store_signed_heartbeats,
)
from broker.server.cluster.failover.handover import (
    finish_handover,
    has_prolonged_write_failure,
    start_handover,
)
from broker.server.cluster.failover.state import FailoverState
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.storage_health import record_storage_failure
from broker.server.engine.node.logic.revocations import RevocationEvidence
from broker.server.engine.peers import former_primaries
from broker.server.rules.failover_election import phases
from broker.server.rules.failover_election.election import Election
from broker.server.rules.failover_election.inputs import PeerObservation
from broker.server.rules.failover_election.lease_election import LeasedElection, LeaseStatus
from broker.wire.cluster.replication import JournalPosition
from broker.wire.cluster.signed_statements import KeyHolderRoleReport, SignedStatementGossip
from broker.wire.events import BundleChanged, CALockStateChanged, WorkAvailable
from broker.wire.ids import Service
from broker.wire.journal import facts


def renew_or_read_leader_lease_if_due(
    failover: FailoverState, now_ms: Millis
) -> tuple[phases.Effect, ...]:
    """Renew or read the leader lease when due; return step-down effects if it expired.

    Apply those effects before reading the ledger, which may be unreachable. A failed query changes
    nothing, because the previous lease expires by itself.
    """
    election = failover.node.election
    if not isinstance(election, LeasedElection):
        return ()
    if election.schedule_lease_query_if_due(now_ms):
        _query_leader_lease(failover, election, now_ms)
    return election.stop_serving_if_lease_expired(now_ms)


def _query_leader_lease(failover: FailoverState, election: LeasedElection, now_ms: Millis) -> None:
    # A held twin shares its lease with the other machine, and must not keep it alive.
    is_holder = election.role == "primary" and failover.twins.record.hold is None
    try:
        row = failover.ledger.lease(election.term if is_holder else None)
    except StorageError as failure:
        record_storage_failure(failover.core, failure)
        return
    assert row is not None
    lease = LeaseStatus(
        *(row.host, row.term, row.left_ms, row.is_own, row.is_free, row.successor, row.is_retired),
        superseded_by=_find_primary_of_later_term(failover, election, row.term),
    )
    election.record_lease_query_result(lease, now_ms)


def _find_primary_of_later_term(failover: FailoverState, election: Election, term: int) -> str:
    """Return another node that is known to have led a term after `term`, or ""."""
    known = [(one.term, one.host) for one in failover.role_reports.values() if one.serving]
    known += [(beat.term, beat.primary) for beat in election.beats.values()]
    if election.leader is not None:
        known.append((election.leader.term, election.leader.host))
    if (bundle := failover.node.mesh_view.bundle) is not None:
        known.append((bundle.head.term, bundle.head.primary))
    latest_term, host = max(known, default=(0, ""))
    return host if latest_term > term and host != election.host else ""


ACTOR = "failover"
WITHHELD_LOG_INTERVAL_MS = 60_000


def feed_peer_message_to_election(
    failover: FailoverState,
    batch: Batch,
    observation: PeerObservation,
    gossip: SignedStatementGossip,
    now_ms: Millis,
) -> None:
    """Pass one authenticated message to the election and apply the resulting effects."""
    election = failover.node.election
    if election is None:
        return
    if observation.claim is not None:
        failover.role_reports[observation.sender] = observation.claim
    effects = election.observe(observation, now_ms)
    is_promoting = any(isinstance(effect, phases.PromoteEffect) for effect in effects)
    if (
        not is_promoting
        and observation.claim is not None
        and _peer_has_entries_missing_here(failover, election, observation.claim)
    ):
        effects += election.start_new_term(
            f"{observation.sender} has rows of this term that this journal lacks"
        )
    store_signed_heartbeats(failover, gossip)
    apply_election_effects(failover, batch, effects, now_ms)
    if effects or election.role == "standby":
        # If a final heartbeat names this node as successor, take over now instead of at the next
        # tick.
        apply_election_effects(
            failover, batch, election.tick(failover.node.get_election_inputs(), now_ms), now_ms
        )


def _peer_has_entries_missing_here(
    failover: FailoverState, election: Election, claim: KeyHolderRoleReport
) -> bool:
    """Return whether a key holder's last journal entry is of this term but unknown here.

    Either another node wrote the entry or this primary's journal lost it. Only a new term can
    supersede both.
    """
    if election.role != "primary" or claim.version_term != election.term:
        return False
    return (
        failover.ledger.find_common_position((JournalPosition(claim.sequence, claim.hash),)) is None
    )


def run_periodic_failover_tasks(failover: FailoverState, batch: Batch, now_ms: Millis) -> None:
    """Run the periodic failover work: lease, election timers, handover and leader heartbeat."""
    election = failover.node.election
    if election is None:
        return
    if lease_effects := renew_or_read_leader_lease_if_due(failover, now_ms):
        apply_election_effects(failover, batch, lease_effects, now_ms)
    apply_election_effects(
        failover, batch, election.tick(failover.node.get_election_inputs(), now_ms), now_ms
    )
    finish_handover(failover, batch, now_ms)
    _sign_heartbeat_if_due(failover, now_ms)
    _journal_unrecorded_ca_unlock(failover, batch)


def get_failover_deadline_ms(failover: FailoverState, now_ms: Millis, idle_ms: int) -> int:
    """Return when `run_periodic_failover_tasks` is next needed, or `idle_ms` from now."""
    node = failover.node
    election = failover.node.election
    if election is None or election.phase is phases.Phase.MEMBER:
        return now_ms + idle_ms
    if (
        isinstance(election, LeasedElection)
        or election.phase in (phases.Phase.PENDING, phases.Phase.SUSPECTING)
        or election.is_promotion_requested(now_ms)
        or node.handover is not None
    ):
        return now_ms
    if election.phase is phases.Phase.FOLLOWING:
        return now_ms + election.config.timing.suspect_primary_after_ms - election.silent_ms(now_ms)
    can_sign = failover.authority.keys.issuer is not None
    return failover.gossip.next_beat_ms if can_sign else now_ms + idle_ms


def apply_election_effects(
    failover: FailoverState, batch: Batch, effects: Iterable[phases.Effect], now_ms: Millis
) -> None:
    """Apply the election's effects and persist its state if that changed."""
    for effect in effects:
        match effect:
            case phases.PhaseChangedEffect():
                role.apply_election_phase_change(failover, batch, effect)
                if (
                    effect.cause is phases.TransitionReason.CONFIRMED
                    and failover.node.is_active_primary
                ):
                    journal_end_of_caretaker_mode(failover, batch, effect.detail, ACTOR)
            case phases.PromoteEffect():
                promote_to_primary(failover, batch, effect, now_ms)
            case phases.TakeoverBlockedEffect(reason=reason):
                if failover.core.error_throttle.allow(
                    ("withheld", reason), now_ms, WITHHELD_LOG_INTERVAL_MS
                ):
                    log(EventName.FAILOVER_WITHHELD, reason=reason)
            case phases.HandOverEffect(successor=successor):
                start_handover(
                    failover, batch, successor, "requested by the standby's operator", now_ms
                )
            case phases.FollowPrimaryEffect(host=host, term=term):
                role.apply_leader_change(failover, batch, host, term)
    role.save_election_state_if_changed(failover, batch)


def promote_to_primary(
    failover: FailoverState,
    batch: Batch,
    promotion: phases.PromoteEffect,
    now_ms: Millis,
    reported: RevocationEvidence | None = None,
) -> adoption.ReappliedRevocationsSummary:
    """Become primary, committing the new term, its first journal entry and the election state.

    The three are committed together. Nothing is signed in the new term until it is durable, so that
    no other node learns of a term that was rolled back. Revocations that the journal lacks are
    applied too: those that this node has seen, and those that members have `reported`.
    """
    election = failover.node.election
    membership = failover.node.membership
    assert election is not None
    assert membership is not None
    _undo_promotion_on_rollback(failover, batch, election, promotion.term)
    if failover.ledger.is_shared:
        failover.gossip.inherited_head = failover.gossip.head
    batch.set_term(promotion.term)
    fact = facts.FailoverPromoted(
        member_id=membership.member_id,
        host=failover.node.host,
        cause=promotion.cause,
        evidence=promotion.evidence[:1024],
        caretaker=promotion.caretaker,
    )
    if reported is None:  # a restore has polled the members already
        is_forced = former_primaries.is_forced(fact)
        member_queries.schedule_fetches_for_takeover(failover, batch, is_forced=is_forced)
    batch.append(fact, ACTOR, starts_term=True)
    silent_ms = election.silent_ms(now_ms)
    batch.after_commit.append(lambda: setattr(failover, "takeover_ms", silent_ms))
    role.apply_election_phase_change(
        failover, batch, election.complete_promotion(promotion, now_ms)
    )
    role.save_election_state_if_changed(failover, batch)
    if failover.node.is_active_primary:
        recovery_reviews.open_for_takeover(failover, batch)
    adopted = _apply_revocations_missing_from_journal(
        failover, batch, reported or RevocationEvidence()
    )
    batch.after_commit.append(lambda: setattr(failover.gossip, "next_beat_ms", 0))
    batch.publish(CALockStateChanged("unlocked"))
    batch.publish(BundleChanged(failover.ledger.get_last_bundle_change_sequence()))
    batch.publish(WorkAvailable(Service.RENEWAL))
    batch.publish(WorkAvailable(Service.APPROVAL))
    return adopted


def _undo_promotion_on_rollback(
    failover: FailoverState, batch: Batch, election: Election, term: int
) -> None:
    """Undo the promotion if the batch rolls back.

    A step-down in the same batch remains in effect.
    """
    before = {**vars(election), "beats": dict(election.beats)}
    followers = failover.node.followers

    def undo_promotion() -> None:
        if election.term != term:
            return
        if not election.is_serving_as_primary:
            election.term = before["term"]
            return
        vars(election).update(before)
        failover.node.set_standby_progress_tracker(followers)

    batch.on_rollback.append(undo_promotion)


def _apply_revocations_missing_from_journal(
    failover: FailoverState, batch: Batch, evidence: RevocationEvidence
) -> adoption.ReappliedRevocationsSummary:
    """On promotion, journal the revocations known only from trust bundles, CRLs or `evidence`."""
    node = failover.node
    crls = load_crls(failover.ledger)
    if not node.is_active_primary:
        return (
            adoption.ReappliedRevocationsSummary()
        )  # it was the primary already and is handing over
    adoption.add_local_evidence(node, evidence, b"" if crls is None else crls.crl, batch.now)
    return adoption.apply_evidence(node, batch, evidence, "revoked earlier", batch.now)


def journal_end_of_caretaker_mode(
    failover: FailoverState, batch: Batch, reason: str, actor: str
) -> None:
    """Journal that this primary's takeover is confirmed, which lifts its caretaker limits."""
    batch.append(facts.ProvisionalPrimaryConfirmed(failover.node.host, reason), actor)


def _sign_heartbeat_if_due(failover: FailoverState, now_ms: Millis) -> None:
    """Sign a leader heartbeat once per probe interval while this node is a healthy primary."""
    if (
        not failover.node.is_active_primary
        or failover.authority.keys.issuer is None
        or now_ms < failover.gossip.next_beat_ms
        or has_prolonged_write_failure(failover, now_ms)
    ):
        return
    if (
        failover.node.election is None
        or failover.ledger.committed_head.term != failover.node.election.term
    ):
        return  # this term is not committed yet
    failover.gossip.next_beat_ms = now_ms + failover.settings.failover.tick.ms
    sign_next_leader_heartbeat(failover)


def _journal_unrecorded_ca_unlock(failover: FailoverState, batch: Batch) -> None:
    """Journal a CA unlock that happened while this node could not write to the journal."""
    if failover.authority.keys.opened_by and failover.node.is_active_primary:
        batch.append(facts.AuthorityUnlocked(slot=failover.authority.keys.opened_by), "broker")
        batch.after_commit.append(lambda: setattr(failover.authority.keys, "opened_by", ""))
