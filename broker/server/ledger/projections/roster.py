"""Apply journal records to the member, certificate, deployment and revocation tables.

A revocation always wins, even if it precedes the join. A member's current certificate is the one
with the latest `not_before`, which on a primary is the last one issued. Member names are
last-writer-wins. A name is blocked from reuse (barred) while its latest revocation by an operator
is newer than its latest reinstatement. These compare logical timestamps, so both sides of a fork
converge regardless of entry order.
"""

from itertools import pairwise

from msgspec.structs import replace

from broker.server.ledger import sql_common
from broker.server.ledger.backend import Connection
from broker.server.ledger.features.domain_grants import remember_member_names
from broker.server.ledger.projections.guests import revoke_services_of_member
from broker.server.ledger.projections.revocations import block_keys_if_compromised
from broker.wire.journal import facts

MIN_RETAINED_CERTIFICATES = 2
"""A member's newest and first certificates are never pruned."""

BARRING_CAUSE = "revoked"
"""The only revocation cause that bars the name. Leaving or rejoining does not."""


# Addresses come from the latest move and names from the latest rename, independently.
_ENDPOINT_BEFORE_RENAME = "SELECT endpoint FROM members WHERE member_id = ? AND name_stamp < ?"


_RENAME = """UPDATE members SET renamed_sequence = CASE WHEN host = ?1 THEN renamed_sequence
                 ELSE ?4 END, host = ?1, sans = ?2, name_stamp = ?3, name_sequence = ?4,
                 endpoint = ?5
             WHERE member_id = ?6 RETURNING state, role"""


_SET_MEMBER_DUE = """UPDATE members SET renew_at = ?1 WHERE member_id = ?2 AND renew_at > ?1
          RETURNING current_serial"""


_SET_CERTIFICATE_DUE = "UPDATE certificates SET renew_at = ? WHERE serial = ?"


_BAR = """INSERT INTO bars (member_id, sequence, at, reason, stamp) VALUES (?, ?, ?, ?, ?)
          ON CONFLICT (member_id) DO UPDATE
              SET sequence = excluded.sequence, at = excluded.at, reason = excluded.reason,
                  stamp = excluded.stamp
              WHERE bars.stamp < excluded.stamp"""


_LIFT = """INSERT INTO bars (member_id, lifted) VALUES (?, ?)
           ON CONFLICT (member_id) DO UPDATE SET lifted = max(bars.lifted, excluded.lifted)"""


def apply_member_renamed(
    db: Connection, fact: facts.MemberRenamed, ctx: sql_common.JournalRowContext
) -> None:
    """Change a member's host name and SANs. The last writer wins."""
    remember_member_names(db, fact)
    sql_common.index_journal_row_by_holder(db, fact.member_id, ctx.sequence)
    row = db.execute(
        _ENDPOINT_BEFORE_RENAME, (fact.member_id, ctx.logical_time.sort_key)
    ).fetchone()
    if row is None:
        return
    new_endpoint = replace(
        sql_common.decode_endpoint(row[0]), host=fact.host, server_name=fact.endpoint.server_name
    )
    sans = sql_common.encode_json_column(fact.sans)
    values = (
        fact.host,
        sans,
        ctx.logical_time.sort_key,
        ctx.sequence,
        sql_common.encode_json_column(new_endpoint),
    )
    renamed = db.execute(_RENAME, (*values, fact.member_id)).fetchall()
    if renamed in ([("active", "primary")], [("active", "standby")]):
        sql_common.mark_trust_bundle_changed(db, ctx.sequence)
    if fact.before == fact.host:
        _mark_member_due_for_renewal(db, fact.member_id, ctx.at)


def apply_renewal_requested(
    db: Connection, fact: facts.RenewalRequested, ctx: sql_common.JournalRowContext
) -> None:
    current = "SELECT 1 FROM members WHERE member_id = ? AND current_serial = ?"
    if db.execute(current, (fact.member_id, fact.serial)).fetchone() is not None:
        _mark_member_due_for_renewal(db, fact.member_id, ctx.at)


def _mark_member_due_for_renewal(db: Connection, member_id: str, at: int) -> None:
    """Make renewal due now, since a change to the SANs alone would not trigger it."""
    for (serial,) in db.execute(_SET_MEMBER_DUE, (at, member_id)).fetchall():
        db.execute(_SET_CERTIFICATE_DUE, (at, serial))


def block_reuse_of_revoked_host_name(
    db: Connection, fact: facts.MemberRevoked, ctx: sql_common.JournalRowContext
) -> None:
    """Block a revoked member's name from reuse. The latest revocation wins."""
    if fact.cause == BARRING_CAUSE:
        logical_time = ctx.logical_time.sort_key
        db.execute(_BAR, (fact.member_id, ctx.sequence, ctx.at, fact.reason, logical_time))


