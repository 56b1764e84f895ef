"""The ledger: an append-only, hash-chained journal and the tables derived from it.

Invariants: a journal entry and its changes to the derived tables (projections) are written in one
transaction; the head advances with the commit; committed data has been synced to disk; and the
chain was verified when the ledger was opened. Entries leave the journal only when a fork removes
its tail or when old entries are archived (see `ledger.journal.trimming`).

A ledger is used by one thread over one connection. The backend excludes other writers: SQLite with
a lock on the data directory, PostgreSQL with the leader lease and its term.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

from broker.common.errors import MeshError, StorageError
from broker.common.units import UnixSeconds
from broker.server.ledger.backend import Backend, Connection
from broker.server.ledger.features.acme import ACMEQueries
from broker.server.ledger.features.backup_copies import BackupCopiesQueries
from broker.server.ledger.features.dashboard_grants import DashboardGrantQueries
from broker.server.ledger.features.domain_grants import DomainGrantQueries
from broker.server.ledger.features.enrollment import EnrollmentQueries
from broker.server.ledger.features.gaps import GapQueries
from broker.server.ledger.features.grant_withdrawals import GrantWithdrawalQueries
from broker.server.ledger.features.guest_probes import GuestProbeQueries
from broker.server.ledger.features.login import LoginQueries
from broker.server.ledger.features.owners import OwnerQueries
from broker.server.ledger.features.remote_workers import RemoteWorkerGrantQueries
from broker.server.ledger.features.reporters import ReporterQueries
from broker.server.ledger.features.reusable_invites import ReusableInviteQueries
from broker.server.ledger.features.reviews import ReviewQueries
from broker.server.ledger.features.rollover import RolloverQueries
from broker.server.ledger.features.root_key import RootKeyQueries
from broker.server.ledger.features.shared_settings import SharedSettingsQueries
from broker.server.ledger.features.site_lists import SiteListQueries
from broker.server.ledger.features.ssh import SSHQueries
from broker.server.ledger.features.thefts import TheftQueries
from broker.server.ledger.features.tokens import TokenQueries
from broker.server.ledger.journal import chain as journal
from broker.server.ledger.journal.chain import ChainVerificationResult, RowMetadata
from broker.server.ledger.journal.replica import JournalReplicationStore
from broker.server.ledger.local.notifications import NotificationStore
from broker.server.ledger.projections import projection
from broker.server.ledger.projections.external_root import ExternalRootQueries
from broker.server.ledger.queries.audit_subjects import AuditSubjectQueries
from broker.server.ledger.queries.guests import GuestQueries
from broker.server.ledger.queries.key_custody import KeyCustodyQueries
from broker.server.ledger.queries.metrics import MetricQueries
from broker.server.ledger.queries.revocations import RevocationQueries
from broker.server.ledger.rows import JournalHead, JournalRow, LeaderLeaseRow
from broker.server.ledger.sqlite.backend import SQLiteBackend
from broker.server.ledger.sqlite.file import open_and_verify_ledger_file
from broker.wire.codec import decode_journal_record, encode_journal_record
from broker.wire.journal.facts import AnyFact, CertificateDeploymentReported, CertificateRenewed

ACTOR_LENGTH_MAX = 1024
"""The limit of `Text`, the type of the actor field in a replicated row."""

PER_CERTIFICATE_FACTS = (CertificateRenewed, CertificateDeploymentReported)
"""Journal record types that change only the member and certificate tables.

