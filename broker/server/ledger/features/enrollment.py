"""Tables and queries for mesh settings, invites, used TOTP codes and approvals.

The tables are derived from the journal. After a split brain, the earliest write (by
`LogicalTimestamp.age`) wins an invite, a TOTP step or an approval decision, and a completed join is
final. For the enrollment window, the latest logical timestamp wins.
"""

import msgspec

from broker.server.ledger import columns, sql_common
from broker.server.ledger.backend import Connection
from broker.server.ledger.features import reusable_invites, root_key
from broker.server.ledger.features.ssh import mark_bundle_changed_if_ssh_in_use
from broker.server.ledger.rows import ApprovalRow, InviteRow, MeshRow
from broker.server.ledger.transactions import Store
from broker.wire.authority.ca import MeshOptions
from broker.wire.authority.policy import Policy
from broker.wire.journal import facts


def apply_mesh_created(
    db: Connection, fact: facts.MeshCreated, ctx: sql_common.JournalRowContext
) -> None:
    """Insert the mesh. A second mesh violates the primary key."""
    db.execute(
        """INSERT INTO mesh (id, mesh_id, name, domain, pin, enrollment_open, policy, created_at,
               enrollment_sequence, enrollment_stamp, policy_stamp, recovery_key)
           VALUES (1, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)""",
        (
            fact.mesh_id,
            fact.name,
            fact.domain,
            fact.pin,
            fact.enrollment_open,
            sql_common.encode_json_column(get_initial_mesh_policy(fact)),
            ctx.at,
            ctx.sequence,
            ctx.logical_time.sort_key,
            ctx.logical_time.sort_key,
            fact.recovery_key,
        ),
    )
    root_key.add_first_kit(db, fact, ctx)
    sql_common.mark_trust_bundle_changed(db, ctx.sequence)


def get_initial_mesh_policy(fact: facts.MeshCreated) -> Policy:
    """Return the mesh's initial policy. Records from early releases store only part of it."""
    if fact.policy is not None:
        return fact.policy
    return Policy(names=fact.names, networks=fact.networks, approval=fact.approval)


def apply_policy_changed(
    db: Connection, fact: facts.PolicyChanged, ctx: sql_common.JournalRowContext
) -> None:
    """Update the policy. The last writer wins."""
    db.execute(
        """UPDATE mesh SET policy = ?1, policy_stamp = ?2, policy_sequence = ?3
           WHERE id = 1 AND policy_stamp < ?2""",
        (sql_common.encode_json_column(fact.policy), ctx.logical_time.sort_key, ctx.sequence),
    )
    mark_bundle_changed_if_ssh_in_use(db, ctx)


def apply_totp_rotated(
    db: Connection, fact: facts.TOTPRotated, ctx: sql_common.JournalRowContext
) -> None:
    """Store the encrypted TOTP enrollment secret. The last writer wins."""
    db.execute(
        """UPDATE mesh SET totp_nonce = ?1, totp_ciphertext = ?2, totp_stamp = ?3,
               totp_sequence = ?4
           WHERE id = 1 AND totp_stamp < ?3""",
        (fact.nonce, fact.ciphertext, ctx.logical_time.sort_key, ctx.sequence),
    )


def apply_enrollment_opened(
    db: Connection, fact: facts.EnrollmentOpened, ctx: sql_common.JournalRowContext
) -> None:
    _set_enrollment_open(db, ctx, is_open=True)
    if fact.reset:
        logical_time = (ctx.logical_time.sort_key,)
        db.execute(
            "UPDATE mesh SET codes_reset_stamp = ?1 WHERE codes_reset_stamp < ?1", logical_time
        )
        db.execute("DELETE FROM wrong_codes WHERE stamp < ?", logical_time)


def apply_join_refused(
    db: Connection, fact: facts.JoinRefused, ctx: sql_common.JournalRowContext
) -> None:
    """Count a wrong TOTP code, unless a merge brings it from before the last reset."""
    if not fact.is_counted:
        return
    logical_time = ctx.logical_time.sort_key
    if db.execute("SELECT 1 FROM mesh WHERE codes_reset_stamp < ?", (logical_time,)).fetchone():
        db.execute(
            "INSERT INTO wrong_codes (sequence, stamp) VALUES (?, ?)", (ctx.sequence, logical_time)
        )


