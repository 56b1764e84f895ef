"""Schedule, sign, record and prune this CA node's backups.

A backup has three steps. A subprocess writes the file and checks that it decrypts. The event loop
signs the header if the CA is unlocked. A thread then renames the file. Older backups are pruned
only after all three succeed. Only one backup runs at a time.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from broker.common import errors, path_checks
from broker.common.clock import boottime_ms
from broker.common.display import thresholds
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.common.sentences import Wording
from broker.common.units import DAY_S, Millis, UnixSeconds
from broker.server.authority.keys import recovery_kit
from broker.server.cluster.backup import file
from broker.server.cluster.backup.state import BackupState
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.subprocess_jobs import run_broker_subcommand
from broker.server.rules.pki import backup_format
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.wire.authority.recovery_kit import format_kit_id
from broker.wire.base import Body
from broker.wire.cluster import backup
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.command_spans import pack
from broker.wire.hostname import truncate_name_with_hash_suffix
from broker.wire.ids import Hex, Text
from broker.wire.journal.facts import BackupCreated
from broker.wire.monitoring.problems import (
    Action,
    HealthProblem,
    Problem,
    ProblemCode,
    build_problem,
    build_warning,
)

SUFFIX = ".cmbackup"
HOST_IN_NAME_MAX = 100
"""File names are limited to 255 bytes, and a host name can be almost that long."""
LOCAL_BACKUP = "backup"
STARTUP_DELAY_MS = 300_000
"""Delay after startup, when the node is busy and may soon be stopped again."""
RETRY_DELAY_MS = 600_000
"""Retry delay after a failure."""
TRANSIENT_RETRY_DELAY_MS = 5_000
"""Retry delay after a transient failure."""
SUBPROCESS_TIMEOUT_S = 1800
"""Backing up a ledger with a million rows takes a few minutes."""


class LastScheduledBackup(Body, frozen=True):
    """The newest backup in the configured directory, which determines when the next is due.

    `trusted` holds the root fingerprints of the CAs that were trusted when the backup started. It
    is empty if an older version wrote the record, and so is `kit_id`. `predates_sharing` means that
    the journal had no copy of the root key for that kit.
    """

    at: UnixSeconds
    trusted: tuple[Hex, ...] = ()
    kit_id: Text = ""
    predates_sharing: bool = False


class LastBackup(Body, frozen=True):
    """The newest successful backup, stored in the ledger's node-local state.

    If the operator wrote this backup to a custom path, `scheduled` holds the last backup in the
    configured directory, so that the manual backup does not postpone the next scheduled one.
    """

    at: UnixSeconds
    path: Text
    digest: Text
    trusted: tuple[Hex, ...] = ()
    scheduled: LastScheduledBackup | None = None
    kit_id: Text = ""
    predates_sharing: bool = False

    @property
    def last_scheduled_backup(self) -> LastScheduledBackup:
        """The newest backup in the configured directory."""
        return self.scheduled or LastScheduledBackup(
            self.at, self.trusted, self.kit_id, self.predates_sharing
        )


class CompletedBackup(NamedTuple):
    """A completed backup and the names of the older backups that were pruned."""

    line: backup.BackupListEntry
    removed: tuple[str, ...]


BackupCallback = Callable[[Batch, CompletedBackup | errors.MeshError], None]


def get_last_backup_time(backups: BackupState) -> UnixSeconds | None:
    """Return when the newest backup of the active CA was created, or None if there is none."""
    last = _load_last_backup(backups)
    return last.at if last is not None and not _backup_contains_inactive_ca(backups, last) else None


def get_next_backup_time(backups: BackupState, now: UnixSeconds) -> UnixSeconds | None:
    """Return when the next backup is due (`now` if overdue), or None if none is scheduled."""
    every_s = backups.settings.backup.every.s
    last = _load_last_backup(backups)
    if not every_s or not _can_back_up(backups):
        return None
    if (
        last is None
        or backups.progress.failure
        or _have_keys_changed_since(backups, last.last_scheduled_backup)
        or last.last_scheduled_backup.at > now + DAY_S
    ):
        # If the wall clock jumped back, do not suspend backups until it catches up.
        return now
    return max(now, UnixSeconds(last.last_scheduled_backup.at + every_s))


def get_backup_directory(backups: BackupState) -> Path:
    """Return the configured backup directory, or the default one."""
    chosen = backups.settings.backup.directory
    return Path(chosen) if chosen else backups.paths.data / "backup"


def build_backup_warning(backups: BackupState, now: UnixSeconds) -> Problem | None:
    """Return a warning about this node's backups, if there is one."""
    every_s = backups.settings.backup.every.s
    last = _load_last_backup(backups)
    if not _can_back_up(backups):
        return None
    if (error := find_kit_error(backups)) is not None:
        return HealthProblem(
            ProblemCode.BACKUP_FAILED,
            **pack(text=f"backups fail, because {error.detail}", remedy=error.marked_hint),
        )
    if last is not None and _backup_contains_inactive_ca(backups, last):
        return build_problem(
            ProblemCode.BACKUP_LACKS_ACTIVE_CA,
            "no backup of this host contains the active CA",
            Action("certmesh backup create"),
            detail=backups.progress.failure,
        )
    if every_s and backups.progress.failure:
        return build_problem(
            ProblemCode.BACKUP_FAILED,
            "the last backup failed",
            detail=backups.progress.failure,
            remedy=backups.progress.remedy,
        )
    if last is not None and not every_s and _is_kit_replaced(backups, last.kit_id):
        return build_warning(
            ProblemCode.BACKUP_OVERDUE, "the new recovery kit opens no backup of this host yet"
        )
    if _is_starting_up(backups, boottime_ms()) or backups.progress.running:
        return None  # a host that was switched off catches up by itself
    if last is not None and thresholds.is_backup_overdue(last.at, every_s, now):
        return build_warning(
            ProblemCode.BACKUP_OVERDUE,
            f"the newest backup of this host is {(now - last.at) // 3600} hours old",
        )
    return None


