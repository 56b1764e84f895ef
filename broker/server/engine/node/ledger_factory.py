"""Open this node's ledger, which is a local SQLite file or a shared PostgreSQL database.

Tools that run without a broker use this module too, so none opens a local file when the ledger is
on a server.

Verifying a long journal would slow down restarts, so a marker file records the boot ID, the file's
inode and the last verified head. Any mismatch forces a full check. The marker is only a local
optimization: `certmesh audit verify` always starts at the first row.

The hash chain protects only the journal. To catch corruption in the projection tables, a full check
also compares them with the journal and rebuilds them if they differ.
"""

import secrets
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from broker.common import path_checks
from broker.common.errors import (
    ConflictError,
    LedgerDamagedError,
    MalformedMessageError,
    StorageError,
)
from broker.common.host import distro
from broker.common.runtime.boot_id import boot_id
from broker.common.runtime.files import write_atomic
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command
from broker.common.settings.sections import Settings
from broker.server.engine.node.membership import read_from_file_or_ledger
from broker.server.ledger import schema
from broker.server.ledger.backend import Connection
from broker.server.ledger.copying import copy_ledger_to_sqlite_file
from broker.server.ledger.journal import audit
from broker.server.ledger.journal.chain import verify_hash_chain
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.postgres.dsn import PostgresTarget
from broker.server.ledger.rows import JournalHead
from broker.server.ledger.sqlite.copy import copy_ledger
from broker.server.ledger.sqlite.file import read_snapshot, translate_open_error
from broker.wire.json_files import decode_json

if TYPE_CHECKING:
    from broker.server.ledger.postgres.backend import PostgresBackend

NODE_ID_FILE = "ledger.node"
"""File with the random ID under which a shared database stores this node's local data."""


def open_local_ledger(
    settings: Settings, paths: Paths, *, node: str, known: JournalHead | None = None
) -> Ledger:
    """Open this node's ledger, creating it if necessary.

    Raises:
        ConflictError: The database belongs to another mesh. See also `Ledger.open`.
    """
    if not settings.broker.database:
        _remove_empty_file(paths)
        return Ledger.open(paths.ledger, node=node, known=known)
    ledger = Ledger(_connect_database(settings, paths, node), node)
    try:
        _check_belongs_to_mesh(ledger, paths)
    except BaseException:
        ledger.close()
        raise
    return ledger


@contextmanager
def open_scratch_ledger(paths: Paths, *, node: str) -> Iterator[Ledger]:
    """Yield an empty ledger that is deleted afterward, and keeps only the offline copy."""
    path = paths.broker_runtime_dir / "scratch.db"
    _remove_ledger_file(path)
    try:
        with closing(Ledger.open(path, node=node)) as ledger:
            ledger.use_offline_copy(paths.offline_copy)
            yield ledger
    finally:
        _remove_ledger_file(path)


def _remove_ledger_file(path: Path) -> None:
    for name in (path.name, f"{path.name}-wal", f"{path.name}-shm"):
        path.with_name(name).unlink(missing_ok=True)


def _remove_empty_file(paths: Paths) -> None:
    """Delete a zero-length ledger left by a power failure, on a member, which has no journal."""
    path = paths.ledger
    if path_checks.exists(paths.authority) or not path_checks.exists(path) or path.stat().st_size:
        return
    _remove_ledger_file(path)
    log(EventName.FILE_MENDED, file=str(path), detail="the file was empty")


def reject_two_backends(settings: Settings, paths: Paths) -> None:
    """Raise `ConflictError` if there is both a ledger file and a configured database.

    This happens after a restore or an interrupted migration. Only the operator knows which is
    newer.
    """
    if settings.broker.database and path_checks.exists(paths.ledger):
        raise ConflictError(
            f"broker.database is set, but a ledger also exists in {paths.ledger}",
            hint="to use the file, remove broker.database from certmesh.toml; to use "
            "the database, move the file away",
        )


