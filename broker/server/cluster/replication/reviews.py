"""Handlers that list and close reviews of merge conflicts, gaps, thefts and restores."""

from collections.abc import Iterable, Iterator

from broker.common.errors import NotFoundError
from broker.common.sentences import Command, Sentence, Wording
from broker.common.units import UnixSeconds
from broker.server.authority.sites import lost_lists
from broker.server.cluster.failover import recovery_reviews, restored_services
from broker.server.cluster.replication import service_reviews, theft_reviews
from broker.server.cluster.replication.logic.conflict_messages import (
    describe_conflict,
    parse_legacy_conflict_side,
)
from broker.server.cluster.replication.state import ReplicationState
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.peers import gaps
from broker.server.ledger.features.reviews import ReviewRow
from broker.server.ledger.ledger import Ledger
from broker.wire import command_spans
from broker.wire.base import Ack
from broker.wire.cluster import failover
from broker.wire.command_spans import pack
from broker.wire.ids import Service
from broker.wire.journal.facts import ConflictSide, MergeConflictReviewed
from broker.wire.journal.records.failover import (
    GAP_RULE,
    GAP_RULES,
    LOST_LIST_RULE,
    RECOVERED_RULE,
    RESTORED_SERVICE_RULE,
    ROLLBACK_RULE,
    THEFT_RULES,
)
from broker.wire.monitoring.problems import (
    Action,
    Problem,
    ProblemCode,
    build_action,
    build_problem,
)

REVIEWS_MAX = 500


@handler(by=Service.CONSOLE, reads=True)
def list_merge_conflict_reviews(
    replication: ReplicationState,
    _batch: Batch,
    _caller: Caller,
    request: failover.ListMergeConflictReviews,
) -> failover.MergeConflictListView:
    """Return the open reviews, oldest first."""
    replication.node.require_key_holder_role()
    rows = replication.ledger.reviews(max(1, min(request.limit, REVIEWS_MAX)), match=request.match)
    lines = []
    for row in rows:
        copies = recovery_reviews.iter_copy_advice(replication.node, row)
        lines.append(describe_merge_conflict_review(replication.ledger, row, copies))
    return failover.MergeConflictListView(tuple(lines), replication.ledger.count_open_reviews())


def describe_merge_conflict_review(
    ledger: Ledger, row: ReviewRow, first_steps: Iterable[Wording] = ()
) -> failover.MergeConflictListEntry:
    """Describe a review, with current host names and addresses."""
    kept = _build_conflict_side_view(ledger, row.kept_side or parse_legacy_conflict_side(row.kept))
    lost = _build_conflict_side_view(ledger, row.lost_side or parse_legacy_conflict_side(row.lost))
    summary: Wording
    if row.rule in GAP_RULES:
        summary, actions = recovery_reviews.describe(ledger, row)
        actions = (*theft_reviews.iter_lost_report_advice(ledger), *actions)
    elif theft := ledger.find_open_theft(row.review_id):
        summary, actions = theft_reviews.describe(theft)
    elif row.rule == RESTORED_SERVICE_RULE:
        summary, actions = restored_services.describe(row)
    elif row.rule == LOST_LIST_RULE:
        summary, actions = lost_lists.describe(row)
    elif text := service_reviews.describe(ledger, row, kept, lost):
        summary, actions = text
    else:
        summary, actions = describe_conflict(row.rule, row.subject, kept, lost)
    texts = (row.review_id, row.rule, row.subject, row.kept, row.lost)
    todo = [Sentence(action) for action in (*first_steps, *actions)]
    return failover.MergeConflictListEntry(
        *texts,
        row.at,
        row.sequence,
        todo=tuple(step.text for step in todo),
        todo_commands=tuple(map(command_spans.list_commands, todo)),
        kept_side=kept,
        lost_side=lost,
        **pack(said=summary),
    )


