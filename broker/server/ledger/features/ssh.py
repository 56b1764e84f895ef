"""The tables of SSH CA keys, certificates and revocations.

A certificate is revoked if its key, its serial, its label, its member or its CA key is. Queries
work that out with joins, so a revocation wins in whatever order a merge applies the records.
"""

from typing import NamedTuple

from broker.common.units import UnixSeconds
from broker.server.ledger import sql_common
from broker.server.ledger.backend import Connection
from broker.server.ledger.transactions import Store
from broker.wire.journal.records import ssh as facts_ssh
from broker.wire.people.ssh_formats import hash_ca_key
from broker.wire.people.ssh_trust import RevokedSSHSerial, SSHAuthority, SSHRevocations, SSHUsage

_INSERT_CERTIFICATE = """INSERT INTO ssh_certificates (sequence, serial, usage, holder_id, label,
    key_hash, names, not_before, not_after, pin) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"""
_HAS_NEWER = """SELECT 1 FROM ssh_certificates WHERE holder_id = ?1 AND is_current = 1
    AND sequence <> ?2 AND (not_before, serial) > (?3, ?4)"""
_SUPERSEDE_OTHERS = (
    "UPDATE ssh_certificates SET is_current = 0 WHERE holder_id = ? AND sequence <> ?"
)
_INSERT_REVOCATION = "INSERT INTO ssh_revocations VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT DO NOTHING"

CERTIFICATES_WITH_REVOCATIONS = """ssh_certificates c
    LEFT JOIN ssh_revocations k ON k.usage = c.usage AND k.item = c.key_hash
    LEFT JOIN ssh_revocations s ON s.usage = c.usage AND s.item = c.serial
    LEFT JOIN revocations m ON m.member_id = c.holder_id
    LEFT JOIN ssh_label_revocations l ON c.usage = 'user' AND l.label = c.label
        AND l.last_serial = (SELECT min(e.last_serial) FROM ssh_label_revocations e
            WHERE e.label = c.label AND e.last_serial >= c.serial)
    LEFT JOIN ssh_authorities a ON a.pin = c.pin
    LEFT JOIN ssh_revocations ca ON ca.usage = c.usage
        AND ca.item = CASE WHEN c.usage = 'host' THEN a.host_hash ELSE a.user_hash END"""
REVOKED_AT = "coalesce(k.at, s.at, m.revoked_at, l.at, ca.at)"
REVOCATION_REASON = "coalesce(k.reason, s.reason, m.reason, l.reason, ca.reason, '')"
_SELECT = f"""SELECT c.sequence, c.serial, c.usage, c.holder_id, c.label, c.key_hash,
    c.names AS principals, c.not_before, c.not_after, c.pin, c.is_current,
    {REVOKED_AT} IS NOT NULL AS is_revoked
    FROM {CERTIFICATES_WITH_REVOCATIONS}"""  # noqa: S608 (constant SQL)
_REVOKED = """SELECT item, not_after, sequence FROM ssh_revocations
        WHERE usage = ?1 AND (not_after = 0 OR not_after >= ?2)
    UNION ALL SELECT c.serial, c.not_after, m.sequence FROM ssh_certificates c
        JOIN revocations m ON m.member_id = c.holder_id WHERE c.usage = ?1 AND c.not_after >= ?2
    ORDER BY 3, 1"""
_IS_SERIAL_LISTED = """SELECT 1 FROM ssh_revocations WHERE usage = ?1 AND item = ?2
    UNION ALL SELECT 1 FROM ssh_certificates c JOIN revocations m ON m.member_id = c.holder_id
        WHERE c.usage = ?1 AND c.serial = ?2"""
_LABELS = "SELECT label, last_serial, term, at FROM ssh_label_revocations"
_MEMBERS_WITH_KEY = """SELECT m.member_id, m.host FROM ssh_host_keys k
    JOIN members m ON m.member_id = k.member_id WHERE k.key_hash = ? AND m.state = 'active'"""


class SSHLabelRevocationRow(NamedTuple):
    """See `SSHLabelRevoked`. `term` is 0 unless an operator asked this journal's primary for it."""

    label: str
    last_serial: str
    term: int
    at: int


class SSHCertificateRow(NamedTuple):
    """An SSH certificate. `holder_id` is the member's ID, or the key hash for a user."""

    sequence: int
    serial: str
    usage: SSHUsage
    holder_id: str
    label: str
    key_hash: str
    principals: tuple[str, ...]
    not_before: UnixSeconds
    not_after: UnixSeconds
    pin: str
    is_current: bool
    is_revoked: bool

    def is_valid(self, now: int) -> bool:
        return not self.is_revoked and self.not_after >= now


