"""Queries for guests, their granted names and their certificates."""

import hashlib
from typing import Any

from broker.ledger.inventory import EXPIRED_RETENTION_S
from broker.ledger.rows import GuestCertificateRow, GuestRow
from broker.ledger.sql_common import decode_and_unwrap_record, decode_string_list_column
from broker.ledger.transactions import Store
from broker.units import UnixSeconds
from broker.wire.facts import GuestCertificateIssued

_SELECT_GUEST = """SELECT g.guest_id, g.label, g.names, g.use, g.lifetime_s, g.owner, g.below,
    g.created_at, g.revoked_at, g.reason, g.stamp FROM guests g"""
_BY_LABEL = f"{_SELECT_GUEST} WHERE g.label = ? AND g.revoked_at IS NULL ORDER BY g.stamp LIMIT 1"
_LATEST = (
    f"{_SELECT_GUEST} WHERE g.label = ? ORDER BY g.revoked_at IS NULL DESC, g.stamp DESC LIMIT 1"
)
_PAGE = f"""{_SELECT_GUEST} WHERE g.revoked_at IS {{}} AND (g.label, g.guest_id) > (?, ?)
    ORDER BY g.label, g.guest_id LIMIT ?"""
_OWNED = (
    f"{_SELECT_GUEST} WHERE g.owner = ? AND g.owner <> '' AND g.revoked_at IS NULL ORDER BY g.label"
)
_BY_GRANTED_NAME = (
    f"{_SELECT_GUEST} JOIN guest_names n ON n.guest_id = g.guest_id WHERE n.name = ? ORDER BY "
    "g.stamp"
)
_BY_VALIDATED_NAME = f"""{_SELECT_GUEST} WHERE g.below <> '[]' AND g.revoked_at IS NULL AND EXISTS (
    SELECT 1 FROM guest_certificates c WHERE c.guest_id = g.guest_id AND c.is_current = 1
        AND c.revoked_at IS NULL AND c.not_after >= ? AND instr(c.names, ?) > 0)"""  # noqa: S608 (constant SQL)
_NAMES = "SELECT n.name, g.label FROM guest_names n JOIN guests g ON g.guest_id = n.guest_id"
_SELECT_CERTIFICATE = """SELECT c.serial, c.guest_id, c.key_hash, c.names, c.not_before,
    c.not_after,
        c.way, CASE WHEN c.revoked_at IS NOT NULL THEN 'revoked'
            WHEN c.is_current = 1 THEN 'active' ELSE 'superseded' END, j.payload
    FROM guest_certificates c JOIN journal j ON j.sequence = c.sequence"""
_NEXT_EXPIRY = """SELECT min(not_after) FROM guest_certificates
    WHERE guest_id = ? AND is_current = 1 AND revoked_at IS NULL AND not_after >= ?"""
_ORDERED_BY_ACCOUNT = """SELECT serial FROM guest_certificates
    WHERE guest_id = ? AND account_id = ? AND revoked_at IS NULL ORDER BY sequence"""
_LATEST_WAY = """SELECT way FROM guest_certificates WHERE guest_id = ?
    ORDER BY sequence DESC LIMIT 1"""
_LATEST_EXPIRY = (
    "SELECT coalesce(max(not_after), 0) FROM guest_certificates WHERE revoked_at IS NULL"
)
_IS_REVOKED = """SELECT (SELECT count(*) FROM guest_revocations WHERE guest_id = ?)
    + (SELECT count(*) FROM guests WHERE guest_id = ? AND revoked_at IS NOT NULL)"""
_COUNT = "SELECT count(*) FROM guests WHERE revoked_at IS {}"


