"""The inventory: one read model of all certificates, revocations and compromised keys.

Each kind of holder keeps its certificates in a table of its own and contributes one query to
`SOURCES`. Code that counts, lists or revokes certificates uses this module, not those tables.
"""

from typing import Any

import msgspec

from broker.common.units import UnixSeconds
from broker.server.ledger.features import login
from broker.server.ledger.features.ssh import (
    CERTIFICATES_WITH_REVOCATIONS,
    REVOCATION_REASON,
    REVOKED_AT,
)
from broker.server.ledger.transactions import Store
from broker.wire.certificates.inventory import HolderKind, get_renewal_method

EXPIRED_RETENTION_S = 30 * 86_400
"""Certificates that expired longer ago than this are assumed to be out of use."""
NO_LIMIT = 2**62
GUEST_KINDS = (HolderKind.GUEST, HolderKind.SERVICE)
SSH_KINDS = (HolderKind.SSH_HOST, HolderKind.SSH_USER)
LOGIN_KINDS = (HolderKind.LOGIN, HolderKind.SSH_LOGIN)

_COLUMNS = """serial, kind, holder_id, holder, key_hash, names, not_before, not_after, way,
    is_current, revoked_at, reason"""
SOURCES: dict[tuple[HolderKind, ...], str] = {
    (
        HolderKind.MEMBER,
    ): """SELECT c.serial, 'member' AS kind, c.member_id AS holder_id, m.host AS holder,
            c.key_hash, m.sans AS names, c.not_before, c.not_after, 'member' AS way,
            CASE WHEN c.sequence = m.current_sequence THEN 1 ELSE 0 END AS is_current,
            coalesce(r.revoked_at, m.revoked_at,
                CASE WHEN c.sequence < m.outgrown_sequence THEN m.outgrown_at END) AS revoked_at,
            coalesce(r.reason, v.reason, CASE WHEN c.sequence < m.outgrown_sequence
                THEN 'the member was renamed' ELSE '' END) AS reason, c.sequence
        FROM certificates c JOIN members m ON m.member_id = c.member_id
        LEFT JOIN revoked_serials r ON r.serial = c.serial
        LEFT JOIN revocations v ON v.member_id = c.member_id""",
    GUEST_KINDS: """SELECT c.serial, CASE WHEN g.owner = '' THEN 'guest' ELSE 'service' END AS kind,
            c.guest_id AS holder_id, g.label AS holder, c.key_hash, c.names, c.not_before,
            c.not_after, c.way, c.is_current, c.revoked_at, c.reason, c.sequence
        FROM guest_certificates c JOIN guests g ON g.guest_id = c.guest_id""",
    # `holder_id` has a prefix, so that selecting a member by ID yields only X.509 certificates.
    SSH_KINDS: f"""SELECT c.serial, 'ssh-' || c.usage AS kind, 'ssh:' || c.holder_id AS holder_id,
            c.label AS holder, c.key_hash, c.names, c.not_before, c.not_after,
            CASE WHEN c.usage = 'host' THEN 'member' ELSE 'manual' END AS way, c.is_current,
            {REVOKED_AT} AS revoked_at, {REVOCATION_REASON} AS reason,
            c.sequence
        FROM {CERTIFICATES_WITH_REVOCATIONS}""",  # noqa: S608 (constant SQL)
    LOGIN_KINDS: f"""SELECT c.serial, c.kind, 'login:' || c.person_id AS holder_id,
            c.label AS holder, c.key_hash,
            CASE WHEN c.kind = 'ssh-login' THEN c.roles ELSE '[]' END AS names, c.not_before,
            c.not_after, 'login' AS way, 1 AS is_current, {login.REVOKED_AT} AS revoked_at,
            {login.REVOCATION_REASON} AS reason, c.sequence
        FROM {login.CERTIFICATES_WITH_REVOCATIONS}""",  # noqa: S608 (constant SQL)
    (
        HolderKind.UNKNOWN,
    ): """SELECT r.serial, 'unknown' AS kind, '' AS holder_id, r.holder, r.key_hash,
            r.names, 0 AS not_before, r.not_after, '' AS way, 0 AS is_current, r.revoked_at,
            r.reason, r.sequence
        FROM revoked_serials r
        WHERE NOT EXISTS (SELECT 1 FROM certificates c WHERE c.serial = r.serial)
            AND NOT EXISTS (SELECT 1 FROM guest_certificates c WHERE c.serial = r.serial)
            AND NOT EXISTS (SELECT 1 FROM login_certificates c WHERE c.serial = r.serial)""",
}
"""By the holder kinds that it yields, a query with `_COLUMNS` and the journal `sequence`."""

