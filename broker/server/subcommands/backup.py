"""`python -m broker backup SETTINGS`: write a backup while the broker keeps running.

This is a separate low-priority process, because hashing and verifying a long journal in a thread
would hold the broker's GIL. It never sees an unlocked key. It reads the backup back, decrypts and
verifies it, and then discards the content key, after which only the recovery kit can decrypt the
file. The broker signs the header and renames the file to its final name.
"""

import contextlib
import errno
import os
import shlex
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec

from broker.common import errors, path_checks
from broker.common.clock import wall_clock_s
from broker.common.host import mounts
from broker.common.runtime.files import ensure_private_directory
from broker.common.runtime.parent_death import die_with_reading_parent
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command, Sentence, Wording
from broker.common.settings.sections import Settings
from broker.common.units import UnixSeconds
from broker.server.authority.keys.vault import StoredCA, load_ca_key_directory
from broker.server.cluster.backup.file import (
    ARCHIVE,
    AUTHORITY,
    LEDGER,
    MEMBERSHIP,
    SETTINGS,
    WORKDIR_PREFIX,
    BackupParams,
    StagedBackup,
    check_body_digest,
    compute_file_sha256,
    extract_backup,
    format_filename_time,
    get_backup_staging_path,
    read_signed_trailer,
    remove_interrupted_files,
    write_encrypted_backup_body,
    write_signed_trailer,
)
from broker.server.engine.node.ledger_factory import copy_local_ledger
from broker.server.engine.node.membership import read_membership
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import JournalHead, MeshRow, RolloverRow
from broker.server.ledger.sqlite.archive import copy_archive
from broker.server.rules.pki import backup_format, recovery_slots
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.server.subcommands import backup_contents
from broker.server.subcommands.json_command import run_json_command
from broker.server.subcommands.snapshot import copy_ca_key_directory
from broker.wire.codec import encode_untagged_struct
from broker.wire.node import Membership

NICE_INCREMENT = 10


def run_backup_command(settings: Settings, paths: Paths) -> int:
    """Read `BackupParams` from stdin, write the backup and print a `StagedBackup`."""
    die_with_reading_parent()
    os.nice(NICE_INCREMENT)

    def run() -> StagedBackup:
        params = msgspec.json.decode(sys.stdin.buffer.read(), type=BackupParams)
        return make_backup(settings, paths, params)

    return run_json_command(run)


def make_backup(settings: Settings, paths: Paths, params: BackupParams) -> StagedBackup:
    """Write a backup to a staging file next to its target, and verify that it decrypts.

    Raises:
        NoMeshError: This node has no CA key or no roster.
        ConflictError: The target exists, or the mesh has no recovery key.
        BusyError: A rollover is switching CAs right now.
        LedgerDamagedError: The data to back up is damaged; earlier backups are unaffected.
        StorageError: The write failed.
    """
    target = _choose_unused_backup_path(params)
    if os.path.lexists(target):
        raise errors.ConflictError(f"{target} already exists", hint="choose a different file name")
    is_configured = bool(params.moment) and target.parent == Path(settings.backup.directory)
    if is_configured and (point := mounts.find_unmounted(target.parent)) is not None:
        raise errors.StorageError(
            f"cannot write {target}: no disk is mounted at {point}",
            hint=Command(f"sudo mount {shlex.quote(str(point))}"),
        )
    staged = get_backup_staging_path(target)
    work_parent = Path(params.work_directory or paths.data)
    try:
        target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        remove_interrupted_files(work_parent, target.parent)
        with _create_private_work_directory(work_parent) as workdir:
            return _write_backup(settings, paths, workdir, staged)
    except OSError as error:
        with contextlib.suppress(OSError):  # the directory itself may be unusable
            staged.unlink()
        raise errors.StorageError(
            f"cannot write {target}: {error.strerror}",
            hint=_advise_on_write_error(error, target.parent, is_configured=is_configured),
        ) from None
    except BaseException:
        staged.unlink(missing_ok=True)
        raise


def _advise_on_write_error(error: OSError, directory: Path, *, is_configured: bool) -> Wording:
    if error.errno in {errno.ENOSPC, errno.EDQUOT}:
        return f"free up disk space in {directory}"
    if is_configured and _is_in_unit_sandbox():
        command = Command(
            f"sudo certmesh config set backup.directory {shlex.quote(str(directory))}"
        )
        return Sentence(t"mount the backup disk; if it is mounted, run: {command}")
    return f"check that the node can write to {directory}, or choose another directory"


def _is_in_unit_sandbox() -> bool:
    return path_checks.is_dir(Path("/run/systemd/system")) and bool(
        os.statvfs("/").f_flag & os.ST_RDONLY
    )


def _choose_unused_backup_path(params: BackupParams) -> Path:
    """Return the target path, advancing the timestamp in a generated name until it is unused.

    Two backups can start in the same second, and a request whose reply was lost leaves its file
    behind.
    """
    path = Path(params.target)
    timestamp = params.moment
    while timestamp and os.path.lexists(path):
        name = path.name.replace(
            format_filename_time(timestamp), format_filename_time(timestamp + 1)
        )
        path = path.with_name(name)
        timestamp = UnixSeconds(timestamp + 1)
    return path


