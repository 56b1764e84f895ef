"""A keeper's side of backup copies: follow the primary's offer, and report what is on disk.

A copy is deleted only if the primary names it, and never before its replacement is durable.
Nothing here writes to the ledger, so a full disk affects only the download.
"""

from functools import partial
from pathlib import Path

from broker.common.clock import boottime_ms
from broker.common.errors import BackupRejectedError, MeshError, StorageError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.text import TEXT_LENGTH_MAX
from broker.server.authority.signing import trust
from broker.server.cluster.backup import copy_store
from broker.server.cluster.backup.keeper_state import Download
from broker.server.cluster.backup.state import BackupState
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.peers import held_copies
from broker.wire.cluster.backup_copies import HELD_COPIES_MAX, CopyOffer, CopyReport
from broker.wire.cluster.copy_transfer import (
    CopyDownloadPlan,
    CopyPosition,
    ReportCopyOffer,
    StoreCopyChunk,
)
from broker.wire.ids import Service

SCAN_INTERVAL_MS = 10_000
OFFER_TTL_MS = 600_000
"""An unfinished download is dropped when the primary has not offered it for this long."""
RETRY_MS = 10_000
RETRY_MS_MAX = 6 * 3_600_000
"""The delay doubles with each discarded download, so a bad file cannot wear out the disk."""
INTERRUPTIONS_TOLERATED = 2
"""A restart of the primary interrupts a download, and is not worth reporting."""


def scan_if_due(backups: BackupState, now_ms: int) -> None:
    """Notice the copies of an earlier run, and files that the operator has added or deleted."""
    keeper = backups.keeper
    if backups.node.membership is None or now_ms < keeper.next_scan_ms:
        return
    keeper.next_scan_ms = now_ms + SCAN_INTERVAL_MS
    if keeper.listing is None:
        copy_store.discard_partial(backups.paths.kept_backups)
    download = keeper.download
    if download and not download.is_complete and now_ms - download.offered_ms > OFFER_TTL_MS:
        _finish(backups, CopyOffer())
    _update_report(backups)


@handler(by=Service.HEARTBEAT)
def follow_copy_offer(
    backups: BackupState, _batch: Batch, caller: Caller, request: ReportCopyOffer
) -> CopyDownloadPlan:
    """Start or resume the download of the offered backup, or delete the superseded copies."""
    keeper = backups.keeper
    offer = request.offer
    primary = backups.node.get_remote_primary_endpoint()
    if primary is None or primary.host != request.host:
        return CopyDownloadPlan()
    if keeper.download is not None and keeper.download.is_complete:
        return CopyDownloadPlan()
    _update_report(backups)
    if not offer.digest or any(copy.digest == offer.digest for copy in keeper.held):
        _finish(backups, offer)
        return CopyDownloadPlan()
    if keeper.download is None or keeper.download.offer.digest != offer.digest:
        keeper.download = Download(offer)
    download = keeper.download
    download.offer = offer
    download.offered_ms = caller.now_ms
    if caller.now_ms < download.not_before_ms:
        return CopyDownloadPlan()
    if not download.received_bytes:
        try:
            _require_free_slot(backups, offer)
            copy_store.begin(backups.paths.kept_backups, offer.size_bytes)
        except (MeshError, OSError) as error:
            _discard(backups, download, error)
            return CopyDownloadPlan()
    return CopyDownloadPlan(CopyPosition(offer.digest, download.received_bytes))


@handler(by=Service.HEARTBEAT)
def store_copy_chunk(
    backups: BackupState, _batch: Batch, _caller: Caller, request: StoreCopyChunk
) -> CopyDownloadPlan:
    """Append a chunk, and verify the file after the last. The next offer resumes after an error."""
    download = backups.keeper.download
    if download is None or download.is_complete:
        return CopyDownloadPlan()
    if request.position != CopyPosition(download.offer.digest, download.received_bytes):
        return CopyDownloadPlan()
    if request.failure:
        download.interruptions += 1
        if download.interruptions > INTERRUPTIONS_TOLERATED:
            _report_failure(backups, request.failure)
        return CopyDownloadPlan()
    try:
        _append(backups.paths.kept_backups, download, request.data)
    except (MeshError, OSError) as error:
        _discard(backups, download, error)
        return CopyDownloadPlan()
    if download.received_bytes < download.offer.size_bytes:
        return CopyDownloadPlan(CopyPosition(download.offer.digest, download.received_bytes))
    _commit_in_background(backups, download)
    return CopyDownloadPlan()


