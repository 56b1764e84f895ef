"""API tokens in the ledger: creation, revocation, and merging after a network partition."""

from pathlib import Path

import pytest

from broker.common.units import UnixSeconds
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import TokenRow
from broker.wire.codec import encode_journal_record
from broker.wire.journal import facts
from tests.support.ledger.fact_builders import DAY_S, NOW, mesh_created
from tests.support.ledger.ledger_helpers import both_backends, open_test_ledger, write

pytestmark = both_backends


def make_token_created_record(token_id: str, name: str = "grafana") -> facts.APITokenCreated:
    """Return the journal record that creates a token valid for one day."""
    return facts.APITokenCreated(token_id, name, ("read",), UnixSeconds(NOW + DAY_S))


def wrap_as_merged_record(
    fact: facts.APITokenCreated | facts.TokenRevoked, number: int
) -> facts.RecordMergedFromFormerPrimary:
    """Wrap a token record as a journal entry merged from the former primary `birch`."""
    origin = facts.RecordOrigin(2, number, "birch", "ff", NOW, "ann", f"{number:064x}")
    tag = str(type(fact).__struct_config__.tag)
    return facts.RecordMergedFromFormerPrimary(origin, tag, encode_journal_record(fact))


def _get_token_row(ledger: Ledger, token_id: str) -> TokenRow:
    row = ledger.token(token_id)
    assert row is not None
    return row


def test_token_row_includes_scopes_and_creator(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(ledger, mesh_created(), make_token_created_record("a1"))
    assert _get_token_row(ledger, "a1") == TokenRow(
        token_id="a1",
        name="grafana",
        scopes=("read",),
        expires_at=UnixSeconds(NOW + DAY_S),
        created_at=NOW,
        created_by="test",
        revoked=False,
    )
    assert ledger.token("a2") is None
    ledger.close()


def test_active_tokens_exclude_revoked_and_expired_and_list_newest_first(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        mesh_created(),
        *(make_token_created_record(f"a{number}", f"t{number}") for number in range(4)),
    )
    revoked = facts.TokenRevoked("a1", "t1")
    write(ledger, revoked, revoked)
    assert [row.token_id for row in ledger.tokens(3)] == ["a3", "a2", "a1"]
    assert _get_token_row(ledger, "a1").revoked
    assert [row.token_id for row in ledger.list_active_api_tokens(NOW)] == ["a3", "a2", "a0"]
    assert ledger.list_active_api_tokens(NOW + DAY_S) == []
    ledger.close()


def test_duplicate_token_id_is_rejected(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(ledger, mesh_created(), make_token_created_record("a1"))
    ledger.begin()
    with pytest.raises(ValueError, match="conflicts with"):
        ledger.append(make_token_created_record("a1", "other"), actor="test", now=NOW)
    ledger.commit()
    assert _get_token_row(ledger, "a1").name == "grafana"
    ledger.close()


def test_split_brain_merge_keeps_a_former_primarys_api_token_despite_a_duplicate_name(
    home: Path,
) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        mesh_created(),
        make_token_created_record("a1"),
        wrap_as_merged_record(make_token_created_record("b1"), 7),
        wrap_as_merged_record(make_token_created_record("a1", "again"), 8),
    )
    assert [row.token_id for row in ledger.list_active_api_tokens(NOW)] == ["b1", "a1"]
    assert _get_token_row(ledger, "b1").created_by == "ann"
    assert _get_token_row(ledger, "a1").name == "grafana"
    ledger.close()


def test_api_token_stays_revoked_if_split_brain_merge_copies_its_revocation_first(
    home: Path,
) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        mesh_created(),
        wrap_as_merged_record(facts.TokenRevoked("b1", "grafana"), 8),
        wrap_as_merged_record(make_token_created_record("b1"), 7),
    )
    assert _get_token_row(ledger, "b1").revoked
    assert ledger.find_corrupt_derived_tables() == ()
    ledger.close()