def _write_backup(settings: Settings, paths: Paths, workdir: Path, staged: Path) -> StagedBackup:
    # Take the time before copying: a member that joins during the copy may be missing from it.
    started_at = wall_clock_s()
    files, membership, vault = _copy_backup_files(settings, paths, workdir)
    mesh, rollover, head = _verify_ledger_copy(workdir / LEDGER, membership.host)
    if {compute_sha256_fingerprint(vault.root), membership.pin} != {mesh.pin}:
        raise errors.BusyError(
            "cannot back up while a rollover is switching to the new CA", hint="try again"
        )
    if not mesh.recovery_key:
        raise errors.ConflictError(
            "this mesh was created without a recovery kit, so a backup could not be decrypted",
            hint=Command("certmesh ca slot add recovery"),
        )
    key = os.urandom(backup_format.KEY_BYTES)
    identity = backup_format.BackupKeyHPKEContext(
        mesh.mesh_id, membership.host, head.term, head.sequence, head.hash
    )
    size, digest = write_encrypted_backup_body(staged, key, files)
    header = backup_format.BackupHeader(
        version=backup_format.VERSION,
        mesh_id=mesh.mesh_id,
        mesh_name=mesh.name,
        pin=mesh.pin,
        host=membership.host,
        created_at=started_at,
        term=head.term,
        sequence=head.sequence,
        head_hash=head.hash,
        recipient=mesh.recovery_key,
        sealed_key=backup_format.encrypt_backup_content_key(key, mesh.recovery_key, identity),
        body_bytes=size,
        digest=digest,
        root=vault.root,
        issuing=vault.issuing,
        next_pin=rollover.pin if rollover is not None and rollover.phase == "trusting" else "",
    )
    raw = encode_untagged_struct(header)
    write_signed_trailer(staged, header, backup_format.SignedHeader(raw))
    _verify_backup(staged, header, key, workdir)
    return StagedBackup(str(staged), raw)


def _copy_backup_files(
    settings: Settings, paths: Paths, workdir: Path
) -> tuple[dict[str, Path], Membership, StoredCA]:
    """Copy a consistent snapshot of the ledger, CA key directories and settings into `workdir`."""
    membership = read_membership(paths)
    if membership is None:
        raise errors.NoMeshError("this host is not in a mesh", hint=Command("certmesh status"))
    copy_local_ledger(settings, paths, workdir / LEDGER)
    # Copy the archive after the ledger: rows are archived before they are deleted from the ledger.
    copy_archive(paths.ledger, workdir / ARCHIVE)
    copy_ca_key_directory(paths.authority, workdir / AUTHORITY)
    for inactive in sorted(paths.data.glob(f"{paths.authority.name}.aside-*")):
        copy_ca_key_directory(inactive, workdir / f"{AUTHORITY}.{inactive.name.rpartition('.')[2]}")
    vault = load_ca_key_directory(workdir / AUTHORITY)
    if vault is None:
        raise errors.NoMeshError(
            f"{membership.host} does not have the CA key, so there is nothing to back up",
            hint="run this on the primary or on a standby",
        )
    for name, source in ((MEMBERSHIP, paths.membership), (SETTINGS, paths.settings)):
        if path_checks.exists(source):
            shutil.copy(source, workdir / name)
    files = {name: workdir / name for name in (LEDGER, ARCHIVE, MEMBERSHIP, SETTINGS)}
    directories = [entry for entry in workdir.iterdir() if path_checks.is_dir(entry)]
    for directory in sorted(directories):
        files |= {f"{directory.name}/{path.name}": path for path in sorted(directory.iterdir())}
    return (
        {name: path for name, path in files.items() if path_checks.exists(path)},
        membership,
        vault,
    )


def _verify_ledger_copy(copy: Path, host: str) -> tuple[MeshRow, RolloverRow | None, JournalHead]:
    """Verify the copied ledger; return its mesh record, rollover in progress and journal head."""
    with closing(Ledger.open(copy, node=host)) as ledger:
        mesh = ledger.mesh()
        if mesh is None:
            raise errors.NoMeshError(
                "this host has no copy of the CA", hint="back up the primary or a standby"
            )
        if mismatched := ledger.find_corrupt_derived_tables():
            raise errors.LedgerDamagedError(
                f"the journal is intact, but these tables do not match it: {', '.join(mismatched)}",
                hint="stop this node; restore its ledger from a backup or a standby",
            )
        return mesh, ledger.rollover(), ledger.head


def _verify_backup(
    staged: Path, header: backup_format.BackupHeader, key: bytes, workdir: Path
) -> None:
    """Decrypt the finished file as a restore would, and compare it with the original files."""
    signed, size = read_signed_trailer(staged)
    if signed.header != encode_untagged_struct(header):
        raise errors.BackupRejectedError(
            "backup verification failed: the header read back differs from the one written"
        )
    check_body_digest(staged, header, size)
    extracted = ensure_private_directory(workdir / "read-back")
    names = extract_backup(staged, header, key, extracted)
    if any(
        compute_file_sha256(extracted / name) != compute_file_sha256(workdir / name)
        for name in names
    ):
        raise errors.BackupRejectedError(
            "backup verification failed: the content read back differs from what was written"
        )
    membership, vault = backup_contents.verify_files(extracted, header)
    with closing(Ledger.open(extracted / LEDGER, node=header.host)) as ledger:
        backup_contents.verify_ledger(ledger, header, membership)
        if recovery_slots.find(vault.sealed, ledger.get_replacement_kit()) is None:
            raise errors.BusyError(
                "the recovery kit was replaced during the backup", hint="try again"
            )


@contextlib.contextmanager
def _create_private_work_directory(parent: Path) -> Iterator[Path]:
    """Yield a 0700 directory on the node's data disk, since the ledger copy is not encrypted."""
    workdir = Path(tempfile.mkdtemp(prefix=WORKDIR_PREFIX, dir=parent))
    try:
        yield workdir
    finally:
        shutil.rmtree(workdir, ignore_errors=True)