def require_sqlite_ledger_backend(settings: Settings) -> None:
    """Raise `ConflictError` if the ledger is in a database that other nodes may be using."""
    if settings.broker.database:
        raise ConflictError(
            "the ledger is in a database that other key holders may be using",
            hint=t"run {Command('certmesh ledger migrate file')}, then try again",
        )


@contextmanager
def open_postgres_backend(settings: Settings, paths: Paths, node: str) -> Iterator[PostgresBackend]:
    """Yield a connection to the ledger's database, for operations on the whole ledger."""
    server = _connect_database(settings, paths, node)
    try:
        _check_belongs_to_mesh(Ledger(server, node), paths)
        yield server
    finally:
        server.connection.close()


def _connect_database(settings: Settings, paths: Paths, node: str) -> PostgresBackend:
    _require_postgres_driver()
    from broker.server.ledger.postgres.backend import PostgresBackend  # noqa: PLC0415 (optional dependency)

    lease_ms = settings.failover.grace.ms
    return PostgresBackend(
        PostgresTarget(settings.broker.database, _load_or_create_node_id(paths), node, lease_ms)
    )


def audit_local_ledger(settings: Settings, paths: Paths) -> audit.AuditReport:
    """Verify the journal over a separate connection. This is safe while the broker runs."""
    if not settings.broker.database:
        return audit.verify_ledger_file_hash_chain(paths.ledger)
    with (
        closing(open_local_ledger(settings, paths, node="auditor")) as ledger,
        ledger.open_read_snapshot() as rows,
    ):
        return audit.verify_journal_hash_chain(rows)


@contextmanager
def read_local_ledger(
    settings: Settings, paths: Paths, *, any_version: bool = False
) -> Iterator[Connection]:
    """Yield a read-only snapshot of the ledger. This is safe while the broker runs.

    Raises:
        ConflictError: The broker has not migrated the ledger yet, and `any_version` is not set.
    """
    if not settings.broker.database:
        with read_snapshot(paths.ledger) as rows:
            if not any_version and schema.read_schema_version(rows) < len(schema.MIGRATIONS):
                raise ConflictError(
                    f"{paths.ledger} is from an earlier release, because the node has not "
                    "started since the upgrade",
                    hint=t"run {Command('certmesh restart')}, or {Command('certmesh up')} if it "
                    t"is stopped, and try again",
                )
            yield rows
        return
    with (
        closing(open_local_ledger(settings, paths, node="reader")) as ledger,
        ledger.open_read_snapshot() as rows,
    ):
        yield rows


def copy_local_ledger(settings: Settings, paths: Paths, copy: Path) -> int:
    """Copy the last committed state to a new SQLite file and return its size in bytes."""
    if not settings.broker.database:
        return copy_ledger(paths.ledger, copy)
    with (
        closing(open_local_ledger(settings, paths, node="copyist")) as ledger,
        ledger.open_read_snapshot() as rows,
    ):
        copy_ledger_to_sqlite_file(rows, copy)
    return copy.stat().st_size


def _require_postgres_driver() -> None:
    try:
        import psycopg  # noqa: F401, PLC0415 (optional dependency)
    except ImportError as error:
        raise StorageError(
            f"broker.database is set, but the PostgreSQL driver cannot be loaded: {error}",
            hint="pip install 'certmesh-lan[postgres]', which the packages include, and "
            f"{distro.format_install_hint('libpq')}",
        ) from None


def _check_belongs_to_mesh(ledger: Ledger, paths: Paths) -> None:
    """Raise `ConflictError`, before anything is written, if the database is another mesh's."""
    membership = read_from_file_or_ledger(paths, ledger)
    mesh = ledger.mesh()
    if membership is None or mesh is None or membership.mesh_id == mesh.mesh_id:
        return
    raise ConflictError(
        f"the database belongs to the mesh {mesh.name}, but this host belongs to "
        f"{membership.mesh_name}",
        hint="set broker.database to a different database; each mesh needs its own",
    )


