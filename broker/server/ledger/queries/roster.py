"""Queries for members, certificates, renewal dates and revocations.

Unless noted otherwise, each query does a bounded index scan, so its cost does not grow with the
mesh. A query on a partial index must repeat the index condition exactly, or SQLite rejects the
plan.
"""

# ruff: noqa: S608 (SQL is built from constants, never from input)

import functools
import hashlib
from collections.abc import Iterable

from broker.server.ledger import columns, sql_common
from broker.server.ledger.queries.split_brain_merge import MergeQueries
from broker.server.ledger.rows import CertificateRow, CertifiedKeyRow, MemberRow, RevokedHostNameRow
from broker.wire.journal.facts import CertificateIssued, CertificateRenewed, MemberRenamed

CERTIFICATE_CACHE_SIZE = 1_024
"""Every heartbeat looks up its sender's certificate. A full cache takes about 2 MB."""

# Only the name's latest holder, by join or rename, matters. Earlier bars were checked then.
_BAR = """SELECT b.member_id, b.at, b.reason FROM bars b
    WHERE b.stamp > b.lifted AND b.member_id = (
        SELECT m.member_id FROM members m WHERE m.host = ?
            ORDER BY max(m.stamp, m.name_stamp) DESC LIMIT 1)"""


# Requires a later row and a term that is not lower, because an adopted row is placed after rows
# that its writer never saw.
_POSTDATES = """SELECT 1 FROM invites i JOIN members m ON m.member_id = ?2
    LEFT JOIN bars b ON b.member_id = m.member_id
    WHERE i.invite_id = ?1
        AND i.sequence > max(m.sequence, m.name_sequence, coalesce(b.sequence, 0))
        AND i.term >= CAST(
            substr(max(m.stamp, m.name_stamp, coalesce(b.stamp, '')), 1, 16) AS BIGINT)"""


_BY_ADDRESS = """SELECT m.member_id, m.host, m.joined_at FROM members m
    WHERE m.state = 'active' AND m.host <> ?2 AND instr(m.endpoint, '"' || ?1 || '"') > 0
    ORDER BY m.host"""


_RENAMED = """SELECT renamed_sequence FROM members
    WHERE host = ? AND state = 'active' ORDER BY stamp LIMIT 1"""


_JOINS = """SELECT sequence FROM members WHERE host = ?
    AND sequence <= (SELECT sequence FROM members WHERE member_id = ?) ORDER BY sequence DESC"""


class HostNameHistoryQueries(MergeQueries):
    """Queries about current and former holders of a name."""

    def get_name_before_rename(self, host: str) -> str:
        """Return an active member's name before its last rename, or an empty string."""
        renamed = self._fetch_one(_RENAMED, (host,))
        row = self.get_row_at_sequence(renamed[0]) if renamed is not None else None
        fact = sql_common.decode_and_unwrap_record(row.payload) if row is not None else None
        return fact.before if isinstance(fact, MemberRenamed) else ""

    def list_join_sequences_of_name(self, host: str, member_id: str) -> list[int]:
        """Return the rows that enrolled this member and its earlier namesakes, the latest first."""
        return [row[0] for row in self._fetch_all(_JOINS, (host, member_id))]

    def find_revocation_blocking_host_name(self, host: str) -> RevokedHostNameRow | None:
        """Return the revocation that blocks reuse of this host name, or None if there is none."""
        return self._fetch_row(RevokedHostNameRow, _BAR, (host,))

    def invite_is_newer_than_member(self, invite_id: str, member_id: str) -> bool:
        """Return whether the invite is newer than the member's join, rename and revocation."""
        return self._fetch_one(_POSTDATES, (invite_id, member_id)) is not None

    def approval_is_newer_than_revocation(self, approval_id: str, member_id: str) -> bool:
        """Return whether the revocation that blocks a name preceded the request for approval."""
        query = """SELECT 1 FROM approvals a JOIN bars b ON b.sequence < a.sequence
            WHERE a.approval_id = ? AND b.member_id = ?"""
        return self._fetch_one(query, (approval_id, member_id)) is not None

    def list_other_members_at_address(self, address: str, host: str) -> list[tuple[str, str, int]]:
        """Return (member ID, host, joined_at) of active members at an address, except `host`.

        Scans the whole roster, so use it only for infrequent operator requests.
        """
        return [
            (row[0], row[1], int(row[2])) for row in self._fetch_all(_BY_ADDRESS, (address, host))
        ]


