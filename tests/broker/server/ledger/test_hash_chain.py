"""Any change to the journal is detected on open, and the first bad row is reported."""

import hashlib
import re
import sqlite3
from pathlib import Path

import msgspec
import pytest

from broker.common.errors import LedgerDamagedError
from broker.server.ledger.journal.chain import HASH_MISMATCH
from broker.wire.codec import decode_journal_record
from tests.support.ledger.fact_builders import (
    NOW,
    certificate_issued,
    certificate_renewed,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import open_test_ledger, tamper_with_ledger_file, write

FACTS = (
    mesh_created(),
    member_joined("web1", "a1"),
    certificate_issued("a1", "01"),
    certificate_renewed("a1", "02", "01"),
)


def _create_ledger_with_five_entries(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(ledger, *FACTS)
    write(ledger, certificate_renewed("a1", "03", "02"))
    ledger.close()


def _damage_detail_on_open(home: Path) -> str:
    with pytest.raises(LedgerDamagedError) as caught:
        open_test_ledger(home)
    assert str(home / "ledger.db") in caught.value.detail
    assert caught.value.hint
    return caught.value.detail


def test_row_hash_covers_previous_hash_and_columns(home: Path) -> None:
    """The formula is part of the format, because other nodes recompute it."""
    ledger = open_test_ledger(home)
    first, second = write(ledger, mesh_created(), member_joined("web1", "a1"))
    assert first.previous_hash == bytes(32)
    assert second.previous_hash == first.hash
    hashed = (2, 1, NOW, "atlas", ledger.incarnation, "test", "member.joined", second.payload)
    expected = hashlib.sha256(first.hash + msgspec.msgpack.encode(hashed)).digest()
    assert second.hash == expected
    assert decode_journal_record(second.payload) == member_joined("web1", "a1")
    assert (ledger.head.sequence, ledger.head.hash) == (2, expected.hex())
    ledger.close()


def test_reopened_ledger_has_the_same_journal_head_and_incarnation_id(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(ledger, *FACTS)
    before = (ledger.head, ledger.incarnation)
    ledger.close()
    again = open_test_ledger(home)
    assert (again.head, again.incarnation) == before
    assert again.verify_chain() == (4, before[0].hash, None, "")
    again.close()


@pytest.mark.parametrize("row", [1, 3, 5])
@pytest.mark.parametrize("column", ["payload", "hash", "previous_hash"])
def test_flipped_byte_is_detected_in_its_row(home: Path, row: int, column: str) -> None:
    """SQLite's own integrity check does not detect a flipped byte."""
    _create_ledger_with_five_entries(home)
    tamper_with_ledger_file(
        home,
        f"""UPDATE journal SET {column} = CAST(substr({column}, 1, 8)
            || CASE substr({column}, 9, 1) WHEN x'00' THEN x'01' ELSE x'00' END
            || substr({column}, 10) AS BLOB) WHERE sequence = {row}""",  # noqa: S608 (values come from the test)
    )
    assert f"broken at row {row}:" in _damage_detail_on_open(home)


@pytest.mark.parametrize(
    "change",
    ["term = 9", "at = at + 1", "node = 'evil'", "incarnation = 'x'", "actor = 'x'", "event = 'x'"],
)
def test_change_to_any_column_is_detected(home: Path, change: str) -> None:
    _create_ledger_with_five_entries(home)
    tamper_with_ledger_file(home, f"UPDATE journal SET {change} WHERE sequence = 2")  # noqa: S608 (values come from the test)
    assert "broken at row 2:" in _damage_detail_on_open(home)


def test_deleted_middle_row_is_detected(home: Path) -> None:
    _create_ledger_with_five_entries(home)
    tamper_with_ledger_file(home, "DELETE FROM journal WHERE sequence = 3")
    assert "broken at row 3: row 3 is missing" in _damage_detail_on_open(home)


def test_deleted_middle_row_is_detected_after_renumbering(home: Path) -> None:
    _create_ledger_with_five_entries(home)
    tamper_with_ledger_file(
        home,
        "DELETE FROM journal WHERE sequence = 3",
        "UPDATE journal SET sequence = 3 WHERE sequence = 4",
        "UPDATE journal SET sequence = 4 WHERE sequence = 5",
    )
    assert "broken at row 3:" in _damage_detail_on_open(home)


def test_truncated_journal_is_detected_by_comparison_with_the_stored_head(home: Path) -> None:
    _create_ledger_with_five_entries(home)
    tamper_with_ledger_file(home, "DELETE FROM journal WHERE sequence = 5")
    assert (
        "broken at row 5: the journal ends at row 4, but the stored head is row 5"
    ) in _damage_detail_on_open(home)


def test_row_beyond_stored_head_is_detected(home: Path) -> None:
    _create_ledger_with_five_entries(home)
    tamper_with_ledger_file(
        home, "UPDATE head SET sequence = 4, hash = (SELECT hash FROM journal WHERE sequence=4)"
    )
    assert re.search(r"row 5\b.* row 5\b.* row 4\b", _damage_detail_on_open(home))


def test_stored_head_with_wrong_hash_is_detected(home: Path) -> None:
    _create_ledger_with_five_entries(home)
    tamper_with_ledger_file(home, "UPDATE head SET hash = zeroblob(32)")
    assert "broken at row 5:" in _damage_detail_on_open(home)


def test_verify_chain_reports_first_bad_row_of_open_ledger(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(ledger, *FACTS)
    tamper_with_ledger_file(home, "UPDATE journal SET actor = 'x' WHERE sequence = 2")
    rows, _, first_bad, detail = ledger.verify_chain()
    assert (rows, first_bad, detail) == (1, 2, HASH_MISMATCH)
    ledger.close()


@pytest.mark.parametrize("statement", ["UPDATE journal SET actor = 'x'", "DELETE FROM journal"])
def test_triggers_reject_journal_update_and_delete(home: Path, statement: str) -> None:
    ledger = open_test_ledger(home)
    write(ledger, *FACTS)
    with pytest.raises(sqlite3.IntegrityError, match="append-only"):
        ledger._connection.execute(statement)
    ledger.close()


def test_audit_rows_can_be_read_in_pages_from_the_start_or_from_the_end(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(ledger, *FACTS)
    assert [row.sequence for row in ledger.list_audit_rows(1, 2)] == [2, 3]
    assert [row.sequence for row in ledger.list_audit_rows(-1, 3)] == [2, 3, 4]
    assert [row.event for row in ledger.list_audit_rows(0, 1)] == ["mesh.created"]
    ledger.close()
