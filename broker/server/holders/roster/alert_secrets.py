"""Say which alert targets' secrets a host knew, which revoking it does not take away."""

from broker.common.settings.notify_targets import OPTION_KEYS
from broker.server.cluster.replication import theft_reviews
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import presence
from broker.server.ledger.rows import MemberRow
from broker.wire.hosts.roster import KnownAlertSecrets


def describe(node: NodeState, member: MemberRow) -> KnownAlertSecrets:
    ledger = node.ledger
    known = ledger.list_targets_ever_lent(member.member_id)
    possible = set(ledger.list_targets_lent_to_name(member.host))
    if theft_reviews.get_custody(ledger, member) != "none" or _may_be_unrecorded(node, member):
        records = ledger.list_shared_settings()
        possible.update(r.feature for r in records if r.key_id and r.feature in OPTION_KEYS)
    return KnownAlertSecrets(known, tuple(sorted(possible.difference(known))))


def _may_be_unrecorded(node: NodeState, member: MemberRow) -> bool:
    """Return whether the CA may have lost the record, and the host has not told it since."""
    restored_at = node.restored_at()
    if restored_at is None or member.joined_at > restored_at:
        return False
    is_silent = presence.is_silent_since_restore(node, member.member_id, restored_at)
    return is_silent and node.ledger.get_reporters_mode() == "auto"
