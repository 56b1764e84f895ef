"""The tables of who owns a credential, and of the times that a person's access was ended."""

from typing import NamedTuple

from broker.common.units import UnixSeconds
from broker.server.ledger import sql_common
from broker.server.ledger.backend import Connection
from broker.server.ledger.features.site_lists import mark_bundle_if_listed
from broker.server.ledger.queries.split_brain_merge import HistoryRecord, MergeQueries
from broker.server.ledger.sql_common import JournalRowContext
from broker.wire.journal.facts import (
    AccessEnded,
    GuestCertificateIssued,
    InviteCreated,
    OwnerSet,
    ReusableInviteCreated,
)

_SET_OWNER = """INSERT INTO owners (credential_id, what, name, person, is_unconfirmed, sequence,
        stamp) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)
    ON CONFLICT (credential_id) DO UPDATE SET what = ?2, name = ?3, person = ?4,
        is_unconfirmed = ?5, sequence = ?6, stamp = ?7 WHERE owners.stamp < ?7"""
_OWNER = "SELECT person, is_unconfirmed FROM owners WHERE credential_id = ?"
_AUTHORED_OWNER = """SELECT j.sequence, j.actor, j.payload FROM owners o
    JOIN journal j ON j.sequence = o.sequence WHERE o.credential_id = ?"""
_AUTHORED_CERTIFICATES = """SELECT j.sequence, j.actor, j.payload FROM guest_certificates c
    JOIN journal j ON j.sequence = c.sequence WHERE c.guest_id = ? ORDER BY c.sequence"""
_OWNER_RECORDS = """SELECT sequence FROM owners
    UNION SELECT sequence FROM journal WHERE event = 'access.owner_set'"""
_STORED_PEOPLE = """SELECT person FROM owners UNION SELECT person FROM site_grants
    UNION SELECT person FROM invites UNION SELECT person FROM reusable_invites
    UNION SELECT label FROM people"""
_INVITED_PEOPLE = """SELECT person FROM invites WHERE state = 'open' AND expires_at > ?1
    UNION SELECT person FROM reusable_invites WHERE revoked_sequence = 0 AND expires_at > ?1"""
_NAMING_RECORDS = """SELECT payload FROM journal WHERE sequence IN (
    SELECT sequence FROM owners WHERE person <> ''
    UNION SELECT sequence FROM invites WHERE person <> ''
    UNION SELECT sequence FROM reusable_invites WHERE person <> '') ORDER BY sequence"""
_DEVICE_OWNERS = """SELECT o.person, max(o.stamp), max(d.revoked_at) FROM owners o
    JOIN guests d ON d.guest_id = o.credential_id
    WHERE o.person <> '' AND d.use = 'client' AND d.revoked_at IS NOT NULL GROUP BY o.person"""
_OWNERS = "SELECT credential_id, person, is_unconfirmed FROM owners"
_DEVICE_IDS = """SELECT label, guest_id FROM guests
    WHERE revoked_at IS NULL AND owner = '' AND instr(label, ?) > 0"""
_DEVICE_CERTIFICATES = """SELECT c.guest_id, c.not_after, c.is_current, c.revoked_at
    FROM guest_certificates c JOIN guests d ON d.guest_id = c.guest_id
    WHERE d.revoked_at IS NULL AND d.owner = '' ORDER BY c.not_before, c.sequence"""
_TOKEN_SCOPES = "SELECT scopes FROM tokens WHERE name = ? AND sequence < ?"
_GRANT_SCOPES = "SELECT scopes FROM dashboard_grants WHERE label = ? AND sequence < ?"


class OwnerRow(NamedTuple):
    """A credential's owner. `is_unconfirmed` is as in `OwnerSet`."""

    person: str
    is_unconfirmed: bool


class AuthoredRecord[F: (OwnerSet, GuestCertificateIssued)](NamedTuple):
    """A journal record, its row in this journal, and who caused it, even before a merge."""

    fact: F
    sequence: int
    actor: str


def apply_owner_set(db: Connection, fact: OwnerSet, ctx: JournalRowContext) -> None:
    """The last writer wins."""
    before = db.execute(_OWNER, (fact.credential_id,)).fetchone()
    for person in (fact.person, before[0] if before else ""):
        mark_bundle_if_listed(db, person, ctx.sequence)
    owner = (fact.credential_id, fact.what, fact.name, fact.person, fact.is_unconfirmed)
    db.execute(_SET_OWNER, (*owner, ctx.sequence, ctx.logical_time.sort_key))


def apply_access_ended(db: Connection, _fact: AccessEnded, ctx: JournalRowContext) -> None:
    db.execute(
        "INSERT INTO access_endings VALUES (?, ?)", (ctx.sequence, ctx.logical_time.sort_key)
    )


