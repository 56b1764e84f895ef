"""Queries for merging after a split brain: the records that could conflict.

Journal records are returned with their original logical timestamp, so the merge rules treat local
and merged entries alike. These queries are not used by ordinary requests.
"""

from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from broker.server.ledger import columns
from broker.server.ledger.backend import Parameters
from broker.server.ledger.journal.queries import JournalQueries
from broker.server.ledger.sql_common import decode_and_unwrap_record, decode_record_with_timestamp
from broker.wire.journal import facts
from broker.wire.journal.facts import AnyFact, RecordOrigin
from broker.wire.journal.logical_timestamps import LogicalTimestamp, TimestampedFact
from broker.wire.journal.records.failover import GAP_ACTOR
from broker.wire.people.login import LoginConfig

_ROW = "SELECT term, sequence, node, incarnation, at, payload FROM journal WHERE sequence = ?"
_ADOPTED = "SELECT 1 FROM adopted WHERE origin_hash = ?"
_ACTIVE_OF_HOST = "SELECT member_id FROM members WHERE host = ? AND state = 'active'"
_JOINED = "SELECT sequence FROM members WHERE member_id = ?"
# There is no index by member, so scan forward from the join, which the certificate follows.
_FIRST_CERTIFICATE = """SELECT sequence FROM certificates
    WHERE sequence > (SELECT sequence FROM members WHERE member_id = ?1) AND member_id = ?1
    ORDER BY sequence LIMIT 1"""
_LOGIN = "SELECT config, at, stamp FROM login_config WHERE id = 1"
_RENAMED = "SELECT name_sequence FROM members WHERE member_id = ? AND name_sequence > 0"
_REVOKED = "SELECT sequence FROM revocations WHERE member_id = ?"
_INVITE_USE = "SELECT used_sequence, member_id FROM invites WHERE invite_id = ? AND state <> 'open'"
_STEP_USES = """SELECT sequence, stamp, key_hash FROM totp_steps WHERE step = ?1 UNION ALL
    SELECT sequence, stamp, key_hash FROM totp_losers WHERE step = ?1"""
_STEPS_LOST = "SELECT step FROM totp_losers WHERE key_hash = ?"
# There is no index by key, so scan forward from the TOTP step's row. The certificate is two rows
# later for a direct join, and further on for a join that needed approval.
_STEP_CERTIFICATE = """SELECT c.sequence, c.member_id FROM certificates c
    JOIN members m ON m.member_id = c.member_id
    WHERE c.sequence > ? AND c.key_hash = ? AND m.stamp > ? ORDER BY m.stamp, c.sequence LIMIT 1"""
_WINDOW = "SELECT enrollment_sequence FROM mesh WHERE id = 1"
_POLICY = "SELECT policy_sequence FROM mesh WHERE id = 1 AND policy_sequence > 0"
_TOTP_SECRET = "SELECT totp_sequence FROM mesh WHERE id = 1 AND totp_sequence > 0"
_BACKUP_COPIES = "SELECT sequence FROM backup_copies WHERE id = 1"
_FEATURE = "SELECT sequence FROM shared_settings WHERE feature = ?"
_ROLE = "SELECT role_sequence FROM members WHERE member_id = ?"
_PROMOTIONS = "SELECT sequence FROM promotions ORDER BY stamp"
_JOINS_BY_METHOD = "SELECT sequence FROM members WHERE method = ?"
_HISTORY = """SELECT sequence FROM holder_changes WHERE holder_id = ?1
    UNION ALL SELECT sequence FROM guests WHERE guest_id = ?1
    UNION ALL SELECT sequence FROM members WHERE member_id = ?1"""
_ISSUANCE = "SELECT sequence, account_id FROM guest_certificates WHERE serial = ?"
_TOKEN_CHANGES = """SELECT sequence FROM tokens UNION
    SELECT sequence FROM journal WHERE event IN ('token.revoked', 'merge.adopted') AND actor <> ?"""
_MISMATCHES = """SELECT payload FROM journal
    WHERE event = 'audit.broken' AND sequence > ? AND actor <> ? LIMIT 1000"""


_SETTING_QUERIES: dict[type, str] = {
    facts.EnrollmentOpened: _WINDOW,
    facts.EnrollmentClosed: _WINDOW,
    facts.PolicyChanged: _POLICY,
    facts.TOTPRotated: _TOTP_SECRET,
    facts.BackupCopiesSet: _BACKUP_COPIES,
}
"""Queries for the row that last wrote each last-writer-wins mesh setting."""


class HistoryRecord(NamedTuple):
    """A journal record. Its two logical times differ if a merge copied it to this journal."""

    logical_time: LogicalTimestamp
    local_logical_time: LogicalTimestamp
    fact: AnyFact


