"""Verify the journal's hash chain and list the hosts recorded as reporting a mismatch."""

from pathlib import Path

import msgspec

from broker.server.ledger.backend import Connection, JournalArchive
from broker.server.ledger.journal.chain import ChainVerificationResult, verify_hash_chain
from broker.server.ledger.sql_common import decode_and_unwrap_record
from broker.server.ledger.sqlite.archive import SQLiteJournalArchive
from broker.server.ledger.sqlite.file import read_snapshot
from broker.wire.journal.facts import JournalHeadMismatchDetected
from broker.wire.journal.records.failover import GAP_ACTOR

MISMATCH_ROWS_MAX = 1000
_SELECT_MISMATCHES = """SELECT payload, actor FROM journal WHERE event = 'audit.broken'
    ORDER BY sequence DESC LIMIT ?"""


class AuditReport(msgspec.Struct, frozen=True):
    """Result of hash chain verification.

    `broken` lists the hosts that ever reported a mismatch, and `in_gaps` those whose reports are
    covered by a gap record instead.
    """

    chain: ChainVerificationResult
    broken: tuple[str, ...]
    in_gaps: tuple[str, ...] = ()


def verify_ledger_file_hash_chain(path: Path) -> AuditReport:
    """Verify every row of the SQLite ledger at `path`, including its archive.

    Uses a separate read-only connection that sees only committed rows, so it can run while the
    broker does.

    Raises:
        LedgerDamagedError: The file is not a ledger.
    """
    with read_snapshot(path) as connection:
        return verify_journal_hash_chain(connection, SQLiteJournalArchive(path))


def verify_journal_hash_chain(
    connection: Connection, archive: JournalArchive | None = None
) -> AuditReport:
    """Verify the journal in the snapshot that `connection` sees."""
    chain = verify_hash_chain(connection, None, archive)
    rows = connection.execute(_SELECT_MISMATCHES, (MISMATCH_ROWS_MAX,)).fetchall()
    if chain.first_bad is not None:
        return AuditReport(chain, ())  # rows of a broken chain are not evidence
    hosts = set[str]()
    in_gaps = set[str]()
    for payload, actor in rows:
        if isinstance(fact := decode_and_unwrap_record(payload), JournalHeadMismatchDetected):
            (in_gaps if actor == GAP_ACTOR else hosts).add(fact.host)
    return AuditReport(chain, tuple(sorted(hosts)), tuple(sorted(in_gaps)))