KEY_LOOKBACK = 64
"""How many recent certificates to search for a key. Reuse of an older key is not a retry."""

_MEMBER = """m.member_id, m.host, m.state, m.role, m.sans, m.endpoint, m.joined_at, m.method,
    m.current_serial, m.revoked_at, m.served, m.served_serial, m.served_detail, m.last_error,
    m.nominated, m.served_at, m.serving_until, m.holder_key"""

_CERTIFICATE = """c.serial, c.key_hash, c.not_before, c.not_after, c.renew_at,
    CASE WHEN m.state = 'revoked' OR c.sequence < m.outgrown_sequence
            OR EXISTS (SELECT 1 FROM revoked_serials r WHERE r.serial = c.serial) THEN 'revoked'
         WHEN c.serial = m.current_serial THEN 'active' ELSE 'superseded' END
        AS certificate_state, j.payload"""
_JOIN = """certificates c JOIN members m ON m.member_id = c.member_id
    JOIN journal j ON j.sequence = c.sequence"""
_JOIN_CURRENT_CERTIFICATE = """LEFT JOIN certificates c ON c.sequence = m.current_sequence
    LEFT JOIN journal j ON j.sequence = c.sequence"""

_BY_HOST = f"SELECT {_MEMBER} FROM members m WHERE m.host = ?"
_ACTIVE_OF_HOST = f"{_BY_HOST} AND m.state = 'active' ORDER BY m.stamp LIMIT 1"
# The latest holder of the name, by join or rename. There are few, so no sort is needed.
_LATEST_OF_HOST = f"""SELECT {_MEMBER} FROM members m WHERE m.member_id = (
    SELECT n.member_id FROM members n WHERE n.host = ? AND NOT EXISTS (
        SELECT 1 FROM members o WHERE o.host = n.host
            AND max(o.sequence, o.name_sequence) > max(n.sequence, n.name_sequence)))"""
_ALL_OF_HOST = f"SELECT {_MEMBER} FROM members m WHERE m.host = ? ORDER BY m.sequence DESC LIMIT ?"
_BY_ID = f"SELECT {_MEMBER} FROM members m WHERE m.member_id = ?"
# Names are ASCII without quotes, so searching the JSON for the quoted name is exact.
_BY_SAN_TEXT = f"SELECT {_MEMBER} FROM members m WHERE m.state = 'active' AND instr(m.sans, ?1) > 0"
# Extra SANs come from an invite or from a later change, and few members have any.
_BY_EXTRA_SAN = f"""SELECT {_MEMBER} FROM invites i CROSS JOIN members m
    WHERE i.sans <> '[]' AND i.state = 'used' AND instr(i.sans, ?1) > 0
        AND m.member_id = i.member_id AND m.state = 'active' AND instr(m.sans, ?1) > 0
    UNION ALL SELECT {_MEMBER} FROM members m INDEXED BY members_renamed
    WHERE m.state = 'active' AND m.name_sequence > 0 AND instr(m.sans, ?1) > 0"""
_BY_SERIAL = f"SELECT {_MEMBER}, {_CERTIFICATE} FROM {_JOIN} WHERE c.serial = ?"
# A member's certificates form a linked list, from the current one backward.
_MEMBER_CERTIFICATES = f"""WITH RECURSIVE held (sequence, place) AS (
        SELECT current_sequence, 0 FROM members WHERE member_id = ?1 UNION ALL
        SELECT p.previous, held.place + 1 FROM held
        JOIN certificates p ON p.sequence = held.sequence WHERE held.place + 1 < ?2)
    SELECT m.member_id, m.host, {_CERTIFICATE} FROM held CROSS JOIN {_JOIN}
    WHERE c.sequence = held.sequence"""
