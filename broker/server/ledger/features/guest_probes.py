"""The addresses probed for each guest (a host without a node) and the certificates seen there.

Target lists are last-writer-wins. Observations are not merged, because the next check repeats them.
"""

# ruff: noqa: S608 (SQL is built from constants, never from input)

from typing import NamedTuple

from broker.common.units import UnixSeconds
from broker.server.ledger import columns
from broker.server.ledger.backend import Connection
from broker.server.ledger.queries import inventory
from broker.server.ledger.sql_common import JournalRowContext
from broker.wire.journal.records.guests import GuestCertificateObserved, GuestProbesChanged

_SET_STAMP = """INSERT INTO guest_probe_lists VALUES (?, ?)
    ON CONFLICT (guest_id) DO UPDATE SET stamp = excluded.stamp
    WHERE guest_probe_lists.stamp < excluded.stamp"""
_OBSERVE = """UPDATE guest_probes SET fingerprint = ?, serial = ?, not_before = ?, not_after = ?,
    issuer_key_id = ?, subject = ?, was_own = ? WHERE guest_id = ? AND target = ?"""
_OF_GUEST = """SELECT target, fingerprint, serial, not_before, not_after, subject, was_own
    FROM guest_probes WHERE guest_id = ? ORDER BY target"""
# Few guests have probes, so CROSS JOIN forces the scan to start with the probes.
_ACTIVE = """FROM guest_probes p CROSS JOIN guests g
    WHERE g.guest_id = p.guest_id AND g.revoked_at IS NULL"""
_TARGETS = f"""SELECT p.guest_id, p.target,
    (SELECT coalesce(max(c.sequence), 0) + count(c.revoked_at) FROM guest_certificates c
        WHERE c.guest_id = p.guest_id) {_ACTIVE}"""
_NOT_CURRENT = f"""SELECT p.serial, CASE WHEN g.owner = '' THEN 'guest' ELSE 'service' END AS kind,
        g.guest_id AS holder_id, g.label AS holder, g.names, p.not_before, p.not_after,
        coalesce((SELECT c.way FROM guest_certificates c WHERE c.guest_id = g.guest_id
            ORDER BY c.sequence DESC LIMIT 1), '') AS way
    {_ACTIVE} AND p.serial <> '' AND NOT EXISTS (SELECT 1 FROM guest_certificates c
        WHERE c.serial = p.serial AND c.is_current = 1 AND c.revoked_at IS NULL
            AND c.not_after >= ?)"""
_SUSPECT = f"""SELECT DISTINCT g.label, g.guest_id {_ACTIVE} AND p.was_own = 1
    AND (p.subject <> '' OR NOT EXISTS (SELECT 1 FROM guest_certificates c
        WHERE c.serial = p.serial AND c.is_current = 1 AND c.revoked_at IS NULL))
    ORDER BY 1 LIMIT ?"""
_BY_ISSUER = f"""SELECT g.label {_ACTIVE} AND p.issuer_key_id = ? AND p.not_after >= ?
    AND NOT EXISTS (SELECT 1 FROM guest_certificates c
        WHERE c.serial = p.serial AND c.revoked_at IS NOT NULL) ORDER BY g.label LIMIT ?"""


class GuestProbeRow(NamedTuple):
    """A probed TLS address and the certificate last seen there; see `GuestCertificateObserved`.

    `fingerprint` is empty if the target has never answered.
    """

    target: str
    fingerprint: str
    serial: str
    not_before: UnixSeconds
    not_after: UnixSeconds
    subject: str
    was_own: int


def apply_guest_probes_changed(
    db: Connection, fact: GuestProbesChanged, ctx: JournalRowContext
) -> None:
    """Replace a guest's targets, keeping the observations of those that remain."""
    if not db.execute(_SET_STAMP, (fact.guest_id, ctx.logical_time.sort_key)).rowcount:
        return
    before = {row[0] for row in db.execute(_OF_GUEST, (fact.guest_id,)).fetchall()}
    for target in sorted(before - set(fact.targets)):
        delete = "DELETE FROM guest_probes WHERE guest_id = ? AND target = ?"
        db.execute(delete, (fact.guest_id, target))
    for target in sorted(set(fact.targets) - before):
        insert = "INSERT INTO guest_probes (guest_id, target) VALUES (?, ?)"
        db.execute(insert, (fact.guest_id, target))


