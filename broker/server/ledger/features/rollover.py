"""Tables and queries for CA rollover, during which both CAs are trusted.

At most one rollover is open (`trusting` or `switched`). A rollover step that is invalid in the
current phase is an integrity error if this node wrote it. If it arrives in a split-brain merge, it
is ignored and an operator review is opened. Retirement of the old CA is never taken from a
split-brain merge, because it depends on one primary's view of all members, which the current
primary must establish itself.
"""

from typing import NamedTuple

from broker.server.ledger import sql_common
from broker.server.ledger.backend import Connection
from broker.server.ledger.features import root_key
from broker.server.ledger.rows import RolloverRow
from broker.server.ledger.transactions import Store
from broker.wire.journal import facts

_IS_OPEN = "phase IN ('trusting', 'switched')"
_START = f"""INSERT INTO rollovers (pin, sequence, phase, root, issuing, retiring_pin,
        retiring_root, retiring_issuing, nonce, ciphertext, root_crl, started_at)
    SELECT ?1, ?2, 'trusting', ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11
    WHERE NOT EXISTS (SELECT 1 FROM rollovers WHERE {_IS_OPEN} OR pin = ?1)
        AND EXISTS (SELECT 1 FROM mesh WHERE pin = ?5)"""  # noqa: S608 (constant SQL)
_SWITCH = """UPDATE rollovers SET phase = 'switched', switched_sequence = ?1
    WHERE pin = ?2 AND retiring_pin = ?3 AND phase = 'trusting'"""
_RETIRE = """UPDATE rollovers SET phase = 'retired'
    WHERE retiring_pin = ? AND phase = 'switched'"""


def apply_rollover_started(
    db: Connection, fact: facts.RolloverStarted, ctx: sql_common.JournalRowContext
) -> None:
    """Open a rollover, provided that none is open and that it replaces the active CA."""
    row = (
        fact.pin,
        ctx.sequence,
        fact.root,
        fact.issuing,
        fact.retiring_pin,
        fact.retiring_root,
        fact.retiring_issuing,
        fact.nonce,
        fact.ciphertext,
        fact.root_crl,
        ctx.at,
    )
    is_started = db.execute(_START, row).rowcount
    _require_update_and_flag_bundle(db, ctx, is_started)
    if is_started:
        root_key.add_copy(db, fact, ctx)


def apply_rollover_finished(
    db: Connection, fact: facts.RolloverFinished, ctx: sql_common.JournalRowContext
) -> None:
    """Make the new CA the active one."""
    row = (ctx.sequence, fact.pin, fact.retired_pin)
    changed = db.execute(_SWITCH, row).rowcount
    if changed:
        db.execute("UPDATE mesh SET pin = ? WHERE id = 1", (fact.pin,))
    _require_update_and_flag_bundle(db, ctx, changed)


def apply_rollover_aborted(
    db: Connection, fact: facts.RolloverAborted, ctx: sql_common.JournalRowContext
) -> None:
    """Abort a rollover whose new CA has not signed anything."""
    statement = "UPDATE rollovers SET phase = 'aborted' WHERE pin = ? AND phase = 'trusting'"
    _require_update_and_flag_bundle(db, ctx, db.execute(statement, (fact.pin,)).rowcount)


def apply_old_root_retired(
    db: Connection, fact: facts.RolloverOldRootRetired, ctx: sql_common.JournalRowContext
) -> None:
    """Stop trusting the old CA, identified by `fact.pin`."""
    if ctx.adopted:
        return
    _require_update_and_flag_bundle(db, ctx, db.execute(_RETIRE, (fact.pin,)).rowcount)


def _require_update_and_flag_bundle(
    db: Connection, ctx: sql_common.JournalRowContext, changed: int
) -> None:
    """Mark the trust bundle as changed, or reject a rollover step that changed no row.

    A step from a split-brain merge is never rejected.
    """
    if changed:
        sql_common.mark_trust_bundle_changed(db, ctx.sequence)
    elif not ctx.adopted:
        raise db.IntegrityError("the rollover step is not valid in the current phase")


_ROLLOVER = """SELECT pin, phase, root, issuing, retiring_pin, retiring_root, retiring_issuing,
    nonce, ciphertext, root_crl, started_at, sequence, switched_sequence FROM rollovers"""


_READ_OPEN = f"{_ROLLOVER} WHERE phase IN ('trusting', 'switched')"


_CERTIFIED_BEFORE = """SELECT m.host FROM members m WHERE m.state = 'active' AND m.current_sequence
    < ?
    AND m.not_after >= ? LIMIT 1"""


# Search the payload for the key ID in SQL. Parsing each certificate is ten times slower.
_ISSUER_STATUS = """SELECT m.member_id, m.host, m.current_serial AS serial, m.served_serial,
        m.not_after >= ? AND instr(j.payload, ?) > 0 AS is_old
    FROM members m LEFT JOIN journal j ON j.sequence = m.current_sequence
    WHERE m.state = 'active' AND m.host > ? ORDER BY m.host LIMIT ?"""


# The cross-certificate is stored only in the row that started the rollover.
_CROSS = """SELECT j.payload FROM rollovers r JOIN journal j ON j.sequence = r.sequence
    WHERE r.pin = ?"""


NO_LIMIT = 2**62


class MemberIssuerRow(NamedTuple):
    """The serials of a member's newest certificate and of the one that it serves.

    `is_old` is set if the CA that the query asked about issued the member's certificate.
    """

    member_id: str
    host: str
    serial: str
    served_serial: str
    is_old: bool


class RolloverQueries(Store):
    def rollover(self) -> RolloverRow | None:
        """Return the open rollover, if any."""
        return self._fetch_row(RolloverRow, _READ_OPEN)

    def find_rollover_by_new_root_pin(self, pin: str) -> RolloverRow | None:
        """Return the rollover that created the CA with this pin, in any phase."""
        return self._fetch_row(RolloverRow, f"{_ROLLOVER} WHERE pin = ?", (pin,))

    def rollovers(self) -> list[RolloverRow]:
        """Return all rollovers, oldest first."""
        return self._fetch_rows(RolloverRow, f"{_ROLLOVER} ORDER BY sequence", ())

    def list_members_flagging_certs_from_ca(
        self, key_id: bytes, now: int, after: str, limit: int
    ) -> list[MemberIssuerRow]:
        """Return active members in host order, flagging valid certificates from one CA.

        Args:
            key_id: The key identifier of that CA's intermediate certificate.
            now: Wall-clock time.
            after: Start after this host.
            limit: Maximum number of members; negative for all (1 to 2 microseconds each).
        """
        values = (now, key_id, after, limit if limit >= 0 else NO_LIMIT)
        return self._fetch_rows(MemberIssuerRow, _ISSUER_STATUS, values)

    def find_host_with_cert_issued_before(self, sequence: int, now: int) -> str:
        """Return a host whose valid certificate predates row `sequence`, or an empty string."""
        row = self._fetch_one(_CERTIFIED_BEFORE, (sequence, now))
        return "" if row is None else str(row[0])

    def get_rollover_cross_certificate(self, pin: str) -> bytes:
        """Return the certificate with which the previous root cross-signed the root of `pin`."""
        row = self._fetch_one(_CROSS, (pin,))
        fact = None if row is None else sql_common.decode_and_unwrap_record(row[0])
        return fact.cross if isinstance(fact, facts.RolloverStarted) else b""
