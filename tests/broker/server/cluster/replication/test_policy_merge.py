"""Split-brain merge of the policy and the TOTP secret: the last write wins.

The losing write is listed for review. The ledger's tables and the merge rules must agree, so each
test checks both.
"""

from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.units import UnixSeconds
from broker.server.cluster.replication.logic.conflict_resolution import (
    plan_merge_of_unreplicated_entries,
)
from broker.server.ledger.ledger import Ledger
from broker.wire.authority.policy import Policy
from broker.wire.journal import facts
from broker.wire.journal.facts import AnyFact, MergeConflict, RecordOrigin
from broker.wire.node import NodeEndpoint
from tests.support.ledger import merge_model
from tests.support.open_ledgers import close_after_test

NOW = UnixSeconds(1_700_000_000)
FIRST = Policy(names=("*.local",))
OURS = replace(FIRST, wildcards=True)
THEIRS = replace(FIRST, leaf_lifetime_s=86_400)


def create_promoted_node_ledger(home: Path) -> Ledger:
    """Return a ledger in term 2 that holds a new mesh with one promoted node."""
    ledger = close_after_test(Ledger.open(home / "state.db", node="boreas"))
    ledger.begin()
    mesh = facts.MeshCreated("ab", "lab", "lab.internal", "cd", True, True, FIRST.names, (), FIRST)
    ledger.append(mesh, actor="init", now=NOW)
    endpoint = NodeEndpoint("boreas", ("127.0.0.1",), 7642, 7643, "boreas.lab.internal")
    joined = facts.MemberJoined("a9", "boreas", (), "standby", endpoint, "invite")
    ledger.append(joined, actor="init", now=NOW)
    ledger.set_term(2)
    ledger.append(facts.FailoverPromoted("a9", "boreas", "silence", "beats"), actor="x", now=NOW)
    ledger.commit()
    return ledger


def commit_journal_records(ledger: Ledger, *rows: AnyFact) -> None:
    """Append journal records as the primary."""
    ledger.begin()
    for fact in rows:
        ledger.append(fact, actor="ann", now=NOW)
    ledger.commit()


def merge_former_primary_record(
    ledger: Ledger, fact: AnyFact, term: int = 1
) -> list[MergeConflict]:
    """Merge a journal record from the former primary and return the resulting conflicts."""
    origin = RecordOrigin(term, 12, "atlas", "aa", NOW, "ann", f"{term:04x}000c")
    rows = plan_merge_of_unreplicated_entries(
        (merge_model.make_unreplicated(origin, fact),), ledger
    )
    commit_journal_records(ledger, *rows)
    return [row for row in rows if isinstance(row, MergeConflict)]


def make_policy_changed_record(policy: Policy) -> facts.PolicyChanged:
    return facts.PolicyChanged(policy, ("wildcards",))


def make_totp_rotated_record(mark: bytes) -> facts.TOTPRotated:
    return facts.TOTPRotated(b"n" * 12, mark)


def get_active_policy(ledger: Ledger) -> Policy:
    """Return the active policy."""
    mesh = ledger.mesh()
    assert mesh is not None
    return mesh.policy


def test_conflicting_policy_from_a_former_primary_is_ignored_and_listed_for_review(
    home: Path,
) -> None:
    ledger = create_promoted_node_ledger(home)
    commit_journal_records(ledger, make_policy_changed_record(OURS))
    [conflict] = merge_former_primary_record(ledger, make_policy_changed_record(THEIRS))
    assert (conflict.rule, conflict.subject) == ("policy", "policy")
    assert "by boreas in term 2" in conflict.kept
    assert "by atlas in term 1" in conflict.lost
    assert get_active_policy(ledger) == OURS
    ledger.close()


def test_uncontested_policy_from_former_primary_takes_effect(home: Path) -> None:
    ledger = create_promoted_node_ledger(home)
    assert merge_former_primary_record(ledger, make_policy_changed_record(THEIRS)) == []
    assert get_active_policy(ledger) == THEIRS
    ledger.close()


def test_same_policy_on_both_sides_is_not_a_conflict(home: Path) -> None:
    ledger = create_promoted_node_ledger(home)
    commit_journal_records(ledger, make_policy_changed_record(OURS))
    assert merge_former_primary_record(ledger, make_policy_changed_record(OURS)) == []
    ledger.close()


@pytest.mark.parametrize("first", [b"ours", b""])
def test_totp_secret_from_former_primary_applies_only_if_uncontested(
    home: Path, first: bytes
) -> None:
    ledger = create_promoted_node_ledger(home)
    if first:
        commit_journal_records(ledger, make_totp_rotated_record(first))
    listed = merge_former_primary_record(ledger, make_totp_rotated_record(b"theirs"))
    mesh = ledger.mesh()
    assert mesh is not None
    assert mesh.totp_box == (b"n" * 12, first or b"theirs")
    assert [conflict.rule for conflict in listed] == (["totp-secret"] if first else [])
    ledger.close()


def test_later_local_policy_overrides_a_policy_merged_from_a_former_primary(home: Path) -> None:
    ledger = create_promoted_node_ledger(home)
    merge_former_primary_record(ledger, make_policy_changed_record(THEIRS))
    commit_journal_records(ledger, make_policy_changed_record(OURS))
    assert get_active_policy(ledger) == OURS
    ledger.rebuild_derived_tables()
    assert get_active_policy(ledger) == OURS
    ledger.close()
