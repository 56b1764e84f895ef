"""Operator commands for failover: promote a standby, confirm a takeover, or step down."""

from broker.common.errors import (
    BusyError,
    CALockedError,
    ConflictError,
    NotPrimaryError,
    WithheldError,
)
from broker.common.sentences import Command, Sentence, Wording
from broker.common.units import Millis
from broker.server.cluster.failover import fencing, post_restore, recovery_reviews, twins
from broker.server.cluster.failover.handover import (
    choose_standby_for_handover,
    prepare_for_shutdown,
    start_handover,
)
from broker.server.cluster.failover.role import (
    apply_election_phase_change,
    save_election_state_if_changed,
)
from broker.server.cluster.failover.state import FailoverState
from broker.server.cluster.failover.takeover import (
    apply_election_effects,
    journal_end_of_caretaker_mode,
)
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.rules.failover_election.election import Election
from broker.server.rules.failover_election.phases import Phase
from broker.wire.cluster.failover import (
    PromoteNode,
    PromotionAnswer,
    StepDown,
    StepDownAnswer,
    get_state_code,
)
from broker.wire.events import RoleChanged
from broker.wire.ids import Service


@handler(by=Service.CONSOLE, remembered=True, decision=True, forward=False)
def promote_this_node(
    failover: FailoverState, batch: Batch, caller: Caller, request: PromoteNode
) -> PromotionAnswer:
    """Promote this node: ask a live primary to hand over, or replace an unresponsive one.

    Raises:
        ConflictError: This node is already an unrestricted primary.
        CALockedError: The CA key is locked.
        WithheldError: This node is not ready. `force` overrides only an outdated journal.
        NotPrimaryError: This node is not a key holder.
    """
    node = failover.node
    election = node.election
    if election is None or node.role not in {"primary", "standby"}:
        raise NotPrimaryError(
            f"{node.host} does not have the CA key",
            hint=Command(f"certmesh standby nominate {node.host}", on="the primary"),
        )
    if twins.get_hold(failover) is not None:
        return twins.release(failover, batch, caller, request)
    if failover.restored is not None and failover.restored.promotion_blocked_reason:
        return _promote_restored_node(failover, batch, caller, request)
    if node.fenced_by:
        return _overrule_fence(failover, batch, caller, request)
    inputs = node.get_election_inputs()
    if node.role == "primary":
        if get_state_code(election.restriction(inputs, caller.now_ms)) == "isolated":
            return _confirm_isolated_primary(failover, batch, request)
        return _end_restricted_primary_mode(failover, batch, request)
    reason = election.explain_unready_standby(inputs)
    if reason == "locked":
        raise CALockedError.on_host(node.host)
    if reason and (reason == inputs.unready or not request.force):
        raise WithheldError(
            f"{node.host} cannot take over: {reason}",
            hint=(
                t"only if that host is gone for good: {Command('certmesh standby promote --force')}"
            )
            if failover.ledger.is_shared
            else (
                t"if the primary is running: {Command('certmesh standby sync')}; if it is gone "
                t"for good, {recovery_reviews.describe_forced_takeover(node)}: "
                t"{Command('certmesh standby promote --force')}"
            ),
        )
    detail = _describe_primary(election, node.host, caller.now_ms, is_forced=request.force)
    if request.dry_run:
        return PromotionAnswer("would", election.highest_term + 1, detail)
    election.request_promotion(caller.now_ms, force=request.force)
    apply_election_effects(failover, batch, election.tick(inputs, caller.now_ms), caller.now_ms)
    batch.publish(RoleChanged(node.role, node.term))
    outcome = "promoted" if node.is_active_primary else "asked"
    return PromotionAnswer(
        outcome, election.term if node.is_active_primary else election.highest_term, detail
    )


@handler(by=frozenset({Service.CONSOLE, Service.WATCHDOG}), remembered=True, forward=False)
def step_down(
    failover: FailoverState, batch: Batch, caller: Caller, request: StepDown
) -> StepDownAnswer:
    """Hand the primary role over to a ready standby, or prepare any node for its shutdown.

    Raises:
        NotPrimaryError: This node is not the active primary.
        ConflictError: The requested standby is not ready, or none is.
    """
    if request.closing:
        successor = prepare_for_shutdown(failover, batch, caller.now_ms)
    else:
        failover.node.require_active_primary_role()
        successor = choose_standby_for_handover(failover, request.successor, caller.now_ms)
        cause = f"requested by {request.operator}"
        start_handover(failover, batch, successor, cause, caller.now_ms)
    return StepDownAnswer(successor, failover.ledger.term)


def _describe_primary(election: Election, host: str, now_ms: Millis, *, is_forced: bool) -> str:
    leader = election.leader.host if election.leader else "the primary"
    if leader == host:
        return f"{leader} gave up the primary role, and no other host is known to have taken it"
    is_alive = election.silent_ms(now_ms) < election.config.timing.suspect_primary_after_ms
    if is_alive and not is_forced:
        return f"{leader} responded a moment ago, and is asked to hand over"
    return f"{leader} is not responding"


