"""The table of reusable invites, and queries about their uses.

Each use is a single-use invite (a *child*) whose `parent` is the reusable one. A child counts
against the limit once it is redeemed, and while its join waits for approval.
"""

# ruff: noqa: S608 (SQL is built from constants, never from input)

import msgspec

from broker.common.units import UnixSeconds
from broker.server.ledger import sql_common
from broker.server.ledger.backend import Connection
from broker.server.ledger.queries.split_brain_merge import HistoryRecord, MergeQueries
from broker.wire.journal import facts

CLAIM_GRACE_S = 86_400
"""How long after its expiry an approved request can still be redeemed for a certificate."""

_INSERT = """INSERT INTO reusable_invites (sequence, invite_id, pattern, uses, expires_at,
    created_at, networks, approve, rejoin, person) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"""
_REVOKE = """UPDATE reusable_invites SET revoked_sequence = ?
    WHERE invite_id = ? AND revoked_sequence = 0"""
_SELECT = """SELECT invite_id, pattern, uses, expires_at, created_at, revoked_sequence, networks,
    approve, rejoin, person FROM reusable_invites"""
_BY_MEMBER = f"""{_SELECT} WHERE invite_id IN (
    SELECT parent FROM invites WHERE parent <> '' AND member_id = ?)"""
_IN_FORCE = f"{_SELECT} WHERE revoked_sequence = 0 AND expires_at > ? ORDER BY sequence DESC"
_REVOKED_IDS = """SELECT invite_id FROM reusable_invites WHERE revoked_sequence > 0
    ORDER BY revoked_sequence DESC LIMIT ?"""
_IS_CHILD = "i.parent <> '' AND i.parent = ?1"
_IS_REQUEST_OF_CHILD = "a.host = i.host AND a.invite_id = i.invite_id"
_COUNT_USES = f"""SELECT count(*) FROM invites i WHERE {_IS_CHILD} AND (i.state = 'used' OR EXISTS (
    SELECT 1 FROM approvals a WHERE {_IS_REQUEST_OF_CHILD}
        AND (a.state = 'pending' OR (a.state = 'approved' AND a.expires_at > ?2))))"""
_PENDING = f"""SELECT a.approval_id FROM invites i JOIN approvals a ON {_IS_REQUEST_OF_CHILD}
    WHERE {_IS_CHILD} AND a.state = 'pending' ORDER BY a.sequence"""
_REDEMPTIONS = f"""SELECT i.member_id, i.used_sequence FROM invites i
    WHERE {_IS_CHILD} AND i.state = 'used' ORDER BY i.used_stamp"""


class ReusableInviteRow(msgspec.Struct, frozen=True):
    """A reusable invite. `revoked_sequence` is the journal row that revoked it, or 0."""

    invite_id: str
    pattern: str
    uses: int
    expires_at: UnixSeconds
    created_at: UnixSeconds
    revoked_sequence: int
    networks: tuple[str, ...]
    approve: bool
    rejoin: bool
    person: str

    @property
    def is_revoked(self) -> bool:
        return self.revoked_sequence > 0


def apply_created(
    db: Connection, fact: facts.ReusableInviteCreated, ctx: sql_common.JournalRowContext
) -> None:
    limits = (fact.uses, fact.expires_at, ctx.at, sql_common.encode_json_column(fact.networks))
    options = (fact.approve, fact.rejoin, fact.person)
    db.execute(
        sql_common.add_on_conflict_clause_if_merged(_INSERT, ctx),
        (ctx.sequence, fact.invite_id, fact.pattern, *limits, *options),
    )


def mark_revoked(db: Connection, invite_id: str, ctx: sql_common.JournalRowContext) -> None:
    """Revoke the reusable invite with this ID, if there is one. Trust bundles list it."""
    if db.execute(_REVOKE, (ctx.sequence, invite_id)).rowcount:
        sql_common.mark_trust_bundle_changed(db, ctx.sequence)


class ReusableInviteQueries(MergeQueries):
    def get_reusable_invite(self, invite_id: str) -> ReusableInviteRow | None:
        return self._fetch_row(ReusableInviteRow, f"{_SELECT} WHERE invite_id = ?", (invite_id,))

    def find_reusable_invites(self, id_prefix: str) -> list[ReusableInviteRow]:
        """Return up to two invites whose ID has this hex prefix, enough to detect ambiguity."""
        statement = f"{_SELECT} WHERE invite_id >= ? AND invite_id < ? LIMIT 2"
        return self._fetch_rows(ReusableInviteRow, statement, (id_prefix, f"{id_prefix}g"))

    def find_reusable_invite_of_member(self, member_id: str) -> ReusableInviteRow | None:
        return self._fetch_row(ReusableInviteRow, _BY_MEMBER, (member_id,))

    def list_reusable_invites(self, limit: int) -> list[ReusableInviteRow]:
        """Return the newest ones, in any state."""
        return self._fetch_rows(
            ReusableInviteRow, f"{_SELECT} ORDER BY sequence DESC LIMIT ?", (limit,)
        )

    def list_reusable_invites_in_force(self, now: int) -> list[ReusableInviteRow]:
        """Return those that are neither revoked nor expired, newest first. Some may be spent."""
        return self._fetch_rows(ReusableInviteRow, _IN_FORCE, (now,))

    def list_revoked_invite_ids(self, limit: int) -> list[str]:
        return [row[0] for row in self._fetch_all(_REVOKED_IDS, (limit,))]

    def count_invite_uses(self, invite_id: str, now: int) -> int:
        return self._fetch_int(_COUNT_USES, (invite_id, now - CLAIM_GRACE_S))

    def list_pending_approvals_of_invite(self, invite_id: str) -> list[str]:
        return [row[0] for row in self._fetch_all(_PENDING, (invite_id,))]

    def list_invite_redemptions(self, invite_id: str) -> list[tuple[str, int]]:
        """Return the member ID and the journal row of each completed join, oldest first."""
        return [(row[0], row[1]) for row in self._fetch_all(_REDEMPTIONS, (invite_id,))]

    def get_history_record(self, sequence: int) -> HistoryRecord:
        """Return the record of a redemption or a revocation, with its logical timestamps."""
        return self._read_history_record(sequence)