def _require_free_slot(backups: BackupState, offer: CopyOffer) -> None:
    kept = [copy for copy in backups.keeper.held if copy.digest not in offer.supersedes]
    if len(kept) >= HELD_COPIES_MAX:
        raise StorageError(
            f"{backups.paths.kept_backups} has {len(kept)} copies with records that the CA lacks; "
            "move or delete the older ones"
        )


def _append(directory: Path, download: Download, data: bytes) -> None:
    missing_bytes = download.offer.size_bytes - download.received_bytes
    if not 0 < len(data) <= missing_bytes:
        raise BackupRejectedError("the backup does not have the size that the primary announced")
    copy_store.require_room(directory, missing_bytes)
    copy_store.append(directory, data)
    download.received_bytes += len(data)
    download.interruptions = 0


def _commit_in_background(backups: BackupState, download: Download) -> None:
    membership = backups.node.membership
    offer = download.offer
    assert membership is not None, "only a member of a mesh has a primary"
    pins = trust.get_root_fingerprints(trust.read_from_membership(membership))

    def on_done(_batch: Batch, outcome: Path | Exception) -> None:
        if isinstance(outcome, Exception):
            _discard(backups, download, outcome)
            return
        log(EventName.BACKUP_COPY_STORED, path=str(outcome), bytes=offer.size_bytes)
        _finish(backups, offer)

    directory = backups.paths.kept_backups
    backups.core.background.run_in_dedicated_thread(
        partial(copy_store.commit, directory, offer.digest, membership.mesh_id, pins), on_done
    )


def _finish(backups: BackupState, offer: CopyOffer) -> None:
    """Delete the superseded copies, now that the offer leaves nothing to download."""
    keeper = backups.keeper
    if keeper.download is not None:
        keeper.download = None
        copy_store.discard_partial(backups.paths.kept_backups)
    try:
        for copy in keeper.held:
            if copy.digest in offer.supersedes and copy.digest != offer.digest:
                Path(copy.path).unlink(missing_ok=True)
    except OSError as error:
        _report_failure(backups, f"cannot delete {error.filename}: {error.strerror}")
        return
    keeper.failure = ""
    _update_report(backups)


def _discard(backups: BackupState, download: Download, error: Exception) -> None:
    directory = backups.paths.kept_backups
    copy_store.discard_partial(directory)
    if download.received_bytes:
        download.retry_ms = min(max(RETRY_MS, 2 * download.retry_ms), RETRY_MS_MAX)
    download.not_before_ms = boottime_ms() + max(RETRY_MS, download.retry_ms)
    download.received_bytes = 0
    if isinstance(error, MeshError):
        _report_failure(backups, error.detail)
    else:
        _report_failure(backups, f"cannot store the copy in {directory}: {error}")


def _report_failure(backups: BackupState, detail: str) -> None:
    if detail != backups.keeper.failure:
        log(EventName.BACKUP_COPY_FAILED, detail=detail)
    backups.keeper.failure = detail
    _update_report(backups)


def _update_report(backups: BackupState) -> None:
    keeper = backups.keeper
    membership = backups.node.membership
    listing = copy_store.list_files(backups.paths.kept_backups)
    if listing != keeper.listing and membership is not None:
        keeper.listing = listing
        keeper.held = copy_store.describe(listing, membership.mesh_id)
    report = CopyReport(keeper.held[:HELD_COPIES_MAX], keeper.failure[:TEXT_LENGTH_MAX])
    held_copies.set_own_report(backups.node, report)
