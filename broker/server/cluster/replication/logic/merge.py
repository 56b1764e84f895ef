"""The roster as a grow-only set of facts (a CRDT), with views that apply the merge rules.

A `MergeEntrySet` is a set of timestamped entries, and merging is set union, which is commutative,
associative and idempotent. Each merge rule is a view of the set, so nodes with the same facts see
the same roster regardless of arrival order or duplicates. Entries are never removed, so a
revocation is permanent.

Every entry sorts by its `logical_time`. An exclusive resource belongs to its earliest owner by the
writers' wall clocks (`LogicalTimestamp.age`). A register takes the value with the highest logical
timestamp, which does not depend on clocks.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import msgspec

from broker.wire.journal.logical_timestamps import LogicalTimestamp

ENROLLMENT = "enrollment"
"""Register for the enrollment window, with the values `open` and `closed`."""


POLICY = "policy"
"""Register for the mesh policy. Values are digests, so equal policies do not conflict."""


TOTP_SECRET = "totp-secret"
"""Register for the TOTP secret. Values are digests of the encrypted secret."""


LOGIN = "login"
"""Register for the sign-in rules. Values are `disabled`, or a digest of the rules."""


def make_member_role_register_key(member_id: str) -> str:
    """Return the key of the last-writer-wins register that holds a member's role.

    Its values are `member`, `nominated`, `standby` and `primary`.
    """
    return f"role {member_id}"


def make_member_name_register_key(member_id: str) -> str:
    """Return the key of the last-writer-wins register that holds a renamed member's name."""
    return f"name {member_id}"


class JoinEntry(msgspec.Struct, frozen=True, order=True):
    """A member's enrollment. `restored` marks a primary that was restored from a backup."""

    logical_time: LogicalTimestamp
    member_id: str
    host: str
    restored: bool = False


class CertificateEntry(msgspec.Struct, frozen=True, order=True):
    """An issued certificate."""

    logical_time: LogicalTimestamp
    member_id: str
    serial: str
    not_before: int
    key_hash: str = ""


class RevocationEntry(msgspec.Struct, frozen=True, order=True):
    """A member's revocation."""

    logical_time: LogicalTimestamp
    member_id: str


class Redemption(msgspec.Struct, frozen=True, order=True):
    """A use of an invite."""

    logical_time: LogicalTimestamp
    invite_id: str
    member_id: str


class InviteRevocation(msgspec.Struct, frozen=True, order=True):
    """The revocation of an invite, by a primary that had not seen the invite used."""

    logical_time: LogicalTimestamp
    invite_id: str


class TOTPUse(msgspec.Struct, frozen=True, order=True):
    """A use of a TOTP code (time step) to enroll a public key.

    `key_hash` is empty if the key is unknown.
    """

    logical_time: LogicalTimestamp
    step: int
    key_hash: str


class LastWriterWinsWrite(msgspec.Struct, frozen=True, order=True):
    """A write to a last-writer-wins register, such as a member's role or the policy.

    `supersedes` holds the earlier writes that its writer had seen.
    """

    logical_time: LogicalTimestamp
    register: str
    value: str
    supersedes: frozenset[LogicalTimestamp] = frozenset()


class PromotionEntry(msgspec.Struct, frozen=True, order=True):
    """A member's promotion to primary, which is the first journal entry of its term."""

    logical_time: LogicalTimestamp
    member_id: str


class ConflictReviewOpened(msgspec.Struct, frozen=True, order=True):
    """A record that a split-brain conflict was submitted for operator review."""

    logical_time: LogicalTimestamp
    review_id: str


Entry = (
    JoinEntry
    | CertificateEntry
    | RevocationEntry
    | Redemption
    | InviteRevocation
    | TOTPUse
    | LastWriterWinsWrite
    | PromotionEntry
    | ConflictReviewOpened
)