def apply_enrollment_closed(
    db: Connection, _fact: facts.EnrollmentClosed, ctx: sql_common.JournalRowContext
) -> None:
    _set_enrollment_open(db, ctx, is_open=False)


def _set_enrollment_open(
    db: Connection, ctx: sql_common.JournalRowContext, *, is_open: bool
) -> None:
    db.execute(
        """UPDATE mesh SET enrollment_open = ?1, enrollment_sequence = ?2, enrollment_stamp = ?3
           WHERE id = 1 AND enrollment_stamp < ?3""",
        (is_open, ctx.sequence, ctx.logical_time.sort_key),
    )


_INSERT_INVITE = """INSERT INTO invites (sequence, invite_id, host, sans, expires_at, created_at,
    term, rejoin, parent, person, below) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"""


def apply_invite_created(
    db: Connection, fact: facts.InviteCreated, ctx: sql_common.JournalRowContext
) -> None:
    """Insert an open invite, bound to the term in which it was created."""
    sans = sql_common.encode_json_column(fact.sans)
    below = sql_common.encode_json_column(fact.below)
    invite = (fact.invite_id, fact.host, sans, fact.expires_at, ctx.at, ctx.term)
    db.execute(
        sql_common.add_on_conflict_clause_if_merged(_INSERT_INVITE, ctx),
        (ctx.sequence, *invite, fact.rejoin, fact.parent, fact.person, below),
    )


def apply_invite_used(
    db: Connection, fact: facts.InviteUsed, ctx: sql_common.JournalRowContext
) -> None:
    """Mark the invite as used. The earliest redemption wins."""
    db.execute(
        """UPDATE invites SET state = 'used', member_id = ?1, key_hash = ?2, used_sequence = ?3,
               used_stamp = ?4
           WHERE invite_id = ?5 AND (state <> 'used' OR used_stamp > ?4)""",
        (
            fact.member_id,
            fact.key_hash,
            ctx.sequence,
            ctx.logical_time.wall_clock_sort_key,
            fact.invite_id,
        ),
    )


def apply_invite_revoked(
    db: Connection, fact: facts.InviteRevoked, ctx: sql_common.JournalRowContext
) -> None:
    """Revoke a reusable invite, or an unused one. `used_sequence` records the revoking row."""
    reusable_invites.mark_revoked(db, fact.invite_id, ctx)
    db.execute(
        """UPDATE invites SET state = 'revoked', used_sequence = ?
           WHERE invite_id = ? AND state = 'open'""",
        (ctx.sequence, fact.invite_id),
    )


_INSERT_STEP = "INSERT INTO totp_steps (step, at, stamp, sequence, key_hash) VALUES (?, ?, ?, ?, ?)"
_UPDATE_STEP = """UPDATE totp_steps SET at = ?, stamp = ?, sequence = ?, key_hash = ?
                   WHERE step = ?"""
_SELECT_STEP = "SELECT at, stamp, sequence, key_hash FROM totp_steps WHERE step = ?"
_INSERT_STEP_LOSER = """INSERT INTO totp_losers (step, stamp, sequence, key_hash) VALUES (?, ?, ?,
    ?)
           ON CONFLICT (step, stamp) DO NOTHING"""


def apply_totp_step_used(
    db: Connection, fact: facts.TOTPStepUsed, ctx: sql_common.JournalRowContext
) -> None:
    """Mark a TOTP time step as used.

    Reuse violates a constraint, except in a record merged after a split brain: then the earlier use
    wins and the later one is recorded in `totp_losers`.
    """
    this_use = (ctx.at, ctx.logical_time.sort_key, ctx.sequence, fact.key_hash)
    previous_use = db.execute(_SELECT_STEP, (fact.step,)).fetchone() if ctx.adopted else None
    if previous_use is None:
        db.execute(_INSERT_STEP, (fact.step, *this_use))
        return
    if previous_use[:2] == this_use[:2]:
        return
    earlier, later = sorted((previous_use, this_use))
    db.execute(_INSERT_STEP_LOSER, (fact.step, *later[1:]))
    if earlier is this_use:
        db.execute(_UPDATE_STEP, (*this_use, fact.step))


_INSERT_APPROVAL = """INSERT INTO approvals (sequence, approval_id, host, sans, csr, key_hash,
    ticket_hash,
              method, source, words, addresses, mesh_port, enroll_port, expires_at, invite_id,
              requested_at, replaces, note)
          VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"""