def apply_revoked_host_name_unblocked(
    db: Connection, fact: facts.RevokedHostNameUnblocked, ctx: sql_common.JournalRowContext
) -> None:
    """Allow a revoked member's name to be reused. The member itself stays revoked."""
    db.execute(_LIFT, (fact.member_id, ctx.logical_time.sort_key))


_JOIN = """INSERT INTO members (member_id, sequence, host, role, sans, endpoint, joined_at, method,
               stamp, role_sequence, state, revoked_at)
           SELECT ?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?2,
               CASE WHEN known.id IS NULL THEN 'active' ELSE 'revoked' END, known.at
           FROM (SELECT max(member_id) AS id, max(revoked_at) AS at
                 FROM revocations WHERE member_id = ?1) AS known WHERE true"""
_MARK_APPROVAL_ISSUED = """UPDATE approvals SET state = 'issued', member_id = ?1
              WHERE approval_id = ?2 AND (state <> 'issued' OR (?3, ?4) < (
                  SELECT m.joined_at, m.stamp FROM members m
                  WHERE m.member_id = approvals.member_id))"""


def apply_member_joined(
    db: Connection, fact: facts.MemberJoined, ctx: sql_common.JournalRowContext
) -> None:
    """Insert a member, as revoked if its revocation was applied first."""
    # An adopted join never creates a primary; only a promotion does.
    role = "standby" if ctx.adopted and fact.role == "primary" else fact.role
    joined = (
        fact.member_id,
        ctx.sequence,
        fact.host,
        role,
        sql_common.encode_json_column(fact.sans),
        sql_common.encode_json_column(fact.endpoint),
        ctx.at,
        fact.method,
        ctx.logical_time.sort_key,
    )
    # The subquery always yields one row: the earlier revocation, or nulls.
    states = db.execute(
        f"{sql_common.add_on_conflict_clause_if_merged(_JOIN, ctx)} RETURNING state", joined
    ).fetchall()
    if not states:
        return
    if fact.approval_id:
        db.execute(
            _MARK_APPROVAL_ISSUED,
            (fact.member_id, fact.approval_id, ctx.at, ctx.logical_time.sort_key),
        )
    if states == [("active",)]:
        db.execute("UPDATE totals SET members_active = members_active + 1 WHERE id = 1")
        if role in {"primary", "standby"}:
            sql_common.mark_trust_bundle_changed(db, ctx.sequence)


_ENDPOINT_BEFORE_MOVE = (
    "SELECT host, endpoint FROM members WHERE member_id = ? AND endpoint_stamp < ?"
)
_SET_HOLDER_KEY = "UPDATE members SET holder_key = ? WHERE member_id = ?"
_MOVE = """UPDATE members SET endpoint = ?, endpoint_stamp = ? WHERE member_id = ?
           RETURNING state, role"""


def apply_member_endpoint_or_key_changed(
    db: Connection, fact: facts.MemberEndpointOrKeyChanged, ctx: sql_common.JournalRowContext
) -> None:
    """Update a member's endpoint, keeping the names from the latest rename.

    A CA key holder's machine key is never taken from a record in a split-brain merge, which an
    attacker with a stolen CA key could forge.
    """
    if fact.holder_key and not ctx.adopted:
        db.execute(_SET_HOLDER_KEY, (fact.holder_key, fact.member_id))
    row = db.execute(_ENDPOINT_BEFORE_MOVE, (fact.member_id, ctx.logical_time.sort_key)).fetchone()
    if row is None:
        return
    host, old_endpoint = row
    new_endpoint = replace(
        fact.endpoint, host=host, server_name=sql_common.decode_endpoint(old_endpoint).server_name
    )
    moved = db.execute(
        _MOVE,
        (sql_common.encode_json_column(new_endpoint), ctx.logical_time.sort_key, fact.member_id),
    ).fetchall()
    if moved in ([("active", "primary")], [("active", "standby")]):
        sql_common.mark_trust_bundle_changed(db, ctx.sequence)


_ISSUE = """INSERT INTO certificates
            SELECT ?, ?, member_id, current_sequence, ?, ?, ?, ? FROM members WHERE member_id = ?"""
# `serving_until` advances only when the member reports deployment, not on issuance.
_SET_CURRENT = """UPDATE members SET current_sequence = ?1, current_serial = ?2, renew_at = ?3,
                  not_after = ?4, current_not_before = ?5, last_not_after = max(last_not_after, ?4),
                  serving_until = coalesce(serving_until, ?4)
              WHERE member_id = ?6 AND state = ?7"""


