"""The gap record: a review that says that the journal may lack the changes of a period.

Warnings, hints and exit statuses about lost records come from `find_open`. What makes a loss safe,
such as revoking by name, must not depend on it, because the operator can close a gap.

A gap ends at a promotion, and its ID derives from that promotion, so a closed gap stays closed.
"""

import hashlib
from typing import NamedTuple

from broker.common.sentences import Wording
from broker.common.units import UnixSeconds
from broker.server.engine.core.batch import Batch
from broker.server.engine.peers.former_primaries import PrimaryChange
from broker.server.ledger.features.gaps import Gap, Head, attach
from broker.server.ledger.ledger import Ledger
from broker.wire.journal.facts import MergeConflict
from broker.wire.journal.records.failover import (
    GAP_ACTOR,
    GAP_RULE,
    RECOVERY_CAUSES,
    ROLLBACK_CAUSE,
    TWIN_CAUSE,
)

LOCAL_UNCHECKED_RESTORE = "unchecked-restore"


class OpenGaps(NamedTuple):
    """The open gaps by their cause. It is false if there are none.

    Attributes:
        restored_at: The time of the last restore or rollback that left one.
        primary_lost_at: That of the last such failover whose former primary was removed.
        unmerged: The former primaries that can still return the missing rows.
    """

    restored_at: UnixSeconds | None = None
    primary_lost_at: UnixSeconds | None = None
    unmerged: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return any(self)


def get_unchecked_restore(ledger: Ledger) -> UnixSeconds | None:
    """Return the time of a restore whose journal no host has compared with its own head yet."""
    raw = ledger.get_local_value(LOCAL_UNCHECKED_RESTORE)
    if not raw:
        return None
    term, at = map(int, raw.split())
    return UnixSeconds(at) if term == ledger.term else None


def mark_restore_unchecked(batch: Batch, term: int) -> None:
    batch.set_node_local_value(LOCAL_UNCHECKED_RESTORE, f"{term} {batch.now}".encode())


def mark_restore_checked(batch: Batch) -> None:
    batch.set_node_local_value(LOCAL_UNCHECKED_RESTORE, b"")


def find_open(ledger: Ledger) -> OpenGaps:
    """Return whether the CA may have lost records, and why."""
    restores = []
    losses = []
    unmerged = set()
    if unchecked_at := get_unchecked_restore(ledger):
        restores.append(unchecked_at)
    for gap in ledger.list_open_gaps():
        if gap.cause in RECOVERY_CAUSES:
            restores.append(gap.end_at)
        elif host := find_awaited_host(ledger, gap):
            unmerged.add(host)
        else:
            losses.append(gap.end_at)
    return OpenGaps(max(restores, default=None), max(losses, default=None), tuple(sorted(unmerged)))


def find_awaited_host(ledger: Ledger, gap: Gap) -> str | None:
    """Return the former primary, if it is a standby and so can still return the missing rows."""
    if gap.cause in RECOVERY_CAUSES:
        return None
    if gap.cause == TWIN_CAUSE:
        return None  # the rows are on the discarded machine, which only shares the member ID
    standbys = (row for row in ledger.list_ca_key_holders() if row.role == "standby")
    return next((row.host for row in standbys if row.member_id == gap.former_id), None)


def extend_hint(ledger: Ledger, hint: Wording) -> Wording:
    """Complete the hint for a name that this primary does not know."""
    if hosts := find_open(ledger).unmerged:
        hint += (
            f"; if the former primary {hosts[0]} granted it but did not replicate it, repeat this "
            "command when that host is back"
        )
    return hint


def make_id(succession: PrimaryChange) -> str:
    return hashlib.sha256(f"{GAP_RULE} {succession.stamp.sort_key}".encode()).hexdigest()[:32]


def measure(ledger: Ledger, succession: PrimaryChange, head: Head | None) -> Gap:
    """Return the gap that ends at a promotion."""
    former = ledger.member(succession.former_id)
    return Gap(
        former_id=succession.former_id,
        former_host=former.host if former else succession.fact.host,
        start_at=_find_start_time(ledger, succession),
        new_host=succession.fact.host,
        end_at=UnixSeconds(succession.stamp.at),
        cause=succession.fact.cause,
        head=head,
    )


def open_once(
    ledger: Ledger, batch: Batch, succession: PrimaryChange, evidence: str, head: Head | None = None
) -> None:
    """Open the gap before a promotion, unless it is open or was closed."""
    review = MergeConflict(make_id(succession), GAP_RULE, succession.fact.host, "", evidence)
    if not ledger.has_review(review.review_id):
        batch.append(attach(review, measure(ledger, succession, head)), GAP_ACTOR)


def _find_start_time(ledger: Ledger, succession: PrimaryChange) -> UnixSeconds:
    """Return the time of the last row before the gap, or 0 if it is unknown."""
    if succession.fact.cause == ROLLBACK_CAUSE:
        return UnixSeconds(0)  # the primary wrote more rows before it noticed
    return UnixSeconds(ledger.get_time_before(succession.stamp.sequence))