_NEWEST_FIRST = f"{_MEMBER_CERTIFICATES} ORDER BY held.place"
# Selects only the columns that renewal needs, which avoids reading the journal.
_KEYS = """WITH RECURSIVE held (previous, key_hash, not_before, not_after, place) AS (
        SELECT c.previous, c.key_hash, c.not_before, c.not_after, 1
        FROM members m JOIN certificates c ON c.sequence = m.current_sequence
        WHERE m.member_id = ?1 UNION ALL
        SELECT p.previous, p.key_hash, p.not_before, p.not_after, held.place + 1 FROM held
        JOIN certificates p ON p.sequence = held.previous WHERE held.place < ?2)
    SELECT key_hash, not_before, not_after FROM held ORDER BY place"""

# One row per host: the oldest active member, which owns the name, or else its latest holder.
_PAGE = f"""SELECT {_MEMBER}, {_CERTIFICATE} FROM members m INDEXED BY members_by_host
    {_JOIN_CURRENT_CERTIFICATE}
    WHERE m.host > ? AND NOT EXISTS (
        SELECT 1 FROM members n WHERE n.host = m.host AND n.member_id <> m.member_id
            AND CASE WHEN m.state = 'active' THEN n.state = 'active' AND n.stamp < m.stamp
                ELSE n.state = 'active' OR max(n.sequence, n.name_sequence)
                    > max(m.sequence, m.name_sequence) END)
    ORDER BY m.host LIMIT ?"""
_DUE = f"""SELECT {_MEMBER}, {_CERTIFICATE} FROM members m INDEXED BY members_due
    {_JOIN_CURRENT_CERTIFICATE}
    WHERE m.state = 'active' AND m.renew_at <= ?1 AND m.renew_at >= ?3
        AND (m.renew_at, m.member_id) > (?3, ?4)
    ORDER BY m.renew_at, m.member_id LIMIT ?2"""
_NAMES = """SELECT member_id, host, sans, state = 'active' FROM members
    WHERE member_id > ? ORDER BY member_id LIMIT ?"""
_NEXT_RENEWAL = """SELECT min(m.renew_at) FROM members m INDEXED BY members_due
    WHERE m.state = 'active'"""
_NEXT_RENEWAL_AFTER = f"{_NEXT_RENEWAL} AND m.renew_at > ?"
_KEY_HOLDERS = f"""SELECT {_MEMBER} FROM members m INDEXED BY members_holding_keys
    WHERE m.state = 'active' AND m.role IN ('primary', 'standby') ORDER BY m.sequence"""
_ROLE_ASSIGNMENT = """SELECT m.role_sequence, j.event = 'merge.adopted' FROM members m
    JOIN journal j ON j.sequence = m.role_sequence WHERE m.member_id = ?"""
# Adopted rows are rare, so CROSS JOIN forces the scan to start with them.
_MERGED_BY_REVOKED = """SELECT j.actor, j.sequence
    FROM adopted a CROSS JOIN certificates c CROSS JOIN journal j
    WHERE c.sequence = a.sequence AND c.member_id = ? AND j.sequence = a.sequence AND j.at >= ?
        AND EXISTS (
        SELECT 1 FROM members m WHERE m.host = j.actor AND m.revoked_at >= j.at)
    ORDER BY j.sequence LIMIT 1"""
_NOMINATED = f"""SELECT {_MEMBER} FROM members m INDEXED BY members_nominated
    WHERE m.state = 'active' AND m.nominated = 1 ORDER BY m.sequence"""
_ACTIVE = "SELECT member_id, host FROM members WHERE state = 'active' ORDER BY host"
_ACTIVE_PAGE = """SELECT member_id, host FROM members WHERE state = 'active' AND host > ?
    ORDER BY host LIMIT ?"""
_REVOCATION = """SELECT j.term, r.sequence FROM revocations r JOIN journal j
    ON j.sequence = r.sequence WHERE r.member_id = ?"""
_BY_KEY = f"{_MEMBER_CERTIFICATES} AND c.key_hash = ?3 ORDER BY held.place LIMIT 1"

