"""Describe the merge conflicts that a service lost. A review stores only its label."""

import shlex

from broker.server.authority.names import guest_text
from broker.server.cluster.replication.logic.conflict_messages import ConflictText
from broker.server.ledger.features.reviews import ReviewRow
from broker.server.ledger.ledger import Ledger
from broker.wire.cluster.failover import MergeConflictSideView

NAMESAKES_MAX = 64


def describe(
    ledger: Ledger, row: ReviewRow, kept: MergeConflictSideView, lost: MergeConflictSideView
) -> ConflictText | None:
    """Return the summary and advice, or None if the conflict is not about a service."""
    if row.rule == "guest":
        revoked = ledger.guests((lost.value, ""), NAMESAKES_MAX, revoked=True)
        found = [one for one in revoked if (one.label, one.created_at) == (lost.value, lost.at)]
    elif row.rule == "grant":
        found = ledger.list_active_guests_by_label(row.subject)
    else:
        return None
    if not found or not all(one.host_id for one in found):
        return None
    service = found[0]
    hosts = {guest_text.get_host(ledger, one) for one in found}
    host = min(hosts) if len(hosts) == 1 else "HOST"
    subject = f"service {service.service} on {' or '.join(sorted(hosts))}"
    grant = f"certmesh cert grant {service.service}@{host}"
    if row.rule == "grant":
        options = shlex.join("--name" if word == "--add" else word for word in lost.value.split())
        summary = f"{subject} was changed on two primaries, and what {lost.by} added was lost"
        return summary, (f"to add it again: {grant} {options}",)
    winner = f"host {kept.value}" if kept.member_id else f"{kept.value} from {kept.by}"
    use = " --use client" if service.use == "client" else ""
    return f"{row.subject} was assigned twice: {winner} keeps it, and {subject} was revoked", (
        f"if it is still needed, grant it another name: {grant}{use} --name NAME",
        f"otherwise, on {host}: certmesh cert remove {service.service}",
        "to see the names that it had: certmesh cert list --revoked",
    )