def apply_approval_requested(
    db: Connection, fact: facts.ApprovalRequested, ctx: sql_common.JournalRowContext
) -> None:
    """Queue a join request for operator approval."""
    db.execute(
        sql_common.add_on_conflict_clause_if_merged(_INSERT_APPROVAL, ctx),
        (
            ctx.sequence,
            fact.approval_id,
            fact.host,
            sql_common.encode_json_column(fact.sans),
            fact.csr,
            fact.key_hash,
            fact.ticket_hash,
            fact.method,
            fact.source,
            sql_common.encode_json_column(fact.words),
            sql_common.encode_json_column(fact.addresses),
            fact.mesh_port,
            fact.enroll_port,
            fact.expires_at,
            fact.invite_id,
            ctx.at,
            fact.replaces,
            fact.note,
        ),
    )


# After a fork the earlier decision wins, unless a certificate has already been issued.
_DECIDE = """UPDATE approvals SET state = ?1, operator = ?2, reason = ?3, decided_stamp = ?4
             WHERE approval_id = ?5 AND state <> 'issued'
                 AND (state = 'pending' OR decided_stamp > ?4)"""


def apply_approval_granted(
    db: Connection, fact: facts.ApprovalGranted, ctx: sql_common.JournalRowContext
) -> None:
    """Approve the request, unless it was decided earlier."""
    db.execute(
        _DECIDE,
        (
            "approved",
            fact.operator,
            fact.reason,
            ctx.logical_time.wall_clock_sort_key,
            fact.approval_id,
        ),
    )


def apply_approval_denied(
    db: Connection, fact: facts.ApprovalDenied, ctx: sql_common.JournalRowContext
) -> None:
    """Deny the request, unless it was decided earlier."""
    db.execute(
        _DECIDE,
        (
            "denied",
            fact.operator,
            fact.reason,
            ctx.logical_time.wall_clock_sort_key,
            fact.approval_id,
        ),
    )


def apply_approval_expired(
    db: Connection, fact: facts.ApprovalExpired, ctx: sql_common.JournalRowContext
) -> None:
    """Expire the request, unless it was decided earlier."""
    db.execute(_DECIDE, ("expired", "", "", ctx.logical_time.wall_clock_sort_key, fact.approval_id))


_SELECT_MESH = """SELECT mesh_id, name, domain, pin, enrollment_open, policy, created_at,
    totp_nonce,
    totp_ciphertext, recovery_key FROM mesh WHERE id = 1"""


_SELECT_INVITE = """SELECT invite_id, host, sans, expires_at, state, member_id, key_hash,
    created_at,
    term, rejoin, parent, person, below FROM invites"""


_SELECT_SINGLE_USE = f"{_SELECT_INVITE} WHERE parent = ''"
_INVITES_BY_PREFIX = f"{_SELECT_SINGLE_USE} AND invite_id >= ? AND invite_id < ? LIMIT 2"


_SELECT_APPROVAL = """SELECT approval_id, host, sans, csr, key_hash, ticket_hash, method, source,
    words,
    addresses, mesh_port, enroll_port, expires_at, invite_id, requested_at, state, operator, reason,
    member_id, replaces, note FROM approvals"""


_OLDEST = f"{_SELECT_APPROVAL} WHERE state = ? ORDER BY sequence LIMIT ?"


_NEWEST = f"{_SELECT_APPROVAL} WHERE state = ? ORDER BY sequence DESC LIMIT ?"


_DECIDED = f"{_SELECT_APPROVAL} WHERE state <> 'pending' ORDER BY sequence DESC LIMIT ?"


_PENDING_COUNT = """SELECT count(*) FROM approvals INDEXED BY approvals_pending
    WHERE state = 'pending'"""


_PENDING_SOURCES = """SELECT source, host FROM approvals INDEXED BY approvals_pending
    WHERE state = 'pending'"""


_EXPIRED = """SELECT approval_id FROM approvals INDEXED BY approvals_pending
    WHERE state = 'pending' AND expires_at <= ? ORDER BY expires_at"""