PARTIAL_INDEX_QUERIES = (
    _DUE,
    _NEXT_RENEWAL_AFTER,
    _KEY_HOLDERS,
    _NOMINATED,
)
"""Queries that `INDEXED BY` binds to a partial index. SQLite rejects them if it is unusable."""


class RosterQueries(HostNameHistoryQueries):
    """Queries for members and their certificates."""

    def member_by_host(self, host: str) -> MemberRow | None:
        """Return the active member with this name; the older one if a split brain created two."""
        return self._fetch_row(MemberRow, _ACTIVE_OF_HOST, (host,))

    def find_latest_member_by_host(self, host: str) -> MemberRow | None:
        """Return the latest member to hold this name, whether active or revoked."""
        return self._fetch_row(MemberRow, _LATEST_OF_HOST, (host,))

    def list_members_by_host(self, host: str, limit: int) -> list[MemberRow]:
        """Return the active and revoked members with this name, the latest to join first."""
        return self._fetch_rows(MemberRow, _ALL_OF_HOST, (host, limit))

    def member(self, member_id: str) -> MemberRow | None:
        """Return a member, whether active or revoked."""
        return self._fetch_row(MemberRow, _BY_ID, (member_id,))

    def list_members_page(
        self, after: str, limit: int
    ) -> list[tuple[MemberRow, CertificateRow | None]]:
        """Return one member per host name after `after`, each with its current certificate."""
        return [
            _to_member_with_certificate(row) for row in self._fetch_all_named(_PAGE, (after, limit))
        ]

    def member_names_page(
        self, after: str, limit: int
    ) -> list[tuple[str, str, tuple[str, ...], bool]]:
        """Return (member ID, host, SANs, is active) for a page of members in ID order.

        Revoked members are included so that every page costs the same.
        """
        rows = self._fetch_all(_NAMES, (after, limit))
        return [
            (row[0], row[1], sql_common.decode_string_list_column(row[2]), bool(row[3]))
            for row in rows
        ]

    def member_count(self) -> int:
        """Return the number of active members, from the precomputed total."""
        return self._fetch_int("SELECT members_active FROM totals WHERE id = 1")

    def list_ca_key_holders(self) -> list[MemberRow]:
        """Return active members that are primary or standby, oldest first."""
        return self._fetch_rows(MemberRow, _KEY_HOLDERS)

    def list_nominated_standbys(self) -> list[MemberRow]:
        """Return active members that are nominated as standbys but do not have the CA key yet."""
        return self._fetch_rows(MemberRow, _NOMINATED)

    def get_role_assignment_sequence(self, member_id: str) -> tuple[int, bool]:
        """Return (sequence, is_merged) for the journal entry that set a member's role.

        The flag is true if the entry came from a split-brain merge. Returns (0, True) if there
        is no such entry.
        """
        row = self._fetch_one(_ROLE_ASSIGNMENT, (member_id,))
        return (0, True) if row is None else (int(row[0]), bool(row[1]))

    def find_cert_merged_from_revoked_node(
        self, member_id: str, since: int
    ) -> tuple[str, int] | None:
        """Find a member's certificate that a now-revoked node supplied in a split-brain merge.

        Returns the name of that former CA key holder and the sequence number of the first such
        journal row at or after `since`.
        """
        row = self._fetch_one(_MERGED_BY_REVOKED, (member_id, since))
        return None if row is None else (str(row[0]), int(row[1]))

    def certificate(self, serial: str) -> tuple[MemberRow, CertificateRow] | None:
        """Return the certificate with this serial number and the member it was issued to."""
        row = self._fetch_one_named(_BY_SERIAL, (serial,))
        return None if row is None else (columns.to_row(MemberRow, row), _to_certificate_row(row))

    def list_member_certificates(self, member_id: str, limit: int) -> list[CertificateRow]:
        """Return a member's certificates, newest first.

        Those merged after a split brain may be out of order, except for the current one.
        """
        return [
            _to_certificate_row(row)
            for row in self._fetch_all_named(_NEWEST_FIRST, (member_id, limit))
        ]

    def list_member_key_hashes(self, member_id: str, limit: int) -> list[CertifiedKeyRow]:
        """Return the keys of a member's certificates, newest first."""
        return [CertifiedKeyRow(**row) for row in self._fetch_all_named(_KEYS, (member_id, limit))]

    def find_certificate_by_key_hash(self, member_id: str, key_hash: str) -> CertificateRow | None:
        """Return the newest certificate for this key among the member's last `KEY_LOOKBACK`."""
        row = self._fetch_one_named(_BY_KEY, (member_id, KEY_LOOKBACK, key_hash))
        return None if row is None else _to_certificate_row(row)

    def members_due_for_renewal(
        self, now: int, limit: int, after: tuple[int, str] = (-1, "")
    ) -> list[tuple[MemberRow, CertificateRow]]:
        """Return active members that are due for renewal, most overdue first.

        `after` is the (renew_at, member_id) of the last row of the previous page.
        """
        rows = self._fetch_all_named(_DUE, (now, limit, *after))
        return [(columns.to_row(MemberRow, row), _to_certificate_row(row)) for row in rows]

    def get_earliest_renewal_time_after(self, now: int) -> int | None:
        """Return the earliest renewal time after `now` of any active member."""
        return self._fetch_optional_timestamp(_NEXT_RENEWAL_AFTER, now)

    def list_members_with_name(
        self, hosts: Iterable[str], sans: Iterable[str], suffix: str = ""
    ) -> list[MemberRow]:
        """Return the active members with one of the host names or extra SANs.

        With `suffix`, also scan the whole roster for members with a SAN that ends in it.
        """
        queries = [(_ACTIVE_OF_HOST, host) for host in hosts]
        queries += [(_BY_EXTRA_SAN, f'"{san}"') for san in sans]
        queries += [(_BY_SAN_TEXT, f'{suffix}"')] if suffix else []
        found = {
            member.member_id: member
            for query, value in queries
            for member in self._fetch_rows(MemberRow, query, (value,))
        }
        return list(found.values())

    def revoked_members(self) -> list[str]:
        """Return the ids of all revoked members, in the order of revocation."""
        return [
            row[0] for row in self._fetch_all("SELECT member_id FROM revocations ORDER BY sequence")
        ]

    def list_active_members(self) -> list[MemberRow]:
        """Return all active members, sorted by host. Use it only for rare operator requests."""
        statement = f"SELECT {_MEMBER} FROM members m WHERE m.state = 'active' ORDER BY m.host"
        return self._fetch_rows(MemberRow, statement)

    def list_active_member_ids_and_hosts(self) -> list[tuple[str, str]]:
        """Return (member_id, host) of all active members, sorted by host.

        Scans the whole table, which takes almost a second for 100,000 members.
        """
        return [(row[0], row[1]) for row in self._fetch_all(_ACTIVE)]

    def list_active_members_page(self, after: str, limit: int) -> list[tuple[str, str]]:
        """Return (member_id, host) of the active members whose host names follow `after`."""
        return [(row[0], row[1]) for row in self._fetch_all(_ACTIVE_PAGE, (after, limit))]

    def get_revocation_reason(self, member_id: str) -> str:
        """Return a member's revocation reason, or an empty string if it is active."""
        row = self._fetch_one("SELECT reason FROM revocations WHERE member_id = ?", (member_id,))
        return "" if row is None else str(row[0])

    def get_revocation_journal_position(self, member_id: str) -> tuple[int, int] | None:
        """Return (term, sequence) of the journal entry that revoked a member, or None if active.

        For a revocation from a split-brain merge, this is the position of the merge in the local
        journal, since no earlier trust bundle includes the revocation.
        """
        row = self._fetch_one(_REVOCATION, (member_id,))
        return None if row is None else (int(row[0]), int(row[1]))

    def get_last_bundle_change_sequence(self) -> int:
        """Return the sequence of the last row that changed the signed bundle, or 0 if none has."""
        return self._fetch_int("SELECT bundle_sequence FROM totals WHERE id = 1")

    def _fetch_optional_timestamp(self, statement: str, *parameters: int) -> int | None:
        row = self._fetch_one(statement, parameters)
        return None if row is None or row[0] is None else int(row[0])