# "active" repeats the condition of the partial index `guest_certificates_ending`.
_STATE_CONDITIONS = {
    "active": "is_current = 1 AND revoked_at IS NULL",
    "superseded": "is_current = 0 AND revoked_at IS NULL",
    "unrevoked": "revoked_at IS NULL",
    "revoked": "revoked_at IS NOT NULL",
}
# Matches the authority key identifier in the DER, as `RolloverQueries` does.
_ISSUED_BY = """EXISTS (SELECT 1 FROM journal j
    WHERE j.sequence = i.sequence AND instr(j.payload, ?) > 0)"""

REVOCATION_QUERIES = {
    "guest": """SELECT serial, {columns}
        FROM guest_certificates INDEXED BY guest_certificates_revoked
        WHERE revoked_at IS NOT NULL AND not_after >= ? ORDER BY not_after, sequence""",
    "serial": """SELECT serial, {columns}
        FROM revoked_serials WHERE not_after >= ? ORDER BY sequence""",
    # Walks newest first and stops at an expired certificate, since older ones have expired too.
    "outgrown": """WITH RECURSIVE held (sequence, bound, revoked_at) AS (
            SELECT m.current_sequence, m.outgrown_sequence, m.outgrown_at
            FROM members m INDEXED BY members_outgrown
            WHERE m.state = 'active' AND m.outgrown_sequence > 0 UNION ALL
            SELECT p.previous, held.bound, held.revoked_at FROM held
            JOIN certificates p ON p.sequence = held.sequence WHERE p.not_after >= ?1)
        SELECT c.serial, {columns}
        FROM held JOIN certificates c ON c.sequence = held.sequence
        WHERE c.sequence < held.bound AND c.not_after >= ?1 ORDER BY c.sequence""",
    "member": """WITH RECURSIVE held (sequence, revoked_at) AS (
            SELECT m.current_sequence, m.revoked_at FROM members m INDEXED BY members_revoked
            WHERE m.state = 'revoked' AND m.last_not_after >= ?1 UNION ALL
            SELECT p.previous, held.revoked_at FROM held
            JOIN certificates p ON p.sequence = held.sequence)
        SELECT c.serial, {columns}
        FROM held JOIN certificates c ON c.sequence = held.sequence
        WHERE c.not_after >= ?1 ORDER BY c.sequence""",
}
"""By `Revocation.kind`. Serials that a mesh endpoint could accept come last, so a list that must be
shortened should lose its beginning."""


class InventoryRow(msgspec.Struct, frozen=True, gc=False):
    """One certificate.

    `way` is how it was requested. For a member's certificate, `names` are the member's current
    names. A certificate of kind `unknown` was revoked without ever being recorded.
    """

    serial: str
    kind: HolderKind
    holder_id: str
    holder: str
    key_hash: str
    names: tuple[str, ...]
    not_before: UnixSeconds
    not_after: UnixSeconds
    way: str = ""
    is_current: int = 0
    revoked_at: UnixSeconds | None = None
    reason: str = ""

    @property
    def state(self) -> str:
        if self.revoked_at is not None:
            return "revoked"
        return "active" if self.is_current else "superseded"

    @property
    def method(self) -> str:
        return get_renewal_method(self.way)


class CertificateFilter(msgspec.Struct, frozen=True, kw_only=True):
    """Selects certificates. A field that is empty or 0 does not restrict the selection.

    Attributes:
        state: `active`, `superseded`, `unrevoked` (either of them) or `revoked`.
        valid_at: Omit certificates that expired before this time.
        expired_at: Omit certificates that are still valid at this time.
        in_last_third_at: Omit certificates with more than a third of their lifetime left then.
        issuer_key_id: The key identifier of the issuing CA.
        has_compromised_key: Only certificates for a key that was revoked as compromised.
    """

    kinds: tuple[HolderKind, ...] = ()
    state: str = ""
    serial: str = ""
    holder: str = ""
    holder_id: str = ""
    key_hash: str = ""
    valid_at: int = 0
    expired_at: int = 0
    in_last_third_at: int = 0
    issuer_key_id: bytes = b""
    has_compromised_key: bool = False


class Revocation(msgspec.Struct, frozen=True, gc=False):
    """One CRL entry.

    `kind` is `guest`, `member`, `serial` (see `CertificateRevoked`) or `outgrown` (the certificate
    has the previous name of an active member).
    """

    serial: str
    at: int
    not_after: int
    kind: str


