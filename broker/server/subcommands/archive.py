"""`python -m broker archive SETTINGS`: copy old journal rows into the archive file.

Runs at low priority alongside the broker and does not modify the ledger. The broker then deletes
the reported rows, in the same transaction that records the archiving.
"""

import os

from broker.common.clock import wall_clock_s
from broker.common.runtime.parent_death import die_with_reading_parent
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.common.units import UnixSeconds
from broker.server.ledger.journal.trimming import ArchivedRange, archive_old_rows
from broker.server.ledger.sqlite.archive import SQLiteJournalArchive
from broker.server.ledger.sqlite.file import read_snapshot
from broker.server.subcommands.json_command import run_json_command

NICE_INCREMENT = 10


def run_archive_journal_command(settings: Settings, paths: Paths) -> int:
    """Archive old journal entries and print the `ArchivedRange`, or null if too few are old."""
    die_with_reading_parent()
    os.nice(NICE_INCREMENT)
    return run_json_command(lambda: archive_rows_past_retention(settings, paths))


def archive_rows_past_retention(settings: Settings, paths: Paths) -> ArchivedRange | None:
    """Archive the journal entries that are older than the `broker.keep_rows` setting.

    Raises the same errors as `archive_old_rows`.
    """
    cutoff = UnixSeconds(wall_clock_s() - settings.broker.keep_rows.s)
    with read_snapshot(paths.ledger) as connection:
        return archive_old_rows(connection, SQLiteJournalArchive(paths.ledger), cutoff)