def start_backup_if_due(backups: BackupState, now_ms: Millis, now: UnixSeconds) -> None:
    """Start a backup if the interval has elapsed or the CA or the kit was replaced."""
    progress = backups.progress
    if (
        progress.running
        or now_ms < progress.not_before_ms
        or get_next_backup_time(backups, now) != now
        or find_kit_error(backups) is not None
    ):
        return
    last = _load_last_backup(backups)
    if last is None:
        replaced = _is_kit_replaced(backups, "")
    else:
        replaced = _have_keys_changed_since(backups, last.last_scheduled_backup)
    if replaced or not _is_starting_up(backups, now_ms):
        start_backup_in_background(backups, None, "broker", now, lambda _batch, _outcome: None)


def _is_starting_up(backups: BackupState, now_ms: Millis) -> bool:
    delay_ms = min(STARTUP_DELAY_MS, backups.settings.backup.every.ms)
    return now_ms - backups.core.started_ms < delay_ms


def start_backup_in_background(
    backups: BackupState, target: Path | None, actor: str, now: UnixSeconds, done: BackupCallback
) -> None:
    """Start a backup in the background.

    Args:
        backups: The backup subsystem.
        target: Output path. None generates a name in the configured directory and prunes old
            backups.
        actor: The name to record in the audit log.
        now: Wall-clock time for the generated file name.
        done: Called on the event loop with the current batch and the result.

    Raises:
        BusyError: A backup is already in progress.
    """
    if backups.progress.running:
        raise errors.BusyError("a backup is already in progress", retry_after_ms=5_000)
    backups.progress.running = True
    path = target or get_backup_directory(backups) / make_backup_filename(backups, now)
    keep = backups.settings.backup.keep if target is None else 0
    job = _BackupJob(
        path,
        keep,
        _get_trusted_ca_fingerprints(backups),
        actor,
        done,
        has_custom_path=target is not None,
        predates_sharing=not _is_root_key_shared(backups),
    )
    backups.core.background.run_in_dedicated_thread(
        lambda: write_staged(
            backups, file.BackupParams(str(path), UnixSeconds(0) if target else now)
        ),
        partial(_sign_staged_backup, backups, job),
    )


class _BackupJob(NamedTuple):
    path: Path
    keep: int
    trusted: tuple[Hex, ...]
    actor: str
    done: BackupCallback
    has_custom_path: bool
    predates_sharing: bool


def _sign_staged_backup(
    backups: BackupState, job: _BackupJob, batch: Batch, outcome: object
) -> None:
    """Sign the staged backup if the CA is unlocked, then finalize it in a thread."""
    if not isinstance(outcome, file.StagedBackup):
        _on_backup_failed(backups, job, batch, outcome)
        return
    issuer = backups.authority.keys.issuer
    header = backup_format.decode_header(outcome.header)
    # If the backup names the previous CA, a signature by the current one would not verify.
    is_ca_replaced = issuer is not None and issuer.issuing_der != header.issuing
    if is_ca_replaced or _is_kit_replaced(backups, format_kit_id(header.recipient)):
        Path(outcome.staged).unlink(missing_ok=True)
        what = "CA" if is_ca_replaced else "recovery kit"
        error = errors.BusyError(f"the {what} was replaced during the backup", hint="try again")
        _on_backup_failed(backups, job, batch, error)
        return
    signature = (
        issuer.sign(backup_format.build_header_bytes_to_sign(outcome.header))
        if issuer is not None
        else b""
    )
    signed = backup_format.SignedHeader(outcome.header, signature)
    backups.core.background.run_in_dedicated_thread(
        lambda: _finalize_backup(Path(outcome.staged), job, signed),
        partial(_record_completed_backup, backups, job),
    )