class GuestQueries(Store):
    def get_guest(self, guest_id: str) -> GuestRow | None:
        """Return a guest, whether active or revoked."""
        return _to_guest_row_or_none(
            self._fetch_one(f"{_SELECT_GUEST} WHERE g.guest_id = ?", (guest_id,))
        )

    def find_active_guest_by_label(self, label: str) -> GuestRow | None:
        """Return the active guest with this label; the older one if a split brain created two."""
        return _to_guest_row_or_none(self._fetch_one(_BY_LABEL, (label,)))

    def find_latest_guest_by_label(self, label: str) -> GuestRow | None:
        """Return the active guest with this label, or else the newest revoked one."""
        return _to_guest_row_or_none(self._fetch_one(_LATEST, (label,)))

    def guests(
        self, after: tuple[str, str], limit: int, *, revoked: bool = False
    ) -> list[GuestRow]:
        """Return a page of active or of revoked guests by (label, ID), starting after `after`."""
        statement = _PAGE.format("NOT NULL" if revoked else "NULL")
        return [_to_guest_row(row) for row in self._fetch_all(statement, (*after, limit))]

    def list_guests_owned_by_member(self, member_id: str) -> list[GuestRow]:
        """Return the active guests that a member owns."""
        return [_to_guest_row(row) for row in self._fetch_all(_OWNED, (member_id,))]

    def list_guests_granted_name(self, name: str) -> list[GuestRow]:
        """Return active guests that were granted exactly this name, oldest first."""
        return [_to_guest_row(row) for row in self._fetch_all(_BY_GRANTED_NAME, (name,))]

    def list_guests_with_acme_validated_name(self, name: str, now: int) -> list[GuestRow]:
        """Return guests that hold a current certificate for this name and use ACME challenges.

        Only guests that were granted whole domains, whose names they validate by challenge, are
        considered.
        """
        return [
            _to_guest_row(row) for row in self._fetch_all(_BY_VALIDATED_NAME, (now, f'"{name}"'))
        ]

    def guest_names(self) -> list[tuple[str, str]]:
        """Return every granted name with the label of its guest."""
        return [(row[0], row[1]) for row in self._fetch_all(_NAMES)]

    def list_serials_ordered_by_account(self, guest_id: str, account_id: str) -> list[str]:
        """Return the serials of the guest's unrevoked certificates that an ACME account ordered."""
        return [row[0] for row in self._fetch_all(_ORDERED_BY_ACCOUNT, (guest_id, account_id))]

    def count_guests(self, *, revoked: bool = False) -> int:
        return self._fetch_int(_COUNT.format("NOT NULL" if revoked else "NULL"))

    def is_guest_revoked(self, guest_id: str) -> bool:
        """Return whether a guest was revoked, even if its creation is not in this journal yet."""
        return self._fetch_int(_IS_REVOKED, (guest_id, guest_id)) > 0

    def get_guest_certificate(self, serial: str) -> GuestCertificateRow | None:
        """Return the guest certificate with this serial number, if any."""
        row = self._fetch_one(f"{_SELECT_CERTIFICATE} WHERE c.serial = ?", (serial,))
        return None if row is None else _to_certificate_row(row)

    def guest_certificates(self, guest_id: str, limit: int) -> list[GuestCertificateRow]:
        """Return a guest's certificates, newest first. Expired superseded ones may be gone."""
        statement = (
            f"{_SELECT_CERTIFICATE} WHERE c.guest_id = ? ORDER BY c.not_before DESC, c.sequence "
            "DESC"
        )
        return [
            _to_certificate_row(row)
            for row in self._fetch_all(f"{statement} LIMIT ?", (guest_id, limit))
        ]

    def get_earliest_cert_expiry_of_guest(self, guest_id: str, now: int) -> UnixSeconds | None:
        """Return the earliest expiry of a guest's current certificates, or None if it has none."""
        row = self._fetch_one(_NEXT_EXPIRY, (guest_id, now - EXPIRED_RETENTION_S))
        return None if row is None or row[0] is None else UnixSeconds(row[0])

    def get_latest_issue_method_of_guest(self, guest_id: str) -> str:
        """Return the `way` of a guest's newest certificate, or "" if it has none."""
        row = self._fetch_one(_LATEST_WAY, (guest_id,))
        return "" if row is None else str(row[0])

    def get_latest_guest_cert_expiry(self) -> int:
        """Return the latest expiry of any unrevoked guest certificate, or 0 if there is none."""
        return self._fetch_int(_LATEST_EXPIRY)


def _to_guest_row_or_none(row: tuple[Any, ...] | None) -> GuestRow | None:
    return None if row is None else _to_guest_row(row)


def _to_guest_row(row: tuple[Any, ...]) -> GuestRow:
    guest_id, label, names, use, lifetime_s, owner, below, created_at, revoked_at, reason, stamp = (
        row
    )
    return GuestRow(
        guest_id=guest_id,
        label=label,
        names=decode_string_list_column(names),
        use=use,
        lifetime_s=lifetime_s,
        owner=owner,
        below=decode_string_list_column(below),
        created_at=UnixSeconds(created_at),
        revoked_at=None if revoked_at is None else UnixSeconds(revoked_at),
        reason=reason,
        stamp=stamp,
    )


def _to_certificate_row(row: tuple[Any, ...]) -> GuestCertificateRow:
    serial, guest_id, key_hash, names, not_before, not_after, way, state, payload = row
    fact = decode_and_unwrap_record(payload)
    assert isinstance(fact, GuestCertificateIssued)
    return GuestCertificateRow(
        serial=serial,
        guest_id=guest_id,
        key_hash=key_hash,
        names=decode_string_list_column(names),
        not_before=UnixSeconds(not_before),
        not_after=UnixSeconds(not_after),
        way=way,
        state=state,
        certificate=fact.certificate,
        fingerprint=hashlib.sha256(fact.certificate).hexdigest(),
    )
