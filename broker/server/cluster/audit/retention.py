"""Move old journal rows from the ledger to the archive file, in batches.

A subprocess writes the archive, and the event loop then deletes the archived rows. A shared
PostgreSQL ledger is never trimmed, because the other nodes could not read a local archive file.
"""

from functools import partial

import msgspec

from broker.common.errors import InternalError, LedgerDamagedError, MeshError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.common.units import Millis, UnixSeconds
from broker.server.cluster.audit.state import AuditState
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.subprocess_jobs import run_broker_subcommand
from broker.server.ledger.journal.trimming import ArchivedRange
from broker.server.ledger.ledger import Ledger

CHECK_INTERVAL_MS = 3_600_000
STARTUP_DELAY_MS = 300_000
"""Delay before the first check, to keep archiving out of startup."""
BATCH_DELAY_MS = 1_000
"""Delay between batches, so that a long journal is trimmed in many small transactions."""
SUBPROCESS_TIMEOUT_S = 1800
ARCHIVE = "archive"


def start_archiving_if_due(audit: AuditState, now_ms: Millis, now: UnixSeconds) -> None:
    """Start archiving old journal entries in the background, if a check is due and finds any."""
    if not audit.next_archive_ms:
        audit.next_archive_ms = audit.core.started_ms + STARTUP_DELAY_MS
    if now_ms < audit.next_archive_ms or audit.ledger.is_shared:
        return
    audit.next_archive_ms = now_ms + CHECK_INTERVAL_MS
    if not audit.ledger.has_rows_to_archive(UnixSeconds(now - audit.settings.broker.keep_rows.s)):
        return
    run = audit.archive or partial(_run_archive_subprocess, audit.paths)
    audit.core.background.run_unless_already_running(
        ARCHIVE, run, partial(_delete_entries_if_archiving_succeeded, audit, now_ms)
    )


def _run_archive_subprocess(paths: Paths) -> ArchivedRange | None:
    output = run_broker_subcommand(
        paths, ARCHIVE, b"", f"writing the archive of {paths.ledger}", SUBPROCESS_TIMEOUT_S
    )
    return msgspec.json.decode(output, type=ArchivedRange | None)


def _delete_entries_if_archiving_succeeded(
    audit: AuditState, now_ms: Millis, batch: Batch, outcome: object
) -> None:
    """Delete the journal entries that were archived, or log why archiving failed."""
    if outcome is None:
        return
    if not isinstance(outcome, ArchivedRange):
        error = (
            outcome
            if isinstance(outcome, MeshError)
            else InternalError(f"archiving failed: {outcome!r}")
        )
        if isinstance(error, LedgerDamagedError):
            audit.damage = error.detail
        log(EventName.LEDGER_ARCHIVED, level="error", detail=error.detail, hint=error.hint)
        return
    batch.run_unreplicated_ledger_write(partial(_delete_archived_entries, outcome))
    audit.next_archive_ms = now_ms + BATCH_DELAY_MS
    log(EventName.LEDGER_ARCHIVED, sequence=outcome.until, rows=len(outcome.outdated))


def _delete_archived_entries(archived: ArchivedRange, ledger: Ledger) -> None:
    """Delete archived journal entries. If the journal forked meanwhile, a later run retries."""
    ledger.delete_archived_rows(archived)