def _to_certificate_row(row: columns.Columns) -> CertificateRow:
    der, fingerprint = _extract_certificate_and_fingerprint(row["payload"])
    return columns.to_row(
        CertificateRow,
        row,
        state=row["certificate_state"],
        certificate=der,
        fingerprint=fingerprint,
    )


@functools.lru_cache(maxsize=CERTIFICATE_CACHE_SIZE)
def _extract_certificate_and_fingerprint(payload: bytes) -> tuple[bytes, str]:
    """Return the DER certificate in a journal payload, and its fingerprint."""
    fact = sql_common.decode_and_unwrap_record(payload)
    assert isinstance(fact, CertificateIssued | CertificateRenewed)
    return fact.certificate, hashlib.sha256(fact.certificate).hexdigest()


def _to_member_with_certificate(row: columns.Columns) -> tuple[MemberRow, CertificateRow | None]:
    certificate = None if row["serial"] is None else _to_certificate_row(row)
    return columns.to_row(MemberRow, row), certificate


NEVER = 2**62
"""A time later than any certificate's expiry."""


COUNT_LIMIT = 10_000
"""Counts stop here, which bounds a count query to about 0.3 ms."""


# A member without a certificate has a null expiry, which the comparison excludes.
_EXPIRING = f"""SELECT {_MEMBER}, {_CERTIFICATE} FROM members m INDEXED BY members_serving
    {_JOIN_CURRENT_CERTIFICATE}
    WHERE m.state = 'active' AND m.serving_until < ?1 AND m.serving_until >= ?3
        AND (m.serving_until, m.member_id) > (?3, ?4)
    ORDER BY m.serving_until, m.member_id LIMIT ?2"""