class MergeQueries(JournalQueries):
    """Queries that the primary uses to merge a former primary's unreplicated entries."""

    def contains_original_entry(self, origin: RecordOrigin) -> bool:
        """Return whether the journal has this entry, directly or from a split-brain merge."""
        return self.has_journal_entry_including_merged(origin.sequence, origin.hash)

    def has_journal_entry_including_merged(self, sequence: int, row_hash: str) -> bool:
        """Return whether the journal has the entry with this hex hash.

        Entries from a split-brain merge count too.
        """
        if self.get_row_hash_at_sequence(sequence) == row_hash:
            return True
        return self._fetch_one(_ADOPTED, (row_hash,)) is not None

    def get_last_merged_sequence(self) -> int:
        """Return the sequence number of the last row that a merge adopted, or 0."""
        return self._fetch_int("SELECT coalesce(max(sequence), 0) FROM adopted")

    def find_potential_conflicts(self, fact: AnyFact) -> list[TimestampedFact]:
        """Return the journal records that could conflict with `fact`, in no particular order."""
        return list(self._iter_possibly_conflicting_records(fact))

    def was_forwarded_request_applied(self, request_id: bytes) -> bool:
        """Return whether any primary has applied a forwarded request with this ID."""
        statement = "SELECT 1 FROM forwarded_requests WHERE request_id = ?"
        return self._fetch_one(statement, (request_id.hex(),)) is not None

    def list_mismatches_outside_gaps(self, after: int) -> list[facts.JournalHeadMismatchDetected]:
        """Return the reports of missing rows, after row `after`, that no gap record covers."""
        rows = self._fetch_all(_MISMATCHES, (after, GAP_ACTOR))
        records = (decode_and_unwrap_record(payload) for (payload,) in rows)
        return [one for one in records if isinstance(one, facts.JournalHeadMismatchDetected)]

    def list_promotion_timestamps(self) -> list[LogicalTimestamp]:
        return [logical_time for logical_time, _ in self.list_promotions()]

    def list_promotions(self) -> list[TimestampedFact]:
        """Return the records of all promotions, oldest first."""
        return list(self._iter_records_for_query(_PROMOTIONS))

    def find_restored_member_id(self, term: int) -> str | None:
        """Return the new ID that a restored primary took after its promotion in this term."""
        for logical_time, fact in self._iter_records_for_query(
            _JOINS_BY_METHOD, (facts.RESTORE_METHOD,)
        ):
            if logical_time.term == term and isinstance(fact, facts.MemberJoined):
                return fact.member_id
        return None

    def list_name_and_account_change_records(self, holder_id: str) -> list[HistoryRecord]:
        """Return the records that set a certificate holder's names or ended an ACME account.

        They are sorted by logical timestamp.
        """
        rows = self._fetch_all(_HISTORY, (holder_id,))
        return sorted(
            (self._read_history_record(row[0]) for row in rows), key=lambda r: r.logical_time
        )

    def iter_token_records(self, name: str, except_by: str) -> Iterator[HistoryRecord]:
        """Yield the creations and revocations of tokens with this name. It scans the journal."""
        for (sequence,) in self._fetch_all(_TOKEN_CHANGES, (except_by,)):
            record = self._read_history_record(sequence)
            fact = record.fact
            if isinstance(fact, facts.APITokenCreated | facts.TokenRevoked) and fact.name == name:
                yield record

    def get_guest_certificate_history(self, serial: str) -> tuple[HistoryRecord, str]:
        """Return the record of a certificate's issuance, and the ACME account that ordered it."""
        [(sequence, account_id)] = self._fetch_all(_ISSUANCE, (serial,))
        return self._read_history_record(sequence), account_id

    def _read_history_record(self, sequence: int) -> HistoryRecord:
        row = self._fetch_one_named(_ROW, (sequence,))
        assert row is not None, f"row {sequence} is projected but not in the journal"
        local_logical_time = columns.to_row(LogicalTimestamp, row)
        logical_time, fact = decode_record_with_timestamp(local_logical_time, row["payload"])
        return HistoryRecord(logical_time, local_logical_time, fact)

    def _read_record_at_sequence(self, sequence: int) -> TimestampedFact:
        record = self._read_history_record(sequence)
        return record.logical_time, record.fact

    def _iter_records_for_query(
        self, statement: str, parameters: Parameters = ()
    ) -> Iterator[TimestampedFact]:
        for row in self._fetch_all(statement, parameters):
            yield self._read_record_at_sequence(row[0])

    def _iter_records_about_member(self, member_id: str) -> Iterator[TimestampedFact]:
        yield from self._iter_records_for_query(_JOINED, (member_id,))
        yield from self._iter_records_for_query(_FIRST_CERTIFICATE, (member_id,))
        yield from self._iter_records_for_query(_RENAMED, (member_id,))
        yield from self._iter_records_for_query(_REVOKED, (member_id,))

    def _iter_possibly_conflicting_records(self, fact: AnyFact) -> Iterator[TimestampedFact]:
        match fact:
            case facts.MemberJoined():
                yield from self._iter_records_for_query(_REVOKED, (fact.member_id,))
                yield from self._iter_records_about_host_name(fact.host)
            case facts.MemberRenamed():
                yield from self._iter_records_about_member(fact.member_id)
                yield from self._iter_records_for_query(_PROMOTIONS)
                yield from self._iter_records_about_host_name(fact.host)
            case facts.InviteUsed():
                yield from self._iter_records_about_member(fact.member_id)
                yield from self._iter_records_about_invite(fact.invite_id)
            case facts.InviteRevoked():
                yield from self._iter_records_about_invite(fact.invite_id)
            case facts.TOTPStepUsed():
                yield from self._iter_records_about_totp_step(fact.step)
            case facts.CertificateIssued() | facts.CertificateRenewed():
                yield from self._iter_records_about_certificate(fact)
            case (
                facts.StandbyNominated()
                | facts.StandbyReady()
                | facts.StandbyRemoved()
                | facts.FailoverPromoted()
            ):
                yield from self._iter_records_about_member(fact.member_id)
                yield from self._iter_records_for_query(_ROLE, (fact.member_id,))
                yield from self._iter_records_for_query(_PROMOTIONS)
            case facts.SettingsShared():
                yield from self._iter_records_for_query(_FEATURE, (fact.feature,))
                yield from self._iter_records_for_query(_PROMOTIONS)
            case facts.LoginConfigured() | facts.LoginDisabled():
                yield from self._iter_login_records()
            case _:
                yield from self._iter_records_about_setting(fact)

    def _iter_login_records(self) -> Iterator[TimestampedFact]:
        """Yield the last change of the sign-in rules, from its table, and all promotions."""
        for text, at, sort_key in self._fetch_all(_LOGIN):
            term, sequence, node, incarnation = sort_key.split(" ")
            logical_time = LogicalTimestamp(int(term), int(sequence), node, incarnation, at)
            config = msgspec.json.decode(text, type=LoginConfig | None)
            yield (
                logical_time,
                facts.LoginDisabled() if config is None else facts.LoginConfigured(config),
            )
        yield from self._iter_records_for_query(_PROMOTIONS)

    def _iter_records_about_host_name(self, host: str) -> Iterator[TimestampedFact]:
        """Yield journal records about active members with this name, and all promotions.

        The promotions are needed to order the other records.
        """
        holders = self._fetch_all(_ACTIVE_OF_HOST, (host,))
        for (member_id,) in holders:
            yield from self._iter_records_about_member(member_id)
        if holders:
            yield from self._iter_records_for_query(_PROMOTIONS)

    def _iter_records_about_invite(self, invite_id: str) -> Iterator[TimestampedFact]:
        """Yield the records that used or revoked an invite, and those about the invited member."""
        for sequence, member_id in self._fetch_all(_INVITE_USE, (invite_id,)):
            yield self._read_record_at_sequence(sequence)
            yield from self._iter_records_about_member(member_id)

    def _iter_records_about_totp_step(self, step: int) -> Iterator[TimestampedFact]:
        for sequence, logical_time, key_hash in self._fetch_all(_STEP_USES, (step,)):
            yield self._read_record_at_sequence(sequence)
            for certificate, member_id in self._fetch_all(
                _STEP_CERTIFICATE, (sequence, key_hash, logical_time)
            ):
                yield self._read_record_at_sequence(certificate)
                yield from self._iter_records_about_member(member_id)

    def _iter_records_about_certificate(
        self, fact: facts.CertificateIssued | facts.CertificateRenewed
    ) -> Iterator[TimestampedFact]:
        lost_steps = self._fetch_all(_STEPS_LOST, (fact.key_hash,))
        if lost_steps:
            yield from self._iter_records_about_member(fact.member_id)
        for (step,) in lost_steps:
            yield from self._iter_records_about_totp_step(step)

    def _iter_records_about_setting(self, fact: AnyFact) -> Iterator[TimestampedFact]:
        """Yield the last write of the mesh setting that `fact` changes, and all promotions."""
        if (statement := _SETTING_QUERIES.get(type(fact))) is not None:
            yield from self._iter_records_for_query(statement)
            yield from self._iter_records_for_query(_PROMOTIONS)
