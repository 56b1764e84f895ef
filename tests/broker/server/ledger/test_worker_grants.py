"""Ledger records that authorize remote renewal workers (worker grants).

Covers enrollment, binding a grant to a key, revocation and split-brain merge.
"""

from pathlib import Path

import pytest

from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import WorkerGrantRow
from broker.wire.codec import encode_journal_record
from broker.wire.journal import facts
from tests.support.ledger.fact_builders import (
    NOW,
    make_member_renamed_record,
    make_member_revoked_record,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import both_backends, open_test_ledger, write

pytestmark = both_backends

KEY, OTHER_KEY = "aa" * 32, "bb" * 32


def make_worker_enrolled_record(
    grant_id: str, member_id: str = "a1", host: str = "nas"
) -> facts.RemoteWorkerHostAuthorized:
    return facts.RemoteWorkerHostAuthorized(grant_id, member_id, host)


def make_worker_key_bound_record(
    grant_id: str, key: str = KEY, member_id: str = "a1"
) -> facts.RemoteWorkerKeyRegistered:
    return facts.RemoteWorkerKeyRegistered(grant_id, member_id, key)


def make_worker_revoked_record(
    grant_id: str, member_id: str = "a1", host: str = "nas"
) -> facts.RemoteWorkerGrantRevoked:
    return facts.RemoteWorkerGrantRevoked(grant_id, member_id, host)


def wrap_as_merged_record(
    fact: facts.RemoteWorkerHostAuthorized
    | facts.RemoteWorkerKeyRegistered
    | facts.RemoteWorkerGrantRevoked,
    number: int,
    term: int = 2,
) -> facts.RecordMergedFromFormerPrimary:
    """Wrap `fact` as a journal record merged from the former primary `birch`."""
    origin = facts.RecordOrigin(term, number, "birch", "ff", NOW, "ann", f"{number:064x}")
    tag = str(type(fact).__struct_config__.tag)
    return facts.RecordMergedFromFormerPrimary(origin, tag, encode_journal_record(fact))


def _open_ledger_with_members(home: Path) -> Ledger:
    ledger = open_test_ledger(home)
    write(
        ledger, mesh_created(), member_joined("atlas", "f1", "primary"), member_joined("nas", "a1")
    )
    return ledger


def _get_only_worker_grant(ledger: Ledger) -> WorkerGrantRow:
    (row,) = ledger.workers(10)
    return row


def test_worker_grant_row_includes_key_and_creator(home: Path) -> None:
    ledger = _open_ledger_with_members(home)
    write(ledger, make_worker_enrolled_record("c1"))
    assert ledger.find_worker_grant_by_public_key("") is None, (
        "an unbound grant must not match an empty key"
    )
    write(ledger, make_worker_key_bound_record("c1"))
    row = WorkerGrantRow("c1", "a1", "nas", KEY, NOW, "test", is_ended=False)
    assert ledger.find_worker_grant_by_public_key(KEY) == row
    assert ledger.list_worker_grants_for_member("a1") == [row] == ledger.workers(10)
    assert ledger.was_worker_key_ever_registered(KEY)
    assert not ledger.was_worker_key_ever_registered(OTHER_KEY)
    assert ledger.find_corrupt_derived_tables() == ()
    ledger.close()


def test_key_of_revoked_grant_is_rejected_and_stays_marked_as_used(home: Path) -> None:
    ledger = _open_ledger_with_members(home)
    write(
        ledger,
        make_worker_enrolled_record("c1"),
        make_worker_key_bound_record("c1"),
        make_worker_revoked_record("c1"),
        make_worker_revoked_record("c1"),
    )
    assert ledger.find_worker_grant_by_public_key(KEY) is None
    assert ledger.list_worker_grants_for_member("a1") == []
    assert _get_only_worker_grant(ledger).is_ended
    assert ledger.was_worker_key_ever_registered(KEY)
    ledger.close()


def test_worker_grant_follows_member_rename_and_revocation(home: Path) -> None:
    ledger = _open_ledger_with_members(home)
    write(
        ledger,
        make_worker_enrolled_record("c1"),
        make_worker_key_bound_record("c1"),
        make_member_renamed_record("a1", "nas", "store"),
    )
    assert _get_only_worker_grant(ledger).host == "store"
    assert ledger.find_worker_grant_by_public_key(KEY) is not None
    write(ledger, make_member_revoked_record("a1", "store"))
    assert ledger.find_worker_grant_by_public_key(KEY) is None
    assert _get_only_worker_grant(ledger).is_ended
    write(ledger, member_joined("store", "a9"))
    assert ledger.find_worker_grant_by_public_key(KEY) is None, (
        "reusing the host name must not restore the grant"
    )
    ledger.close()


def test_rebinding_or_reenrolling_worker_grant_is_rejected(home: Path) -> None:
    ledger = _open_ledger_with_members(home)
    write(ledger, make_worker_enrolled_record("c1"), make_worker_key_bound_record("c1"))
    ledger.begin()
    with pytest.raises(ValueError, match="conflicts with"):
        ledger.append(make_worker_key_bound_record("c1", OTHER_KEY), actor="test", now=NOW)
    with pytest.raises(ValueError, match="conflicts with"):
        ledger.append(make_worker_enrolled_record("c1", "f1", "atlas"), actor="test", now=NOW)
    ledger.commit()
    assert _get_only_worker_grant(ledger).public_key == KEY
    assert not _get_only_worker_grant(ledger).is_ended
    assert not ledger.was_worker_key_ever_registered(OTHER_KEY)
    ledger.close()


def test_split_brain_merge_keeps_a_former_primarys_worker_grant_and_who_created_it(
    home: Path,
) -> None:
    ledger = _open_ledger_with_members(home)
    write(
        ledger,
        wrap_as_merged_record(make_worker_enrolled_record("c1"), 7),
        wrap_as_merged_record(make_worker_key_bound_record("c1"), 8),
    )
    assert _get_only_worker_grant(ledger).enrolled_by == "ann"
    row = ledger.find_worker_grant_by_public_key(KEY)
    assert row is not None
    assert row.grant_id == "c1"
    ledger.close()


def test_worker_grant_stays_revoked_if_split_brain_merge_copies_its_revocation_first(
    home: Path,
) -> None:
    ledger = _open_ledger_with_members(home)
    rows = (
        wrap_as_merged_record(make_worker_revoked_record("c1"), 9),
        wrap_as_merged_record(make_worker_key_bound_record("c1"), 8),
        wrap_as_merged_record(make_worker_enrolled_record("c1"), 7),
    )
    write(ledger, *rows)
    assert ledger.find_worker_grant_by_public_key(KEY) is None
    assert _get_only_worker_grant(ledger).is_ended
    assert ledger.find_corrupt_derived_tables() == ()
    ledger.close()


def test_grant_bound_to_different_keys_during_partition_is_revoked(home: Path) -> None:
    """The intended key of a grant bound twice is unknown, so the worker must enroll again."""
    ledger = _open_ledger_with_members(home)
    write(
        ledger,
        make_worker_enrolled_record("c1"),
        make_worker_key_bound_record("c1"),
        wrap_as_merged_record(make_worker_key_bound_record("c1", OTHER_KEY), 8),
    )
    assert ledger.find_worker_grant_by_public_key(KEY) is None
    assert ledger.find_worker_grant_by_public_key(OTHER_KEY) is None
    assert _get_only_worker_grant(ledger).is_ended
    assert ledger.find_corrupt_derived_tables() == ()
    ledger.close()


def test_grant_bound_to_same_key_during_partition_stays_active(home: Path) -> None:
    ledger = _open_ledger_with_members(home)
    write(
        ledger,
        make_worker_enrolled_record("c1"),
        make_worker_key_bound_record("c1"),
        wrap_as_merged_record(make_worker_key_bound_record("c1"), 8),
    )
    assert not _get_only_worker_grant(ledger).is_ended
    ledger.close()


def test_key_bound_to_two_worker_grants_stays_with_the_first_grant(home: Path) -> None:
    """During a partition, an attacker could have bound another worker's public key."""
    ledger = _open_ledger_with_members(home)
    write(ledger, member_joined("spy", "a2"))
    write(
        ledger,
        wrap_as_merged_record(make_worker_enrolled_record("c2", "a2", "spy"), 7),
        make_worker_enrolled_record("c1"),
        make_worker_key_bound_record("c1"),
    )
    first = ledger.find_worker_grant_by_public_key(KEY)
    write(ledger, wrap_as_merged_record(make_worker_key_bound_record("c2", KEY, "a2"), 900, term=9))
    assert first is not None
    assert ledger.find_worker_grant_by_public_key(KEY) == first
    ledger.close()
