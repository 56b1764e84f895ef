"""Find old journal entries that are no longer needed to rebuild the derived tables.

Renewals, failed renewals and deployment reports make up most of the journal. Once a member has
deployed a newer certificate, the derived tables are the same without the earlier entries. After a
rename, a revocation or a certificate from a split-brain merge, the member's entries are kept until
it is back in a normal renewal cycle. This is a pure function of the entries.
`ledger.journal.trimming` rebuilds the tables with and without them and compares the results before
deleting anything.
"""

from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from broker.server.ledger.projections.roster import IN_USE
from broker.wire.codec import decode_journal_record
from broker.wire.journal import facts
from broker.wire.journal.facts import AnyFact

AUDIT_ONLY_FACTS = (
    facts.ActionRefused,
    facts.PeerCertificateRejected,
    facts.AuthorityLocked,
    facts.AuthorityUnlockFailed,
    facts.AuthorityUnlocked,
    facts.BackupCreated,
    facts.JoinRefused,
)
"""Journal record types that only the audit log needs, except for a counted wrong code."""

ScannedRow = tuple[int, int, bytes]
"""The sequence number, time and payload of a row."""
_Issued = facts.CertificateIssued | facts.CertificateRenewed


class _RemovalCandidate(NamedTuple):
    """A journal entry that may become removable. `not_after` is 0 unless it has a certificate."""

    sequence: int
    not_after: int


class _MemberCertificateHistory(msgspec.Struct):
    """One member's state while the journal is scanned.

    Attributes:
        rows: Rows that can be removed once they are superseded.
        newest: The sequence and fact of the newest certificate, or None if that is uncertain.
        latest_not_before: The latest `not_before` of a certificate that was in use.
        latest_not_after: The latest `not_after` of any of its certificates.
        renamed: The sequence of a rename that no deployed certificate reflects yet, or 0.
        is_revoked: Whether it was revoked. Its later rows are needed for the signed bundle.
        ssh_rows: The rows of its SSH host certificates that are still in the tables.
    """

    rows: list[_RemovalCandidate] = msgspec.field(default_factory=list)
    newest: tuple[int, _Issued] | None = None
    latest_not_before: int = 0
    latest_not_after: int = 0
    renamed: int = 0
    is_revoked: bool = False
    ssh_rows: list[_RemovalCandidate] = msgspec.field(default_factory=list)

    def record_issued_certificate(self, sequence: int, fact: _Issued) -> None:
        if isinstance(fact, facts.CertificateRenewed):
            self.rows.append(_RemovalCandidate(sequence, fact.not_after))
        self.newest = (sequence, fact)
        self.latest_not_after = max(self.latest_not_after, fact.not_after)

    def record_ssh_certificate(self, sequence: int, fact: facts.SSHHostCertified) -> list[int]:
        """Process an SSH host certificate and return the rows of those that expired before it."""
        return _replace_expired(self.ssh_rows, sequence, fact)

    def record_deployment_report(
        self, sequence: int, at: int, fact: facts.CertificateDeploymentReported
    ) -> list[int]:
        """Process a deployment report and return the rows that it supersedes."""
        self.rows.append(_RemovalCandidate(sequence, 0))
        if self.newest is None or fact.state not in IN_USE or fact.serial != self.newest[1].serial:
            return []
        row, newest = self.newest
        is_forward = newest.not_before >= self.latest_not_before
        self.latest_not_before = max(self.latest_not_before, newest.not_before)
        if self.renamed and row > self.renamed:
            self.renamed = 0
            self.rows.clear()
        if self.renamed or self.is_revoked or not is_forward or newest.renew_at <= at:
            return []
        retained = [
            old
            for old in self.rows
            if old.sequence >= row
            or old.not_after >= newest.not_before
            or old.not_after == self.latest_not_after
        ]
        outdated = {old.sequence for old in self.rows} - {old.sequence for old in retained}
        self.rows = retained
        return sorted(outdated)


def _replace_expired(
    rows: list[_RemovalCandidate], sequence: int, fact: facts.SSHHostCertified | facts.LoginUsed
) -> list[int]:
    """Add a certificate to its holder's `rows`; remove and return those that expired before it."""
    expired = [old.sequence for old in rows if old.not_after < fact.not_before]
    rows[:] = [old for old in rows if old.not_after >= fact.not_before]
    rows.append(_RemovalCandidate(sequence, fact.not_after))
    return expired


def find_superseded_rows(lines: Iterable[ScannedRow]) -> list[int]:
    """Return the sequence numbers of journal entries that no derived table depends on.

    Raises:
        MalformedMessageError: An entry cannot be decoded.
        UnknownKindError: An entry is from a newer release.
    """
    members: dict[str, _MemberCertificateHistory] = {}
    outdated: list[int] = []
    observations: dict[tuple[str, str], int] = {}
    logins: dict[str, list[_RemovalCandidate]] = {}
    for sequence, at, payload in lines:
        fact = decode_journal_record(payload)
        if isinstance(fact, AUDIT_ONLY_FACTS):
            if not (isinstance(fact, facts.JoinRefused) and fact.is_counted):
                outdated.append(sequence)
            continue
        if isinstance(fact, facts.LoginUsed):
            outdated += _replace_expired(logins.setdefault(fact.label, []), sequence, fact)
        if isinstance(fact, facts.GuestCertificateObserved):
            if earlier := observations.get((fact.guest_id, fact.target)):
                outdated.append(earlier)
            observations[fact.guest_id, fact.target] = sequence
        adopted = (
            decode_journal_record(fact.payload)
            if isinstance(fact, facts.RecordMergedFromFormerPrimary)
            else None
        )
        inner = fact if adopted is None else adopted
        if not (member_id := getattr(inner, "member_id", "")):
            continue
        member = members.setdefault(member_id, _MemberCertificateHistory())
        if adopted is None:
            outdated += _add_record(member, sequence, at, inner)
        else:
            _keep_member_rows(member, sequence, inner)
    return sorted(outdated)


def _add_record(
    member: _MemberCertificateHistory, sequence: int, at: int, fact: AnyFact
) -> list[int]:
    """Add a record to a member's history; return the sequence numbers that it supersedes.

    Not used for records from a split-brain merge.
    """
    match fact:
        case facts.CertificateIssued() | facts.CertificateRenewed():
            member.record_issued_certificate(sequence, fact)
        case facts.CertificateDeploymentReported():
            return member.record_deployment_report(sequence, at, fact)
        case facts.SSHHostCertified():
            return member.record_ssh_certificate(sequence, fact)
        case facts.RenewalFailed():
            member.rows.append(_RemovalCandidate(sequence, 0))
        case _:
            _keep_member_rows(member, sequence, fact)
    return []


def _keep_member_rows(member: _MemberCertificateHistory, sequence: int, fact: AnyFact) -> None:
    """Exempt a member's pending entries from removal if `fact` affects its certificates."""
    match fact:
        case facts.CertificateIssued() | facts.CertificateRenewed():
            member.newest = None
            member.latest_not_after = max(member.latest_not_after, fact.not_after)
            # It may be deployed soon.
            member.latest_not_before = max(member.latest_not_before, fact.not_before)
        case facts.MemberRenamed():
            member.renamed = sequence
        case facts.MemberRevoked():
            member.is_revoked = True
        case _:
            return
    member.rows.clear()
