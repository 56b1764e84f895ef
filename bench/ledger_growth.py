"""Benchmark ledger growth over three years, for 200 hosts with one-day certificates."""

import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from bench.report import BenchmarkResult, summarize_samples
from broker.common.settings.sections import BrokerSettings
from broker.common.units import UnixSeconds
from broker.server.ledger.journal.trimming import archive_old_rows
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.sqlite.archive import SQLiteJournalArchive
from broker.server.ledger.sqlite.file import read_snapshot
from broker.server.rules.pki.csr import parse_csr
from broker.wire.journal import facts
from tests.support.ledger.fact_builders import (
    DAY_S,
    NOW,
    certificate_issued,
    member_joined,
    mesh_created,
)
from tests.support.pki.factories import get_shared_ca_issuer, make_csr_der, make_leaf_profile

HOSTS = 200
YEARS = 3
DUE_S = DAY_S * 2 // 3
YEAR_S = 365 * DAY_S
ROUNDS_PER_TRIM = 30
KEY = b"\x03\x42\x00\x04"
KEY_BYTES = 64
SIGNATURE_BYTES = 64
MEGABYTE = 1_000_000


def measure() -> list[BenchmarkResult]:
    with tempfile.TemporaryDirectory(prefix="cm-years-") as directory:
        path = Path(directory) / "ledger.db"
        ledger = Ledger.open(path, node="atlas")
        sizes = [
            _ledger_and_archive_sizes_mb(path) for _ in _simulate_years_of_renewals(ledger, path)
        ]
        ledger.close()
    ledgers_mb, archives_mb = zip(*sizes, strict=True)
    return [
        summarize_samples("ledger_size", ledgers_mb, "MB", at_most=50),
        summarize_samples("archive_per_year", [archives_mb[-1] / YEARS], "MB"),
    ]


def _ledger_and_archive_sizes_mb(path: Path) -> tuple[float, float]:
    log = path.with_name(f"{path.name}-wal")
    ledger = path.stat().st_size + log.stat().st_size
    found = ledger / MEGABYTE, SQLiteJournalArchive(path).path.stat().st_size / MEGABYTE
    sys.stderr.write(f"  ledger {found[0]:.1f} MB, archive {found[1]:.1f} MB\n")
    return found


def _simulate_years_of_renewals(ledger: Ledger, path: Path) -> Iterator[int]:
    """Simulate renewals, yielding at the end of each year."""
    leaf = get_shared_ca_issuer().sign_member_certificate(
        parse_csr(make_csr_der()), make_leaf_profile()
    )
    at = NOW
    serial = 0
    append_to_journal(ledger, at, [mesh_created()])
    for host in range(HOSTS):
        append_to_journal(
            ledger,
            at,
            [
                member_joined(f"host{host}", f"a{host}"),
                certificate_issued(f"a{host}", f"f{host:x}"),
            ],
        )
    for year in range(1, YEARS + 1):
        while at < NOW + year * YEAR_S:
            at = UnixSeconds(at + DUE_S)
            new_facts: list[facts.AnyFact] = []
            for host in range(HOSTS):
                serial += 1
                new_facts += make_renewal_records(f"a{host}", f"{serial:032x}", at, leaf)
            append_to_journal(ledger, at, new_facts)
            if serial // HOSTS % ROUNDS_PER_TRIM == 0:
                archive_old_entries(ledger, path, at)
        yield year


def make_renewal_records(
    member_id: str, serial: str, at: int, leaf: bytes, lifetime_s: int = DAY_S
) -> tuple[facts.AnyFact, ...]:
    offset = leaf.index(KEY) + len(KEY)
    fresh = leaf[:offset] + os.urandom(KEY_BYTES) + leaf[offset + KEY_BYTES : -SIGNATURE_BYTES]
    renewed = facts.CertificateRenewed(
        member_id=member_id,
        serial=serial,
        key_hash=os.urandom(32).hex(),
        not_before=UnixSeconds(at),
        not_after=UnixSeconds(at + lifetime_s),
        renew_at=UnixSeconds(at + lifetime_s * 2 // 3),
        certificate=fresh + os.urandom(SIGNATURE_BYTES),
        replaces=f"{int(serial, 16) - HOSTS:032x}" if int(serial, 16) > HOSTS else "",
    )
    return renewed, facts.CertificateDeploymentReported(member_id, serial, "served", "10.0.0.5:443")


def archive_old_entries(ledger: Ledger, path: Path, now: int) -> None:
    before = UnixSeconds(now - BrokerSettings().keep_rows.s)
    while True:
        with read_snapshot(path) as connection:
            passed = archive_old_rows(connection, SQLiteJournalArchive(path), before)
        if passed is None:
            return
        ledger.delete_archived_rows(passed)


def append_to_journal(ledger: Ledger, at: int, new_facts: list[facts.AnyFact]) -> None:
    ledger.begin()
    for fact in new_facts:
        ledger.append(fact, actor="host", now=UnixSeconds(at))
    ledger.commit()