def apply_certificate_issued(
    db: Connection,
    fact: facts.CertificateIssued | facts.CertificateRenewed,
    ctx: sql_common.JournalRowContext,
) -> None:
    """Make the certificate the member's current one.

    A certificate merged after a split brain becomes current only if it is the newest.
    """
    if ctx.adopted and not _is_newest_certificate(db, fact):
        _insert_non_current_certificate(db, fact, ctx)
        return
    issued = (*_make_certificate_column_values(fact, ctx), fact.member_id)
    if not db.execute(sql_common.add_on_conflict_clause_if_merged(_ISSUE, ctx), issued).rowcount:
        if ctx.adopted:
            return
        raise db.IntegrityError("certificate issued to an unknown member")
    dates = (fact.renew_at, fact.not_after, fact.not_before)
    current = (ctx.sequence, fact.serial, *dates, fact.member_id)
    if db.execute(_SET_CURRENT, (*current, "active")).rowcount:
        return
    # A certificate of a revoked member is revoked immediately and must appear in the bundle.
    db.execute(_SET_CURRENT, (*current, "revoked"))
    _extend_revocation_to_new_certificate(db, fact.member_id, ctx)


_MEMBER_KEYS = "SELECT key_hash FROM certificates WHERE member_id = ?"


def _extend_revocation_to_new_certificate(
    db: Connection, member_id: str, ctx: sql_common.JournalRowContext
) -> None:
    reasons = db.execute("SELECT reason FROM revocations WHERE member_id = ?", (member_id,))
    for (reason,) in reasons.fetchall():
        block_keys_if_compromised(db, ctx, reason, _MEMBER_KEYS, member_id)
    sql_common.mark_trust_bundle_changed(db, ctx.sequence)


def _make_certificate_column_values(
    fact: facts.CertificateIssued | facts.CertificateRenewed, ctx: sql_common.JournalRowContext
) -> tuple[int, str, str, int, int, int]:
    period = (fact.not_before, fact.not_after, fact.renew_at)
    return (ctx.sequence, fact.serial, fact.key_hash, *period)


def _is_newest_certificate(
    db: Connection, fact: facts.CertificateIssued | facts.CertificateRenewed
) -> bool:
    row = db.execute(
        "SELECT current_not_before, current_serial FROM members WHERE member_id = ?",
        (fact.member_id,),
    ).fetchone()
    return row is None or row < (fact.not_before, fact.serial)


# A member's certificates form a linked list from the current one. Insert this one second.
_INSERT_OLDER = """INSERT INTO certificates
           SELECT ?, ?, m.member_id, c.previous, ?, ?, ?, ? FROM members m
           JOIN certificates c ON c.sequence = m.current_sequence
           WHERE m.member_id = ? ON CONFLICT DO NOTHING"""
_LINK = """UPDATE certificates SET previous = ?
           WHERE sequence = (SELECT current_sequence FROM members WHERE member_id = ?)"""


def _insert_non_current_certificate(
    db: Connection,
    fact: facts.CertificateIssued | facts.CertificateRenewed,
    ctx: sql_common.JournalRowContext,
) -> None:
    """Store a certificate from a split-brain merge without making it the current one."""
    if not db.execute(
        _INSERT_OLDER, (*_make_certificate_column_values(fact, ctx), fact.member_id)
    ).rowcount:
        return
    db.execute(_LINK, (ctx.sequence, fact.member_id))
    [(state,)] = db.execute(
        """UPDATE members SET last_not_after = max(last_not_after, ?) WHERE member_id = ?
           RETURNING state""",
        (fact.not_after, fact.member_id),
    ).fetchall()
    if state == "revoked":
        _extend_revocation_to_new_certificate(db, fact.member_id, ctx)


# After a failed deployment the host keeps serving an earlier certificate, whose expiry applies.
# Close to that expiry a failed hook is not rolled back, so the newest one applies.
_SERVED = """UPDATE members SET served = ?1, served_serial = ?2, served_detail = ?3, served_at = ?4,
                 last_error = CASE WHEN ?1 IN ('served', 'installed') AND current_serial = ?2
                     AND renew_at > ?4 THEN '' ELSE last_error END,
                 serving_until = CASE WHEN ?1 IN ('served', 'installed')
                         OR ?1 = 'failed' AND current_serial = ?2 AND serving_until <= ?7
                     THEN coalesce(?5, serving_until)
                     ELSE min(coalesce(?5, serving_until), coalesce(serving_until, ?5)) END
             WHERE member_id = ?6"""


_ISSUED = """SELECT c.not_after, m.state = 'active' AND m.renamed_sequence > m.outgrown_sequence
                 AND c.sequence > m.renamed_sequence
             FROM certificates c JOIN members m ON m.member_id = c.member_id
             WHERE c.serial = ? AND c.member_id = ?"""
_RETIRE_OLD_NAME = """UPDATE members SET outgrown_sequence = renamed_sequence, outgrown_at = ?
              WHERE member_id = ?"""
