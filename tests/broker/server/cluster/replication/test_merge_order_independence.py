"""Merging the same rows gives the same roster on either side, in any order and page size.

Each side of a partition enrolls and revokes hosts using only its own journal and its own clock.
Which side stays primary is arbitrary and must not affect the result.
"""

from collections.abc import Sequence

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from broker.common.units import UnixSeconds
from broker.server.cluster.replication.logic.conflict_resolution import (
    UnreplicatedEntry,
    plan_merge_of_unreplicated_entries,
    resolve_conflicts,
    select_renames_for_unreplicated_page,
)
from broker.server.cluster.replication.logic.merge import MergeEntrySet
from broker.server.cluster.replication.logic.merge_entries import build_merge_entry_set
from broker.wire.codec import decode_journal_record
from broker.wire.journal import facts
from broker.wire.journal.facts import (
    AnyFact,
    MemberRevoked,
    MergeConflict,
    RecordMergedFromFormerPrimary,
    RecordOrigin,
)
from broker.wire.journal.logical_timestamps import (
    LogicalTimestamp,
    TimestampedFact,
    get_original_logical_timestamp,
)
from broker.wire.node import NodeEndpoint
from tests.support.ledger import merge_model

pytestmark = pytest.mark.long

HYPOTHESIS_SETTINGS = settings(max_examples=300, deadline=None)
NOW = 1_700_000_000
HOSTS = ("db", "mail", "web1")
Row = tuple[LogicalTimestamp, AnyFact]
Op = tuple[str, int, int]
"""The operation, the index of its host or invite, and the delay in seconds."""


def make_operation_list_strategy(*words: str) -> st.SearchStrategy[list[Op]]:
    """Return a strategy for the operations that run on one side of the partition."""
    asked = st.tuples(st.sampled_from(words), st.integers(0, 2), st.integers(0, 40))
    return st.lists(asked, max_size=10)


hostname_ops, all_ops = (
    make_operation_list_strategy("join", "revoke", "rename"),
    make_operation_list_strategy("join", "revoke", "rename", "invite"),
)
clocks = st.integers(-60, 60)


class PartitionSide:
    """A primary on one side of a partition, with its journal."""

    def __init__(self, node: str, rows: Sequence[Row], ahead_s: int) -> None:
        self.node, self.rows, self.term = node, list(rows), rows[-1][0].term if rows else 1
        self._now = NOW + ahead_s + 100 * len(rows)

    def promote_to_primary(self, term: int) -> PartitionSide:
        """Promote this side's node to primary in a new term."""
        self.term = term
        self.write(facts.FailoverPromoted("f1", self.node, "silence", "beats"))
        return self

    def write(self, *written: AnyFact) -> None:
        """Append records to this side's journal."""
        for fact in written:
            at = UnixSeconds(self._now)
            stamp = LogicalTimestamp(
                self.term, len(self.rows) + 1, self.node, f"{ord(self.node[0]):x}", at
            )
            self.rows.append((stamp, fact))

    def apply_roster_operations(self, asked: Sequence[Op]) -> None:
        """Apply the operations that a broker with this journal would accept."""
        for operation, which, later_s in asked:
            self._now += later_s
            value, host = build_merge_entry_set(self.rows), HOSTS[which]
            owner = value.hosts.get(host, ("",))[0]
            member_id = f"{ord(self.node[0]):x}{len(self.rows):02x}"
            if operation == "revoke" and owner:
                self.write(MemberRevoked(owner, host, "lost"))
            elif operation == "rename" and not owner and value.active_member_ids:
                someone = min(value.active_member_ids)
                self.write(
                    facts.MemberRenamed(
                        someone, value.host(someone), host, (), _make_endpoint(host)
                    )
                )
            elif operation == "invite" and f"b{which}" not in value.invites:
                self.write(facts.InviteUsed(f"b{which}", member_id, ""))
                free = next((name for name in HOSTS if name not in value.hosts), member_id)
                self.write(_make_member_joined_record(member_id, free))
            elif operation == "join" and not owner:
                self.write(_make_member_joined_record(member_id, host))

    def orphans(self, common: int) -> list[UnreplicatedEntry]:
        """Return the journal entries after the common prefix, revocations first."""
        entries = [_make_unreplicated_entry(*row) for row in self.rows[common:]]
        return sorted(entries, key=lambda one: not isinstance(one.fact, MemberRevoked))

    # `cluster.replication.logic.conflict_resolution.JournalMergeQueries`

    def contains_original_entry(self, origin: RecordOrigin) -> bool:
        """Return whether the other primary's entry with this origin was already copied."""
        adopted = (fact for _, fact in self.rows if isinstance(fact, RecordMergedFromFormerPrimary))
        return any(fact.origin.hash == origin.hash for fact in adopted)

    def find_potential_conflicts(self, _fact: AnyFact) -> list[TimestampedFact]:
        """Return all journal records, a superset of those that could conflict with `_fact`."""
        return [
            (get_original_logical_timestamp(fact.origin), decode_journal_record(fact.payload))
            if isinstance(fact, RecordMergedFromFormerPrimary)
            else (stamp, fact)
            for stamp, fact in self.rows
        ]

    def has_review(self, review_id: str) -> bool:
        """Return whether this conflict has been recorded."""
        listed = (fact for _, fact in self.rows if isinstance(fact, MergeConflict))
        return any(fact.review_id == review_id for fact in listed)


def _make_endpoint(host: str) -> NodeEndpoint:
    return NodeEndpoint(host, ("127.0.0.1",), 7642, 7643, f"{host}.lab.internal")


