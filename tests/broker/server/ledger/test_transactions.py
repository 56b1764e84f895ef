"""Ledger transactions are atomic, use one commit, and include their stored replies."""

import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from broker.common.units import UnixSeconds
from broker.server.ledger.projections import projection
from broker.wire.journal import facts
from tests.support.ledger.fact_builders import (
    NOW,
    certificate_issued,
    certificate_renewed,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import open_test_ledger, sqlite_connection, write

ROOT = Path(__file__).parents[4]
REQUEST = b"0123456789abcdef"
BATCH_ROWS = 64


def test_batch_of_writes_uses_a_single_commit(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(ledger, mesh_created(), member_joined("web1", "a1"), certificate_issued("a1", "0000"))
    seen: list[str] = []
    sqlite_connection(ledger).set_trace_callback(seen.append)
    ledger.begin()
    for number in range(1, BATCH_ROWS + 1):
        ledger.append(certificate_renewed("a1", f"{number:04x}", ""), actor="test", now=NOW)
        ledger.store_reply(number.to_bytes(16), b"reply", NOW)
        ledger.set_local_value("lease", str(number).encode())
    ledger.set_term(2)
    ledger.commit()
    sqlite_connection(ledger).set_trace_callback(None)
    assert [line for line in seen if line.startswith(("BEGIN", "COMMIT"))] == [
        "BEGIN IMMEDIATE",
        "COMMIT",
    ]
    assert sum(line.startswith("UPDATE head") for line in seen) == 1
    ledger.close()


def test_rollback_restores_the_journal_head_term_and_derived_tables(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(ledger, mesh_created(), member_joined("web1", "a1"))
    before = (ledger.head, ledger.term, projection.dump_derived_tables(ledger._connection))
    ledger.begin()
    ledger.append(certificate_issued("a1", "01"), actor="test", now=NOW)
    ledger.set_term(7)
    assert ledger.term == 7
    ledger.rollback()
    assert (ledger.head, ledger.term, projection.dump_derived_tables(ledger._connection)) == before
    assert len(ledger.list_audit_rows(0, 10)) == 2
    ledger.close()


def test_stored_reply_survives_reopen_but_not_rollback(home: Path) -> None:
    """A retry gets the first reply only if that reply's effects are durable."""
    ledger = open_test_ledger(home)
    ledger.begin()
    ledger.store_reply(REQUEST, b"never sent", NOW)
    assert ledger.stored_reply(REQUEST) == b"never sent"
    ledger.rollback()
    assert ledger.stored_reply(REQUEST) is None
    ledger.begin()
    ledger.store_reply(REQUEST, b"first", NOW)
    ledger.commit()
    ledger.store_reply(REQUEST, b"second", NOW)
    ledger.close()
    reopened = open_test_ledger(home)
    assert reopened.stored_reply(REQUEST) == b"first"
    reopened.delete_replies_before(NOW)
    assert reopened.stored_reply(REQUEST) == b"first"
    reopened.delete_replies_before(NOW + 1)
    assert reopened.stored_reply(REQUEST) is None
    reopened.close()


def test_term_never_decreases_and_applies_to_later_rows(home: Path) -> None:
    ledger = open_test_ledger(home)
    first = write(ledger, mesh_created())[0]
    ledger.set_term(3)
    ledger.set_term(3)
    with pytest.raises(ValueError, match="term=2 is behind current=3"):
        ledger.set_term(2)
    second = write(ledger, facts.EnrollmentOpened())[0]
    assert (first.term, second.term, ledger.head.term) == (1, 3, 3)
    ledger.close()
    reopened = open_test_ledger(home)
    assert reopened.term == 3
    reopened.close()


def test_node_local_values_and_member_heartbeats_are_saved_without_a_transaction(
    home: Path,
) -> None:
    ledger = open_test_ledger(home)
    ledger.set_local_value("lease", b"7")
    ledger.save_last_heartbeats({"a1": b"one", "a2": b"two"})
    ledger.save_last_heartbeats({"a2": b"three"})
    ledger.close()
    reopened = open_test_ledger(home)
    assert (reopened.get_local_value("lease"), reopened.get_local_value("other")) == (b"7", None)
    assert reopened.load_last_heartbeats() == {"a1": b"one", "a2": b"three"}
    with pytest.raises(ValueError, match="reserved"):
        reopened.set_local_value("ledger.term", b"9")
    reopened.close()


def test_write_outside_transaction_and_nested_begin_raise(home: Path) -> None:
    ledger = open_test_ledger(home)
    with pytest.raises(ValueError, match="no transaction is open"):
        ledger.append(mesh_created(), actor="test", now=NOW)
    with pytest.raises(ValueError, match="no transaction is open"):
        ledger.commit()
    ledger.begin()
    with pytest.raises(ValueError, match="already open"):
        ledger.begin()
    ledger.rollback()
    ledger.rollback()
    ledger.close()


@pytest.mark.parametrize(
    "fact",
    [
        mesh_created(),
        member_joined("other", "a1"),
        certificate_issued("a1", "01"),
        certificate_issued("b9", "02"),
        facts.TOTPStepUsed(5),
    ],
    ids=["second mesh", "member id", "serial", "unknown member", "totp step"],
)
def test_conflicting_record_is_rejected_without_failing_the_transaction(
    home: Path, fact: facts.AnyFact
) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        mesh_created(),
        member_joined("web1", "a1"),
        certificate_issued("a1", "01"),
        facts.TOTPStepUsed(5),
    )
    tables = projection.dump_derived_tables(ledger._connection)
    ledger.begin()
    with pytest.raises(ValueError, match="conflicts with the ledger"):
        ledger.append(fact, actor="test", now=UnixSeconds(NOW + 1))
    assert projection.dump_derived_tables(ledger._connection) == tables
    row = ledger.append(facts.EnrollmentOpened(), actor="test", now=NOW)
    ledger.commit()
    assert row.sequence == 5
    ledger.close()
    open_test_ledger(home).close()


_THREE_COMMITS_SCRIPT = """
import os
import sys
from pathlib import Path
from tests.support.ledger.fact_builders import NOW, certificate_issued, certificate_renewed
from tests.support.ledger.fact_builders import member_joined, mesh_created
from tests.support.ledger.ledger_helpers import open_test_ledger, sqlite_connection, write

ledger = open_test_ledger(Path(sys.argv[1]))
write(ledger, mesh_created(), member_joined("web1", "a1"), certificate_issued("a1", "0000"))
for group in range(3):
    os.write(1, b"group")
    rows = (certificate_renewed("a1", f"{group:02x}{number:02x}", "") for number in range(1, 65))
    write(ledger, *rows)
os.write(1, b"group")
"""


@pytest.mark.faults
def test_transaction_of_64_rows_makes_exactly_one_fsync(home: Path) -> None:
    trace = home / "trace"
    traced = ("strace", "-f", "-e", "trace=write,fsync,fdatasync", "-o", str(trace))
    if shutil.which("strace") is None or subprocess.run((*traced, "true"), check=False).returncode:
        pytest.skip("strace is not installed or not permitted")
    script = (sys.executable, "-c", _THREE_COMMITS_SCRIPT, str(home))
    subprocess.run((*traced, *script), check=True, cwd=ROOT, stdout=subprocess.DEVNULL)
    groups = trace.read_text().split('write(1, "group"')
    assert [part.count("sync(") for part in groups[1:-1]] == [1, 1, 1]


_COMMIT_UNTIL_KILLED_SCRIPT = """
import sys
from pathlib import Path
from tests.support.ledger.fact_builders import NOW, certificate_issued, certificate_renewed
from tests.support.ledger.fact_builders import member_joined, mesh_created
from tests.support.ledger.ledger_helpers import open_test_ledger, sqlite_connection, write

ledger = open_test_ledger(Path(sys.argv[1]))
write(ledger, mesh_created(), member_joined("web1", "a1"), certificate_issued("a1", "0000"))
number = 0
while True:
    ledger.begin()
    for _ in range(16):
        number += 1
        ledger.append(certificate_renewed("a1", f"{number:04x}", ""), actor="test", now=NOW)
        ledger.store_reply(number.to_bytes(16), b"reply", NOW)
    if number > 160 and sys.argv[2] == "before":
        print("open", number - 16, flush=True)
        sys.stdin.read()
    ledger.commit()
    print("acknowledged", number, flush=True)
"""


@pytest.mark.faults
@pytest.mark.parametrize("moment", ["before", "any"])
def test_kill_during_transaction_loses_no_acknowledged_write(home: Path, moment: str) -> None:
    """SIGKILL arrives with a transaction open, or at an arbitrary moment."""
    with subprocess.Popen(
        (sys.executable, "-c", _COMMIT_UNTIL_KILLED_SCRIPT, str(home), moment),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
    ) as child:
        assert child.stdout is not None
        acknowledged = 0
        for line in child.stdout:
            state, number = line.split()
            acknowledged = int(number)
            if state == "open" or (moment == "any" and acknowledged >= 320):
                child.send_signal(signal.SIGKILL)
                break
        for line in child.stdout:
            acknowledged = int(line.split()[1]) if line.endswith("\n") else acknowledged
    ledger = open_test_ledger(home)
    renewals = ledger.head.sequence - 3
    assert renewals >= acknowledged
    assert renewals % 16 == 0
    assert ledger.stored_reply(acknowledged.to_bytes(16)) == b"reply"
    assert ledger.stored_reply((renewals + 1).to_bytes(16)) is None
    if moment == "before":
        assert renewals == acknowledged
    assert ledger.find_corrupt_derived_tables() == ()
    ledger.close()
