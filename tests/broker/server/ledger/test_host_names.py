"""Member renames, and host names blocked by revocation, including after a split brain."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.common.units import UnixSeconds
from broker.server.cluster.replication.logic.conflict_resolution import (
    plan_merge_of_unreplicated_entries,
)
from broker.server.ledger.ledger import Ledger
from broker.wire.journal import facts
from broker.wire.journal.facts import AnyFact
from tests.support.ledger import merge_model
from tests.support.ledger.fact_builders import (
    NOW,
    endpoint,
    make_invite_created_record,
    make_member_renamed_record,
    make_member_revoked_record,
    make_merged_record,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import both_backends, open_test_ledger, write

pytestmark = both_backends


@pytest.fixture
def ledger(home: Path) -> Iterator[Ledger]:
    """A primary's ledger in term 2. Its tables are checked against the journal afterward."""
    ledger = open_test_ledger(home)
    write(
        ledger, mesh_created(), member_joined("atlas", "f1", "primary"), member_joined("nas", "a1")
    )
    ledger.set_term(2)
    yield ledger
    assert ledger.find_corrupt_derived_tables() == ()
    ledger.close()


def write_merged_records(ledger: Ledger, *orphans: AnyFact, first: int = 50) -> None:
    """Write these records as if a split-brain merge had copied them from the term 1 primary."""
    write(
        ledger,
        *(make_merged_record(fact, 1, first + number) for number, fact in enumerate(orphans)),
    )


def make_member_reinstated_record(member_id: str = "a1") -> facts.RevokedHostNameUnblocked:
    """Return the journal record that allows the name `nas` to join again."""
    return facts.RevokedHostNameUnblocked("nas", member_id)


def make_benign_revocation_record(member_id: str, cause: str) -> facts.MemberRevoked:
    """Return a revocation of `nas` with a benign cause, such as leaving or rejoining."""
    return facts.MemberRevoked(member_id, "nas", "", cause)


def get_member_hostname_fields(ledger: Ledger) -> tuple[str, str, str, tuple[str, ...]]:
    """Return every field that contains the name of member a1."""
    member = ledger.member("a1")
    assert member is not None
    return member.host, member.endpoint.host, member.endpoint.server_name, member.sans


def test_renamed_member_is_found_only_under_new_name(ledger: Ledger) -> None:
    write(ledger, make_member_renamed_record("a1", "nas", "files"))
    assert get_member_hostname_fields(ledger) == (
        "files",
        "files",
        "files.lab.internal",
        ("files.lab.internal",),
    )
    assert ledger.member_by_host("nas") is None
    found = ledger.member_by_host("files")
    assert found is not None
    assert (found.member_id, ledger.member_count()) == ("a1", 2)


def test_latest_rename_wins_after_a_split_brain(ledger: Ledger) -> None:
    write(ledger, make_member_renamed_record("a1", "nas", "files"))
    write_merged_records(ledger, make_member_renamed_record("a1", "nas", "older"))
    assert get_member_hostname_fields(ledger)[0] == "files"
    write(ledger, make_member_renamed_record("a1", "files", "newer"))
    assert get_member_hostname_fields(ledger)[0] == "newer"


def test_concurrent_address_change_and_rename_both_take_effect(ledger: Ledger) -> None:
    """The address change record holds the old name, and the rename record the old ports."""
    write(
        ledger,
        make_member_renamed_record("a1", "nas", "files"),
        facts.MemberEndpointOrKeyChanged("a1", endpoint("nas", 1111)),
    )
    member = ledger.member("a1")
    assert member is not None
    assert (member.endpoint.mesh_port, get_member_hostname_fields(ledger)[1:3]) == (
        1111,
        ("files", "files.lab.internal"),
    )
    write(ledger, make_member_renamed_record("a1", "files", "media"))
    member = ledger.member("a1")
    assert member is not None
    assert (member.endpoint.mesh_port, member.endpoint.host) == (1111, "media")


@pytest.mark.parametrize("cause", ["left", "rejoined"])
def test_leaving_or_rejoining_does_not_block_the_host_name(ledger: Ledger, cause: str) -> None:
    write(ledger, make_benign_revocation_record("a1", cause))
    assert ledger.find_revocation_blocking_host_name("nas") is None


