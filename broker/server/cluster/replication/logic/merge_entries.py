"""Convert journal records to a `MergeEntrySet`, the CRDT used in a split-brain merge.

Each write to a last-writer-wins register lists the earlier writes that it supersedes. For a record
in this journal, that is all earlier writes. For a record merged from a former primary, it is only
the writes on that primary's branch of the journal (`was_in_journal_when_written`).
"""

import hashlib
from collections.abc import Callable, Iterable
from typing import Any

import msgspec
from msgspec.structs import replace

from broker.server.cluster.replication.logic import merge
from broker.wire.codec import decode_journal_record
from broker.wire.journal import facts
from broker.wire.journal.logical_timestamps import (
    LogicalTimestamp,
    TimestampedFact,
    get_original_logical_timestamp,
)


def build_merge_entry_set(
    rows: Iterable[tuple[LogicalTimestamp, facts.AnyFact]], orphans: Iterable[TimestampedFact] = ()
) -> merge.MergeEntrySet:
    """Build a `MergeEntrySet` from journal entries in order, then from unreplicated entries.

    Raises:
        MalformedMessageError: A merged entry cannot be decoded.
        UnknownKindError: A merged entry is from a newer release.
    """
    builder = _MergeEntrySetBuilder()
    for logical_time, fact in rows:
        builder.add_journal_entry(logical_time, fact)
    for logical_time, fact in orphans:
        builder.add_unreplicated_entry(logical_time, fact)
    return builder.build()


class _MergeEntrySetBuilder:
    def __init__(self) -> None:
        self._entries: set[merge.Entry] = set()
        self._writes: dict[str, list[LogicalTimestamp]] = {}
        self._terms: list[LogicalTimestamp] = []

    def build(self) -> merge.MergeEntrySet:
        return merge.MergeEntrySet(frozenset(self._entries))

    def add_journal_entry(self, logical_time: LogicalTimestamp, fact: facts.AnyFact) -> None:
        if isinstance(fact, facts.RecordMergedFromFormerPrimary):
            self.add_unreplicated_entry(
                get_original_logical_timestamp(fact.origin), decode_journal_record(fact.payload)
            )
            return
        self._add_entries_for_record(logical_time, fact, lambda _older: True)

    def add_unreplicated_entry(self, logical_time: LogicalTimestamp, fact: facts.AnyFact) -> None:
        if isinstance(fact, facts.MemberJoined) and fact.role == "primary":
            # An adopted join never creates a primary; only a promotion does.
            fact = replace(fact, role="standby")
        self._add_entries_for_record(
            logical_time,
            fact,
            lambda older: merge.was_in_journal_when_written(logical_time, older, self._terms),
        )

    def _add_entries_for_record(
        self,
        logical_time: LogicalTimestamp,
        fact: facts.AnyFact,
        had_seen: Callable[[LogicalTimestamp], bool],
    ) -> None:
        for entry in convert_record(logical_time, fact):
            if isinstance(entry, merge.PromotionEntry):
                self._terms.append(logical_time)
            self._entries.add(
                self._link_to_superseded_writes(entry, had_seen)
                if isinstance(entry, merge.LastWriterWinsWrite)
                else entry
            )

    def _link_to_superseded_writes(
        self, write: merge.LastWriterWinsWrite, had_seen: Callable[[LogicalTimestamp], bool]
    ) -> merge.LastWriterWinsWrite:
        """Return `write` with `supersedes` set to the earlier writes that its author had seen."""
        earlier_writes = self._writes.setdefault(write.register, [])
        supersedes = frozenset(
            older for older in earlier_writes if older < write.logical_time and had_seen(older)
        )
        earlier_writes.append(write.logical_time)
        return merge.LastWriterWinsWrite(
            write.logical_time, write.register, write.value, supersedes
        )


def convert_record(logical_time: LogicalTimestamp, fact: facts.AnyFact) -> tuple[merge.Entry, ...]:
    """Convert one journal record to `MergeEntrySet` entries. Most records produce none."""
    converter = _CONVERTERS.get(type(fact))
    return () if converter is None else converter(logical_time, fact)