def _record_completed_backup(
    backups: BackupState, job: _BackupJob, batch: Batch, outcome: object
) -> None:
    if not isinstance(outcome, CompletedBackup):
        _on_backup_failed(backups, job, batch, outcome)
        return
    backups.progress.running = False
    line = outcome.line
    log(EventName.BACKUP_CREATED, path=line.path, bytes=line.size_bytes, digest=line.digest)
    last = LastBackup(
        line.created_at,
        line.path,
        line.digest,
        job.trusted,
        kit_id=line.kit_id,
        predates_sharing=job.predates_sharing,
    )
    if job.has_custom_path:
        previous = _load_last_backup(backups)
        scheduled = (
            previous.last_scheduled_backup
            if previous is not None
            else LastScheduledBackup(UnixSeconds(0), job.trusted)
        )
        last = msgspec.structs.replace(last, scheduled=scheduled)
    else:
        backups.progress.failure = ""
    batch.set_node_local_value(LOCAL_BACKUP, encode_untagged_struct(last))
    if backups.node.is_active_primary:
        batch.append(BackupCreated(backups.node.host, line.name, line.digest), job.actor)
    job.done(batch, outcome)


def _on_backup_failed(backups: BackupState, job: _BackupJob, batch: Batch, outcome: object) -> None:
    error = (
        outcome
        if isinstance(outcome, errors.MeshError)
        else errors.InternalError(f"unexpected error: {outcome!r}")
    )
    progress = backups.progress
    progress.running = False
    if not job.has_custom_path:  # which says nothing about the scheduled backups
        progress.failure = error.detail
        progress.remedy = error.marked_hint if isinstance(error, errors.StorageError) else ""
        is_transient = isinstance(error, errors.BusyError)
        progress.not_before_ms = boottime_ms() + (
            TRANSIENT_RETRY_DELAY_MS if is_transient else RETRY_DELAY_MS
        )
    log(EventName.BACKUP_FAILED, path=str(job.path), detail=error.detail, hint=error.hint)
    job.done(batch, error)


def _finalize_backup(
    staged: Path, job: _BackupJob, signed: backup_format.SignedHeader
) -> CompletedBackup:
    """Write and verify the signed trailer, rename the file and prune older backups."""
    header = backup_format.decode_header(signed.header)
    file.write_signed_trailer(staged, header, signed)
    if signed.signature:
        backup_format.verify_header(file.read_signed_trailer(staged)[0], header.pin)
    final = file.rename_staged_backup(staged)
    return CompletedBackup(describe_backup(final), _prune_backups(final, job.keep))


def _get_trusted_ca_fingerprints(backups: BackupState) -> tuple[Hex, ...]:
    """Return the root fingerprint of the active CA, then that of the retiring CA, if any."""
    mesh = backups.node.get_mesh_row()
    row = backups.node.rollover()
    if mesh is None:
        return ()
    is_retiring = row is not None and row.phase == "switched"
    return (mesh.pin, row.retiring_pin) if row is not None and is_retiring else (mesh.pin,)


def _backup_contains_inactive_ca(backups: BackupState, last: LastBackup) -> bool:
    """Return whether the backup contains a CA other than the active one."""
    return bool(last.trusted) and last.trusted[:1] != _get_trusted_ca_fingerprints(backups)[:1]


def _have_keys_changed_since(backups: BackupState, last: LastScheduledBackup) -> bool:
    if last.predates_sharing and _is_root_key_shared(backups):
        return True
    return _is_kit_replaced(backups, last.kit_id) or _have_trusted_cas_changed_since(backups, last)


def _is_root_key_shared(backups: BackupState) -> bool:
    mesh = backups.node.get_mesh_row()
    return mesh is not None and bool(backups.ledger.get_shared_root_key(mesh.pin))


def get_kit_id(backups: BackupState) -> str:
    mesh = backups.node.get_mesh_row()
    return "" if mesh is None else format_kit_id(mesh.recovery_key)


def _is_kit_replaced(backups: BackupState, kit_id: str) -> bool:
    """An empty `kit_id` stands for the mesh's first kit."""
    return kit_id != get_kit_id(backups) and bool(backups.ledger.get_replacement_kit())


def find_kit_error(backups: BackupState) -> errors.ConflictError | None:
    try:
        recovery_kit.require_usable(backups.authority, backups.node.require_key_holder_role())
    except errors.ConflictError as error:
        return error
    return None


