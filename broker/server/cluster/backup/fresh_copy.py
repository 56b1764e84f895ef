"""On the primary, keep one signed backup up to date for the keepers to fetch.

It has its own directory and no journal row, and may be written during a scheduled backup.
"""

import hashlib
import shutil
from contextlib import suppress
from functools import partial
from pathlib import Path

from msgspec import msgpack
from msgspec.structs import replace

from broker.common import errors, path_checks
from broker.common.clock import boottime_ms
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.units import Millis, UnixSeconds
from broker.server.cluster.backup import copy_budget, file, keepers, schedule
from broker.server.cluster.backup.copy_budget import Urgency
from broker.server.cluster.backup.state import BackupState, ChangesSinceCopy, SavedCopies
from broker.server.engine.core.batch import Batch
from broker.server.engine.peers import held_copies
from broker.server.ledger.rows import JournalRow
from broker.server.rules.pki import backup_format
from broker.wire.authority.recovery_kit import format_kit_id
from broker.wire.certificates.guests import MANUAL_ISSUE_METHODS
from broker.wire.cluster.backup_copies import HeldCopy
from broker.wire.codec import decode_journal_record, decode_untagged_struct, encode_untagged_struct
from broker.wire.journal.facts import GuestCertificateIssued, MemberEndpointOrKeyChanged
from broker.wire.people.ssh_trust import UNCHECKED

LOCAL_COPIES = "backup-copies"
DIRECTORY = "backup-offer"
CHECK_INTERVAL_MS = 2_000
SETTLE_MS = 3_000
"""Lets the other rows of a command or a join arrive first."""
RETRY_DELAY_MS = 30_000
"""Doubles with each failure, up to the retry delay of scheduled backups."""
ROWS_PER_CHECK = 2_000


def load(backups: BackupState) -> None:
    """Resume at the broker's start. This node may never write another copy, so clean up now."""
    directory = backups.paths.data / DIRECTORY
    with suppress(OSError):
        file.remove_interrupted_files(directory, directory)
    if raw := backups.ledger.get_local_value(LOCAL_COPIES):
        backups.copies.saved = decode_untagged_struct(raw, SavedCopies)


def get_offered(backups: BackupState) -> HeldCopy | None:
    """Return the newest copy, unless it is gone or belongs to another kit, CA or history."""
    saved = backups.copies.saved
    mesh = backups.node.get_mesh_row()
    copy = saved.offered
    if copy is None or mesh is None:
        return None
    if (copy.kit_id, saved.pin) != (schedule.get_kit_id(backups), mesh.pin):
        return None
    path = Path(copy.path)
    is_here = path.parent == backups.paths.data / DIRECTORY and path_checks.is_file(path)
    return copy if is_here and held_copies.is_in_journal(backups.node, copy) else None


def run_periodic_tasks(
    backups: BackupState, batch: Batch, now_ms: Millis, now: UnixSeconds
) -> None:
    """Choose the keepers, and start a new copy if one is due."""
    copies = backups.copies
    node = backups.node
    if copies.running or now_ms < copies.next_check_ms:
        return
    copies.next_check_ms = now_ms + CHECK_INTERVAL_MS
    if not node.is_active_primary:
        copies.serving_since_ms = 0
        if node.role != "primary" and not node.is_cut_off:
            _discard(backups, batch)
        return
    copies.serving_since_ms = copies.serving_since_ms or now_ms
    update_keepers(backups, batch, now_ms, now)
    if not copies.saved.keepers:
        _discard(backups, batch)
    elif now_ms < copies.not_before_ms or find_blocker(backups) or not _is_due(backups, now):
        copies.due_since_ms = 0
    elif not copies.due_since_ms:
        copies.due_since_ms = now_ms
    elif now_ms - copies.due_since_ms >= SETTLE_MS:
        _start(backups, now)


def update_keepers(backups: BackupState, batch: Batch, now_ms: Millis, now: UnixSeconds) -> None:
    chosen = keepers.choose(backups, now_ms, now)
    term = backups.node.term if chosen else 0
    _save(backups, batch, replace(backups.copies.saved, keepers=chosen, term=term))


