"""JSON input and output of the cross-signing and ledger migration subcommands."""

from broker.wire.base import Body, RedactedRepr
from broker.wire.ids import DER, Count, Hex, Text


class CrossSignCSRParams(RedactedRepr, Body, frozen=True):
    """Input of `request-cross`. The recovery kit or the passphrase opens the mesh's root key."""

    passphrase: str
    kit: str = ""


class CrossSignCSRResult(Body, frozen=True):
    """Output of `request-cross`: the CSR (PKCS #10) and the root certificate that it is for."""

    csr: DER
    root: DER


class CrossSignParams(RedactedRepr, Body, frozen=True):
    """Input of `sign-cross`: an external root and its key (PKCS #8), which is never stored."""

    outside: tuple[DER, ...]
    key: bytes


class CrossSignResult(Body, frozen=True):
    """Output of `sign-cross`: the cross-signed certificate and its chain."""

    signed: tuple[DER, ...]
    known: tuple[DER, ...]


class LedgerMigrationParams(Body, frozen=True):
    """Input of `migrate`. `database` is a `postgresql://` URL, or empty for a local SQLite file.

    `only_look` checks for obstacles without moving anything, and works while the node is running.
    """

    database: Text
    only_look: bool = False


class LedgerMigrationResult(Body, frozen=True):
    """Output of `migrate`: the journal's entry count and head hash, and the table row count.

    All three are verified in both the old and the new database.
    """

    rows: Count
    head: Hex
    tables: Count
