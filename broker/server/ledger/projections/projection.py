"""Apply journal records (facts) to the tables derived from the journal (projections).

The tables are a deterministic function of the records in journal order and use no clock or
randomness. Conflict rules: a revocation always wins, even if it precedes the join; the earliest
redemption wins an invite; the earliest decision wins an approval, but a completed join is final;
and the last writer wins a role or the enrollment window. "Earliest" compares entry times, and
"last" compares logical timestamps (`broker.wire.journal.logical_timestamps`). Entries that a
primary writes itself are consistent with both orders.

A record that conflicts with the ledger (a duplicate ID, serial or TOTP step, or a certificate for
an unknown member) must fail in the *first* statement that applies it, so that it leaves no partial
changes. A merged record never fails: it already happened on the other side of a fork, and the merge
rules determine its effect.

The tables are rebuilt after a fork changes the journal, and to check them for corruption.
"""

import sqlite3
from collections.abc import Callable
from typing import Any

from broker.server.ledger.backend import Connection
from broker.server.ledger.features import (
    acme,
    backup_copies,
    dashboard_grants,
    domain_grants,
    enrollment,
    grant_withdrawals,
    guest_probes,
    login,
    owners,
    remote_workers,
    reporters,
    reusable_invites,
    reviews,
    rollover,
    root_key,
    shared_settings,
    site_lists,
    ssh,
    tokens,
)
from broker.server.ledger.journal import chain as journal
from broker.server.ledger.projections import external_root, failover
from broker.server.ledger.projections import guests as guest_projection
from broker.server.ledger.projections import revocations as revocation_projection
from broker.server.ledger.projections import roster as roster_projection
from broker.server.ledger.rows import JournalRow
from broker.server.ledger.sql_common import JournalRowContext, replace_nul_characters
from broker.server.ledger.tables import PROJECTION_TABLES, recreate_derived_tables
from broker.wire.codec import decode_journal_record
from broker.wire.journal import facts
from broker.wire.journal.facts import AnyFact

__all__ = [
    "JOURNAL_ONLY",
    "PROJECTORS",
    "JournalRowContext",
    "apply_record_to_derived_tables",
    "dump_derived_tables",
    "replay_journal",
]

Projector = Callable[[Connection, Any, JournalRowContext], None]

_JOURNAL = "SELECT sequence, at, term, node, incarnation, payload FROM journal"

JOURNAL_ONLY: frozenset[type] = frozenset(
    {
        facts.AuthorityUnlocked,
        facts.AuthorityUnlockFailed,
        facts.AuthorityLocked,
        facts.PeerCertificateRejected,
        facts.ActionRefused,
        facts.ProvisionalPrimaryConfirmed,
        facts.PrimarySteppedDown,
        facts.KeySlotAdded,
        facts.KeySlotRemoved,
        facts.UnlockKeyShareSentToPeer,
        facts.BackupCreated,
        facts.BackupRestored,
        facts.MeshDestroyed,
        facts.MemberDutiesChanged,
        facts.ServiceRenewalRequested,
        facts.JournalHeadMismatchDetected,
    }
)
"""Journal record types that change no derived table."""

SKIPPED_WHEN_ADOPTED: frozenset[type] = JOURNAL_ONLY | {
    facts.MeshCreated,
    facts.CertificateDeploymentReported,
    facts.GuestCertificateObserved,
    facts.RenewalFailed,
    facts.RecordMergedFromFormerPrimary,
}
"""Journal record types that are not applied when merged after a split brain.

Both sides already have the mesh, deployment results are reported again to the current primary, and
merged records are never nested.
"""


def apply_record_to_derived_tables(
    connection: Connection, fact: AnyFact, ctx: JournalRowContext
) -> None:
    """Apply one journal record to the derived tables.

    Raises:
        IntegrityError: The record conflicts with the ledger. Nothing was changed.
        MalformedMessageError: A merged payload is not a valid record.
        UnknownKindError: A merged record is from a newer release.
    """
    projector = PROJECTORS.get(type(fact))
    if projector is not None:
        projector(connection, fact, ctx)
    elif type(fact) not in JOURNAL_ONLY:
        raise TypeError(f"no projection for {type(fact).__name__}")


def replay_journal(source: Connection, target: Connection) -> None:
    """Apply the whole journal of `source` to the empty derived tables of `target`."""
    for *row, payload in journal.iter_rows(source, _JOURNAL):
        apply_record_to_derived_tables(
            target, decode_journal_record(payload), JournalRowContext(*row)
        )


def dump_derived_tables(connection: Connection) -> dict[str, list[tuple[Any, ...]]]:
    """Return the rows of all derived tables, in key order. Suitable for small ledgers only."""
    return {table: _read_sorted_rows(connection, table) for table in PROJECTION_TABLES}