def iter_review_warnings(ledger: Ledger) -> Iterator[Problem]:
    """Yield the status warnings for the open reviews."""
    conflicts = ledger.count_open_reviews()
    rows = ledger.reviews(REVIEWS_MAX) if conflicts else []
    rules = [row.rule for row in rows]
    if services := [row.subject for row in rows if row.rule == RESTORED_SERVICE_RULE]:
        yield restored_services.build_warning(services)
    if LOST_LIST_RULE in rules:
        yield from lost_lists.iter_problems(ledger)
    if ROLLBACK_RULE in rules:
        yield build_problem(
            ProblemCode.REVIEW_ROLLBACK,
            "the primary was rolled back to an earlier state; revocations were recovered from "
            "hosts, but other changes may be lost",
            Action("certmesh review list"),
        )
    elif RECOVERED_RULE in rules:
        yield build_problem(
            ProblemCode.REVIEW_RECOVERED_REVOCATIONS,
            "lost revocations were recovered from other hosts, but other changes may be lost",
            Action("certmesh review list"),
        )
    elif GAP_RULE in rules and not _is_only_waiting(ledger):
        hosts = gaps.find_open(ledger).unmerged
        until = f" until the former primary {hosts[0]} returns" if hosts else ""
        yield build_problem(
            ProblemCode.REVIEW_GAP,
            f"the CA's records may have a gap{until}",
            Action("certmesh review list"),
            hosts[0] if hosts else "",
        )
    elif gaps.get_unchecked_restore(ledger):
        yield build_problem(
            ProblemCode.RESTORE_CHECKING,
            "the restored CA cannot tell whether it has lost changes until another host reconnects",
            build_action("certmesh status", advice="check again in two minutes"),
        )
    others = len(services) + sum(
        rule in {LOST_LIST_RULE, *GAP_RULES, *THEFT_RULES} for rule in rules
    )
    if conflicts := conflicts - others:
        count = "1 merge conflict needs" if conflicts == 1 else f"{conflicts} merge conflicts need"
        yield build_problem(
            ProblemCode.REVIEW_MERGE_CONFLICT,
            f"{count} review",
            Action("certmesh review list"),
        )


def _is_only_waiting(ledger: Ledger) -> bool:
    """Return whether the only doubt is a former primary's absence, which is a problem already."""
    return all(
        gap.head is None and gaps.find_awaited_host(ledger, gap) for gap in ledger.list_open_gaps()
    )


def _build_conflict_side_view(
    ledger: Ledger, side: ConflictSide | None
) -> failover.MergeConflictSideView:
    """Add the host's name and last known addresses to one side of a conflict."""
    if side is None:
        return failover.MergeConflictSideView("", UnixSeconds(0))
    member = ledger.member(side.member_id) if side.member_id else None
    if member is None:
        return failover.MergeConflictSideView(side.by, side.at, side.member_id, value=side.value)
    at = side.at or member.joined_at
    addresses = member.endpoint.addresses
    return failover.MergeConflictSideView(
        side.by, at, side.member_id, member.host, addresses, side.value
    )


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def close_merge_conflict_review(
    replication: ReplicationState,
    batch: Batch,
    _caller: Caller,
    request: failover.CloseMergeConflictReview,
) -> Ack:
    """Close a review, identified by its ID or by an unambiguous prefix.

    Raises:
        NotFoundError: The ID does not match exactly one open review.
    """
    replication.node.require_active_primary_role()
    matches = [
        review
        for review in replication.ledger.reviews(REVIEWS_MAX, match=request.review_id)
        if request.review_id and review.review_id.startswith(request.review_id)
    ]
    if len(matches) != 1:
        raise NotFoundError("no such review", hint=Command("certmesh review list"))
    (review,) = matches
    theft = replication.ledger.find_open_theft(review.review_id)
    if theft is not None and not theft.step:
        theft_reviews.close(replication.ledger, batch, theft.member_id, request.operator)
    else:
        batch.append(MergeConflictReviewed(review.review_id), request.operator)
    return Ack()
