"""The tables of the services that have a list, and of the entries on those lists."""

from typing import NamedTuple

from broker.server.ledger import sql_common
from broker.server.ledger.backend import Connection
from broker.server.ledger.features.grant_withdrawals import NOT_WITHDRAWN
from broker.server.ledger.transactions import Store
from broker.wire.certificates.guests import get_service_name
from broker.wire.journal import facts

_IN_FORCE = f"""FROM site_grants g JOIN guests s ON s.guest_id = g.service_id
    JOIN members m ON m.member_id = s.owner
    WHERE s.revoked_at IS NULL AND m.state = 'active' AND {NOT_WITHDRAWN}"""
_GRANTS = f"SELECT g.grant_id, g.service_id, g.person, g.holder_id, g.sequence {_IN_FORCE}"
_REVOKED_SERVICES = "SELECT label FROM guests WHERE owner = ? AND revoked_at IS NOT NULL"
_OF_SERVICE = f"""SELECT g.grant_id, g.service_id, g.person, g.holder_id, g.sequence
    FROM site_grants g WHERE g.service_id = ? AND {NOT_WITHDRAWN}"""  # noqa: S608 (constants)
_ENDED = """FROM site_grants g JOIN guests s ON s.guest_id = g.service_id
    JOIN members m ON m.member_id = s.owner WHERE m.state <> 'active'"""
_ENDED_SERVICES = f"SELECT g.service_id {_ENDED} GROUP BY 1 ORDER BY max(g.sequence) DESC"
_ENDED_OF = f"""SELECT g.grant_id, s.label, m.host {_ENDED} AND {NOT_WITHDRAWN}
    AND g.person = ? AND g.holder_id = ? ORDER BY g.sequence"""
_LAST_GRANT = "SELECT max(sequence) FROM site_grants WHERE service_id = ?"
_FIRST_GRANT = "SELECT min(sequence) FROM site_grants WHERE grant_id = ?"
_IS_LISTED = f"SELECT 1 {_IN_FORCE} AND g.person = ? AND g.holder_id = ? LIMIT 1"
_WAS_LISTED = "SELECT 1 FROM site_grants WHERE person = ? LIMIT 1"
_ORIGINS = """SELECT l.service_id, l.sequence, s.sequence FROM site_lists l
    JOIN guests s ON s.guest_id = l.service_id"""
_PAST = """SELECT g.holder_id, g.sequence, w.sequence FROM site_grants g
    LEFT JOIN grant_withdrawals w ON w.grant_id = g.grant_id
    WHERE g.service_id = ? AND g.person IN (?, '')"""
_STRAYS = """SELECT w.grant_id, w.sequence FROM grant_withdrawals w
    WHERE NOT EXISTS (SELECT 1 FROM site_grants g WHERE g.grant_id = w.grant_id)
    AND NOT EXISTS (SELECT 1 FROM domain_grants g WHERE g.grant_id = w.grant_id)"""
_DEVICES = """SELECT o.person, d.label, d.guest_id FROM owners o
    JOIN guests d ON d.guest_id = o.credential_id
    WHERE o.person <> '' AND d.revoked_at IS NULL AND d.owner = '' AND d.use = 'client'
    ORDER BY d.label"""


class SiteGrantRow(NamedTuple):
    """An entry on an active service's list. It has either a `person` or a machine's `holder_id`."""

    grant_id: str
    service_id: str
    person: str
    holder_id: str
    sequence: int


class PastGrantRow(NamedTuple):
    """An entry that a list has or had. `withdrawal` is the journal row that ended it."""

    holder_id: str
    sequence: int
    withdrawal: int | None


class OwnedDevice(NamedTuple):
    """An active client device that has an owner."""

    person: str
    label: str
    guest_id: str


def apply_created(
    db: Connection, fact: facts.SiteListCreated, ctx: sql_common.JournalRowContext
) -> None:
    insert = "INSERT INTO site_lists VALUES (?, ?) ON CONFLICT DO NOTHING"
    db.execute(insert, (fact.service_id, ctx.sequence))


