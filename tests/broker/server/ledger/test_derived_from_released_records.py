"""The tables of gaps, thefts, kits and lifetimes, from records as 0.5.0 wrote them."""

import pytest

from broker.server.ledger.features import gaps, thefts
from broker.wire.journal import facts
from broker.wire.journal.facts import ConflictSide, MergeConflict, MergeConflictReviewed
from tests.support.ledger.fact_builders import (
    DAY_S,
    NOW,
    make_merge_conflict_record,
    make_merged_record,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import both_backends, open_test_ledger, write

pytestmark = both_backends
PIN = mesh_created().pin
NAMES = ("wiki.home.arpa",)


@pytest.fixture
def ledger(home):
    ledger = open_test_ledger(home)
    write(ledger, mesh_created(), member_joined("atlas", "f1", "primary"))
    ledger.set_term(2)
    yield ledger
    assert ledger.find_corrupt_derived_tables() == ()
    ledger.close()


def make_gap_record(review_id, head):
    end, start = ConflictSide("birch", NOW, value="silence"), ConflictSide("atlas", 5, "f1", head)
    return MergeConflict(review_id, "gap", "birch", "", "no witness", end, start)


def test_gap_keeps_its_released_encoding(ledger):
    record = make_gap_record("d1", "1 17 abcd")
    write(ledger, record, make_merge_conflict_record("d2"))
    [gap] = ledger.list_open_gaps()
    assert (gap.former_id, gap.former_host, gap.start_at) == ("f1", "atlas", 5)
    assert (gap.new_host, gap.end_at, gap.cause) == ("birch", NOW, "silence")
    assert gap.head == gaps.Head(1, 17, "abcd")
    assert gaps.attach(MergeConflict("d1", "gap", "birch", "", "no witness"), gap) == record


def test_closed_gap_stays_closed_if_a_merge_repeats_it(ledger):
    record = make_gap_record("d1", "")
    write(ledger, record, MergeConflictReviewed("d1"), make_merged_record(record, 1, 50))
    assert ledger.list_open_gaps() == []
    assert ledger.find_open_gap("d1") is None


@pytest.mark.parametrize("head", ["", "1 2", "a b c", f"1 {2**64} ab"])
def test_merged_gap_without_a_usable_head_is_still_open(ledger, head):
    write(ledger, make_merged_record(make_gap_record("d1", head), 1, 50))
    assert [gap.head for gap in ledger.list_open_gaps()] == [None]


def test_theft_keeps_its_released_encoding(ledger):
    theft = ConflictSide("birch", NOW, "f1")
    step = ConflictSide("birch", NOW, "f1", "ssh")
    records = [
        MergeConflict("d1", "theft", "atlas", "stolen", "replace the CA", theft),
        MergeConflict("d2", "theft-step", "atlas/ssh", "stolen", "check sshd", step),
    ]
    write(ledger, *records, make_gap_record("d3", ""))
    rows = ledger.list_open_thefts()
    assert [(row.member_id, row.step) for row in rows] == [("f1", ""), ("f1", "ssh")]
    assert [thefts.build_record(row, ledger.member("f1"), "birch") for row in rows] == records
    write(ledger, MergeConflictReviewed("d2"))
    assert ledger.list_open_thefts() == rows[:1]


def test_root_key_is_the_first_copy_for_the_current_kit(ledger):
    write(ledger, facts.RootKeyShared(PIN, b"first"), facts.RootKeyShared(PIN, b"second"))
    assert ledger.get_shared_root_key(PIN) == b"first"
    merged = make_merged_record(facts.RootKeyShared(PIN, b"for the old kit"), 1, 50)
    write(ledger, facts.KitReplaced("b1", PIN), merged)
    assert ledger.get_shared_root_key(PIN) == b""
    write(ledger, facts.RootKeyShared(PIN, b"for the new kit"))
    assert ledger.get_shared_root_key(PIN) == b"for the new kit"


def test_kit_from_an_earlier_term_is_replaced_when_it_is_merged(ledger):
    earlier = make_merged_record(facts.KitReplaced("b1", PIN, b"earlier"), 1, 50)
    write(ledger, facts.KitReplaced("b2", PIN, b"later"), earlier)
    assert (ledger.get_replacement_kit(), ledger.mesh().recovery_key) == ("b2", "b2")
    assert ledger.list_replaced_kits(1) == ["b1"]
    assert ledger.get_shared_root_key(PIN) == b"later"


def test_lifetime_that_a_merge_brings_back_follows_the_policy_again(ledger):
    def change(days, **choice):
        return facts.GuestNamesChanged("a1", "wiki", NAMES, days * DAY_S, **choice)

    grant = ("a1", "wiki", NAMES, "server", 30 * DAY_S, "f1")
    write(ledger, facts.GuestCreated(*grant, follows_policy=True))
    assert ledger.get_guest("a1").follows_policy
    write(ledger, change(7, follows_policy=False))
    assert not ledger.get_guest("a1").follows_policy
    write(ledger, make_merged_record(change(30), 3, 50))
    assert ledger.get_guest("a1").follows_policy
    write(ledger, make_merged_record(change(30, follows_policy=False), 1, 2))  # before the grant
    assert ledger.get_guest("a1").follows_policy