def test_newest_member_with_a_host_name_decides_whether_the_name_is_blocked(ledger: Ledger) -> None:
    write(ledger, make_member_revoked_record("a1", "nas"))
    bar = ledger.find_revocation_blocking_host_name("nas")
    assert bar is not None
    assert (bar.member_id, bar.reason) == ("a1", "stolen")
    write(ledger, member_joined("nas", "a2"), make_benign_revocation_record("a2", "left"))
    assert ledger.find_revocation_blocking_host_name("nas") is None


def test_revocation_after_a_reinstatement_blocks_the_host_name_again(ledger: Ledger) -> None:
    write(ledger, make_member_revoked_record("a1", "nas"))
    write_merged_records(
        ledger, make_member_revoked_record("a1", "nas"), make_member_reinstated_record()
    )
    assert ledger.find_revocation_blocking_host_name("nas") is not None
    write(ledger, make_member_reinstated_record())
    assert ledger.find_revocation_blocking_host_name("nas") is None


def test_older_revocation_from_a_split_brain_merge_does_not_undo_a_reinstatement(
    ledger: Ledger,
) -> None:
    write(ledger, make_member_revoked_record("a1", "nas"), make_member_reinstated_record())
    write_merged_records(ledger, make_member_revoked_record("a1", "nas"))
    assert ledger.find_revocation_blocking_host_name("nas") is None


def test_revocation_blocks_the_name_even_if_the_member_left_on_the_other_primary(
    ledger: Ledger,
) -> None:
    write(ledger, make_member_revoked_record("a1", "nas"))
    write_merged_records(ledger, make_benign_revocation_record("a1", "left"))
    assert ledger.find_revocation_blocking_host_name("nas") is not None


def test_invite_is_newer_than_member_only_if_created_after_join_rename_and_revocation(
    ledger: Ledger,
) -> None:
    """An invite is newer than a member only if created after its join, rename and revocation.

    An invite from an older term never counts as newer.
    """
    write(ledger, make_invite_created_record("b1", "nas"))
    assert ledger.invite_is_newer_than_member("b1", "a1")
    write(ledger, make_member_renamed_record("a1", "nas", "files"))
    assert not ledger.invite_is_newer_than_member("b1", "a1")
    write(ledger, make_invite_created_record("b2", "files"))
    assert ledger.invite_is_newer_than_member("b2", "a1")
    write(ledger, make_member_revoked_record("a1", "files"))
    assert not ledger.invite_is_newer_than_member("b2", "a1")
    write_merged_records(ledger, make_invite_created_record("b3", "files"))
    assert not ledger.invite_is_newer_than_member("b3", "a1")
    write(ledger, make_invite_created_record("b4", "files"))
    assert ledger.invite_is_newer_than_member("b4", "a1")


def members_revoked_by_merging(ledger: Ledger, fact: AnyFact) -> list[str]:
    """Return the IDs of the members that a split-brain merge of this record would revoke."""
    origin = facts.RecordOrigin(1, 90, "boreas", "bb", UnixSeconds(NOW), "ann", "ab" * 32)
    rows = plan_merge_of_unreplicated_entries(
        (merge_model.make_unreplicated(origin, fact),), ledger
    )
    return [row.member_id for row in rows if isinstance(row, facts.MemberRevoked)]


def test_rename_on_the_former_primary_conflicts_with_a_local_member_of_that_name(
    ledger: Ledger,
) -> None:
    write(ledger, member_joined("files", "a2"))
    assert members_revoked_by_merging(ledger, make_member_renamed_record("a1", "nas", "files")) == [
        "a2"
    ]


def test_join_on_the_former_primary_conflicts_with_a_member_renamed_to_that_name(
    ledger: Ledger,
) -> None:
    write(ledger, make_member_renamed_record("a1", "nas", "files"))
    assert members_revoked_by_merging(ledger, member_joined("files", "a2")) == ["a2"]
    assert members_revoked_by_merging(ledger, member_joined("nas", "a2")) == []