_EXPIRING_COUNT = """SELECT count(*) FROM (SELECT 1 FROM members m INDEXED BY members_serving
    WHERE m.state = 'active' AND m.serving_until < ?1 AND m.serving_until >= 0 LIMIT ?2) AS found"""


_RENEWAL_PROBLEMS = f"""SELECT {_MEMBER}, {_CERTIFICATE} FROM members m
    INDEXED BY members_troubled {_JOIN_CURRENT_CERTIFICATE}
    WHERE m.state = 'active' AND (m.served IN ('stale', 'failed') OR m.last_error <> ''
        OR m.served_serial NOT IN ('', m.current_serial))
    ORDER BY m.current_sequence LIMIT ?1"""


SERVED_INDEX_QUERIES = (_EXPIRING, _EXPIRING_COUNT, _RENEWAL_PROBLEMS)
"""Queries that `INDEXED BY` binds to a partial index."""


class ServedCertificateQueries(RosterQueries):
    """Queries about the certificates that members actually serve."""

    def list_members_expiring_before(
        self, before: int, limit: int, after: tuple[int, str] = (0, "")
    ) -> list[tuple[MemberRow, CertificateRow | None]]:
        """Return active members whose served certificate expires before `before`, earliest first.

        `after` is the (serving_until, member_id) of the last row of the previous page.
        """
        return [
            _to_member_with_certificate(row)
            for row in self._fetch_all_named(_EXPIRING, (before, limit, *after))
        ]

    def count_members_expiring_before(self, before: int) -> int:
        """Count members whose served certificate expires before `before`, up to `COUNT_LIMIT`."""
        return self._fetch_int(_EXPIRING_COUNT, (before, COUNT_LIMIT))

    def find_member_with_earliest_expiry(self) -> tuple[MemberRow, CertificateRow | None] | None:
        """Return the active member whose served certificate expires first."""
        return next(iter(self.list_members_expiring_before(NEVER, 1)), None)

    def list_members_with_renewal_problems(
        self, limit: int
    ) -> list[tuple[MemberRow, CertificateRow | None]]:
        """Return active members that fail to renew or do not serve their newest certificate.

        Ordered by the age of the newest certificate, so deployments still in progress come last.
        """
        return [
            _to_member_with_certificate(row)
            for row in self._fetch_all_named(_RENEWAL_PROBLEMS, (limit,))
        ]