def _make_member_joined_record(member_id: str, host: str) -> facts.MemberJoined:
    return facts.MemberJoined(member_id, host, (), "member", _make_endpoint(host), "invite")


def _make_unreplicated_entry(stamp: LogicalTimestamp, fact: AnyFact) -> UnreplicatedEntry:
    place = (stamp.term, stamp.sequence, stamp.node, stamp.incarnation)
    row_hash = f"{stamp.term:04x}{stamp.sequence:04x}{stamp.incarnation}"
    return merge_model.make_unreplicated(RecordOrigin(*place, stamp.at, "ann", row_hash), fact)


class PartitionedPrimaries:
    """Two primaries whose journals share a common prefix."""

    def __init__(self, before: Sequence[Op], ahead_s: int) -> None:
        first = PartitionSide("atlas", (), 0).promote_to_primary(1)
        first.apply_roster_operations(before)
        self.common = len(first.rows)
        self.atlas = PartitionSide("atlas", first.rows, 0)
        self.boreas = PartitionSide("boreas", first.rows, ahead_s).promote_to_primary(2)

    def merge_journals_after_partition(
        self, leads: str, size: int = 1_000, seed: Sequence[int] = ()
    ) -> MergeEntrySet:
        """Run a split-brain merge in which side `leads` stays primary, and return its records.

        It receives the other side's journal entries page by page.
        """
        home, other = (self.atlas, self.boreas) if leads == "atlas" else (self.boreas, self.atlas)
        side = PartitionSide(home.node, home.rows, 0).promote_to_primary(3)
        orphans = other.orphans(self.common)
        if seed:
            orphans.sort(key=lambda one: seed[one.origin.sequence % len(seed)])
        for start in range(0, len(orphans), size):
            page, joins = (
                orphans[start : start + size],
                build_merge_entry_set(side.rows).joins_by_member,
            )
            if not isinstance(page[-1].fact, MemberRevoked):
                page += select_renames_for_unreplicated_page(page, orphans, joins.__contains__)
            side.write(*plan_merge_of_unreplicated_entries(page, side))
        value = build_merge_entry_set(side.rows)
        assert [verdict for verdict in resolve_conflicts(value) if verdict.losing_member_id] == []
        return value


def summarize_roster(value: MergeEntrySet) -> tuple[object, ...]:
    """Return the active members, the revoked members and the first redeemer of each invite."""
    firsts = {invite_id: uses[0].member_id for invite_id, uses in value.invites.items()}
    return value.active_member_ids, frozenset(value.revoked), firsts


@HYPOTHESIS_SETTINGS
@given(all_ops, all_ops, all_ops, clocks, st.lists(st.integers(0, 9), max_size=5))
def test_split_brain_merge_result_is_independent_of_winning_side_and_row_order(
    before: list[Op], one: list[Op], other: list[Op], ahead_s: int, seed: list[int]
) -> None:
    """Terms and row order do not decide which member is older."""
    partition = PartitionedPrimaries(before, ahead_s)
    partition.atlas.apply_roster_operations(one)
    partition.boreas.apply_roster_operations(other)
    expected = summarize_roster(partition.merge_journals_after_partition("boreas"))
    assert summarize_roster(partition.merge_journals_after_partition("atlas")) == expected
    assert (
        summarize_roster(partition.merge_journals_after_partition("atlas", seed=seed)) == expected
    )
    assert (
        summarize_roster(partition.merge_journals_after_partition("boreas", seed=seed)) == expected
    )


@HYPOTHESIS_SETTINGS
@given(hostname_ops, hostname_ops, hostname_ops, clocks, st.integers(1, 4))
@example(
    before=[("join", 1, 0)],
    one=[("join", 2, 0)],
    other=[("join", 0, 0), ("revoke", 0, 0), ("rename", 2, 0), ("revoke", 2, 0)],
    ahead_s=0,
    size=1,
)
def test_hostname_conflicts_resolve_identically_for_any_page_size(
    before: list[Op], one: list[Op], other: list[Op], ahead_s: int, size: int
) -> None:
    partition = PartitionedPrimaries(before, ahead_s)
    partition.atlas.apply_roster_operations(one)
    partition.boreas.apply_roster_operations(other)
    for leads in ("atlas", "boreas"):
        assert summarize_roster(
            partition.merge_journals_after_partition(leads, size)
        ) == summarize_roster(partition.merge_journals_after_partition("boreas"))


@HYPOTHESIS_SETTINGS
@given(hostname_ops, hostname_ops, hostname_ops, st.integers(-10_000_000, 10_000_000))
def test_clock_skew_never_lets_new_member_displace_pre_partition_member(
    before: list[Op], one: list[Op], other: list[Op], ahead_s: int
) -> None:
    partition = PartitionedPrimaries(before, ahead_s)
    old = build_merge_entry_set(partition.atlas.rows).active_member_ids
    partition.atlas.apply_roster_operations(one)
    partition.boreas.apply_roster_operations(other)
    revoked_by_operator = {
        fact.member_id
        for side in (partition.atlas, partition.boreas)
        for _, fact in side.rows
        if isinstance(fact, MemberRevoked)
    }
    value = partition.merge_journals_after_partition("boreas")
    for member_id in old & (frozenset(value.revoked) - revoked_by_operator):
        host = value.host(member_id)
        assert set(value.hosts[host]) <= old, (
            "a member enrolled during the partition took its hostname"
        )
