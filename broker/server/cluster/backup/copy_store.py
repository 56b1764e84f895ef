"""A keeper's directory of backup copies.

A download gets a backup's name only once it is verified and durable. Files that are unreadable or
belong to another mesh are never reported, and therefore never deleted.
"""

import contextlib
import os
import shutil
from collections.abc import Collection
from pathlib import Path

from broker.common import path_checks
from broker.common.errors import BackupRejectedError, MeshError, StorageError
from broker.common.runtime import files
from broker.common.text import TEXT_LENGTH_MAX
from broker.server.cluster.backup import file
from broker.server.rules.pki import backup_format
from broker.wire.authority.recovery_kit import format_kit_id
from broker.wire.cluster.backup_copies import HeldCopy

PARTIAL_NAME = ".download"
MIB = 1024 * 1024
COPY_BYTES_MAX = 4096 * MIB
RESERVE_BYTES = 64 * MIB
"""Space that a download leaves free for certificates, CRLs and logs."""

Listing = frozenset[tuple[Path, int, int]]
"""The path, size and modification time of each backup file."""


def list_files(directory: Path) -> Listing:
    found = set()
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            if entry.name.endswith(".cmbackup") and path_checks.is_file(Path(entry)):
                status = entry.stat()
                found.add((Path(entry.path), status.st_size, status.st_mtime_ns))
    return frozenset(found)


def describe(listing: Listing, mesh_id: str) -> tuple[HeldCopy, ...]:
    """Return the complete, signed backups of this mesh, newest first."""
    held = []
    for path, size_bytes, _ in listing:
        try:
            signed, body_bytes = file.read_signed_trailer(path)
            header = backup_format.verify_header(signed)
        except MeshError:
            continue
        if header.mesh_id == mesh_id and header.body_bytes == body_bytes:
            copy = HeldCopy(
                digest=header.digest,
                created_at=header.created_at,
                size_bytes=size_bytes,
                term=header.term,
                sequence=header.sequence,
                head_hash=header.head_hash,
                kit_id=format_kit_id(header.recipient),
                path=str(path)[:TEXT_LENGTH_MAX],
            )
            held.append(copy)
    return tuple(sorted(held, key=lambda copy: (copy.created_at, copy.sequence), reverse=True))


def require_room(directory: Path, size_bytes: int) -> None:
    """Raise `StorageError` unless `size_bytes` more would leave the reserve free."""
    if size_bytes > COPY_BYTES_MAX:
        raise StorageError(f"the backup is larger than the limit of {COPY_BYTES_MAX // MIB} MiB")
    needed = size_bytes + RESERVE_BYTES
    if shutil.disk_usage(directory).free < needed:
        raise StorageError(f"{directory} needs {needed // MIB + 1} MiB of free space")


def begin(directory: Path, size_bytes: int) -> None:
    files.ensure_private_directory(directory)
    discard_partial(directory)
    require_room(directory, size_bytes)
    files.create_empty_file(directory / PARTIAL_NAME)


def append(directory: Path, data: bytes) -> None:
    descriptor = os.open(directory / PARTIAL_NAME, os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW)
    with os.fdopen(descriptor, "ab") as partial:
        partial.write(data)


def discard_partial(directory: Path) -> None:
    with contextlib.suppress(OSError):
        (directory / PARTIAL_NAME).unlink()


def commit(directory: Path, digest: str, mesh_id: str, pins: Collection[str]) -> Path:
    """Verify the download, make it durable and return its final path. Reads the whole file.

    Raises:
        BackupRejectedError: It is damaged, not the offered backup, or not signed under `pins`.
    """
    partial = directory / PARTIAL_NAME
    signed, body_bytes = file.read_signed_trailer(partial)
    header = backup_format.verify_header(signed)
    if header.mesh_id != mesh_id or header.pin not in pins:
        raise BackupRejectedError("the backup is signed by a CA that this host does not trust")
    if header.digest != digest:
        raise BackupRejectedError("the downloaded backup is not the one that the primary offered")
    file.check_body_digest(partial, header, body_bytes)
    files.fsync_path(partial)
    name = f"certmesh-{file.format_filename_time(header.created_at)}-{digest[:12]}.cmbackup"
    final = partial.rename(directory / name)
    files.fsync_directory(directory)
    files.fsync_directory(directory.parent)
    return final