def _overrule_fence(
    failover: FailoverState, batch: Batch, caller: Caller, request: PromoteNode
) -> PromotionAnswer:
    node = failover.node
    reason = failover.node.explain_fence()
    if node.is_replaced and not node.ledger.is_shared:
        # Ignoring the successor would lose its revocations, and it would win again on its return.
        raise WithheldError(
            f"{node.host} cannot take over: {reason}",
            hint=t"to see whether `{Command('certmesh ca reclaim')}` can undo the restore: "
            t"{Command('certmesh status')}",
        )
    if fencing.is_abandoned(node, caller.now_ms):
        raise WithheldError(
            f"{node.host} cannot take over: {reason}, and no member contacts it; members never "
            "follow a host that they know to be revoked",
            hint=t"if the members are only offline, start one; if the CA survives nowhere else, "
            t"restore a backup on a new machine, which recovers the members and their "
            t"revocations: {Command('certmesh backup restore FILE --kit-file KIT')}",
        )
    if not request.force:
        raise WithheldError(
            f"{node.host} cannot take over: {reason}",
            hint=t"only if {node.fenced_by} was stolen, or the CA survives nowhere else, because "
            t"you must then repeat the revocations that {node.fenced_by} made: "
            t"{Command('certmesh standby promote --force')}",
        )
    if request.dry_run:
        return PromotionAnswer("would", node.term, f"{reason}, which is ignored")
    fencing.overrule(failover, batch)
    if node.role == "standby":
        return promote_this_node(failover, batch, caller, request)
    assert node.election is not None
    allow_changes_while_isolated(failover, batch)
    effects = node.election.tick(node.get_election_inputs(), caller.now_ms)
    apply_election_effects(failover, batch, effects, caller.now_ms)
    outcome = "promoted" if node.is_active_primary else "asked"
    return PromotionAnswer(outcome, node.term, f"{reason}, which is ignored")


def _promote_restored_node(
    failover: FailoverState, batch: Batch, caller: Caller, request: PromoteNode
) -> PromotionAnswer:
    """Promote a restored node after the operator confirms that it replaces the last primary.

    `force` neither overrides a later primary that answers nor skips the poll.
    """
    restore = failover.restored
    election = failover.node.election
    assert restore is not None
    assert election is not None
    if failover.reclaim is not None:
        raise BusyError("another command is taking the role back", retry_after_ms=5_000)
    verdict = restore.poll.decision_on_resuming_as_primary
    detail = restore.poll.status_text
    if verdict in {"asking", "led"} or not request.force:
        hint: Wording = (
            ("wait until all members have been polled")
            if verdict == "asking"
            else Command("certmesh status")
        )
        if verdict == "silent":
            hint = Sentence(
                t"if that primary is permanently gone: "
                t"{Command('certmesh standby promote --force')}"
            )
        if verdict == "running":
            hint = Sentence(
                t"to stop that machine and replace it: "
                t"{Command('certmesh standby promote --force')}"
            )
        raise WithheldError(
            f"{failover.node.host} was {restore.promotion_blocked_reason}", hint=hint
        )
    is_running = verdict == "running"
    if request.dry_run:
        return PromotionAnswer("would", election.highest_term + 1, detail, is_running)
    post_restore.resume_as_primary(failover, batch, request.operator, caller.now_ms)
    allow_changes_while_isolated(failover, batch)
    return PromotionAnswer("promoted", election.term, detail, is_running)


def _confirm_isolated_primary(
    failover: FailoverState, batch: Batch, request: PromoteNode
) -> PromotionAnswer:
    election = failover.node.election
    assert election is not None
    detail = "the restrictions of an isolated primary are lifted for this outage"
    if request.dry_run:
        return PromotionAnswer("would", election.term, detail)
    reason = f"confirmed by {request.operator} while isolated"
    journal_end_of_caretaker_mode(failover, batch, reason, request.operator)
    allow_changes_while_isolated(failover, batch)
    return PromotionAnswer("confirmed", election.term, detail)


def allow_changes_while_isolated(failover: FailoverState, batch: Batch) -> None:
    """Every promotion by an operator confirms that no other primary should be running."""
    assert failover.node.election is not None
    failover.node.election.confirm_isolated_primary()
    save_election_state_if_changed(failover, batch)


def _end_restricted_primary_mode(
    failover: FailoverState, batch: Batch, request: PromoteNode
) -> PromotionAnswer:
    election = failover.node.election
    assert election is not None
    if election.phase is not Phase.CARETAKING:
        raise ConflictError(f"{failover.node.host} is already the primary", already=True)
    if request.dry_run:
        return PromotionAnswer("would", election.term, "the caretaker restrictions are lifted")
    change = election.end_restricted_primary_mode(f"confirmed by {request.operator}")
    apply_election_phase_change(failover, batch, change)
    journal_end_of_caretaker_mode(failover, batch, change.detail, request.operator)
    save_election_state_if_changed(failover, batch)
    return PromotionAnswer("confirmed", election.term)
