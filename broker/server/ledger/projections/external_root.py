"""The table of external roots that cross-sign mesh roots. The last writer wins."""

import msgspec

from broker.server.ledger.backend import Connection
from broker.server.ledger.sql_common import JournalRowContext
from broker.server.ledger.transactions import Store
from broker.wire.journal import facts

# A new request keeps the existing cross-certificates until new ones are installed.
_UPSERT_ROOT = """INSERT INTO outside_roots (pin, sequence, stamp, root, cross_certificates)
    VALUES (?1, ?2, ?3, ?4, ?5)
    ON CONFLICT (pin) DO UPDATE SET sequence = excluded.sequence, stamp = excluded.stamp,
        root = excluded.root,
        cross_certificates = CASE WHEN length(excluded.cross_certificates) > 0
            THEN excluded.cross_certificates ELSE outside_roots.cross_certificates END
    WHERE outside_roots.stamp < excluded.stamp"""
_SELECT_ROOT = 'SELECT root, cross_certificates AS "cross" FROM outside_roots WHERE pin = ?'


class ExternalRoot(msgspec.Struct, frozen=True):
    """An external root and its cross-certificates in DER, as in `facts.RootCrossSigned`."""

    root: bytes
    cross: bytes


def apply_root_cross_signed(
    db: Connection, fact: facts.RootCrossSigned, ctx: JournalRowContext
) -> None:
    """Record an external root CA's completed or requested cross-signing of a mesh root."""
    db.execute(
        _UPSERT_ROOT, (fact.pin, ctx.sequence, ctx.logical_time.sort_key, fact.root, fact.cross)
    )


class ExternalRootQueries(Store):
    def get_external_root(self, pin: str) -> ExternalRoot | None:
        """Return the external root that cross-signs the mesh root with this pin, if any."""
        return self._fetch_row(ExternalRoot, _SELECT_ROOT, (pin,))