@dataclass(frozen=True)
class MergeEntrySet:
    """An immutable set of roster changes, used to merge journals after a split brain.

    The roster views derived from the set are cached.
    """

    entries: frozenset[Entry] = frozenset()

    @cached_property
    def joins_by_member(self) -> Mapping[str, JoinEntry]:
        """Every enrollment by member id, revoked or not."""
        return _get_earliest_entry_per_member(self._entries_of_kind(JoinEntry))

    @cached_property
    def revoked(self) -> Mapping[str, LogicalTimestamp]:
        """The earliest revocation timestamp by member ID, including members not seen joining."""
        first = _get_earliest_entry_per_member(self._entries_of_kind(RevocationEntry))
        return {member_id: entry.logical_time for member_id, entry in first.items()}

    @cached_property
    def active_member_ids(self) -> frozenset[str]:
        """Members that joined and are not revoked."""
        return frozenset(self.joins_by_member) - frozenset(self.revoked)

    @cached_property
    def certificates(self) -> Mapping[str, Mapping[str, CertificateEntry]]:
        """Every certificate by member id and serial."""
        by_member: dict[str, dict[str, CertificateEntry]] = {}
        for entry in sorted(self._entries_of_kind(CertificateEntry), reverse=True):
            by_member.setdefault(entry.member_id, {})[entry.serial] = entry
        return by_member

    @cached_property
    def hosts(self) -> Mapping[str, tuple[str, ...]]:
        """Map each host name to the IDs of the active members that claim it, oldest first.

        The first member owns the name. Age counts from enrollment, even for a renamed member. The
        primary most recently restored from a backup precedes all others, because it had the name
        originally and is the leader.
        """
        by_host: dict[str, list[JoinEntry]] = {}
        for join in sorted(self.joins_by_member.values()):
            if join.member_id in self.active_member_ids:
                by_host.setdefault(self.host(join.member_id), []).append(join)
        return {host: self._sort_member_ids_by_join_time(joins) for host, joins in by_host.items()}

    @cached_property
    def repeated_joins(self) -> Mapping[str, str]:
        """Map each enrollment that was repeated with the same name and key to its last repetition.

        A host repeats its request until it gets a reply, so it uses the newer primary's identity.
        """
        last: dict[tuple[str, str], str] = {}
        repeated = {}
        for join in sorted(self.joins_by_member.values(), reverse=True):
            first = min(self.certificates.get(join.member_id, {}).values(), default=None)
            if first is not None and first.key_hash:
                kept = last.setdefault((join.host, first.key_hash), join.member_id)
                if kept != join.member_id:
                    repeated[join.member_id] = kept
        return repeated

    def _sort_member_ids_by_join_time(self, joins: Sequence[JoinEntry]) -> tuple[str, ...]:
        """Return the member IDs of `joins`, ordered by enrollment time.

        `joins` must be in logical timestamp order. A member never counts as older than one that the
        enrolling primary already knew. A wrong clock can thus only decide between members that
        joined during the same partition.
        """
        aged: list[tuple[int, JoinEntry]] = []
        for join in joins:
            known = (
                at
                for at, older in aged
                if self.did_writer_know_earlier_entry(join.logical_time, older.logical_time)
            )
            aged.append((max((join.logical_time.at, *known)), join))
        order = sorted((join for join in joins if join.restored), reverse=True)
        order += (join for _, join in sorted(aged) if not join.restored)
        return tuple(join.member_id for join in order)

    def did_writer_know_earlier_entry(
        self, younger: LogicalTimestamp, older: LogicalTimestamp
    ) -> bool:
        """Return whether the primary that wrote entry `younger` already had entry `older`.

        This is inferred from the journal positions at which primaries were promoted.
        """
        return was_in_journal_when_written(
            younger, older, [entry.logical_time for entry in self.promotions]
        )

    def host(self, member_id: str) -> str:
        """Return a member's current name, or an empty string if it is unknown."""
        join = self.joins_by_member.get(member_id)
        return self.get_last_written_value(make_member_name_register_key(member_id)) or (
            "" if join is None else join.host
        )

    @cached_property
    def invites(self) -> Mapping[str, tuple[Redemption, ...]]:
        """Map each invite to its uses, oldest first.

        The first use wins, even if its member was revoked.
        """
        by_invite: dict[str, list[Redemption]] = {}
        for entry in sorted(self._entries_of_kind(Redemption), key=_age):
            by_invite.setdefault(entry.invite_id, []).append(entry)
        return {invite_id: tuple(uses) for invite_id, uses in by_invite.items()}

    @cached_property
    def revoked_invites(self) -> Mapping[str, InviteRevocation]:
        """The earliest revocation of each revoked invite."""
        withdrawals = sorted(self._entries_of_kind(InviteRevocation), key=_age, reverse=True)
        return {entry.invite_id: entry for entry in withdrawals}

    @cached_property
    def totp_uses_by_step(self) -> Mapping[int, tuple[TOTPUse, ...]]:
        """Uses by TOTP time step, oldest first. The first wins, even if its member was revoked."""
        by_step: dict[int, list[TOTPUse]] = {}
        for entry in sorted(self._entries_of_kind(TOTPUse), key=_age):
            by_step.setdefault(entry.step, []).append(entry)
        return {step: tuple(uses) for step, uses in by_step.items()}

    def find_member_enrolled_with_totp(self, use: TOTPUse) -> str:
        """Return the ID of the member that enrolled with this TOTP code, or "" if none did.

        Among the members that had a certificate for the same key, it is the first to join after the
        code was used.
        """
        joined = (
            self.joins_by_member[member_id]
            for member_id in self._member_ids_by_key_hash.get(use.key_hash, ())
            if member_id in self.joins_by_member
            and self.joins_by_member[member_id].logical_time > use.logical_time
        )
        first = min(joined, default=None)
        return "" if first is None else first.member_id

    @cached_property
    def writes_by_register(self) -> Mapping[str, Mapping[LogicalTimestamp, LastWriterWinsWrite]]:
        """All writes by register and timestamp. The newest write is the register's value."""
        by_register: dict[str, dict[LogicalTimestamp, LastWriterWinsWrite]] = {}
        for entry in sorted(
            self._entries_of_kind(LastWriterWinsWrite),
            key=lambda entry: (entry.logical_time, entry.value),
        ):
            writes = by_register.setdefault(entry.register, {})
            known = writes.get(entry.logical_time, entry)
            supersedes = known.supersedes | entry.supersedes
            writes[entry.logical_time] = LastWriterWinsWrite(
                entry.logical_time, entry.register, entry.value, supersedes
            )
        return by_register

    def get_last_written_value(self, register: str) -> str:
        """Return the register's value, or an empty string if it was never written."""
        writes = self.writes_by_register.get(register)
        return writes[max(writes)].value if writes else ""

    def heads(self, register: str) -> frozenset[LogicalTimestamp]:
        """Return the writes to a last-writer-wins register that no later write supersedes.

        More than one means that two primaries wrote concurrently.
        """
        writes = self.writes_by_register.get(register, {})
        return frozenset(writes).difference(*(write.supersedes for write in writes.values()))

    @property
    def enrollment_open(self) -> bool:
        """Whether TOTP enrollment is open. The last writer wins."""
        return self.get_last_written_value(ENROLLMENT) == "open"

    @cached_property
    def promotions(self) -> tuple[PromotionEntry, ...]:
        """Every promotion, oldest first."""
        return tuple(sorted(self._entries_of_kind(PromotionEntry)))

    @cached_property
    def primary(self) -> str:
        """The primary's member ID: the last promoted, or else the first to join as primary."""
        if self.promotions:
            return self.promotions[-1].member_id
        firsts = [
            join
            for join in self.joins_by_member.values()
            if (
                write := self.writes_by_register.get(
                    make_member_role_register_key(join.member_id), {}
                ).get(join.logical_time)
            )
            and write.value == "primary"
        ]
        return min(firsts).member_id if firsts else ""

    @cached_property
    def conflict_review_ids(self) -> frozenset[str]:
        """The IDs of the split-brain conflicts that were submitted for operator review."""
        return frozenset(entry.review_id for entry in self._entries_of_kind(ConflictReviewOpened))

    @cached_property
    def _member_ids_by_key_hash(self) -> Mapping[str, frozenset[str]]:
        by_key: dict[str, set[str]] = {}
        for entry in self._entries_of_kind(CertificateEntry):
            if entry.key_hash:
                by_key.setdefault(entry.key_hash, set()).add(entry.member_id)
        return {key_hash: frozenset(members) for key_hash, members in by_key.items()}

    @cached_property
    def _entries_by_kind(self) -> Mapping[type, list[Entry]]:
        by_kind: dict[type, list[Entry]] = {}
        for entry in self.entries:
            by_kind.setdefault(type(entry), []).append(entry)
        return by_kind

    def _entries_of_kind[E: Entry](self, kind: type[E]) -> list[E]:
        entries: list[E] = self._entries_by_kind.get(kind, [])  # type: ignore[assignment]  # keyed by type
        return entries


def was_in_journal_when_written(
    younger: LogicalTimestamp, older: LogicalTimestamp, terms: Iterable[LogicalTimestamp]
) -> bool:
    """Return whether row `older` was in the journal when `younger` was written.

    `terms` holds the first row of each term. As in Raft, a row existed at the start of a term if
    its sequence number is lower than that of the term's first row.
    """
    branch = (older.term, older.node, older.incarnation)
    if branch == (younger.term, younger.node, younger.incarnation):
        return older.sequence < younger.sequence
    between = (start for start in terms if older.term < start.term <= younger.term)
    return older.term < younger.term and all(older.sequence < s.sequence for s in between)


def _get_earliest_entry_per_member[M: (JoinEntry, RevocationEntry)](
    entries: Iterable[M],
) -> dict[str, M]:
    return {entry.member_id: entry for entry in sorted(entries, reverse=True)}


def _age(entry: Entry) -> str:
    return entry.logical_time.wall_clock_sort_key
