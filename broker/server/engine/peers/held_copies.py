"""The backup copies that members report in their heartbeats."""

from broker.server.engine.node.state import NodeState
from broker.wire.cluster.backup_copies import CopyReport, HeldCopy


def set_own_report(node: NodeState, report: CopyReport) -> None:
    node.own_copies = report


def get_report(node: NodeState, member_id: str) -> CopyReport:
    beat = node.presence.get(member_id)
    return beat.copies if beat is not None and beat.copies is not None else CopyReport()


def list_held(node: NodeState) -> dict[str, tuple[HeldCopy, ...]]:
    """Return the copies of each active member that has any, by host."""
    members = (node.ledger.member(member_id) for member_id in sorted(node.presence.copy_holder_ids))
    return {
        member.host: get_report(node, member.member_id).held
        for member in members
        if member is not None and member.state == "active"
    }


def is_in_journal(node: NodeState, copy: HeldCopy) -> bool:
    """Return whether this node's journal has every row of the copy."""
    return node.ledger.get_row_hash_at_sequence(copy.sequence) == copy.head_hash
