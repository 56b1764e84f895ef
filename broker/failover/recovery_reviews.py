"""Tell the operator what was recovered after the journal lost entries, and what may be lost.

The items go on the review list, which also raises a status warning and an alert.
"""

import hashlib
from collections.abc import Sequence

from broker.authority.revocation_kinds import ACTOR
from broker.core.batch import Batch
from broker.ledger.ledger import Ledger
from broker.text import abbreviate_list, truncate
from broker.wire.facts import MergeConflict
from broker.wire.facts_failover import ROLLBACK_RULE

ITEMS_LISTED_MAX = 12
TEXT_LENGTH_MAX, SUMMARY_LENGTH_MAX = 600, 1_000
_REPEAT_CHANGES = (
    "repeat any other lost change; check: certmesh cert list --services, "
    "certmesh device list, certmesh host list, certmesh token list, certmesh ssh list, "
    "certmesh standby list, certmesh ca slot list, certmesh ca policy show"
)
_REVOKE_UNLISTED = (
    "certificates issued in the lost period are not listed; to revoke one: "
    "certmesh cert revoke FILE"
)


def open_for_revocations(
    ledger: Ledger, batch: Batch, rule: str, host: str, recovered: Sequence[str], lost: str
) -> None:
    """Add an item to `certmesh review` that reports a recovery from lost journal entries.

    `recovered` describes each revocation that was applied again.
    """
    kept = abbreviate_list(recovered, ITEMS_LISTED_MAX)
    if len(recovered) > ITEMS_LISTED_MAX:
        kept += " (see certmesh audit show)"
    review_id = hashlib.sha256(f"{rule} {ledger.head.hash}".encode()).hexdigest()[:32]
    kept, lost = truncate(kept, TEXT_LENGTH_MAX), truncate(lost, TEXT_LENGTH_MAX)
    batch.append(MergeConflict(review_id, rule, host, kept, lost), ACTOR)


def describe_revocations(
    rule: str, host: str, recovered: str, lost: str
) -> tuple[str, tuple[str, ...]]:
    """Return the summary and advice that `certmesh review` shows for lost journal entries."""
    if rule == ROLLBACK_RULE:
        summary = f"{host} was rolled back to an earlier state, as by a snapshot ({lost})"
    else:
        summary = f"other hosts knew of revocations that {host} had lost ({lost})"
    summary += f"; revoked again: {recovered}" if recovered else "; no revocation was missing"
    return truncate(summary, SUMMARY_LENGTH_MAX), (_REPEAT_CHANGES, _REVOKE_UNLISTED)