def _convert_mesh_created_record(
    logical_time: LogicalTimestamp, fact: facts.MeshCreated
) -> tuple[merge.Entry, ...]:
    return (
        merge.LastWriterWinsWrite(
            logical_time, merge.ENROLLMENT, "open" if fact.enrollment_open else "closed"
        ),
    )


def _convert_enrollment_change_record(
    logical_time: LogicalTimestamp, fact: facts.EnrollmentOpened | facts.EnrollmentClosed
) -> tuple[merge.Entry]:
    value = "open" if isinstance(fact, facts.EnrollmentOpened) else "closed"
    return (merge.LastWriterWinsWrite(logical_time, merge.ENROLLMENT, value),)


def _convert_policy_changed_record(
    logical_time: LogicalTimestamp, fact: facts.PolicyChanged
) -> tuple[merge.Entry, ...]:
    return (
        merge.LastWriterWinsWrite(
            logical_time,
            merge.POLICY,
            f"policy {_short_sha256_hex(msgspec.json.encode(fact.policy))}",
        ),
    )


def _convert_totp_rotated_record(
    logical_time: LogicalTimestamp, fact: facts.TOTPRotated
) -> tuple[merge.Entry, ...]:
    return (
        merge.LastWriterWinsWrite(
            logical_time,
            merge.TOTP_SECRET,
            f"secret {_short_sha256_hex(fact.nonce + fact.ciphertext)}",
        ),
    )


def _convert_settings_shared_record(
    logical_time: LogicalTimestamp, fact: facts.SettingsShared
) -> tuple[merge.Entry, ...]:
    digest = _short_sha256_hex(msgspec.json.encode(fact.values, order="sorted") + fact.ciphertext)
    return (
        merge.LastWriterWinsWrite(logical_time, f"settings {fact.feature}", f"settings {digest}"),
    )


def _convert_backup_copies_record(
    logical_time: LogicalTimestamp, fact: facts.BackupCopiesSet
) -> tuple[merge.Entry, ...]:
    return (merge.LastWriterWinsWrite(logical_time, "settings copies", fact.choice),)


def _convert_reporters_record(
    logical_time: LogicalTimestamp, fact: facts.ReportersSet
) -> tuple[merge.Entry, ...]:
    return (merge.LastWriterWinsWrite(logical_time, "settings reporters", fact.mode),)


def _convert_login_record(
    logical_time: LogicalTimestamp, fact: facts.LoginConfigured | facts.LoginDisabled
) -> tuple[merge.Entry, ...]:
    value = "disabled"
    if isinstance(fact, facts.LoginConfigured):
        value = f"rules {_short_sha256_hex(msgspec.json.encode(fact.config))}"
    return (merge.LastWriterWinsWrite(logical_time, merge.LOGIN, value),)


def _short_sha256_hex(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:12]


def _convert_member_joined_record(
    logical_time: LogicalTimestamp, fact: facts.MemberJoined
) -> tuple[merge.Entry, ...]:
    first_role = merge.LastWriterWinsWrite(
        logical_time, merge.make_member_role_register_key(fact.member_id), fact.role
    )
    return (
        merge.JoinEntry(
            logical_time, fact.member_id, fact.host, fact.method == facts.RESTORE_METHOD
        ),
        first_role,
    )


def _convert_member_renamed_record(
    logical_time: LogicalTimestamp, fact: facts.MemberRenamed
) -> tuple[merge.Entry, ...]:
    return (
        merge.LastWriterWinsWrite(
            logical_time, merge.make_member_name_register_key(fact.member_id), fact.host
        ),
    )


def _convert_certificate_record(
    logical_time: LogicalTimestamp, fact: facts.CertificateIssued | facts.CertificateRenewed
) -> tuple[merge.Entry, ...]:
    return (
        merge.CertificateEntry(
            logical_time, fact.member_id, fact.serial, fact.not_before, fact.key_hash
        ),
    )