class OwnerQueries(MergeQueries):
    def get_owner(self, credential_id: str) -> OwnerRow | None:
        row = self._fetch_one(_OWNER, (credential_id,))
        return OwnerRow(row[0], bool(row[1])) if row else None

    def list_owners(self) -> dict[str, OwnerRow]:
        """Return the owner of every credential that has or had one, by its ID."""
        return {row[0]: OwnerRow(row[1], bool(row[2])) for row in self._fetch_all(_OWNERS)}

    def search_device_ids(self, text: str) -> list[tuple[str, str]]:
        """Return the label and ID of each active device whose label contains `text`."""
        return [(row[0], row[1]) for row in self._fetch_all(_DEVICE_IDS, (text,))]

    def list_device_expiries(self) -> dict[str, UnixSeconds]:
        """Return by guest ID when each device's newest certificate expires, if that is active."""
        newest = {row[0]: row[1:] for row in self._fetch_all(_DEVICE_CERTIFICATES)}
        return {
            guest_id: UnixSeconds(not_after)
            for guest_id, (not_after, is_current, revoked_at) in newest.items()
            if is_current and revoked_at is None
        }

    def get_person(self, credential_id: str) -> str:
        """Return the owner's name, or "" if there is none."""
        owner = self.get_owner(credential_id)
        return owner.person if owner else ""

    def get_owner_record(self, credential_id: str) -> HistoryRecord | None:
        statement = "SELECT sequence FROM owners WHERE credential_id = ?"
        row = self._fetch_one(statement, (credential_id,))
        return self._read_history_record(row[0]) if row else None

    def get_owners_version(self) -> tuple[int, int]:
        """Return a value that changes whenever a credential's owner does."""
        row = self._fetch_one("SELECT COUNT(*), COALESCE(MAX(sequence), 0) FROM owners")
        assert row is not None
        return row[0], row[1]

    def list_owner_records(self) -> list[HistoryRecord]:
        """Return the `OwnerSet` records, oldest first. Of merged ones, only those in force."""
        rows = self._fetch_all(_OWNER_RECORDS)
        records = (self._read_history_record(sequence) for (sequence,) in rows)
        return sorted(records, key=lambda record: record.logical_time)

    def list_stored_people(self) -> list[str]:
        """Return everybody whom the tables name, whether or not they still have access."""
        return [person for (person,) in self._fetch_all(_STORED_PEOPLE) if person]

    def list_invited_people(self, now: int) -> list[str]:
        return [person for (person,) in self._fetch_all(_INVITED_PEOPLE, (now,)) if person]

    def list_typed_names(self) -> dict[str, str]:
        """Return the last spelling of each name that was not typed as it is stored."""
        names = {}
        for (payload,) in self._fetch_all(_NAMING_RECORDS):
            fact = sql_common.decode_and_unwrap_record(payload)
            if (
                isinstance(fact, (OwnerSet, InviteCreated, ReusableInviteCreated))
                and fact.typed_name
            ):
                names[fact.person] = fact.typed_name
        return names

    def list_device_owners_not_ended(self) -> dict[str, int]:
        """Return who lost a client device to a revocation, and when, unless their access ended."""
        rows = self._fetch_all(_DEVICE_OWNERS)
        ended = {
            person: ending.logical_time.sort_key
            for ending in (self.list_access_endings() if rows else ())
            if isinstance(ending.fact, AccessEnded)
            for person in ending.fact.people
        }
        return {person: at for person, stamp, at in rows if stamp > ended.get(person, "")}

    def list_member_ids_by_host(self, host: str) -> list[str]:
        """Return the members, also revoked ones, whose last name this is."""
        rows = self._fetch_all("SELECT member_id FROM members WHERE host = ?", (host,))
        return [member_id for (member_id,) in rows]

    def find_authored_owner(self, credential_id: str) -> AuthoredRecord[OwnerSet] | None:
        row = self._fetch_one(_AUTHORED_OWNER, (credential_id,))
        return _decode_authored(OwnerSet, *row) if row else None

    def list_authored_certificates(
        self, guest_id: str
    ) -> list[AuthoredRecord[GuestCertificateIssued]]:
        """Return a guest's certificates. Those that expired before a renewal are gone."""
        rows = self._fetch_all(_AUTHORED_CERTIFICATES, (guest_id,))
        return [_decode_authored(GuestCertificateIssued, *row) for row in rows]

    def list_scopes_of_tokens(self, name: str, *, before: int) -> list[tuple[str, ...]]:
        """Return the scopes of each token with this name that was created before that row."""
        rows = self._fetch_all(_TOKEN_SCOPES, (name, before))
        return [sql_common.decode_string_list_column(scopes) for (scopes,) in rows]

    def list_scopes_of_dashboard_grants(self, label: str, *, before: int) -> list[tuple[str, ...]]:
        rows = self._fetch_all(_GRANT_SCOPES, (label, before))
        return [sql_common.decode_string_list_column(scopes) for (scopes,) in rows]

    def list_access_endings(self) -> list[HistoryRecord]:
        """Return the `AccessEnded` records, sorted by logical timestamp."""
        rows = self._fetch_all("SELECT sequence FROM access_endings ORDER BY stamp, sequence")
        return [self._read_history_record(sequence) for (sequence,) in rows]


def _decode_authored[F: (OwnerSet, GuestCertificateIssued)](
    kind: type[F], sequence: int, actor: str, payload: bytes
) -> AuthoredRecord[F]:
    fact = sql_common.decode_and_unwrap_record(payload)
    assert isinstance(fact, kind)
    return AuthoredRecord(fact, sequence, sql_common.get_original_actor(actor, payload))
