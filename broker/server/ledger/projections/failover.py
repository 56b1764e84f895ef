"""Apply journal records about CA key holder roles, promotions and forwarded requests.

Each member's role is last-writer-wins by logical timestamp. The most recently promoted member is
the primary, and members promoted earlier become standbys.
"""

from broker.server.ledger.backend import Connection
from broker.server.ledger.sql_common import JournalRowContext, mark_trust_bundle_changed
from broker.wire.ids import Role
from broker.wire.journal import facts
from broker.wire.journal.records.failover import RECOVERY_CAUSES

_KEY_HOLDERS: frozenset[str] = frozenset({"primary", "standby"})

_SET_ROLE = """UPDATE members SET role = ?1, nominated = ?2, role_sequence = ?3, role_stamp = ?4
              WHERE member_id = ?5 AND role_stamp < ?4"""
# The first two conditions must match the partial index `members_holding_keys` exactly.
_DEMOTE_OTHER_PRIMARIES = """UPDATE members SET role = 'standby'
             WHERE state = 'active' AND role IN ('primary', 'standby')
                 AND role = 'primary' AND member_id <> ?"""


def apply_standby_nominated(
    db: Connection, fact: facts.StandbyNominated, ctx: JournalRowContext
) -> None:
    """Nominate a member as a standby. It becomes one only after proving it has the CA key.

    The operator chose the machine in its current state, so the machine key recorded for the member,
    if any, is cleared.
    """
    _set_member_role(db, fact.member_id, "member", ctx, nominated=True)
    if not ctx.adopted:
        db.execute("UPDATE members SET holder_key = '' WHERE member_id = ?", (fact.member_id,))


def apply_standby_ready(db: Connection, fact: facts.StandbyReady, ctx: JournalRowContext) -> None:
    """Make the member a standby."""
    _set_member_role(db, fact.member_id, "standby", ctx)


def apply_standby_removed(
    db: Connection, fact: facts.StandbyRemoved, ctx: JournalRowContext
) -> None:
    """Remove the member's standby role or nomination."""
    _set_member_role(db, fact.member_id, "member", ctx)


def apply_member_promoted_to_primary(
    db: Connection, fact: facts.FailoverPromoted, ctx: JournalRowContext
) -> None:
    """Make the member the only primary, unless a later promotion exists."""
    _set_member_role(
        db, fact.member_id, "primary" if _is_latest_promotion(db, ctx) else "standby", ctx
    )
    recovered_at = ctx.at if fact.cause in RECOVERY_CAUSES and not ctx.adopted else 0
    db.execute(
        "INSERT INTO promotions VALUES (?, ?, ?, ?) ON CONFLICT (stamp) DO NOTHING",
        (ctx.logical_time.sort_key, ctx.sequence, fact.member_id, recovered_at),
    )
    if _is_latest_promotion(db, ctx):
        db.execute(_DEMOTE_OTHER_PRIMARIES, (fact.member_id,))
        mark_trust_bundle_changed(db, ctx.sequence)


def apply_request_forwarded(
    db: Connection, fact: facts.RequestForwarded, ctx: JournalRowContext
) -> None:
    """Remember the ID of a forwarded request that was applied."""
    if not fact.code:
        db.execute(
            "INSERT INTO forwarded_requests VALUES (?, ?) ON CONFLICT (request_id) DO NOTHING",
            (fact.request_id, ctx.sequence),
        )


def _is_latest_promotion(db: Connection, ctx: JournalRowContext) -> bool:
    (last,) = db.execute("SELECT max(stamp) FROM promotions").fetchone()
    return last is None or last <= ctx.logical_time.sort_key


def _set_member_role(
    db: Connection, member_id: str, role: Role, ctx: JournalRowContext, *, nominated: bool = False
) -> None:
    cursor = db.execute("SELECT state, role FROM members WHERE member_id = ?", (member_id,))
    row = cursor.fetchone()
    if row is None and not ctx.adopted:
        raise db.IntegrityError("role assigned to an unknown member")
    written = db.execute(
        _SET_ROLE, (role, nominated, ctx.sequence, ctx.logical_time.sort_key, member_id)
    ).rowcount
    if written and row != ("active", role) and _KEY_HOLDERS & {row[1], role}:
        mark_trust_bundle_changed(db, ctx.sequence)