def apply_guest_certificate_observed(
    db: Connection, fact: GuestCertificateObserved, _ctx: JournalRowContext
) -> None:
    certificate = (fact.fingerprint, fact.serial, fact.not_before, fact.not_after)
    details = (fact.issuer_key_id, fact.subject, int(fact.was_own))
    db.execute(_OBSERVE, (*certificate, *details, fact.guest_id, fact.target))


class GuestProbeQueries(inventory.InventoryQueries):
    def list_probes_of_guest(self, guest_id: str) -> list[GuestProbeRow]:
        return self._fetch_rows(GuestProbeRow, _OF_GUEST, (guest_id,))

    def list_probe_targets(self) -> list[tuple[str, str, int]]:
        """Return (guest ID, target, revision) for active guests.

        The revision changes when one of the guest's certificates is issued or revoked.
        """
        return [(row[0], row[1], int(row[2])) for row in self._fetch_all(_TARGETS)]

    def list_guests_not_serving_active_cert(self, limit: int) -> list[tuple[str, str]]:
        """Return (label, ID) of guests that no longer serve a current, unrevoked certificate.

        One probe target that has stopped doing so, or whose chain clients reject, is enough.
        """
        return [(row[0], row[1]) for row in self._fetch_all(_SUSPECT, (limit,))]

    def list_guests_serving_cert_from_issuer(
        self, key_id: bytes, now: int, limit: int
    ) -> list[str]:
        """Return the labels of guests last seen with a valid certificate from this CA."""
        return [row[0] for row in self._fetch_all(_BY_ISSUER, (key_id.hex(), now, limit))]

    def list_guest_certs_by_expiry(
        self, now: int, limit: int, guest_id: str = "", *, only_last_third: bool = False
    ) -> list[inventory.InventoryRow]:
        """Return the certificates that guests and services depend on, earliest expiry first.

        These are the active ones, including recently expired ones, and any other of the guest's
        certificates that was last seen at one of its targets. Those have `is_current` unset.
        `only_last_third` omits active ones with more than a third of their lifetime left.
        """
        since = now - inventory.EXPIRED_RETENTION_S
        issued = self.list_certificates(
            inventory.CertificateFilter(
                kinds=inventory.GUEST_KINDS,
                state="active",
                valid_at=since,
                holder_id=guest_id,
                in_last_third_at=now if only_last_third else 0,
            ),
            limit,
        )
        only, values = (" AND p.guest_id = ?", (guest_id,)) if guest_id else ("", ())
        seen = {
            row["serial"]: columns.to_row(
                inventory.InventoryRow, row, key_hash="", is_current=0, revoked_at=None, reason=""
            )
            for row in self._fetch_all_named(
                f"{_NOT_CURRENT}{only} ORDER BY p.not_after LIMIT ?", (since, *values, limit)
            )
        }
        if not seen:
            return issued
        holders = {row.holder_id for row in seen.values()}
        issued = [
            r
            for r in issued
            if r.holder_id not in holders or not self._all_targets_serve_newer_unknown_cert(r)
        ]
        return sorted((*issued, *seen.values()), key=lambda row: row.not_after)[:limit]

    def _all_targets_serve_newer_unknown_cert(self, issued: inventory.InventoryRow) -> bool:
        """Return whether all of a guest's probed addresses serve a certificate newer than `issued`.

        Only certificates that the ledger lacks, as after a restore, count.
        """
        return all(
            probe.not_before > issued.not_before and self.find_certificate(probe.serial) is None
            for probe in self.list_probes_of_guest(issued.holder_id)
        )
