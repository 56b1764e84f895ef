"""A split-brain model: two nodes write as primary, then their journals are merged."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from hypothesis import strategies as st

from broker.common.units import UnixSeconds
from broker.server.cluster.replication.logic.conflict_resolution import (
    UnreplicatedEntry,
    plan_merge_of_unreplicated_entries,
)
from broker.server.cluster.replication.logic.merge import MergeEntrySet
from broker.server.cluster.replication.logic.merge_entries import build_merge_entry_set
from broker.server.ledger.journal.pages import convert_row_to_replicated_entry
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import JournalRow
from broker.wire.cluster.replication import UnreplicatedJournalEntry
from broker.wire.codec import decode_journal_record
from broker.wire.journal import facts
from broker.wire.journal.facts import AnyFact
from broker.wire.journal.logical_timestamps import LogicalTimestamp
from tests.support.ledger.fact_builders import (
    DAY_S,
    NOW,
    certificate_issued,
    certificate_renewed,
    make_failover_promoted_record,
    make_invite_created_record,
    make_member_renamed_record,
    make_member_revoked_record,
    member_joined,
    mesh_created,
)
from tests.support.ledger.replication_helpers import (
    UNLIMITED_BYTES,
    open_empty_ledger_pair,
    replicate_until_caught_up,
)

HOSTS = ("db", "mail", "web1")
INVITES = ("b1", "b2")
KEYS = ("e1", "e2", "e3", "e4", "e5", "e6")

Op = tuple[str, int, int]
_OPERATION_NAMES = (
    *("invite", "redeem", "redeem", "code", "code", "renew", "revoke", "open", "close"),
    *("nominate", "ready", "remove", "move", "withdraw", "review"),
    *("rename", "rename", "rejoin", "reinstate", "approve"),
)
ops: st.SearchStrategy[list[Op]] = st.lists(
    st.tuples(st.sampled_from(_OPERATION_NAMES), st.integers(0, 5), st.integers(0, 5)), max_size=8
)
"""Random operations that operators and joining hosts request from a primary."""


class PartitionModelNode:
    """A node on one side of a partition. Like a broker, it decides from its own ledger alone.

    Its clock runs `ahead_s` seconds ahead.
    """

    def __init__(self, ledger: Ledger, name: str) -> None:
        self.ledger = ledger
        self.name = name
        self.serials: set[str] = set()
        self.revoked: set[str] = set()
        self.ahead_s = 0
        self._count = 0
        self._pending_keys: list[str] = []

    def create_mesh(self) -> None:
        """Write the first journal entries of a mesh that contains both nodes."""
        first = (member_joined("atlas", "f1", "primary"), member_joined("boreas", "f2"))
        self.write(mesh_created(), *first, facts.StandbyReady("f2", "boreas"))

    def promote_to_primary(self, term: int, member_id: str) -> None:
        """Start `term` with this node as primary."""
        self.ledger.set_term(term)
        self.write(make_failover_promoted_record(member_id, self.name))

    def perform_operations(self, operations: Sequence[Op]) -> None:
        """Perform the operations that a broker with this ledger would accept, and skip the rest."""
        self.ledger.begin()
        for name, one, two in operations:
            self._append_records(tuple(getattr(self, f"_{name}")(one, two)))
        self.ledger.commit()

    def write(self, *rows: AnyFact) -> None:
        """Commit these journal records in one transaction."""
        self.ledger.begin()
        self._append_records(rows)
        self.ledger.commit()

    def _append_records(self, rows: Sequence[AnyFact]) -> None:
        for fact in rows:
            self.ledger.append(fact, actor=self.name, now=self._next_simulated_unix_time())
            if isinstance(fact, facts.MemberRevoked):
                self.revoked.add(fact.member_id)

    def merge_unreplicated_entries(self, page: Sequence[UnreplicatedEntry]) -> tuple[AnyFact, ...]:
        """Merge a page of a former primary's unreplicated entries; return the records written."""
        rows = plan_merge_of_unreplicated_entries(page, self.ledger)
        if rows:
            self.write(*rows)
        return rows

    def journal(self) -> MergeEntrySet:
        """Return the whole journal in the form that the split-brain merge rules take as input."""
        return build_merge_entry_set(self.rows())

    def rows(self) -> list[tuple[LogicalTimestamp, AnyFact]]:
        """Return every journal record with its logical timestamp.

        Records copied by a split-brain merge keep their wrapper record.
        """
        rows = self.ledger.list_audit_rows(0, 100_000)
        return [(_get_logical_timestamp(row), decode_journal_record(row.payload)) for row in rows]

    def orphans(self) -> list[UnreplicatedEntry]:
        """Return this node's unreplicated entries that still need a split-brain merge.

        They were archived when its journal diverged, and are not yet back in the journal.
        """
        archived = [_to_unreplicated_entry(row) for row in self.ledger.orphans(UNLIMITED_BYTES)]
        return [one for one in archived if not self.ledger.contains_original_entry(one.origin)]

    def _next_simulated_unix_time(self) -> UnixSeconds:
        return UnixSeconds(NOW + self._next_logical_time() + self.ahead_s)

    def _next_logical_time(self) -> int:
        self._count += 1
        return self.ledger.head.sequence * 2 + (self.name == "boreas")

    def _generate_unique_id(self) -> str:
        return f"{ord(self.name[0]):x}{self._next_logical_time():02x}{self._count:02x}"

    def _make_enrollment_records(self, host: str, key: str) -> Iterator[AnyFact]:
        member_id = self._generate_unique_id()
        yield member_joined(host, member_id)
        yield self._make_certificate_record(member_id, key)

    def _make_certificate_record(self, member_id: str, key: str) -> facts.CertificateIssued:
        serial = self._generate_unique_id()
        self.serials.add(serial)
        raw = certificate_issued(member_id, serial, NOW + self.ledger.head.sequence * DAY_S // 100)
        validity = (raw.not_before, raw.not_after, raw.renew_at)
        return facts.CertificateIssued(member_id, serial, key, *validity, raw.certificate)

    def _invite(self, one: int, two: int) -> Iterator[AnyFact]:
        """Yield the record that creates an invite. `one` selects the invite and `two` the host."""
        if self.ledger.invite(INVITES[one % 2]) is None:
            yield make_invite_created_record(INVITES[one % 2], HOSTS[two % 3])

    def _redeem(self, one: int, two: int) -> Iterator[AnyFact]:
        """Yield the records of a join by invite. `one` selects the invite and `two` the key."""
        invite = self.ledger.invite(INVITES[one % 2])
        if invite and invite.state == "open" and not self.ledger.member_by_host(invite.host):
            enrolled = list(self._make_enrollment_records(invite.host, KEYS[two]))
            first = enrolled[0]
            assert isinstance(first, facts.MemberJoined)
            yield facts.InviteUsed(invite.invite_id, first.member_id, KEYS[two])
            yield from enrolled

    def _code(self, one: int, two: int) -> Iterator[AnyFact]:
        """Yield the records of a TOTP join.

        `one` selects the time step and whether the join awaits approval, and `two` the host and
        key. A join that waits has a key of its own. Applied to a whole journal, as in this model,
        the merge rules would attribute its code to a join with that key on the other side.
        """
        host = HOSTS[two % 3]
        if self.ledger.is_totp_step_used(one % 2) or self.ledger.member_by_host(host):
            return
        if one < 4:
            yield facts.TOTPStepUsed(one % 2, KEYS[two])
            yield from self._make_enrollment_records(host, KEYS[two])
        else:
            self._pending_keys.append(self._generate_unique_id())
            yield facts.TOTPStepUsed(one % 2, self._pending_keys[-1])

    def _approve(self, _one: int, two: int) -> Iterator[AnyFact]:
        """Yield the records that admit this node's newest waiting join. `two` selects the host."""
        if self._pending_keys and not self.ledger.member_by_host(HOSTS[two % 3]):
            key = self._pending_keys.pop()
            if not self.ledger.joined_with_already_spent_totp_code(key):
                yield from self._make_enrollment_records(HOSTS[two % 3], key)

    def _renew(self, one: int, two: int) -> Iterator[AnyFact]:
        """Yield a certificate renewal record. `one` selects the member and `two` the key."""
        member = self.ledger.member_by_host(HOSTS[one % 3])
        if member is not None:
            first = self._make_certificate_record(member.member_id, KEYS[two])
            yield certificate_renewed(
                member.member_id, first.serial, member.current_serial, first.not_before
            )

    def _revoke(self, one: int, _two: int) -> Iterator[AnyFact]:
        """Yield the record that revokes the member selected by `one`."""
        member = self.ledger.member_by_host(HOSTS[one % 3])
        if member is not None:
            yield make_member_revoked_record(member.member_id, member.host)

    def _open(self, _one: int, _two: int) -> Iterator[AnyFact]:
        """Yield the record that opens enrollment."""
        yield facts.EnrollmentOpened()

    def _close(self, _one: int, _two: int) -> Iterator[AnyFact]:
        """Yield the record that closes enrollment."""
        yield facts.EnrollmentClosed()

    def _nominate(self, one: int, _two: int) -> Iterator[AnyFact]:
        """Yield the record that nominates the member selected by `one` as a standby."""
        member = self.ledger.member_by_host(HOSTS[one % 3])
        if member is not None and member.role == "member":
            yield facts.StandbyNominated(member.member_id, member.host)

    def _ready(self, _one: int, _two: int) -> Iterator[AnyFact]:
        """Yield the record that marks the first nominated standby as ready."""
        for member in self.ledger.list_nominated_standbys()[:1]:
            yield facts.StandbyReady(member.member_id, member.host)

    def _remove(self, one: int, _two: int) -> Iterator[AnyFact]:
        """Yield the record that removes the standby selected by `one`."""
        member = self.ledger.member_by_host((*HOSTS, "atlas", "boreas")[one % 5])
        if member is not None and member.host != self.name and member.role == "standby":
            yield facts.StandbyRemoved(member.member_id, member.host, "retired")

    def _move(self, one: int, two: int) -> Iterator[AnyFact]:
        """Yield an address change record. `one` selects the member and `two` the new address."""
        member = self.ledger.member_by_host(HOSTS[one % 3])
        if member is not None:
            endpoint = member_joined(f"{member.host}{two}", "a1").endpoint
            yield facts.MemberEndpointOrKeyChanged(member.member_id, endpoint)

    def _rename(self, one: int, two: int) -> Iterator[AnyFact]:
        """Yield a member rename record. `one` selects the member and `two` the new name."""
        member = self.ledger.member_by_host(HOSTS[one % 3])
        new = (*HOSTS, "media")[two % 4]
        if member is not None and self.ledger.member_by_host(new) is None:
            yield make_member_renamed_record(member.member_id, member.host, new)

    def _rejoin(self, one: int, two: int) -> Iterator[AnyFact]:
        """Yield the records of a host joining again. `one` selects the member and `two` the key."""
        member = self.ledger.member_by_host(HOSTS[one % 3])
        if member is not None and member.role == "member" and not member.nominated:
            yield facts.MemberRevoked(member.member_id, member.host, "again", "rejoined")
            yield from self._make_enrollment_records(member.host, KEYS[two])

    def _reinstate(self, one: int, _two: int) -> Iterator[AnyFact]:
        """Yield the record that lets the revoked host name selected by `one` join again."""
        bar = self.ledger.find_revocation_blocking_host_name(HOSTS[one % 3])
        if bar is not None and self.ledger.member_by_host(HOSTS[one % 3]) is None:
            yield facts.RevokedHostNameUnblocked(HOSTS[one % 3], bar.member_id)

    def _withdraw(self, one: int, _two: int) -> Iterator[AnyFact]:
        """Yield the record that revokes the open invite selected by `one`."""
        invite = self.ledger.invite(INVITES[one % 2])
        if invite and invite.state == "open":
            yield facts.InviteRevoked(invite.invite_id)

    def _review(self, _one: int, _two: int) -> Iterator[AnyFact]:
        """Yield the record that marks one split-brain conflict as reviewed."""
        for review in self.ledger.reviews(1):
            yield facts.MergeConflictReviewed(review.review_id)


@contextmanager
def primary_and_standby_models() -> Iterator[tuple[PartitionModelNode, PartitionModelNode]]:
    """Yield a primary and its standby, with identical journals."""
    with open_empty_ledger_pair() as (one, other):
        for ledger in (one, other):
            # These tests run hundreds of forks and do not depend on durability.
            ledger._connection.execute("PRAGMA synchronous = OFF")
        founder, standby = PartitionModelNode(one, "atlas"), PartitionModelNode(other, "boreas")
        founder.create_mesh()
        replicate_until_caught_up(founder.ledger, standby.ledger)
        yield founder, standby


def _get_logical_timestamp(row: JournalRow) -> LogicalTimestamp:
    return LogicalTimestamp(row.term, row.sequence, row.node, row.incarnation, row.at)


def _to_unreplicated_entry(row: JournalRow) -> UnreplicatedEntry:
    return UnreplicatedEntry.from_submitted_entry(
        UnreplicatedJournalEntry(row.sequence, row.hash.hex(), convert_row_to_replicated_entry(row))
    )