def _load_or_create_node_id(paths: Paths) -> str:
    path = paths.data / NODE_ID_FILE
    try:
        if not path_checks.exists(path):
            write_atomic(path, secrets.token_hex(8).encode())
        node_id = path.read_text(encoding="ascii").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise StorageError(
            f"{path}: {error}", hint="give this user write access to the directory"
        ) from None
    if len(node_id) != 16 or not set(node_id) <= set("0123456789abcdef"):  # noqa: PLR2004 (8 bytes as hex)
        raise StorageError(
            f"{path} does not contain a valid node ID", hint=f"remove {path}, then restart"
        )
    return node_id


VERIFIED_HEAD_FILE = "ledger.verified"


PROJECTION_CHECK_ROWS_MAX = 20_000
"""Longest journal whose derived tables are checked at startup.

Each backup checks them without a limit.
"""


class VerifiedHeadMarker(msgspec.Struct, frozen=True):
    """A record of the last journal row whose hash chain was verified.

    It is valid only for the same ledger file and until the machine reboots.
    """

    boot: str
    inode: int
    term: int
    sequence: int
    hash: str


def open_and_verify(settings: Settings, paths: Paths, *, node: str) -> Ledger:
    """Open the ledger for the broker, verifying only the rows not yet verified in this boot."""
    known = _read_last_verified_journal_head(paths)
    ledger = open_local_ledger(settings, paths, node=node, known=known)
    head = ledger.head
    try:
        if ledger.is_shared:
            _verify_shared_journal(ledger, known)
        if known is None and head.sequence <= PROJECTION_CHECK_ROWS_MAX:
            _repair_derived_tables(ledger, paths)
    except BaseException:
        ledger.close()
        raise
    marker = VerifiedHeadMarker(
        boot_id(), _get_ledger_file_inode(paths), head.term, head.sequence, head.hash
    )
    try:
        write_atomic(paths.broker_runtime_dir / VERIFIED_HEAD_FILE, msgspec.json.encode(marker))
    except OSError as error:
        ledger.close()
        raise StorageError(
            f"cannot write to {paths.broker_runtime_dir}: {error.strerror}",
            hint="free up disk space",
        ) from error
    return ledger


def _verify_shared_journal(ledger: Ledger, known: JournalHead | None) -> None:
    """Verify the hash chain of a journal in PostgreSQL, starting after the row `known`.

    A SQLite ledger does not need this, because it is verified when it is opened.
    """
    with ledger.open_read_snapshot() as rows:
        verdict = verify_hash_chain(rows, known)
    if verdict.first_bad is not None:
        raise LedgerDamagedError(
            f"the journal in the database is corrupt at row {verdict.first_bad}: {verdict.detail}",
            hint=t"{Command('certmesh audit verify', on='another host')}; then restore the "
            t"database from a backup",
        )


def _get_ledger_file_inode(paths: Paths) -> int:
    """Return the ledger file's inode, or 0 if the ledger is in a database."""
    return paths.ledger.stat().st_ino if path_checks.exists(paths.ledger) else 0


def _repair_derived_tables(ledger: Ledger, paths: Paths) -> None:
    """Rebuild the tables derived from the journal if they do not match it."""
    try:
        differing = ledger.find_corrupt_derived_tables()
        if differing:
            log(EventName.LEDGER_MENDED, path=str(paths.ledger), tables=list(differing))
            ledger.rebuild_derived_tables()
    except StorageError:
        if not ledger.is_shared:
            raise
        # Only the primary may repair shared tables.
    except sqlite3.Error as error:
        # For example a corrupt schema, which rebuilding the projections cannot repair.
        raise translate_open_error(paths.ledger, error) from error


def _read_last_verified_journal_head(paths: Paths) -> JournalHead | None:
    try:
        marker = decode_json(
            (paths.broker_runtime_dir / VERIFIED_HEAD_FILE).read_bytes(), VerifiedHeadMarker
        )
    except OSError, MalformedMessageError:
        return None
    if (marker.boot, marker.inode) != (boot_id(), _get_ledger_file_inode(paths)):
        return None
    return JournalHead(marker.term, marker.sequence, marker.hash)