They never add a member.
"""


class Ledger(
    MetricQueries,
    AuditSubjectQueries,
    EnrollmentQueries,
    TokenQueries,
    DashboardGrantQueries,
    DomainGrantQueries,
    GrantWithdrawalQueries,
    SiteListQueries,
    RemoteWorkerGrantQueries,
    GuestQueries,
    GuestProbeQueries,
    SSHQueries,
    LoginQueries,
    ACMEQueries,
    RevocationQueries,
    RolloverQueries,
    ExternalRootQueries,
    SharedSettingsQueries,
    ReporterQueries,
    ReviewQueries,
    TheftQueries,
    GapQueries,
    BackupCopiesQueries,
    RootKeyQueries,
    NotificationStore,
    JournalReplicationStore,
    OwnerQueries,
    ReusableInviteQueries,
    KeyCustodyQueries,
):
    """A node's database: the journal, the tables derived from it, and node-local state."""

    def __init__(self, backend: Backend, node: str) -> None:
        super().__init__(backend)
        self._node = node
        self._incarnation = self.incarnation
        self._mesh_head_cache = ("", "")
        """The head after a run of `PER_CERTIFICATE_FACTS`, and `mesh_state_cache_key` before it."""

    @property
    def mesh_state_cache_key(self) -> str:
        """Hash of the newest journal entry that may affect more than a single certificate.

        It serves as the cache key for reads of the mesh settings, CA key holders and rollover.
        Certificate renewals do not change it, but it may change spuriously after a rollback.
        """
        head, before = self._mesh_head_cache
        return before if head == self.head.hash else self.head.hash

    @property
    def is_shared(self) -> bool:
        """Whether other nodes read and write the same journal."""
        return self._backend.is_shared

    @property
    def server_address(self) -> str:
        """See `Backend.server_address`."""
        return self._backend.server_address

    @classmethod
    def open(cls, path: Path, *, node: str, known: JournalHead | None = None) -> Self:
        """Open and verify the SQLite ledger at `path`, creating it with mode 0600 if missing.

        Args:
            path: The database file. Its directory must exist.
            node: Host name to record in every row.
            known: A head verified since this machine booted. Verification resumes after it.

        Raises:
            LedgerDamagedError: The file is corrupt, was modified or has an unknown version.
            StorageError: The disk is full, or another process has locked the file.
        """
        connection = open_and_verify_ledger_file(path, known)
        try:
            return cls(SQLiteBackend(path, connection), node)
        except BaseException:
            connection.close()
            raise

    def append(self, fact: AnyFact, *, actor: str, now: UnixSeconds) -> JournalRow:
        """Append a record to the journal and update the derived tables, in the open transaction.

        Raises:
            StorageError: The write failed, and the whole transaction was rolled back.
            ValueError: No transaction is open, the record exceeds its field limits, or it conflicts
                with the ledger (a duplicate ID, serial or TOTP step, or an unknown member). Nothing
                of this record is written.
        """
        self._require_open_transaction()
        metadata = RowMetadata(self._term, now, self._node, self._incarnation, actor)
        row = journal.build_next_row(
            self._head, metadata, projection.get_audit_event_name(fact), encode_journal_record(fact)
        )
        _require_decodable_journal_row(row)
        connection = self._connection
        try:
            self._backend.prepare_for_journal_write(row.term)
            projection.apply_record_and_append_to_journal(connection, row, fact)
        except connection.IntegrityError as error:
            self._backend.undo_journal_write()
            raise ValueError(f"{row.event} conflicts with the ledger: {error}") from error
        except StorageError:
            self._fail_transaction()
            raise
        except OverflowError as error:
            self._fail_transaction()
            raise ValueError(f"{row.event} has an integer that is too large to store") from error
        except connection.DatabaseError as error:
            raise self._translate_error_and_roll_back(error) from error
        before = self.mesh_state_cache_key
        self._head = journal.make_journal_head_from_row(row)
        if isinstance(fact, PER_CERTIFICATE_FACTS):
            self._mesh_head_cache = (self._head.hash, before)
        return row

    def lease(self, term: int | None) -> LeaderLeaseRow | None:
        """Return the leader lease of a shared ledger and refresh the head; None if not shared.

        The primary passes its `term` to renew the lease, and other nodes pass None.

        Raises:
            StorageError: The database server does not respond.
        """
        row = self._backend.lease(term)
        if row is not None and not self._in_transaction:
            with self._translate_errors():
                self._durable_head = self._head = journal.read_head(self._connection)
        return row

    def release_leader_lease(self, successor: str) -> None:
        """Release the leader lease immediately, naming `successor` as the preferred next leader."""
        with self._join_or_begin_transaction():
            self._backend.release_leader_lease(successor)

    @contextmanager
    def open_read_snapshot(self) -> Iterator[Connection]:
        """Yield a connection with a consistent snapshot, unaffected by concurrent writes."""
        with self._translate_errors(), self._backend.open_read_snapshot() as connection:
            yield connection

    def verify_chain(self, *, archived: bool = True) -> tuple[int, str, int | None, str]:
        """Verify the chain and return (row count, head hash, first bad row or None, error).

        Archived rows are skipped unless `archived` is true.
        """
        archive = self._backend.archive if archived else None
        with self.open_read_snapshot() as connection:
            verdict: ChainVerificationResult = journal.verify_hash_chain(connection, None, archive)
        return verdict.rows, verdict.head_hash.hex(), verdict.first_bad, verdict.detail

    def rebuild_derived_tables(self) -> None:
        """Rebuild all tables derived from the journal, repairing any corruption in them."""
        with self._join_or_begin_transaction() as connection:
            self._backend.prepare_for_journal_write(self._term)
            projection.rebuild_derived_tables(connection)

    def find_corrupt_derived_tables(self) -> tuple[str, ...]:
        """Return the tables derived from the journal that differ from a fresh rebuild.

        Slow; meant for audits. The hash chain covers only the journal, so nothing else detects a
        corrupt derived table.
        """
        with self.open_read_snapshot() as connection:
            return projection.find_inconsistent_derived_tables(connection)


def _require_decodable_journal_row(row: JournalRow) -> None:
    """Reject a journal entry that standbys could not decode: it would stop replication for good."""
    if len(row.actor) > ACTOR_LENGTH_MAX:
        raise ValueError(f"the actor of {row.event} is too long: {len(row.actor)} characters")
    try:
        decode_journal_record(row.payload)
    except MeshError as error:
        raise ValueError(f"{row.event} cannot be decoded after encoding: {error.detail}") from error
