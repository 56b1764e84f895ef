"""The random ID of this copy of the ledger (its incarnation) and the current term.

Both are stored in the `local` table.
"""

import secrets

from broker.server.ledger.backend import Connection
from broker.wire.journal.hash_chain import GENESIS

INCARNATION_KEY = "ledger.incarnation"
TERM_KEY = "ledger.term"
FIRST_TERM = 1


def read_term(connection: Connection) -> int:
    row = connection.execute("SELECT value FROM local WHERE key = ?", (TERM_KEY,)).fetchone()
    if row is None:
        raise connection.DatabaseError("the current term is missing from the ledger")
    return int(row[0])


def init_journal_head(connection: Connection) -> None:
    """Write the head of an empty journal."""
    connection.execute("INSERT INTO head VALUES (1, ?, 0, ?)", (FIRST_TERM, GENESIS))


def init_ledger_copy_id_and_term(connection: Connection, term: int = FIRST_TERM) -> None:
    """Assign a random incarnation ID and a starting term to a new copy of the ledger."""
    connection.executemany(
        "INSERT INTO local VALUES (?, ?)",
        (
            (INCARNATION_KEY, secrets.token_hex(8).encode()),
            (TERM_KEY, str(term).encode()),
        ),
    )
