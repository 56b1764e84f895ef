"""On the primary, restore revocations that its journal has lost but a member can prove."""

from broker.common.units import UnixSeconds
from broker.server.authority.revocation import adoption
from broker.server.cluster.failover import member_queries, recovery_reviews
from broker.server.cluster.failover.rollback import start_recovery_if_journal_rolled_back
from broker.server.cluster.failover.state import FailoverState
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.node.logic.revocations import RevocationEvidence
from broker.wire.events import BundleChanged
from broker.wire.hosts.roster import TrustBundleContents
from broker.wire.journal.records.failover import RECOVERED_RULE


def recover_from_member_bundle(
    failover: FailoverState, batch: Batch, caller: Caller, host: str, body: TrustBundleContents
) -> None:
    """Apply the revocations in a member's verified trust bundle that the journal lacks.

    If the bundle shows that this primary's data was rolled back, start that recovery instead.
    """
    start_recovery_if_journal_rolled_back(failover, batch, body.head, caller.now_ms, caller.now)
    if failover.node.hold_reason() and failover.restored is not None:
        failover.restored.poll.record_trust_bundle_reply(host, body)
        return
    failover.node.require_active_primary_role()
    apply_bundle(failover, batch, caller.now, host, body)
    member_queries.record_fetch_result(failover, batch, host, answered=True)


def apply_bundle(
    failover: FailoverState, batch: Batch, now: UnixSeconds, host: str, body: TrustBundleContents
) -> None:
    """Take away the access that a verified trust bundle shows to have ended. This grants none."""
    evidence = RevocationEvidence()
    evidence.add_bundle(body)
    will_merge = body.head.primary in failover.node.get_other_key_holder_endpoints()
    apply_missing(failover, batch, now, host, evidence, will_merge=will_merge)


def apply_missing(
    failover: FailoverState,
    batch: Batch,
    now: UnixSeconds,
    host: str,
    evidence: RevocationEvidence,
    *,
    will_merge: bool = False,
) -> None:
    """Apply a member's revocations that the journal lacks, and list them for operator review.

    `will_merge` says that another key holder made the revocations and is expected to return its
    journal entries, which is routine after a partition. A review is then opened only if nothing
    could be journaled, because it takes a journal entry to replace the bundle and the CRL.
    """
    node = failover.node
    before = node.get_last_bundle_change_sequence()
    reason = f"revoked earlier, as proven by {host}"
    recovered = adoption.apply_evidence(node, batch, evidence, reason, now).descriptions
    if recovered and not (will_merge and node.get_last_bundle_change_sequence() > before):
        lost = f"reported by {host}"
        recovery_reviews.open_for_revocations(node, batch, RECOVERED_RULE, recovered, lost)
        batch.publish(BundleChanged(node.get_last_bundle_change_sequence()))