def _read_sorted_rows(connection: Connection, table: str) -> list[tuple[Any, ...]]:
    """Sort by every column, because the backends order ties differently."""
    select = f"SELECT * FROM {table}"  # noqa: S608 (constant names)
    if (first := connection.execute(f"{select} LIMIT 1").fetchone()) is None:
        return []
    order = ", ".join(str(position + 1) for position in range(len(first)))
    return connection.execute(f"{select} ORDER BY {order}").fetchall()


def _apply_record_from_former_primary(
    db: Connection, fact: facts.RecordMergedFromFormerPrimary, ctx: JournalRowContext
) -> None:
    """Apply a record merged from a former primary after a split brain, at most once.

    The record keeps its original logical timestamp.
    """
    inner = decode_journal_record(fact.payload)
    added = db.execute(
        "INSERT INTO adopted VALUES (?, ?) ON CONFLICT (origin_hash) DO NOTHING",
        (fact.origin.hash, ctx.sequence),
    )
    if added.rowcount and type(inner) not in SKIPPED_WHEN_ADOPTED:
        apply_record_to_derived_tables(db, inner, ctx.make_context_for_merged_record(fact.origin))


PROJECTORS: dict[type, Projector] = {
    facts.RolloverStarted: rollover.apply_rollover_started,
    facts.RolloverFinished: rollover.apply_rollover_finished,
    facts.RolloverAborted: rollover.apply_rollover_aborted,
    facts.RolloverOldRootRetired: rollover.apply_old_root_retired,
    facts.RootKeyShared: root_key.add_copy,
    facts.RootKeyDeclined: root_key.apply_declined,
    facts.KitReplaced: root_key.apply_kit_replaced,
    facts.RootCrossSigned: external_root.apply_root_cross_signed,
    facts.MeshCreated: enrollment.apply_mesh_created,
    facts.JoinRefused: enrollment.apply_join_refused,
    facts.EnrollmentOpened: enrollment.apply_enrollment_opened,
    facts.EnrollmentClosed: enrollment.apply_enrollment_closed,
    facts.InviteCreated: enrollment.apply_invite_created,
    facts.InviteUsed: enrollment.apply_invite_used,
    facts.InviteRevoked: enrollment.apply_invite_revoked,
    facts.ReusableInviteCreated: reusable_invites.apply_created,
    facts.TOTPStepUsed: enrollment.apply_totp_step_used,
    facts.ApprovalRequested: enrollment.apply_approval_requested,
    facts.ApprovalGranted: enrollment.apply_approval_granted,
    facts.ApprovalDenied: enrollment.apply_approval_denied,
    facts.ApprovalExpired: enrollment.apply_approval_expired,
    facts.MemberJoined: roster_projection.apply_member_joined,
    facts.MemberEndpointOrKeyChanged: roster_projection.apply_member_endpoint_or_key_changed,
    facts.CertificateIssued: roster_projection.apply_certificate_issued,
    facts.CertificateRenewed: roster_projection.apply_certificate_issued,
    facts.CertificateDeploymentReported: roster_projection.apply_certificate_deployment_report,
    facts.RenewalRequested: roster_projection.apply_renewal_requested,
    facts.RenewalFailed: roster_projection.apply_renewal_failed,
    facts.MemberRevoked: roster_projection.apply_member_revoked,
    facts.CertificateRevoked: revocation_projection.apply_certificate_revoked,
    facts.StandbyNominated: failover.apply_standby_nominated,
    facts.StandbyReady: failover.apply_standby_ready,
    facts.StandbyRemoved: failover.apply_standby_removed,
    facts.FailoverPromoted: failover.apply_member_promoted_to_primary,
    facts.RecordMergedFromFormerPrimary: _apply_record_from_former_primary,
    facts.MergeConflict: reviews.apply_opened,
    facts.MergeConflictReviewed: reviews.apply_closed,
    facts.RequestForwarded: failover.apply_request_forwarded,
    facts.PolicyChanged: enrollment.apply_policy_changed,
    facts.TOTPRotated: enrollment.apply_totp_rotated,
    facts.RevokedHostNameUnblocked: roster_projection.apply_revoked_host_name_unblocked,
    facts.MemberRenamed: roster_projection.apply_member_renamed,
    facts.BackupCopiesSet: backup_copies.apply_set,
    facts.ReportersSet: reporters.apply_reporters_set,
    facts.AlertTargetsLent: reporters.apply_targets_lent,
    facts.SettingsShared: shared_settings.apply_settings_shared,
    facts.OwnerSet: owners.apply_owner_set,
    facts.AccessEnded: owners.apply_access_ended,
    facts.APITokenCreated: tokens.apply_token_created,
    facts.TokenRevoked: tokens.apply_token_revoked,
    facts.DashboardAccessGranted: dashboard_grants.apply_granted,
    facts.DashboardAccessWithdrawn: dashboard_grants.apply_withdrawn,
    facts.DomainGranted: domain_grants.apply_granted,
    facts.NameTaken: domain_grants.apply_name_taken,
    facts.SiteListCreated: site_lists.apply_created,
    facts.SiteGranted: site_lists.apply_granted,
    facts.GrantWithdrawn: grant_withdrawals.apply_withdrawn,
    facts.RemoteWorkerHostAuthorized: remote_workers.apply_worker_host_authorized,
    facts.RemoteWorkerKeyRegistered: remote_workers.apply_worker_key_registered,
    facts.RemoteWorkerGrantRevoked: remote_workers.apply_worker_grant_revoked,
    facts.SSHAuthorityPublished: ssh.apply_ssh_authority_published,
    facts.SSHHostCertified: ssh.apply_ssh_certificate_issued,
    facts.SSHUserCertified: ssh.apply_ssh_certificate_issued,
    facts.SSHRevoked: ssh.apply_ssh_revoked,
    facts.SSHLabelRevoked: ssh.apply_ssh_label_revoked,
    facts.SSHHostKeysProven: ssh.apply_ssh_host_keys_proven,
    facts.SSHAuthorityRetired: ssh.apply_ssh_authority_retired,
    facts.LoginConfigured: login.apply_configured,
    facts.LoginDisabled: login.apply_configured,
    facts.PersonRegistered: login.apply_registered,
    facts.LoginUsed: login.apply_used,
    facts.PersonBlocked: login.apply_blocked,
    facts.PersonUnblocked: login.apply_unblocked,
    facts.GuestCreated: guest_projection.apply_guest_created,
    facts.GuestNamesChanged: guest_projection.apply_guest_names_changed,
    facts.GuestProbesChanged: guest_probes.apply_guest_probes_changed,
    facts.GuestCertificateObserved: guest_probes.apply_guest_certificate_observed,
    facts.GuestRevoked: guest_projection.apply_guest_revoked,
    facts.GuestCertificateIssued: guest_projection.apply_guest_certificate_issued,
    facts.ACMEAccountBoundToGuest: acme.apply_acme_account_bound_to_guest,
    facts.AccountContactChanged: acme.apply_account_contact_changed,
    facts.AccountKeyChanged: acme.apply_account_key_changed,
    facts.AccountDeactivated: acme.apply_account_deactivated,
    facts.OrderPlaced: acme.apply_order_placed,
    facts.NameValidated: acme.apply_acme_challenge_succeeded,
    facts.NameValidationFailed: acme.apply_acme_challenge_failed,
}
"""For each journal record type, the function that applies it to the derived tables."""