def _convert_member_revoked_record(
    logical_time: LogicalTimestamp, fact: facts.MemberRevoked
) -> tuple[merge.Entry, ...]:
    return (merge.RevocationEntry(logical_time, fact.member_id),)


def _convert_invite_used_record(
    logical_time: LogicalTimestamp, fact: facts.InviteUsed
) -> tuple[merge.Entry, ...]:
    return (merge.Redemption(logical_time, fact.invite_id, fact.member_id),)


def _convert_invite_revoked_record(
    logical_time: LogicalTimestamp, fact: facts.InviteRevoked
) -> tuple[merge.Entry, ...]:
    return (merge.InviteRevocation(logical_time, fact.invite_id),)


def _convert_totp_step_used_record(
    logical_time: LogicalTimestamp, fact: facts.TOTPStepUsed
) -> tuple[merge.Entry, ...]:
    return (merge.TOTPUse(logical_time, fact.step, fact.key_hash),)


def _convert_standby_nominated_record(
    logical_time: LogicalTimestamp, fact: facts.StandbyNominated
) -> tuple[merge.Entry, ...]:
    return (
        merge.LastWriterWinsWrite(
            logical_time, merge.make_member_role_register_key(fact.member_id), "nominated"
        ),
    )


def _convert_standby_ready_record(
    logical_time: LogicalTimestamp, fact: facts.StandbyReady
) -> tuple[merge.Entry, ...]:
    return (
        merge.LastWriterWinsWrite(
            logical_time, merge.make_member_role_register_key(fact.member_id), "standby"
        ),
    )


def _convert_standby_removed_record(
    logical_time: LogicalTimestamp, fact: facts.StandbyRemoved
) -> tuple[merge.Entry, ...]:
    return (
        merge.LastWriterWinsWrite(
            logical_time, merge.make_member_role_register_key(fact.member_id), "member"
        ),
    )


def _convert_promotion_record(
    logical_time: LogicalTimestamp, fact: facts.FailoverPromoted
) -> tuple[merge.Entry, ...]:
    role = merge.LastWriterWinsWrite(
        logical_time, merge.make_member_role_register_key(fact.member_id), "primary"
    )
    return (merge.PromotionEntry(logical_time, fact.member_id), role)


def _convert_merge_conflict_record(
    logical_time: LogicalTimestamp, fact: facts.MergeConflict
) -> tuple[merge.Entry, ...]:
    return (merge.ConflictReviewOpened(logical_time, fact.review_id),)


_CONVERTERS: dict[type, Callable[[LogicalTimestamp, Any], tuple[merge.Entry, ...]]] = {
    facts.MeshCreated: _convert_mesh_created_record,
    facts.EnrollmentOpened: _convert_enrollment_change_record,
    facts.EnrollmentClosed: _convert_enrollment_change_record,
    facts.PolicyChanged: _convert_policy_changed_record,
    facts.TOTPRotated: _convert_totp_rotated_record,
    facts.BackupCopiesSet: _convert_backup_copies_record,
    facts.ReportersSet: _convert_reporters_record,
    facts.SettingsShared: _convert_settings_shared_record,
    facts.LoginConfigured: _convert_login_record,
    facts.LoginDisabled: _convert_login_record,
    facts.MemberJoined: _convert_member_joined_record,
    facts.MemberRenamed: _convert_member_renamed_record,
    facts.CertificateIssued: _convert_certificate_record,
    facts.CertificateRenewed: _convert_certificate_record,
    facts.MemberRevoked: _convert_member_revoked_record,
    facts.InviteUsed: _convert_invite_used_record,
    facts.InviteRevoked: _convert_invite_revoked_record,
    facts.TOTPStepUsed: _convert_totp_step_used_record,
    facts.StandbyNominated: _convert_standby_nominated_record,
    facts.StandbyReady: _convert_standby_ready_record,
    facts.StandbyRemoved: _convert_standby_removed_record,
    facts.FailoverPromoted: _convert_promotion_record,
    facts.MergeConflict: _convert_merge_conflict_record,
}