def read_mesh_options(db: Connection) -> MeshOptions | None:
    """Return the current values of what `init` chooses, or None if the ledger has no mesh yet."""
    row = db.execute(
        "SELECT policy, enrollment_open, EXISTS (SELECT 1 FROM outside_roots) FROM mesh"
    ).fetchone()
    if row is None:
        return None
    policy, is_open, has_external_root = row
    return MeshOptions(
        msgspec.json.decode(policy, type=Policy), bool(is_open), bool(has_external_root)
    )


class EnrollmentQueries(Store):
    """Queries for the mesh, invites, approvals and TOTP steps."""

    def mesh(self) -> MeshRow | None:
        """Return the mesh, or None if it has not been created."""
        row = self._fetch_one_named(_SELECT_MESH)
        if row is None:
            return None
        return columns.to_row(MeshRow, row, totp_box=(row["totp_nonce"], row["totp_ciphertext"]))

    def invite(self, invite_id: str) -> InviteRow | None:
        return self._fetch_row(InviteRow, f"{_SELECT_INVITE} WHERE invite_id = ?", (invite_id,))

    def invites(self, limit: int) -> list[InviteRow]:
        """Return the newest invites that were created for one host, newest first."""
        return self._fetch_rows(
            InviteRow, f"{_SELECT_SINGLE_USE} ORDER BY sequence DESC LIMIT ?", (limit,)
        )

    def find_invites_by_id_prefix(self, prefix: str) -> list[InviteRow]:
        """Return up to two invites whose ID has this hex prefix, enough to detect ambiguity."""
        # Every hex digit sorts before `g`.
        return self._fetch_rows(InviteRow, _INVITES_BY_PREFIX, (prefix, f"{prefix}g"))

    def approval(self, approval_id: str) -> ApprovalRow | None:
        return self._fetch_row(
            ApprovalRow, f"{_SELECT_APPROVAL} WHERE approval_id = ?", (approval_id,)
        )

    def approvals(self, state: str, limit: int) -> list[ApprovalRow]:
        """Return approvals in one state, or all approvals (pending first) if `state` is empty.

        Pending approvals are ordered oldest first, and all others newest first.
        """
        if state:
            statement = _OLDEST if state == "pending" else _NEWEST
            return self._fetch_rows(ApprovalRow, statement, (state, limit))
        pending = self.approvals("pending", limit)
        remaining = limit - len(pending)
        return pending + self._fetch_rows(ApprovalRow, _DECIDED, (remaining,))

    def find_approval_by_host_and_key(self, host: str, key_hash: str) -> ApprovalRow | None:
        """Return the newest approval requested by this host with this key."""
        return self._fetch_row(
            ApprovalRow,
            f"{_SELECT_APPROVAL} WHERE host = ? AND key_hash = ? ORDER BY sequence DESC LIMIT 1",
            (host, key_hash),
        )

    def find_newest_approval(self, host: str, method: str, source: str) -> ApprovalRow | None:
        return self._fetch_row(
            ApprovalRow,
            f"{_SELECT_APPROVAL} WHERE host = ? AND method = ? AND source = ? "
            "ORDER BY sequence DESC LIMIT 1",
            (host, method, source),
        )

    def count_pending_approvals(self) -> int:
        return self._fetch_int(_PENDING_COUNT)

    def list_pending_approval_sources_and_hosts(self) -> list[tuple[str, str]]:
        return [(row[0], row[1]) for row in self._fetch_all(_PENDING_SOURCES)]

    def list_expired_approval_ids(self, now: int) -> list[str]:
        """Return the IDs of pending approvals that have expired at `now`."""
        return [row[0] for row in self._fetch_all(_EXPIRED, (now,))]

    def count_wrong_codes(self) -> int:
        """Return the number of counted wrong TOTP codes since the last reset."""
        return self._fetch_int("SELECT count(*) FROM wrong_codes")

    def is_totp_step_used(self, step: int) -> bool:
        """Return whether a code for this TOTP step has already been accepted."""
        return self._fetch_one("SELECT 1 FROM totp_steps WHERE step = ?", (step,)) is not None

    def joined_with_already_spent_totp_code(self, key_hash: str) -> bool:
        """Return whether a join with this key used a TOTP code that was already spent.

        This happens when the other side of a split brain accepted the same code earlier. A pending
        request with such a key must not be admitted.
        """
        statement = "SELECT 1 FROM totp_losers WHERE key_hash = ?"
        return self._fetch_one(statement, (key_hash,)) is not None
