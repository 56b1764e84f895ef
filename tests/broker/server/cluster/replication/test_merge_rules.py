"""Rules for merging rosters after a split brain, and the merge's algebraic properties."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.server.cluster.replication.logic.conflict_resolution import (
    ConflictResolution,
    resolve_conflicts,
)
from broker.server.cluster.replication.logic.merge import (
    ENROLLMENT,
    CertificateEntry,
    ConflictReviewOpened,
    Entry,
    JoinEntry,
    LastWriterWinsWrite,
    MergeEntrySet,
    PromotionEntry,
    Redemption,
    RevocationEntry,
    TOTPUse,
    make_member_role_register_key,
)
from broker.wire.journal.logical_timestamps import LogicalTimestamp
from tests.broker.server.cluster.replication.timestamps import make_logical_timestamp
from tests.support.ledger import merge_model
from tests.support.ledger.merge_model import make_entry_set, merge_entry_sets

HYPOTHESIS_SETTINGS = settings(max_examples=100, deadline=None)
LAST = LogicalTimestamp(9, 99, "zz", "ff")


def apply_conflict_resolutions(value: MergeEntrySet) -> MergeEntrySet:
    """Return the set of journal records `value` with its split-brain conflicts resolved."""
    return merge_entry_sets(
        value, merge_model.build_revocation_and_review_entries(resolve_conflicts(value), LAST)
    )


def members_revoked_by_merge(value: MergeEntrySet) -> list[tuple[str, str]]:
    """Return (rule, member ID) for each member revoked to resolve a split-brain conflict."""
    return [
        (verdict.rule, verdict.losing_member_id)
        for verdict in resolve_conflicts(value)
        if verdict.losing_member_id
    ]


Draw = tuple[LogicalTimestamp, int, int, int]
_stamps = st.builds(
    make_logical_timestamp,
    st.integers(1, 3),
    st.integers(1, 9),
    st.sampled_from(("atlas", "boreas")),
)
_small = st.integers(0, 3)
_draws = st.lists(
    st.tuples(_stamps, st.integers(0, 8), _small, _small), unique_by=lambda draw: draw[0]
)


def _build_generated_merge_entry(draw: Draw) -> Entry:
    """Build an entry from generated values. Few names are used so that conflicts are likely."""
    stamp, kind, one, two = draw
    member_id, key = f"a{one}", ("", "k1", "k2", "k3")[two]
    register, value = (
        (ENROLLMENT, make_member_role_register_key("a1"))[one % 2],
        ("open", "closed", "primary", "x")[two],
    )
    seen = frozenset(
        older
        for older in (
            make_logical_timestamp(1, 1),
            make_logical_timestamp(1, two),
            make_logical_timestamp(2, two),
        )
        if older < stamp
    )
    facts: tuple[Entry, ...] = (
        JoinEntry(stamp, member_id, "db"),
        JoinEntry(stamp, member_id, "web1"),
        CertificateEntry(stamp, member_id, stamp.sort_key[-30:], one, key),
        RevocationEntry(stamp, member_id),
        Redemption(stamp, f"b{two % 2}", member_id),
        TOTPUse(stamp, one % 2, key),
        PromotionEntry(stamp, member_id),
        ConflictReviewOpened(stamp, f"c{two}"),
        LastWriterWinsWrite(stamp, register, value, seen),
    )
    return facts[kind]


worlds = _draws.map(lambda draws: tuple(map(_build_generated_merge_entry, draws)))
"""A strategy for the entries of a small mesh, each with a unique timestamp."""


def partial_record_sets_strategy(count: int) -> st.SearchStrategy[list[MergeEntrySet]]:
    """Return a strategy for `count` overlapping, incomplete subsets of one set of entries."""
    shares = st.lists(st.integers(0, 2**16 - 1), min_size=count, max_size=count)
    return st.builds(
        lambda world, masks: [_select_entries_by_bitmask(world, mask) for mask in masks],
        worlds,
        shares,
    )


def _select_entries_by_bitmask(world: tuple[Entry, ...], mask: int) -> MergeEntrySet:
    return make_entry_set(entry for number, entry in enumerate(world) if mask >> (number % 16) & 1)


def derive_roster_state(value: MergeEntrySet) -> tuple[object, ...]:
    """Return every value that a node derives from its journal records."""
    return (
        value.active_member_ids,
        value.revoked,
        value.hosts,
        value.invites,
        value.totp_uses_by_step,
        value.certificates,
        merge_model.get_current_serials(value),
        value.writes_by_register,
        value.primary,
        [merge_model.get_role(value, member_id) for member_id in sorted(value.joins_by_member)],
        resolve_conflicts(value),
    )


@pytest.mark.long
@HYPOTHESIS_SETTINGS
@given(partial_record_sets_strategy(3))
def test_merge_is_commutative_associative_and_idempotent(nodes: list[MergeEntrySet]) -> None:
    """The order, grouping and repetition of messages must not affect the roster."""
    one, two, three = nodes
    assert derive_roster_state(merge_entry_sets(one, two)) == derive_roster_state(
        merge_entry_sets(two, one)
    )
    assert derive_roster_state(
        merge_entry_sets(merge_entry_sets(one, two), three)
    ) == derive_roster_state(merge_entry_sets(one, merge_entry_sets(two, three)))
    assert derive_roster_state(merge_entry_sets(one, one)) == derive_roster_state(one)
    assert merge_entry_sets(merge_entry_sets(one, two), two) == merge_entry_sets(one, two)


@pytest.mark.long
@HYPOTHESIS_SETTINGS
@given(partial_record_sets_strategy(2))
def test_split_brain_merge_keeps_every_revocation_with_its_earliest_timestamp(
    nodes: list[MergeEntrySet],
) -> None:
    """A revocation on either side is permanent."""
    one, two = nodes
    both = merge_entry_sets(one, two)
    assert set(both.revoked) == set(one.revoked) | set(two.revoked)
    assert not set(both.revoked) & both.active_member_ids
    for member_id, stamp in both.revoked.items():
        known = [side.revoked[member_id] for side in nodes if member_id in side.revoked]
        assert stamp == min(known)


@pytest.mark.long
@HYPOTHESIS_SETTINGS
@given(worlds, st.randoms(use_true_random=False))
def test_resolve_conflicts_is_independent_of_arrival_order(
    world: tuple[Entry, ...], rng: object
) -> None:
    shuffled = list(world)
    rng.shuffle(shuffled)  # type: ignore[attr-defined]  # hypothesis has no type for its Random
    grown = MergeEntrySet()
    for entry in shuffled:
        grown = merge_entry_sets(grown, make_entry_set([entry]))
    assert resolve_conflicts(grown) == resolve_conflicts(make_entry_set(world))


@pytest.mark.long
@HYPOTHESIS_SETTINGS
@given(partial_record_sets_strategy(2))
def test_no_conflicts_remain_after_applying_resolutions(nodes: list[MergeEntrySet]) -> None:
    value = apply_conflict_resolutions(merge_entry_sets(*nodes))
    assert resolve_conflicts(value) == ()


@pytest.mark.long
@HYPOTHESIS_SETTINGS
@given(partial_record_sets_strategy(2))
def test_each_hostname_invite_and_totp_code_belongs_to_at_most_one_active_member(
    nodes: list[MergeEntrySet],
) -> None:
    """Both sides of a partition may have used the same one."""
    value = apply_conflict_resolutions(merge_entry_sets(*nodes))
    assert all(len(members) == 1 for members in value.hosts.values())
    for uses in value.invites.values():
        assert len({use.member_id for use in uses} & value.active_member_ids) <= 1
    for spendings in value.totp_uses_by_step.values():
        assert (
            len(
                {value.find_member_enrolled_with_totp(spending) for spending in spendings}
                & value.active_member_ids
            )
            <= 1
        )


@pytest.mark.long
@HYPOTHESIS_SETTINGS
@given(partial_record_sets_strategy(2))
def test_conflict_resolution_revokes_only_the_newer_member(nodes: list[MergeEntrySet]) -> None:
    before = merge_entry_sets(*nodes)
    verdicts = resolve_conflicts(before)
    for verdict in verdicts:
        if verdict.losing_member_id:
            assert verdict.kept.logical_time < verdict.lost.logical_time
            assert verdict.kept.member_id != verdict.losing_member_id
    judged = {verdict.losing_member_id for verdict in verdicts}
    assert set(apply_conflict_resolutions(before).revoked) - set(before.revoked) == judged - {""}


@pytest.mark.long
@HYPOTHESIS_SETTINGS
@given(partial_record_sets_strategy(2))
def test_split_brain_merge_keeps_every_certificate_serial(nodes: list[MergeEntrySet]) -> None:
    """A certificate that is in no ledger could not be revoked."""
    one, two = nodes

    def issued_serials(value: MergeEntrySet) -> set[tuple[str, str]]:
        return {(owner, serial) for owner, held in value.certificates.items() for serial in held}

    assert issued_serials(merge_entry_sets(one, two)) == issued_serials(one) | issued_serials(two)


def test_current_certificate_has_the_latest_start_time_and_then_the_highest_serial() -> None:
    value = make_entry_set(
        [
            CertificateEntry(make_logical_timestamp(1, 3), "a1", "0f", 50),
            CertificateEntry(make_logical_timestamp(1, 4), "a1", "0b", 70),
            CertificateEntry(make_logical_timestamp(2, 4), "a1", "0a", 70),
            CertificateEntry(make_logical_timestamp(2, 5), "a1", "0c", 60),
        ]
    )
    assert merge_model.get_current_serials(value) == {"a1": "0b"}
    assert set(value.certificates["a1"]) == {"0f", "0a", "0b", "0c"}


def test_earlier_of_two_revocations_is_reported() -> None:
    value = make_entry_set(
        [
            RevocationEntry(make_logical_timestamp(2, 3), "a1"),
            RevocationEntry(make_logical_timestamp(1, 9), "a1"),
        ]
    )
    assert value.revoked == {"a1": make_logical_timestamp(1, 9)}


def test_hostname_belongs_to_oldest_unrevoked_member() -> None:
    joins = [
        JoinEntry(make_logical_timestamp(1, 12), "a1", "db"),
        JoinEntry(make_logical_timestamp(2, 12, "boreas"), "a2", "db"),
    ]
    assert members_revoked_by_merge(make_entry_set(joins)) == [("hostname", "a2")]
    gone = make_entry_set([*joins, RevocationEntry(make_logical_timestamp(1, 13), "a1")])
    assert gone.hosts == {"db": ("a2",)}
    assert members_revoked_by_merge(gone) == []


def test_invite_belongs_to_its_first_user_even_if_that_member_is_revoked() -> None:
    """Revoking the first user of a single-use invite must not allow a second use."""
    value = make_entry_set(
        [
            Redemption(make_logical_timestamp(1, 12), "b1", "a1"),
            JoinEntry(make_logical_timestamp(1, 13), "a1", "db"),
            RevocationEntry(make_logical_timestamp(1, 14), "a1"),
            Redemption(make_logical_timestamp(2, 12), "b1", "a2"),
            JoinEntry(make_logical_timestamp(2, 13), "a2", "web1"),
        ]
    )
    assert members_revoked_by_merge(value) == [("invite", "a2")]
    assert apply_conflict_resolutions(value).active_member_ids == frozenset()


def test_split_brain_merge_revokes_the_second_user_of_an_invite_before_adding_it() -> None:
    value = make_entry_set(
        [
            Redemption(make_logical_timestamp(1, 12), "b1", "a1"),
            Redemption(make_logical_timestamp(2, 12), "b1", "a2"),
        ]
    )
    late = merge_entry_sets(
        apply_conflict_resolutions(value),
        make_entry_set([JoinEntry(make_logical_timestamp(2, 13), "a2", "web1")]),
    )
    assert late.active_member_ids == frozenset()


def test_invite_conflicts_are_resolved_before_hostname_conflicts() -> None:
    value = make_entry_set(
        [
            Redemption(make_logical_timestamp(1, 2), "b1", "a9"),
            Redemption(make_logical_timestamp(1, 12), "b1", "a1"),
            JoinEntry(make_logical_timestamp(1, 13), "a1", "db"),
            JoinEntry(make_logical_timestamp(2, 13), "a2", "db"),
        ]
    )
    assert members_revoked_by_merge(value) == [("invite", "a1")]
    assert apply_conflict_resolutions(value).hosts == {"db": ("a2",)}


def make_totp_join_entries(
    term: int, sequence: int, key: str, member_id: str, *, step: int = 7
) -> list[Entry]:
    """Return the entries written by an enrollment with a TOTP code."""
    return [
        TOTPUse(make_logical_timestamp(term, sequence), step, key),
        JoinEntry(make_logical_timestamp(term, sequence + 1), member_id, f"host-{member_id}"),
        CertificateEntry(
            make_logical_timestamp(term, sequence + 2), member_id, f"{term:x}{sequence:x}", 0, key
        ),
    ]


def test_totp_code_belongs_to_its_first_user_even_if_that_member_is_revoked() -> None:
    both = [*make_totp_join_entries(1, 12, "k1", "a1"), *make_totp_join_entries(2, 12, "k2", "a2")]
    assert members_revoked_by_merge(make_entry_set(both)) == [("totp", "a2")]
    revoked = make_entry_set([*both, RevocationEntry(make_logical_timestamp(1, 20), "a1")])
    assert apply_conflict_resolutions(revoked).active_member_ids == frozenset()


def test_used_totp_code_is_attributed_to_the_next_member_that_joined_with_the_same_key() -> None:
    """Keys can be reused, so earlier and later members with the same key must not match."""
    value = make_entry_set(
        [
            *make_totp_join_entries(1, 3, "k1", "a1", step=5),
            *make_totp_join_entries(1, 8, "k1", "a2", step=6),
            *make_totp_join_entries(1, 12, "k1", "a3", step=7),
            *make_totp_join_entries(2, 12, "k2", "a4", step=6),
        ]
    )
    assert members_revoked_by_merge(value) == [("totp", "a4")]
    assert [
        value.find_member_enrolled_with_totp(value.totp_uses_by_step[step][0]) for step in (5, 6, 7)
    ] == [
        "a1",
        "a2",
        "a3",
    ]


def test_totp_step_used_twice_with_same_key_leaves_one_member() -> None:
    value = make_entry_set(
        [*make_totp_join_entries(1, 12, "k1", "a1"), *make_totp_join_entries(2, 12, "k1", "a2")]
    )
    assert members_revoked_by_merge(value) == [("totp", "a2")]


def test_totp_conflict_without_a_recorded_key_is_listed_for_review_and_revokes_nobody() -> None:
    """Rows from older releases do not record the key."""
    value = make_entry_set(
        [
            TOTPUse(make_logical_timestamp(1, 12), 7, "k1"),
            TOTPUse(make_logical_timestamp(2, 12), 7, ""),
        ]
    )
    [verdict] = resolve_conflicts(value)
    assert (verdict.rule, verdict.subject, verdict.losing_member_id) == ("totp", "7", "")


def test_review_id_is_deterministic_and_unique_per_conflict() -> None:
    two = make_entry_set(
        [
            JoinEntry(make_logical_timestamp(1, 12), "a1", "db"),
            JoinEntry(make_logical_timestamp(2, 12), "a2", "db"),
        ]
    )
    other = make_entry_set(
        [
            JoinEntry(make_logical_timestamp(1, 12), "a1", "db"),
            JoinEntry(make_logical_timestamp(2, 13), "a2", "db"),
        ]
    )
    names = [
        _get_single_conflict_resolution(two).review_id,
        _get_single_conflict_resolution(other).review_id,
    ]
    assert len(set(names)) == 2
    assert names == [
        _get_single_conflict_resolution(two).review_id,
        _get_single_conflict_resolution(other).review_id,
    ]
    assert all(len(name) == 32 for name in names)


def _get_single_conflict_resolution(value: MergeEntrySet) -> ConflictResolution:
    [verdict] = resolve_conflicts(value)
    return verdict
