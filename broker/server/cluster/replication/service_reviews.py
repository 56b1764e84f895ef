"""Describe the merge conflicts that a service lost. A review stores only its label."""

import shlex

from broker.common.sentences import Command, Sentence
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
    target = f"{service.service}@{host}"
    if row.rule == "grant":
        options = shlex.join("--name" if word == "--add" else word for word in lost.value.split())
        summary = f"{subject} was changed on two primaries, and what {lost.by} added was lost"
        return summary, (
            Sentence(t"to add it again: {Command(f'certmesh cert grant {target} {options}')}"),
        )
    winner = f"host {kept.value}" if kept.member_id else f"{kept.value} from {kept.by}"
    use = " --use client" if service.use == "client" else ""
    return f"{row.subject} was assigned twice: {winner} keeps it, and {subject} was revoked", (
        Sentence(
            t"if it is still needed, grant it another name: "
            t"{Command(f'certmesh cert grant {target}{use} --name NAME')}"
        ),
        Sentence(t"otherwise, {Command(f'certmesh cert remove {service.service}', on=host)}"),
        Sentence(t"to see the names that it had: {Command('certmesh cert list --revoked')}"),
    )