def find_blocker(backups: BackupState) -> str:
    """Return why no copy can be written, or "". Each cause is reported as a problem elsewhere."""
    if backups.authority.keys.issuer is None:
        return "the CA is locked"
    error = schedule.find_kit_error(backups)
    return "" if error is None else error.detail


def find_urgency(backups: BackupState, offered: HeldCopy) -> Urgency:
    """Return the urgency of what has changed since this copy. Each row is read once."""
    copies = backups.copies
    if copies.backlog.digest != offered.digest:
        copies.backlog = ChangesSinceCopy(offered.digest, offered.sequence)
    backlog = copies.backlog
    if backlog.urgency is not Urgency.MINUTE and backlog.sequence < backups.ledger.head.sequence:
        for row in backups.ledger.list_audit_rows(backlog.sequence, ROWS_PER_CHECK):
            backlog.urgency = min(backlog.urgency, _classify(backups, row))
            backlog.sequence = row.sequence
    is_same = (_hash_keys(backups), _hash_setup(backups)) == (copies.saved.keys, copies.saved.setup)
    return backlog.urgency if is_same else Urgency.MINUTE


def _classify(backups: BackupState, row: JournalRow) -> Urgency:
    if row.event == "certificate.renewed" and backups.node.rollover() is not None:
        return Urgency.MINUTE  # after a restore, a host with an unknown certificate must rejoin
    if row.event in copy_budget.EVENT_URGENCY:
        return copy_budget.EVENT_URGENCY[row.event]
    match decode_journal_record(row.payload):
        case GuestCertificateIssued() as issued:
            return _classify_certificate(backups, issued)
        case MemberEndpointOrKeyChanged(holder_key=""):
            return Urgency.HOUR
        case _:
            return Urgency.MINUTE


def _classify_certificate(backups: BackupState, issued: GuestCertificateIssued) -> Urgency:
    guest = backups.ledger.get_guest(issued.guest_id)
    if guest is None or issued.way in MANUAL_ISSUE_METHODS:
        return Urgency.MINUTE
    if guest.is_service and len(backups.ledger.guest_certificates(guest.guest_id, 2)) == 1:
        return Urgency.MINUTE  # an operator has just added this service
    return Urgency.HOUR if guest.use == "client" else Urgency.DAY


def _hash_keys(backups: BackupState) -> str:
    """Hash the encrypted keys of the active and the inactive CAs, which are not in the journal."""
    paths = backups.paths
    digest = hashlib.sha256()
    for path in sorted(paths.data.glob(f"{paths.authority.name}*/keys.sealed")):
        with suppress(OSError):  # the backup reports an unreadable file
            digest.update(path.read_bytes())
    return digest.hexdigest()


def _hash_setup(backups: BackupState) -> str:
    """Hash what a restore reads from this host's reports. Changing that adds no journal row."""
    node = backups.node
    row = node.deployments.get(node.membership.member_id) if node.membership else None
    if row is None or row.host is None or row.host.ssh == UNCHECKED:  # it has only just started
        return backups.copies.saved.setup
    services = [(one.label, one.place, one.probes, one.setup) for one in row.reports]
    allowed = row.host.ssh.allow if row.host.ssh else None
    setup = (services, allowed, row.host.check_sites, row.host.check_listen)
    return hashlib.sha256(msgpack.encode(setup)).hexdigest() if any(setup) else ""


def _is_due(backups: BackupState, now: UnixSeconds) -> bool:
    offered = get_offered(backups)
    saved = backups.copies.saved
    if offered is None:
        return True  # the keepers' copies may be useless now, so this ignores the budget
    urgency = find_urgency(backups, offered)
    if any(held_copies.get_report(backups.node, key).failure for key in saved.keepers):
        urgency = min(urgency, Urgency.HOUR)  # the file may be damaged
    return copy_budget.is_due(urgency, saved.spent, now)