def apply_ssh_authority_published(
    db: Connection, fact: facts_ssh.SSHAuthorityPublished, ctx: sql_common.JournalRowContext
) -> None:
    """Store a CA's SSH keys.

    A merged record is ignored, because someone with a stolen CA key could forge the next CA's
    keys. The primary derives and publishes them itself.
    """
    if not ctx.adopted:
        keys = (fact.host_ca, fact.user_ca)
        row = (fact.pin, *keys, *map(hash_ca_key, keys))
        db.execute("INSERT INTO ssh_authorities VALUES (?, ?, ?, ?, ?, 0)", row)
        sql_common.mark_trust_bundle_changed(db, ctx.sequence)


def apply_ssh_authority_retired(
    db: Connection, fact: facts_ssh.SSHAuthorityRetired, ctx: sql_common.JournalRowContext
) -> None:
    """Retire a CA's SSH keys. A merged record is ignored: it rests on another primary's view."""
    if not ctx.adopted:
        db.execute("UPDATE ssh_authorities SET retired = 1 WHERE pin = ?", (fact.pin,))
        sql_common.mark_trust_bundle_changed(db, ctx.sequence)


def apply_ssh_host_keys_proven(
    db: Connection, fact: facts_ssh.SSHHostKeysProven, _ctx: sql_common.JournalRowContext
) -> None:
    for key in fact.keys:
        db.execute(
            "INSERT INTO ssh_host_keys VALUES (?, ?) ON CONFLICT DO NOTHING", (fact.member_id, key)
        )


def apply_ssh_certificate_issued(
    db: Connection,
    fact: facts_ssh.SSHHostCertified | facts_ssh.SSHUserCertified,
    ctx: sql_common.JournalRowContext,
) -> None:
    """Insert an SSH certificate and make it its holder's current one.

    One from a split-brain merge does not become current if the holder has a newer one.
    """
    if isinstance(fact, facts_ssh.SSHHostCertified):
        usage = "host"
        holder_id = fact.member_id
        label = fact.host
        names = fact.principals
    else:
        usage = "user"
        holder_id = fact.key_hash
        label = fact.label
        names = fact.roles
    holder = (usage, holder_id, label, fact.key_hash, sql_common.encode_json_column(names))
    row = (ctx.sequence, fact.serial, *holder, fact.not_before, fact.not_after, fact.pin)
    if not db.execute(
        sql_common.add_on_conflict_clause_if_merged(_INSERT_CERTIFICATE, ctx), row
    ).rowcount:
        return
    position = (holder_id, ctx.sequence, fact.not_before, fact.serial)
    if ctx.adopted and db.execute(_HAS_NEWER, position).fetchone():
        db.execute("UPDATE ssh_certificates SET is_current = 0 WHERE sequence = ?", (ctx.sequence,))
    else:
        db.execute(_SUPERSEDE_OTHERS, (holder_id, ctx.sequence))
    if ctx.adopted:
        sql_common.mark_trust_bundle_changed(
            db, ctx.sequence
        )  # its member may have been revoked meanwhile
    elif usage == "host":
        # `ledger.journal.superseded_rows` relies on this rule.
        expired = (holder_id, fact.not_before)
        db.execute("DELETE FROM ssh_certificates WHERE holder_id = ? AND not_after < ?", expired)


def apply_ssh_revoked(
    db: Connection, fact: facts_ssh.SSHRevoked, ctx: sql_common.JournalRowContext
) -> None:
    """Record revoked keys and serials, whether or not the ledger has their certificates."""
    items = [*((key, 0) for key in fact.keys), *((s.serial, s.not_after) for s in fact.serials)]
    for item, not_after in items:
        row = (fact.usage, item, not_after, ctx.sequence, ctx.at, fact.reason)
        db.execute(_INSERT_REVOCATION, row)
    sql_common.mark_trust_bundle_changed(db, ctx.sequence)


def apply_ssh_label_revoked(
    db: Connection, fact: facts_ssh.SSHLabelRevoked, ctx: sql_common.JournalRowContext
) -> None:
    term = 0 if ctx.adopted or fact.recovered else ctx.term
    db.execute(
        "INSERT INTO ssh_label_revocations VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT DO NOTHING",
        (fact.label, fact.last_serial, ctx.sequence, term, ctx.at, fact.reason),
    )
    sql_common.mark_trust_bundle_changed(db, ctx.sequence)


def mark_bundle_changed_if_ssh_in_use(db: Connection, ctx: sql_common.JournalRowContext) -> None:
    """After a policy change, mark the trust bundle for re-signing if SSH is in use.

    The bundle then lists the policy's domains.
    """
    if db.execute("SELECT 1 FROM ssh_authorities LIMIT 1").fetchone():
        sql_common.mark_trust_bundle_changed(db, ctx.sequence)


