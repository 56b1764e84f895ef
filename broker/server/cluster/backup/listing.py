"""List a host's backups: those that it made, and the copies that it keeps for the primary."""

from pathlib import Path

from msgspec.structs import replace

from broker.common.errors import MeshError
from broker.server.cluster.backup import file, schedule
from broker.server.rules.pki import backup_format
from broker.wire.cluster.backup import BackupListEntry


def list_all(own: Path, kept: Path, mesh_id: str, pin: str) -> tuple[BackupListEntry, ...]:
    """Describe the files in both directories, newest first."""
    entries = (*schedule.describe_backups(own, mesh_id, pin), *list_copies(kept, mesh_id, pin))
    return tuple(sorted(entries, key=lambda entry: entry.created_at, reverse=True))


def list_copies(directory: Path, mesh_id: str, pin: str) -> tuple[BackupListEntry, ...]:
    """Describe the kept copies. They are few, so each is read in full."""
    return tuple(
        replace(
            entry, problem=_find_damage(Path(entry.path), mesh_id) or entry.problem, is_copy=True
        )
        for entry in schedule.describe_backups(directory, mesh_id, pin)
    )


def _find_damage(path: Path, mesh_id: str) -> str:
    try:
        signed, size = file.read_signed_trailer(path)
        header = backup_format.verify_header(signed)
        file.check_body_digest(path, header, size)
    except MeshError as error:
        return error.detail
    return "" if header.mesh_id == mesh_id else "the backup is of another mesh"