def _have_trusted_cas_changed_since(backups: BackupState, last: LastScheduledBackup) -> bool:
    """Return whether a CA was added or retired since the last scheduled backup.

    Restoring a backup from before a retirement would make members trust the retired CA again.
    """
    vault = backups.authority.keys.vault
    trusted = _get_trusted_ca_fingerprints(backups)
    if vault is None or compute_sha256_fingerprint(vault.root) not in trusted[:1]:
        return False  # the vault has not caught up with the journal yet
    if not last.trusted:
        return any(row.phase in {"switched", "retired"} for row in backups.ledger.rollovers())
    return last.trusted != trusted


def _prune_backups(newest: Path, keep: int) -> tuple[str, ...]:
    """Delete all but the newest `keep` backups of this node. 0 keeps all."""
    if not keep:
        return ()
    series = newest.name.rpartition("-")[0]
    origin = _read_backup_mesh_id_and_host(newest)
    # Nodes may share the directory, and one host name may be a prefix of another.
    paths = [
        path
        for path in newest.parent.glob(f"{series}-*{SUFFIX}")
        if _read_backup_mesh_id_and_host(path) == origin
    ]
    old = [path for path in sorted(paths, reverse=True)[keep:] if path != newest]
    for path in old:
        path.unlink(missing_ok=True)
    return tuple(path.name for path in old)


def _read_backup_mesh_id_and_host(path: Path) -> tuple[str, str] | None:
    """Return the backup's mesh ID and host, or None if its header is unreadable."""
    try:
        header = backup_format.decode_header(file.read_signed_trailer(path)[0].header)
    except errors.MeshError:
        return None
    return (header.mesh_id, header.host)


def describe_backup(path: Path, mesh_id: Hex = "", pin: Hex = "") -> backup.BackupListEntry:
    """Describe a backup file, including any problem that its trailer reveals.

    If the backup belongs to `mesh_id`, also check that it contains the active CA, identified by
    `pin`.
    """
    name = path.name
    size = path.stat().st_size
    try:
        signed, body_size = file.read_signed_trailer(path)
        header = backup_format.decode_header(signed.header)
    except errors.MeshError as error:
        return backup.BackupListEntry(name, str(path), size, UnixSeconds(0), 0, 0, "", error.detail)
    problem: Wording = "" if body_size == header.body_bytes else "the content is truncated"
    try:
        backup_format.verify_header(signed)
    except errors.MeshError as error:
        problem = problem or error.detail
    if header.mesh_id == mesh_id:
        problem = problem or backup.describe_rollover_effect(header.pin, header.next_pin, pin)
    return backup.BackupListEntry(
        name=name,
        path=str(path),
        size_bytes=size,
        created_at=header.created_at,
        term=header.term,
        sequence=header.sequence,
        digest=header.digest,
        problem=str(problem),
        kit_id=format_kit_id(header.recipient),
    )


def describe_backups(directory: Path, mesh_id: Hex, pin: Hex) -> tuple[backup.BackupListEntry, ...]:
    """Describe the backups in a directory, newest first."""
    summaries = (
        describe_backup(path, mesh_id, pin)
        for path in directory.glob(f"*{SUFFIX}")
        if path_checks.is_file(path)
    )
    return tuple(sorted(summaries, key=lambda line: (line.created_at, line.name), reverse=True))


def _can_back_up(backups: BackupState) -> bool:
    mesh = backups.node.get_mesh_row()
    is_key_holder = backups.authority.keys.vault is not None and backups.node.role in {
        "primary",
        "standby",
    }
    is_restore_pending = (
        backups.failover.restored is not None and backups.failover.restored.promotion_blocked_reason
    )
    return is_key_holder and not is_restore_pending and mesh is not None and bool(mesh.recovery_key)


def make_backup_filename(backups: BackupState, now: UnixSeconds) -> str:
    mesh = backups.node.membership.mesh_name if backups.node.membership else ""
    host = truncate_name_with_hash_suffix(backups.node.host, HOST_IN_NAME_MAX)
    return f"certmesh-{mesh}-{host}-{file.format_filename_time(now)}{SUFFIX}"


def _load_last_backup(backups: BackupState) -> LastBackup | None:
    raw = backups.ledger.get_local_value(LOCAL_BACKUP)
    return decode_untagged_struct(raw, LastBackup) if raw else None


def write_staged(backups: BackupState, params: file.BackupParams) -> file.StagedBackup:
    """Write an unsigned backup under a temporary name. Called in a thread."""
    make = backups.progress.make or partial(_run_backup_subprocess, backups.paths)
    return make(params)


def _run_backup_subprocess(paths: Paths, params: file.BackupParams) -> file.StagedBackup:
    """Run the `backup` subprocess and raise any error it reports. Called in a thread."""
    activity = f"writing {params.target}"
    output = run_broker_subcommand(
        paths, "backup", msgspec.json.encode(params), activity, SUBPROCESS_TIMEOUT_S
    )
    return msgspec.json.decode(output, type=file.StagedBackup)
