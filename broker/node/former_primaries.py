"""Former primaries may have granted access that this one learns of only when they return."""

from collections.abc import Iterable

from broker.election.election import CAUSE_OPERATOR, CAUSE_SILENCE, PLANNED_EVIDENCE
from broker.ledger.split_brain_merge_queries import HistoryRecord
from broker.node.state import NodeState
from broker.policy.renewal_schedule import GUEST_LIFETIME_S_MAX
from broker.units import UnixSeconds
from broker.wire.facts import DashboardAccessWithdrawn, FailoverPromoted, TokenRevoked


def list_absent(node: NodeState) -> list[str]:
    """On the primary, return the former ones that have fetched nothing from its term."""
    ledger, followers = node.ledger, node.followers
    if ledger.is_shared or not node.is_active_primary:
        return []
    promotions = ledger.list_promotion_timestamps()
    term_start = max((one.sequence for one in promotions if one.term == ledger.term), default=0)
    return [
        row.host
        for row in ledger.list_ca_key_holders()
        if row.host != node.host
        and ledger.get_last_term_as_primary(row.member_id)
        and (followers is None or followers.get_durable_sequence(row.host) < term_start)
    ]


def is_forced(fact: FailoverPromoted) -> bool:
    """Return whether an operator promoted a standby although the primary did not hand over."""
    return fact.cause == CAUSE_OPERATOR and not fact.evidence.startswith(PLANNED_EVIDENCE)


def find_unmerged_failure(node: NodeState, now: int) -> UnixSeconds | None:
    """Return when a primary last failed that is no longer a key holder, and so cannot merge.

    Return None if every certificate that it may have left unreplicated has expired.
    """
    ledger, lost_at = node.ledger, None
    holders = {row.member_id for row in ledger.list_ca_key_holders()}
    former = ledger.get_first_member_id()
    for stamp, fact in () if ledger.is_shared else ledger.list_promotions():
        if isinstance(fact, FailoverPromoted):
            has_failed = former != fact.member_id and (
                fact.cause == CAUSE_SILENCE or is_forced(fact)
            )
            if has_failed and former not in holders and now <= stamp.at + GUEST_LIFETIME_S_MAX:
                lost_at = UnixSeconds(stamp.at)
            former = fact.member_id
    return lost_at


def must_repeat(node: NodeState, history: Iterable[HistoryRecord]) -> bool:
    """Return whether a repeated revocation needs a record, so that it wins the coming merge."""
    return bool(list_absent(node)) and not any(
        isinstance(one.fact, TokenRevoked | DashboardAccessWithdrawn)
        and one.stamp.term == node.ledger.term
        for one in history
    )


def extend_hint(node: NodeState, hint: str) -> str:
    """Complete the hint for a name that this primary does not know."""
    if hosts := list_absent(node):
        hint += (
            f"; if the former primary {hosts[0]} granted it but did not replicate it, repeat this "
            "command when that host is back"
        )
    return hint
