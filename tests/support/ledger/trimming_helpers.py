"""Build a journal with many renewals and trim it, using limits small enough for tests."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.units import UnixSeconds
from broker.server.ledger.journal import replica, trimming
from broker.server.ledger.journal.trimming import ArchivedRange
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import JournalRow
from broker.server.ledger.sqlite import archive
from broker.server.ledger.sqlite.archive import SQLiteJournalArchive
from broker.server.ledger.sqlite.file import read_snapshot
from broker.wire.journal import facts
from tests.support.ledger.fact_builders import (
    DAY_S,
    NOW,
    certificate_issued,
    certificate_renewed,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import write
from tests.support.ledger.replication_helpers import open_node_ledger

HOSTS = 3
SIXTEEN_HOURS_S = 57_600
FAR_FUTURE = UnixSeconds(2**40)
"""A trimming cutoff time that is later than every journal entry."""


@pytest.fixture
def small_trim_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the trimming and archive limits so that a few rows trigger them."""
    monkeypatch.setattr(trimming, "KEEP_NEWEST_ROWS", 10)
    monkeypatch.setattr(trimming, "ROWS_MAX", 60)
    for module in (trimming, replica, archive):
        monkeypatch.setattr(module, "SEGMENT_ROWS", 16)


def with_one_day_lifetime(fact: facts.CertificateIssued) -> facts.CertificateIssued:
    """Return a copy of a `CertificateIssued` journal record with a one-day lifetime."""
    return replace(fact, **_make_one_day_validity_fields(fact.not_before))


def _make_one_day_validity_fields(begins: int) -> dict[str, UnixSeconds]:
    ends, due = begins + DAY_S, begins + SIXTEEN_HOURS_S
    return {"not_after": UnixSeconds(ends), "renew_at": UnixSeconds(due)}


def append_renewals_for_all_hosts(ledger: Ledger, rounds: int, first: int = 1) -> None:
    """Renew every host's certificate `rounds` times, and report each one as served."""
    for number in range(first, first + rounds):
        at = NOW + number * SIXTEEN_HOURS_S
        for host in range(HOSTS):
            member_id, serial = f"a{host}", f"{number:04x}{host}"
            renewal = replace(
                certificate_renewed(member_id, serial, "00", at),
                **_make_one_day_validity_fields(at),
            )
            write(
                ledger,
                renewal,
                facts.CertificateDeploymentReported(member_id, serial, "served", ""),
                now=at,
            )


def write_initial_members(ledger: Ledger) -> None:
    """Write the mesh creation and the members' first certificates."""
    write(ledger, mesh_created())
    for host in range(HOSTS):
        first = with_one_day_lifetime(certificate_issued(f"a{host}", f"f{host}"))
        write(ledger, member_joined(f"host{host}", f"a{host}"), first)


@contextmanager
def ledger_with_renewal_history(
    home: Path, node: str = "atlas", rounds: int = 40
) -> Iterator[tuple[Ledger, Path]]:
    """Yield a ledger with a few hundred rows, and its path."""
    ledger = open_node_ledger(home, node)
    write_initial_members(ledger)
    append_renewals_for_all_hosts(ledger, rounds)
    yield ledger, home / node / "ledger.db"
    ledger.close()


def archive_one_journal_range(path: Path, before: UnixSeconds = FAR_FUTURE) -> ArchivedRange | None:
    """Archive one range of old rows, as the background trimming process does."""
    with read_snapshot(path) as connection:
        return trimming.archive_old_rows(connection, SQLiteJournalArchive(path), before)


def trim_all_old_rows(ledger: Ledger, path: Path) -> int:
    """Archive and trim all old rows, and return the number of steps."""
    steps = 0
    while archived := archive_one_journal_range(path):
        assert ledger.delete_archived_rows(archived)
        steps += 1
    return steps


def read_full_journal(ledger: Ledger) -> list[JournalRow]:
    """Return the whole journal, including archived rows."""
    return ledger.list_audit_rows(0, 1 << 30)


def count_unarchived_rows(ledger: Ledger) -> int:
    """Return the number of journal rows still stored in the database."""
    return ledger._fetch_int("SELECT count(*) FROM journal")