def apply_granted(
    db: Connection, fact: facts.SiteGranted, ctx: sql_common.JournalRowContext
) -> None:
    insert = "INSERT INTO site_grants VALUES (?, ?, ?, ?, ?)"
    values = (ctx.sequence, fact.grant_id, fact.service_id, fact.person, fact.holder_id)
    db.execute(sql_common.add_on_conflict_clause_if_merged(insert, ctx), values)
    sql_common.index_journal_row_by_holder(db, fact.subject, ctx.sequence)
    sql_common.mark_trust_bundle_changed(db, ctx.sequence)


def mark_bundle_if_listed(db: Connection, person: str, sequence: int) -> None:
    """Record that a row changed which holders stand for a person, if a list names them."""
    if person and db.execute(_IS_LISTED, (person, "")).fetchone():
        sql_common.mark_trust_bundle_changed(db, sequence)


class SiteListQueries(Store):
    def list_services_with_list(self) -> set[str]:
        return {row[0] for row in self._fetch_all("SELECT service_id FROM site_lists")}

    def list_site_grants(self) -> list[SiteGrantRow]:
        """Return the entries in force, oldest first. A merge can leave two for one visitor."""
        return [SiteGrantRow(*row) for row in self._fetch_all(f"{_GRANTS} ORDER BY g.sequence")]

    def list_site_grants_of(self, person: str, holder_id: str = "") -> list[SiteGrantRow]:
        statement = f"{_GRANTS} AND g.person = ? AND g.holder_id = ? ORDER BY g.sequence"
        return [SiteGrantRow(*row) for row in self._fetch_all(statement, (person, holder_id))]

    def count_revoked_services(self, member_id: str, service: str) -> int:
        rows = self._fetch_all(_REVOKED_SERVICES, (member_id,))
        return sum(get_service_name(label) == service for (label,) in rows)

    def list_last_site_grants(self, service_id: str) -> list[SiteGrantRow]:
        """Return the entries that were not withdrawn, even if the service has ended."""
        return [SiteGrantRow(*row) for row in self._fetch_all(_OF_SERVICE, (service_id,))]

    def list_site_list_origins(self) -> list[tuple[str, int, int]]:
        """Return each list's service, and the journal rows that created the two."""
        return [(row[0], row[1], row[2]) for row in self._fetch_all(_ORIGINS)]

    def list_past_site_grants(self, service_id: str, person: str) -> list[PastGrantRow]:
        """Return the entries that a list ever had for this person, or for any machine."""
        return [PastGrantRow(*row) for row in self._fetch_all(_PAST, (service_id, person))]

    def list_withdrawals_without_grant(self) -> dict[str, int]:
        """Return by grant ID the rows that withdrew what the journal has lost."""
        return {row[0]: row[1] for row in self._fetch_all(_STRAYS)}

    def list_member_ids_of_host(self, host: str) -> list[str]:
        statement = "SELECT member_id FROM members WHERE host = ?"
        return [row[0] for row in self._fetch_all(statement, (host,))]

    def get_first_grant_sequence(self, grant_id: str) -> int:
        """Return the row that made an entry, even if it has been put back since."""
        return self._fetch_int(_FIRST_GRANT, (grant_id,))

    def get_last_grant_sequence(self, service_id: str) -> int:
        return self._fetch_int(_LAST_GRANT, (service_id,))

    def list_ended_services_with_grants(self) -> list[str]:
        """Return those of revoked hosts, starting with the one that has the newest entry."""
        return [row[0] for row in self._fetch_all(_ENDED_SERVICES)]

    def list_ended_grants_of(self, person: str, holder_id: str = "") -> list[tuple[str, str]]:
        """Return the ID and site of each entry on a revoked host's list that was not withdrawn."""
        rows = self._fetch_all(_ENDED_OF, (person, holder_id))
        return [(grant_id, f"{get_service_name(label)}@{host}") for grant_id, label, host in rows]

    def is_person_listed(self, person: str) -> bool:
        return bool(person) and self._fetch_one(_IS_LISTED, (person, "")) is not None

    def is_machine_listed(self, holder_id: str) -> bool:
        return self._fetch_one(_IS_LISTED, ("", holder_id)) is not None

    def was_person_listed(self, person: str) -> bool:
        return self._fetch_one(_WAS_LISTED, (person,)) is not None

    def list_owned_client_devices(self) -> list[OwnedDevice]:
        return [OwnedDevice(*row) for row in self._fetch_all(_DEVICES)]