IN_USE = frozenset({"served", "installed"})
# A member's certificates, newest first, provided that the newest is the one in use.
_MEMBER_CERTIFICATES = """WITH RECURSIVE held (sequence, previous, not_after, place) AS (
        SELECT c.sequence, c.previous, c.not_after, 0 FROM members m
        JOIN certificates c ON c.sequence = m.current_sequence
        WHERE m.member_id = ? AND m.current_serial = ? UNION ALL
        SELECT p.sequence, p.previous, p.not_after, held.place + 1 FROM held
        JOIN certificates p ON p.sequence = held.previous)
    SELECT sequence, previous, not_after FROM held ORDER BY place"""
_SELECT_NOT_BEFORE = "SELECT not_before FROM certificates WHERE sequence = ?"


def apply_certificate_deployment_report(
    db: Connection, fact: facts.CertificateDeploymentReported, ctx: sql_common.JournalRowContext
) -> None:
    """Record a deployment result.

    Deploying the current certificate clears the last renewal error, unless that certificate is
    itself due for renewal. The expiry comes from the issued certificate, never from the member's
    report. Once a renamed member serves its new name, its certificates with the old name are
    revoked.
    """
    issued = db.execute(_ISSUED, (fact.serial, fact.member_id)).fetchone()
    not_after, retires_old_name = issued or (None, False)
    result = (fact.state, fact.serial, fact.detail, ctx.at, not_after)
    db.execute(_SERVED, (*result, fact.member_id, ctx.at + facts.ROLLBACK_MIN_VALIDITY_S))
    if retires_old_name and fact.state in IN_USE:
        db.execute(_RETIRE_OLD_NAME, (ctx.at, fact.member_id))
        sql_common.mark_trust_bundle_changed(db, ctx.sequence)
    if fact.state in IN_USE:
        _prune_expired_certificates(db, fact.member_id, fact.serial)


def _prune_expired_certificates(db: Connection, member_id: str, serial: str) -> None:
    """Delete certificates that expired before the one in use became valid.

    The member's first certificate is kept as the record of who joined.
    """
    certificates = db.execute(_MEMBER_CERTIFICATES, (member_id, serial)).fetchall()
    if len(certificates) <= MIN_RETAINED_CERTIFICATES:
        return
    newest, *others, first = certificates
    [(not_before,)] = db.execute(_SELECT_NOT_BEFORE, (newest[0],)).fetchall()
    retained = (newest, *(row for row in others if row[2] >= not_before), first)
    if len(retained) == len(certificates):
        return
    expired = {row[0] for row in certificates} - {row[0] for row in retained}
    db.executemany(
        "DELETE FROM certificates WHERE sequence = ?", [(row,) for row in sorted(expired)]
    )
    for (sequence, previous, _), (older, *_) in pairwise(retained):
        if previous != older:
            db.execute("UPDATE certificates SET previous = ? WHERE sequence = ?", (older, sequence))


def apply_renewal_failed(
    db: Connection, fact: facts.RenewalFailed, _ctx: sql_common.JournalRowContext
) -> None:
    """Store the error of the last renewal attempt."""
    db.execute(
        "UPDATE members SET last_error = ? WHERE member_id = ?", (fact.detail, fact.member_id)
    )


def apply_member_revoked(
    db: Connection, fact: facts.MemberRevoked, ctx: sql_common.JournalRowContext
) -> None:
    """Permanently revoke a member and its guests. The earliest revocation wins."""
    logical_time = ctx.logical_time.sort_key
    block_reuse_of_revoked_host_name(db, fact, ctx)
    block_keys_if_compromised(db, ctx, fact.reason, _MEMBER_KEYS, fact.member_id)
    written = db.execute(
        """INSERT INTO revocations (sequence, member_id, revoked_at, reason, stamp, cause)
           VALUES (?1, ?2, ?3, ?4, ?5, ?6)
           ON CONFLICT (member_id) DO UPDATE
               SET revoked_at = ?3, reason = ?4, stamp = ?5, cause = ?6
               WHERE revocations.stamp > ?5""",
        (ctx.sequence, fact.member_id, ctx.at, fact.reason, logical_time, fact.cause),
    )
    if not written.rowcount:
        return
    was_active = db.execute(_REVOKE_MEMBER, (ctx.at, fact.member_id)).rowcount
    if was_active:
        db.execute("UPDATE totals SET members_active = members_active - 1 WHERE id = 1")
    else:
        db.execute(_SET_REVOKED_AT, (ctx.at, fact.member_id))
    revoke_services_of_member(db, fact.member_id, fact.reason, ctx)
    sql_common.mark_trust_bundle_changed(db, ctx.sequence)


_REVOKE_MEMBER = """UPDATE members SET state = 'revoked', revoked_at = ?
            WHERE member_id = ? AND state = 'active'"""
_SET_REVOKED_AT = "UPDATE members SET revoked_at = ? WHERE member_id = ?"