def _start(backups: BackupState, now: UnixSeconds) -> None:
    backups.copies.running = True
    backups.copies.due_since_ms = 0
    directory = backups.paths.data / DIRECTORY
    path = directory / schedule.make_backup_filename(backups, now)
    params = file.BackupParams(str(path), now, work_directory=str(directory))
    backups.core.background.run_in_dedicated_thread(
        partial(schedule.write_staged, backups, params),
        partial(_sign, backups, _hash_keys(backups), _hash_setup(backups)),
    )


def _sign(backups: BackupState, keys: str, setup: str, _batch: Batch, outcome: object) -> None:
    if not isinstance(outcome, file.StagedBackup):
        _record_failure(backups, outcome)
        return
    issuer = backups.authority.keys.issuer
    header = backup_format.decode_header(outcome.header)
    if issuer is None or issuer.issuing_der != header.issuing:
        Path(outcome.staged).unlink(missing_ok=True)
        _record_failure(backups, errors.BusyError("the CA was locked or replaced meanwhile"))
        return
    signature = issuer.sign(backup_format.build_header_bytes_to_sign(outcome.header))
    signed = backup_format.SignedHeader(outcome.header, signature)
    backups.core.background.run_in_dedicated_thread(
        partial(_finalize, Path(outcome.staged), header, signed),
        partial(_record_copy, backups, keys, setup, header.pin),
    )


def _finalize(
    staged: Path, header: backup_format.BackupHeader, signed: backup_format.SignedHeader
) -> HeldCopy:
    file.write_signed_trailer(staged, header, signed)
    final = file.rename_staged_backup(staged)
    for old in set(final.parent.glob(f"*{schedule.SUFFIX}")) - {final}:
        old.unlink(missing_ok=True)
    return HeldCopy(
        digest=header.digest,
        created_at=header.created_at,
        size_bytes=final.stat().st_size,
        term=header.term,
        sequence=header.sequence,
        head_hash=header.head_hash,
        kit_id=format_kit_id(header.recipient),
        path=str(final),
    )


def _record_copy(
    backups: BackupState, keys: str, setup: str, pin: str, batch: Batch, outcome: object
) -> None:
    if not isinstance(outcome, HeldCopy):
        _record_failure(backups, outcome)
        return
    copies = backups.copies
    copies.running = False
    copies.failure = ""
    copies.retry_delay_ms = 0
    earlier = copy_budget.list_recent(copies.saved.spent, outcome.created_at)
    spent = (*earlier, copy_budget.WrittenCopy(outcome.created_at, outcome.size_bytes))
    saved = replace(copies.saved, offered=outcome, keys=keys, setup=setup, pin=pin, spent=spent)
    _save(backups, batch, saved)


def _record_failure(backups: BackupState, outcome: object) -> None:
    copies = backups.copies
    copies.running = False
    if isinstance(outcome, errors.BusyError):
        return
    error = outcome if isinstance(outcome, errors.MeshError) else errors.InternalError(f"{outcome}")
    copies.failure = error.detail
    delay_ms = copies.retry_delay_ms * 2 or RETRY_DELAY_MS
    copies.retry_delay_ms = min(delay_ms, schedule.RETRY_DELAY_MS)
    copies.not_before_ms = boottime_ms() + copies.retry_delay_ms
    path = str(backups.paths.data / DIRECTORY)
    log(EventName.BACKUP_FAILED, path=path, detail=error.detail, hint=error.hint)


def _discard(backups: BackupState, batch: Batch) -> None:
    backups.copies.failure = ""
    if backups.copies.saved.offered is not None:
        shutil.rmtree(backups.paths.data / DIRECTORY, ignore_errors=True)
        _save(backups, batch, replace(backups.copies.saved, offered=None))


def _save(backups: BackupState, batch: Batch, saved: SavedCopies) -> None:
    """The value in memory outlives a failed commit, because it describes files that exist."""
    if saved != backups.copies.saved:
        backups.copies.saved = saved
        batch.set_node_local_value(LOCAL_COPIES, encode_untagged_struct(saved))
