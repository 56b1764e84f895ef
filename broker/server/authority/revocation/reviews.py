"""Open the operator reviews that a merge and a recovery have in common."""

import hashlib
from collections.abc import Callable, Iterable

from broker.server.engine.core.batch import Batch
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.queries.split_brain_merge import HistoryRecord
from broker.wire.journal import facts


def open_merge_conflict_review(
    ledger: Ledger,
    batch: Batch,
    rule: str,
    subject: str,
    sides: tuple[facts.ConflictSide, facts.ConflictSide],
    identity: Iterable[str],
    actor: str,
) -> None:
    """Journal a merge conflict for operator review, unless `identity` matches an earlier one."""
    review_id = hashlib.sha256("\0".join((rule, subject, *identity)).encode()).hexdigest()[:32]
    if not ledger.has_review(review_id):
        kept, lost = (f"{side.value}, by {side.by}"[:1024] for side in sides)
        batch.append(facts.MergeConflict(review_id, rule, subject, kept, lost, *sides), actor)


def open_for_revoked_invite(
    ledger: Ledger,
    batch: Batch,
    invite_id: str,
    revocation: facts.ConflictSide,
    had_seen: Callable[[HistoryRecord], bool],
    actor: str,
) -> None:
    """Report each member whose use of a reusable invite the revoking primary had not seen."""
    for member_id, sequence in ledger.list_invite_redemptions(invite_id):
        member = ledger.member(member_id)
        use = ledger.get_history_record(sequence)
        if member is not None and member.state == "active" and not had_seen(use):
            joined = facts.ConflictSide(
                use.logical_time.node, use.logical_time.at, member_id, member.host
            )
            open_merge_conflict_review(
                ledger, batch, "withdrawn", invite_id, (joined, revocation), (member_id,), actor
            )