class SSHQueries(Store):
    def list_ssh_authorities(self) -> dict[str, SSHAuthority]:
        """Return the published SSH CA keys by pin. There are none until SSH is first used."""
        rows = self._fetch_all("SELECT pin, host_ca, user_ca FROM ssh_authorities")
        return {pin: SSHAuthority(pin, host_ca, user_ca) for pin, host_ca, user_ca in rows}

    def list_ssh_revocations(self, usage: SSHUsage, now: int) -> SSHRevocations:
        """Return the revoked keys and the revoked serials that have not expired, oldest first."""
        items = {item: until for item, until, _ in self._fetch_all(_REVOKED, (usage, now))}
        return SSHRevocations(
            tuple(item for item, until in items.items() if not until),
            tuple(RevokedSSHSerial(item, until) for item, until in items.items() if until),
        )

    def is_ssh_key_revoked(self, usage: SSHUsage, key_hash: str) -> bool:
        statement = "SELECT count(*) FROM ssh_revocations WHERE usage = ? AND item = ?"
        return bool(self._fetch_int(statement, (usage, key_hash)))

    def is_ssh_serial_listed(self, usage: SSHUsage, serial: str) -> bool:
        """Return whether `list_ssh_revocations` has this serial, or had it until it expired."""
        return self._fetch_one(_IS_SERIAL_LISTED, (usage, serial)) is not None

    def has_ssh_revocations(self) -> bool:
        statement = "SELECT 1 FROM ssh_revocations UNION ALL SELECT 1 FROM ssh_label_revocations"
        return self._fetch_one(f"{statement} LIMIT 1") is not None

    def is_ssh_authority_retired(self, pin: str) -> bool:
        statement = "SELECT count(*) FROM ssh_authorities WHERE pin = ? AND retired = 1"
        return bool(self._fetch_int(statement, (pin,)))

    def list_ssh_label_revocations(self) -> list[SSHLabelRevocationRow]:
        """Return every revocation of a label, oldest first."""
        return self._fetch_rows(SSHLabelRevocationRow, f"{_LABELS} ORDER BY sequence")

    def get_last_ssh_label_revocation(self, label: str) -> SSHLabelRevocationRow | None:
        """Return the revocation of this label that covers all others."""
        return self._fetch_row(
            SSHLabelRevocationRow, f"{_LABELS} WHERE label = ? ORDER BY 2 DESC LIMIT 1", (label,)
        )

    def has_ssh_label_revocation(self, label: str, last_serial: str) -> bool:
        statement = f"{_LABELS} WHERE label = ? AND last_serial = ?"
        return self._fetch_one(statement, (label, last_serial)) is not None

    def list_proven_ssh_host_keys(self, member_id: str) -> list[str]:
        statement = "SELECT key_hash FROM ssh_host_keys WHERE member_id = ? ORDER BY 1"
        return [row[0] for row in self._fetch_all(statement, (member_id,))]

    def list_members_with_ssh_host_key(self, key_hash: str) -> dict[str, str]:
        """Return the host names, by ID, of the active members that proved they have this key."""
        return dict(self._fetch_all(_MEMBERS_WITH_KEY, (key_hash,)))

    def list_ssh_certificates_of_holder(self, holder_id: str) -> list[SSHCertificateRow]:
        """Return the certificates of a member, or of a user's key."""
        return self._list_ssh_certificates("c.holder_id = ?", holder_id)

    def list_ssh_host_certificates_for_key(self, key_hash: str) -> list[SSHCertificateRow]:
        return self._list_ssh_certificates("c.key_hash = ? AND c.usage = 'host'", key_hash)

    def list_ssh_user_certificates(self, label: str) -> list[SSHCertificateRow]:
        return self._list_ssh_certificates("c.label = ? AND c.usage = 'user'", label)

    def search_ssh_user_certificates(self, text: str) -> list[SSHCertificateRow]:
        return self._list_ssh_certificates(
            "instr(lower(c.label), ?) > 0 AND c.usage = 'user'", text.lower()
        )

    def list_current_ssh_certificates(self, after: int, limit: int) -> list[SSHCertificateRow]:
        """Return each holder's newest certificate, in journal order."""
        statement = f"{_SELECT} WHERE c.is_current = 1 AND c.sequence > ? ORDER BY 1 LIMIT ?"
        return self._fetch_rows(SSHCertificateRow, statement, (after, limit))

    def list_valid_ssh_certificates(self, pin: str, now: int) -> list[SSHCertificateRow]:
        """Return the unexpired, unrevoked certificates that the CA `pin` signed."""
        condition = f"c.pin = ? AND c.not_after >= ? AND {REVOKED_AT} IS NULL"
        return self._list_ssh_certificates(condition, pin, now)

    def load_ssh_host_certificate(self, row: SSHCertificateRow) -> str:
        """Return a host certificate, which is stored only in the journal."""
        payload = self._fetch_one("SELECT payload FROM journal WHERE sequence = ?", (row.sequence,))
        fact = None if payload is None else sql_common.decode_and_unwrap_record(payload[0])
        return fact.certificate if isinstance(fact, facts_ssh.SSHHostCertified) else ""

    def _list_ssh_certificates(self, condition: str, *values: str | int) -> list[SSHCertificateRow]:
        return self._fetch_rows(
            SSHCertificateRow, f"{_SELECT} WHERE {condition} ORDER BY 1", values
        )