class InventoryQueries(Store):
    def list_certificates(
        self, selection: CertificateFilter, limit: int, after: tuple[int, str] | None = None
    ) -> list[InventoryRow]:
        """Return certificates ordered by (not_after, serial), starting after the key `after`.

        Only active guest certificates are indexed by expiry. Other selections scan their tables.
        """
        position = " AND (not_after, serial) > (?, ?)" if after else ""
        rows = [
            row
            for source, values in _build_from_and_where(selection)
            for row in self._fetch_rows(
                InventoryRow,
                f"SELECT {_COLUMNS} {source}{position} ORDER BY not_after, serial LIMIT ?",
                (*values, *(after or ()), limit),
            )
        ]
        return sorted(rows, key=lambda row: (row.not_after, row.serial))[:limit]

    def count_certificates(self, selection: CertificateFilter) -> int:
        return sum(
            self._fetch_int(f"SELECT count(*) {source}", values)
            for source, values in _build_from_and_where(selection)
        )

    def find_last_expiry_of_certs_containing_bytes(self, content: bytes, now: int) -> int:
        """Return when the last unrevoked certificate with these bytes in it expires, or 0."""
        selection = CertificateFilter(state="unrevoked", valid_at=now, issuer_key_id=content)
        return max(
            self._fetch_int(f"SELECT coalesce(max(not_after), 0) {source}", values)
            for source, values in _build_from_and_where(selection)
        )

    def find_certificate(self, serial: str) -> InventoryRow | None:
        """Return the certificate with this serial number, whatever its holder."""
        rows = self.list_certificates(CertificateFilter(serial=serial), 1) if serial else ()
        return rows[0] if rows else None

    def list_unrevoked_certificates_of_guest(self, guest_id: str) -> list[InventoryRow]:
        selection = CertificateFilter(kinds=GUEST_KINDS, state="unrevoked", holder_id=guest_id)
        return self.list_certificates(selection, NO_LIMIT)

    def has_valid_guest_certificate(self, guest_id: str, now: int) -> bool:
        statement = """SELECT count(*) FROM guest_certificates
            WHERE guest_id = ? AND revoked_at IS NULL AND not_after >= ?"""
        return self._fetch_int(statement, (guest_id, now)) > 0

    def list_revocations(self, now: int) -> list[Revocation]:
        """Return every revoked X.509 certificate that has not expired, once each."""
        entries = {
            serial: Revocation(serial, at, not_after, kind)
            for kind, query in REVOCATION_QUERIES.items()
            for serial, at, not_after in self._fetch_all(
                query.format(columns="revoked_at, not_after"), (now,)
            )
        }
        return list(entries.values())

    def get_revoked_expiries_by_kind(self, now: int) -> dict[str, dict[str, int]]:
        """Return the expiry of each serial in `list_revocations`, at a fraction of its cost."""
        return {
            kind: dict(self._fetch_all(query.format(columns="not_after"), (now,)))
            for kind, query in REVOCATION_QUERIES.items()
        }

    def is_serial_individually_revoked(self, serial: str) -> bool:
        """Return whether a `CertificateRevoked` record names this serial number."""
        statement = "SELECT 1 FROM revoked_serials WHERE serial = ?"
        return self._fetch_one(statement, (serial,)) is not None

    def has_compromised_keys(self) -> bool:
        return self._fetch_one("SELECT 1 FROM compromised_keys LIMIT 1") is not None

    def is_key_compromised(self, key_hash: str) -> bool:
        """Return whether the key with this SPKI hash was revoked as compromised."""
        statement = "SELECT 1 FROM compromised_keys WHERE key_hash = ?"
        return self._fetch_one(statement, (key_hash,)) is not None


def _build_from_and_where(
    selection: CertificateFilter,
) -> list[tuple[str, tuple[Any, ...]]]:
    """Return SQL FROM and WHERE clauses, with parameters, for the certificates in `selection`.

    There is one for each query in `SOURCES` that may match.
    """
    bound = {
        "serial = ?": selection.serial,
        "holder = ?": selection.holder,
        "holder_id = ?": selection.holder_id,
        "key_hash = ?": selection.key_hash,
        "not_after >= ?": selection.valid_at,
        "not_after < ?": selection.expired_at,
        "not_after - (not_after - not_before) / 3 <= ?": selection.in_last_third_at,
        _ISSUED_BY: selection.issuer_key_id,
    }
    bound = {condition: value for condition, value in bound.items() if value}
    conditions = [_STATE_CONDITIONS[selection.state] if selection.state else "true", *bound]
    if selection.has_compromised_key:
        conditions.append("key_hash IN (SELECT key_hash FROM compromised_keys)")
    clauses = []
    for kinds, query in SOURCES.items():
        # psycopg would send an enum's name instead of its value.
        if wanted := [kind.value for kind in kinds if kind in (selection.kinds or kinds)]:
            where = " AND ".join((*conditions, f"kind IN ({', '.join('?' * len(wanted))})"))
            clauses.append((f"FROM ({query}) AS i WHERE {where}", (*bound.values(), *wanted)))
    return clauses
