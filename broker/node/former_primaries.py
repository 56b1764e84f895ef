"""Former primaries may have granted access that this one learns of only when they return."""

from collections.abc import Iterable

from broker.ledger.split_brain_merge_queries import HistoryRecord
from broker.node.state import NodeState
from broker.wire.facts import DashboardAccessWithdrawn, TokenRevoked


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
