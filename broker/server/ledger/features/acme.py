"""Tables and queries for ACME accounts, orders and challenges, derived from the journal.

These journal records are additive, so those from the other side of a split brain are merged
unchanged. An account belongs to the guest of its latest binding. Deactivating an account is
permanent, and so is a failed challenge within an order. Expired orders are deleted when the account
places its next order.
"""

from broker.server.ledger import columns, sql_common
from broker.server.ledger.backend import Connection
from broker.server.ledger.rows import ACMEAccountRow, ACMEOrderRow
from broker.server.ledger.transactions import Store
from broker.wire.certificates.challenges import ACMEAuthorizationState
from broker.wire.journal import facts

_BIND_ACCOUNT = """INSERT INTO acme_accounts (account_id, sequence, key, jwk, guest_id, source,
        client, created_at, bound_stamp, key_stamp, contact)
    VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?9, ?10)
    ON CONFLICT (account_id) DO UPDATE SET sequence = ?2, guest_id = ?5, source = ?6, client = ?7,
        bound_stamp = ?9 WHERE acme_accounts.bound_stamp < ?9"""
_MARK_APPROVAL_ISSUED = "UPDATE approvals SET state = 'issued', member_id = ? WHERE approval_id = ?"
_CHANGE_KEY = """UPDATE acme_accounts SET key = ?1, jwk = ?2, key_stamp = ?3
    WHERE account_id = ?4 AND key_stamp < ?3"""
_CHANGE_CONTACT = """UPDATE acme_accounts SET contact = ?1, contact_stamp = ?2
    WHERE account_id = ?3 AND contact_stamp < ?2"""
_DEACTIVATE_ACCOUNT = "UPDATE acme_accounts SET ended = 1 WHERE account_id = ?"
_INSERT_ORDER = """INSERT INTO acme_orders (sequence, order_id, account_id, names, created_at,
        expires_at, not_after, replaces) VALUES (?, ?, ?, ?, ?, ?, ?, ?)"""
_DELETE_EXPIRED_ORDERS = "DELETE FROM acme_orders WHERE account_id = ? AND expires_at < ?"
_DELETE_EXPIRED_PROOFS = """DELETE FROM acme_proofs WHERE order_id IN
    (SELECT order_id FROM acme_orders WHERE account_id = ? AND expires_at < ?)"""
_INSERT_VALID_PROOF = """INSERT INTO acme_proofs VALUES (?, ?, 'valid', ?, '', '', ?)
    ON CONFLICT (order_id, name) DO NOTHING"""
_UPSERT_FAILED_PROOF = """INSERT INTO acme_proofs (order_id, name, state, challenge, problem,
    detail, at)
    VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7) ON CONFLICT (order_id, name)
    DO UPDATE SET state = ?3, challenge = ?4, problem = ?5, detail = ?6, at = ?7"""
_SET_ORDER_SERIAL = "UPDATE acme_orders SET serial = ? WHERE order_id = ?"


def apply_acme_account_bound_to_guest(
    db: Connection, fact: facts.ACMEAccountBoundToGuest, ctx: sql_common.JournalRowContext
) -> None:
    """Bind an ACME account to a guest. The latest binding wins."""
    client = (fact.source, fact.client, ctx.at, ctx.logical_time.sort_key)
    key = (fact.account_id, ctx.sequence, fact.key, fact.jwk, fact.guest_id)
    db.execute(_BIND_ACCOUNT, (*key, *client, sql_common.encode_json_column(fact.contact)))
    if fact.approval_id and fact.guest_id:
        db.execute(_MARK_APPROVAL_ISSUED, (fact.guest_id, fact.approval_id))


def apply_account_key_changed(
    db: Connection, fact: facts.AccountKeyChanged, ctx: sql_common.JournalRowContext
) -> None:
    db.execute(_CHANGE_KEY, (fact.key, fact.jwk, ctx.logical_time.sort_key, fact.account_id))


def apply_account_contact_changed(
    db: Connection, fact: facts.AccountContactChanged, ctx: sql_common.JournalRowContext
) -> None:
    contact = sql_common.encode_json_column(fact.contact)
    db.execute(_CHANGE_CONTACT, (contact, ctx.logical_time.sort_key, fact.account_id))


def apply_account_deactivated(
    db: Connection, fact: facts.AccountDeactivated, ctx: sql_common.JournalRowContext
) -> None:
    db.execute(_DEACTIVATE_ACCOUNT, (fact.account_id,))
    sql_common.index_journal_row_by_holder(db, fact.account_id, ctx.sequence)
    sql_common.mark_trust_bundle_changed(db, ctx.sequence)


def apply_order_placed(
    db: Connection, fact: facts.OrderPlaced, ctx: sql_common.JournalRowContext
) -> None:
    """Insert an order and delete the account's expired orders."""
    db.execute(_DELETE_EXPIRED_PROOFS, (fact.account_id, ctx.at))
    db.execute(_DELETE_EXPIRED_ORDERS, (fact.account_id, ctx.at))
    order = (
        fact.order_id,
        fact.account_id,
        sql_common.encode_json_column(fact.names),
        ctx.at,
        fact.expires_at,
    )
    db.execute(
        sql_common.add_on_conflict_clause_if_merged(_INSERT_ORDER, ctx),
        (ctx.sequence, *order, fact.not_after or 0, fact.replaces),
    )


