"""Helpers for a primary and a follower ledger, and for replicating between them."""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from broker.server.ledger.journal import chain as journal
from broker.server.ledger.journal.pages import (
    build_rows_from_replicated_entries,
    convert_row_to_replicated_entry,
    get_journal_position,
)
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.projections import projection
from broker.server.ledger.projections.projection import get_audit_event_name
from broker.server.ledger.rows import JournalHead, JournalRow
from broker.wire.cluster.replication import JournalPosition
from broker.wire.codec import encode_journal_record
from broker.wire.journal.facts import AnyFact
from tests.support.ledger.fact_builders import (
    NOW,
    certificate_issued,
    certificate_renewed,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import APPEND_ONLY_TRIGGERS, write

FACTS = (
    mesh_created(),
    member_joined("web1", "a1"),
    certificate_issued("a1", "01"),
    certificate_renewed("a1", "02", "01"),
)
UNLIMITED_BYTES = 1 << 30
"""A page size in bytes that is effectively unlimited."""

Pair = tuple[Ledger, Ledger]


@contextmanager
def open_empty_ledger_pair() -> Iterator[Pair]:
    """Yield two empty ledgers: a primary and a follower."""
    home = Path(tempfile.mkdtemp(prefix="cm-"))
    primary, follower = open_node_ledger(home, "atlas"), open_node_ledger(home, "boreas")
    try:
        yield primary, follower
    finally:
        primary.close()
        follower.close()
        shutil.rmtree(home)


@contextmanager
def open_ledger_pair_verified_on_exit() -> Iterator[Pair]:
    """Yield a primary with four journal entries and an empty follower; check both on exit.

    The derived tables must match the journal, the hash chain must verify, and the append-only
    triggers must exist.
    """
    with open_empty_ledger_pair() as (primary, follower):
        write(primary, *FACTS)
        yield primary, follower
        for ledger in (primary, follower):
            ledger.rollback()
            assert ledger.find_corrupt_derived_tables() == ()
            assert ledger.verify_chain()[2] is None
            assert get_sqlite_trigger_names(ledger) == set(APPEND_ONLY_TRIGGERS)


def open_node_ledger(home: Path, node: str, known: JournalHead | None = None) -> Ledger:
    """Open the ledger of `node` in a subdirectory of `home`."""
    (home / node).mkdir(exist_ok=True)
    return Ledger.open(home / node / "ledger.db", node=node, known=known)


def reopen_ledger(ledger: Ledger, known: JournalHead | None = None) -> Ledger:
    """Open the ledger's file again, as a restarted broker would."""
    return Ledger.open(Path(ledger._backend.display_location), node="again", known=known)


def install_replicated_entries(ledger: Ledger, rows: list[JournalRow]) -> None:
    """Install replicated journal entries in one transaction."""
    ledger.begin()
    ledger.append_replicated_rows(rows)
    ledger.commit()


def replicate_until_caught_up(
    primary: Ledger, follower: Ledger, page_bytes: int = UNLIMITED_BYTES
) -> None:
    """Replicate page by page until the follower matches the primary.

    Follower entries that diverge from the primary's journal are archived.
    """
    while True:
        after = primary.find_common_position(follower.sample_journal_positions())
        assert after is not None
        lines = [
            convert_row_to_replicated_entry(row)
            for row in primary.read_rows_after_sequence(after.sequence, page_bytes)
        ]
        rows = build_rows_from_replicated_entries(after, lines)
        if not rows and after.sequence == follower.head.sequence:
            return
        shared = follower.count_leading_rows_already_stored(rows)
        follower.begin()
        follower.truncate_and_set_aside_rows(
            get_journal_position(rows[shared - 1]) if shared else after, NOW
        )
        follower.append_replicated_rows(rows[shared:])
        follower.commit()


def make_hash_chained_rows(after: JournalPosition, term: int, *more: AnyFact) -> list[JournalRow]:
    """Return correctly hash-chained journal entries after `after`, without validating them."""
    metadata = journal.RowMetadata(term, NOW, "atlas", "ab", "test")
    head = JournalHead(term, after.sequence, after.hash)
    rows: list[JournalRow] = []
    for fact in more:
        rows.append(
            journal.build_next_row(
                head, metadata, get_audit_event_name(fact), encode_journal_record(fact)
            )
        )
        head = journal.make_journal_head_from_row(rows[-1])
    return rows


def snapshot_ledger_state(ledger: Ledger) -> object:
    """Return a snapshot of all ledger state that replication or journal divergence can change."""
    archive = ledger._connection.execute("SELECT * FROM archive ORDER BY hash").fetchall()
    tables = projection.dump_derived_tables(ledger._connection)
    return ledger.head, ledger.term, ledger.list_audit_rows(0, 1000), tables, archive


def get_sqlite_trigger_names(ledger: Ledger) -> set[str]:
    """Return the names of the triggers that keep the journal append-only."""
    names = ledger._connection.execute("SELECT name FROM sqlite_schema WHERE type = 'trigger'")
    return {name for (name,) in names}