Rows = list[tuple[Any, ...]]


def get_audit_event_name(fact: AnyFact) -> str:
    """Return a journal record's event name in the audit log."""
    tag = fact.__struct_config__.tag
    assert isinstance(tag, str)
    return tag


def apply_record_and_append_to_journal(
    connection: Connection, row: JournalRow, fact: AnyFact
) -> None:
    """Apply a record to the derived tables and add it to the journal, in the open transaction.

    Raises:
        IntegrityError: The record conflicts with the ledger. Nothing was changed.
    """
    ctx = JournalRowContext(row.sequence, row.at, row.term, row.node, row.incarnation)
    apply_record_to_derived_tables(connection, fact, ctx)
    journal.insert(connection, row)


def rebuild_derived_tables(connection: Connection) -> None:
    """Rebuild the tables derived from the journal, within the caller's transaction."""
    recreate_derived_tables(connection)
    replay_journal(connection, connection)


def find_inconsistent_derived_tables(connection: Connection) -> tuple[str, ...]:
    """Return the derived tables that differ from a rebuild in an in-memory database."""
    fresh = sqlite3.connect(":memory:", isolation_level=None)
    try:
        recreate_derived_tables(fresh)
        replay_journal(connection, fresh)
        rebuilt = dump_derived_tables(fresh)
    finally:
        fresh.close()
    try:
        live = dump_derived_tables(connection)
    except connection.DatabaseError, UnicodeDecodeError:
        return tuple(rebuilt)  # corrupt text cannot be read, so report every table
    return tuple(table for table in live if not _rows_equal(live[table], rebuilt[table]))


def _rows_equal(live: Rows, rebuilt: Rows) -> bool:
    if live == rebuilt:
        return True
    return live == [tuple(map(replace_nul_characters, row)) for row in rebuilt]