def apply_acme_challenge_succeeded(
    db: Connection, fact: facts.NameValidated, ctx: sql_common.JournalRowContext
) -> None:
    """Record a successful challenge, unless a failure was recorded first."""
    db.execute(_INSERT_VALID_PROOF, (fact.order_id, fact.name, fact.challenge, ctx.at))


def apply_acme_challenge_failed(
    db: Connection, fact: facts.NameValidationFailed, ctx: sql_common.JournalRowContext
) -> None:
    """Record a failed or deactivated challenge."""
    state = "invalid" if fact.problem else "deactivated"
    result = (fact.challenge, fact.problem, fact.detail, ctx.at)
    db.execute(_UPSERT_FAILED_PROOF, (fact.order_id, fact.name, state, *result))


def set_order_certificate_serial(db: Connection, order_id: str, serial: str) -> None:
    """Record the serial number of the certificate issued for an ACME order."""
    db.execute(_SET_ORDER_SERIAL, (serial, order_id))


_SELECT_ACCOUNT = """SELECT account_id, key, jwk, guest_id, source, client, created_at, ended,
    contact FROM acme_accounts"""
_ACCOUNTS_BY_GUEST = f"{_SELECT_ACCOUNT} WHERE guest_id = ? ORDER BY sequence DESC LIMIT ?"
_SELECT_ORDER = """SELECT order_id, account_id, names, created_at, expires_at, not_after, serial,
    replaces FROM acme_orders"""
_NO_FAILED_PROOF = """NOT EXISTS (SELECT 1 FROM acme_proofs p
    WHERE p.order_id = acme_orders.order_id AND p.state <> 'valid')"""
_IS_OPEN = f"serial = '' AND expires_at > ?2 AND {_NO_FAILED_PROOF}"
_IS_NOT_INVALID = f"(serial <> '' OR ({_IS_OPEN}))"
_OPEN_ORDERS = f"{_SELECT_ORDER} WHERE account_id = ?1 AND {_IS_OPEN} ORDER BY sequence DESC"
_REPLACING_ORDER = f"""{_SELECT_ORDER} WHERE account_id = ?1 AND {_IS_NOT_INVALID}
    AND replaces = ?3 LIMIT 1"""
_ORDER_IDS = f"""SELECT order_id FROM acme_orders WHERE account_id = ?1 AND {_IS_NOT_INVALID}
    ORDER BY sequence DESC LIMIT ?3"""  # noqa: S608 (constant SQL)
_SELECT_PROOFS = (
    "SELECT name, state, challenge, problem, detail, at FROM acme_proofs WHERE order_id = ?"
)
_COUNT_ORDERS_SINCE = "SELECT count(*) FROM acme_orders WHERE account_id = ? AND created_at > ?"


class ACMEQueries(Store):
    def get_acme_account(self, account_id: str) -> ACMEAccountRow | None:
        return self._fetch_row(
            ACMEAccountRow, f"{_SELECT_ACCOUNT} WHERE account_id = ?", (account_id,)
        )

    def get_acme_account_by_key_thumbprint(self, key: str) -> ACMEAccountRow | None:
        """Return the account whose current key has this thumbprint."""
        return self._fetch_row(
            ACMEAccountRow, f"{_SELECT_ACCOUNT} WHERE key = ? ORDER BY sequence LIMIT 1", (key,)
        )

    def has_acme_accounts(self) -> bool:
        return self._fetch_one("SELECT 1 FROM acme_accounts LIMIT 1", ()) is not None

    def list_acme_accounts_of_guest(self, guest_id: str, limit: int) -> list[ACMEAccountRow]:
        """Return a guest's accounts, newest first."""
        return self._fetch_rows(ACMEAccountRow, _ACCOUNTS_BY_GUEST, (guest_id, limit))

    def get_acme_order(self, order_id: str) -> ACMEOrderRow | None:
        """Return an order, or None if it is unknown or was deleted after expiring."""
        row = self._fetch_one_named(f"{_SELECT_ORDER} WHERE order_id = ?", (order_id,))
        return None if row is None else _to_order_row(row)

    def list_open_acme_orders(self, account_id: str, now: int) -> list[ACMEOrderRow]:
        """Return an account's orders that are neither invalid nor finalized, newest first."""
        return [
            _to_order_row(row) for row in self._fetch_all_named(_OPEN_ORDERS, (account_id, now))
        ]

    def list_acme_order_ids(self, account_id: str, now: int, limit: int) -> list[str]:
        """Return the IDs of an account's orders that are not invalid, newest first."""
        return [row[0] for row in self._fetch_all(_ORDER_IDS, (account_id, now, limit))]

    def find_acme_order_replacing_certificate(
        self, account_id: str, replaces: str, now: int
    ) -> ACMEOrderRow | None:
        """Return the account's order that replaces this certificate and is not invalid."""
        row = self._fetch_one_named(_REPLACING_ORDER, (account_id, now, replaces))
        return None if row is None else _to_order_row(row)

    def acme_proofs(self, order_id: str) -> dict[str, ACMEAuthorizationState]:
        """Return the challenge results of an order, keyed by name."""
        rows = self._fetch_all_named(_SELECT_PROOFS, (order_id,))
        return {row["name"]: columns.to_row(ACMEAuthorizationState, row) for row in rows}

    def count_acme_orders_since(self, account_id: str, since: int) -> int:
        """Return how many orders an account has placed after the given time."""
        return self._fetch_int(_COUNT_ORDERS_SINCE, (account_id, since))


def _to_order_row(row: columns.Columns) -> ACMEOrderRow:
    return columns.to_row(ACMEOrderRow, row, not_after=row["not_after"] or None)
