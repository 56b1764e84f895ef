"""Tables and queries for the domains in which members take names, and for a name's past."""

import msgspec

from broker.server.ledger import sql_common
from broker.server.ledger.backend import Connection
from broker.server.ledger.features.grant_withdrawals import NOT_WITHDRAWN
from broker.server.ledger.transactions import Store
from broker.wire.hosts.approval import SERVICE_METHOD
from broker.wire.journal import facts

_INSERT = "INSERT INTO domain_grants VALUES (?, ?, ?, ?)"
_SELECT = f"""SELECT g.grant_id, g.domain FROM domain_grants g
    WHERE g.member_id = ? AND {NOT_WITHDRAWN} ORDER BY g.domain, g.sequence"""  # noqa: S608 (constants)
_TAKEN = "SELECT name FROM taken_names WHERE grant_id = ? ORDER BY sequence"

# In these, ?1 is a name, ?2 is that name in a JSON list, and ?3 is the host that would get it.
_WAS_HELD = """SELECT 1 FROM former_member_names WHERE name IN (?1, ?3)
    UNION ALL SELECT 1 FROM members WHERE host = ?3 OR instr(sans, ?2) > 0
    UNION ALL SELECT 1 FROM guests WHERE instr(names, ?2) > 0
    UNION ALL SELECT 1 FROM guest_name_changes WHERE name = ?1
    UNION ALL SELECT 1 FROM guest_certificates WHERE instr(names, ?2) > 0
    UNION ALL SELECT 1 FROM revoked_serials WHERE instr(names, ?2) > 0 LIMIT 1"""
_REQUESTS = """SELECT state, method, source FROM approvals
    WHERE state IN ('pending', 'approved', 'denied')
        AND (instr(sans, ?1) > 0 OR (host = ?2 AND method <> ?3))"""
_OPEN_INVITES = "SELECT host, sans FROM invites WHERE state = 'open' AND expires_at > ?"


class DomainGrantRow(msgspec.Struct, frozen=True):
    """A grant that was not withdrawn, and every name that was taken with it."""

    grant_id: str
    domain: str
    taken: tuple[str, ...]


def apply_granted(
    db: Connection, fact: facts.DomainGranted, ctx: sql_common.JournalRowContext
) -> None:
    values = (ctx.sequence, fact.grant_id, fact.member_id, fact.domain)
    db.execute(sql_common.add_on_conflict_clause_if_merged(_INSERT, ctx), values)
    sql_common.index_journal_row_by_holder(db, fact.subject, ctx.sequence)


def apply_name_taken(
    db: Connection, fact: facts.NameTaken, ctx: sql_common.JournalRowContext
) -> None:
    insert = "INSERT INTO taken_names VALUES (?, ?, ?) ON CONFLICT DO NOTHING"
    db.execute(insert, (fact.grant_id, fact.name, ctx.sequence))


def remember_member_names(db: Connection, fact: facts.MemberRenamed) -> None:
    """Keep the names that a change is about to replace, and its own in case it loses a merge."""
    names = {fact.before, fact.host, *fact.sans}
    select = "SELECT sans FROM members WHERE member_id = ?"
    for (sans,) in db.execute(select, (fact.member_id,)).fetchall():
        names.update(sql_common.decode_string_list_column(sans))
    insert = "INSERT INTO former_member_names VALUES (?, ?) ON CONFLICT DO NOTHING"
    db.executemany(insert, [(name, fact.member_id) for name in sorted(names)])


class DomainGrantQueries(Store):
    def list_domain_grants(self, member_id: str) -> list[DomainGrantRow]:
        """Return a member's grants, even if it was revoked. A merge can leave two for a domain."""
        return [
            DomainGrantRow(
                grant_id, domain, tuple(row[0] for row in self._fetch_all(_TAKEN, (grant_id,)))
            )
            for grant_id, domain in self._fetch_all(_SELECT, (member_id,))
        ]

    def was_name_ever_held(self, name: str, host: str) -> bool:
        """Return whether anyone has or had exactly this name, or a member was called `host`."""
        return self._fetch_one(_WAS_HELD, (name, f'"{name}"', host)) is not None

    def list_request_states(self, name: str, host: str, except_from: str) -> set[str]:
        """Return the states of the unexpired or denied requests for a name, or to join as `host`.

        The pending requests of the services on the member `except_from` are left out.
        """
        rows = self._fetch_all(_REQUESTS, (f'"{name}"', host, SERVICE_METHOD))
        return {row[0] for row in rows if tuple(row) != ("pending", SERVICE_METHOD, except_from)}

    def list_invited_names(self, now: int) -> set[str]:
        """Return the host names and the extra names of the open single-use invites."""
        return {
            name
            for host, sans in self._fetch_all(_OPEN_INVITES, (now,))
            for name in (host, *sql_common.decode_string_list_column(sans))
        }
