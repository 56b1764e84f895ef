"""PostgreSQL connection parameters, and hints for connection errors."""

import re

import msgspec

from broker.common.errors import MeshError, StorageError
from broker.common.sentences import Command

_SETUP_HINT = "see docs/recipes/postgresql-ledger.md"
_ERROR_HINTS = (
    (r"password authentication failed|no password supplied|authentication failed",
     "the password is wrong or missing: check the passfile set in broker.database"),
    (r"read-only|recovery|hot standby",
     "the server is a replica: specify the writable server, or a comma-separated list of all"),
    (r"Permission denied",
     "give the broker's user access to the socket directory, or connect to HOST:PORT"),
    (r"permission denied",
     f"allow the user to create schemas with GRANT CREATE ON DATABASE; {_SETUP_HINT}"),
    (r'root certificate file "system"',
     "libpq 15 lacks sslrootcert=system: use sslrootcert=/etc/ssl/certs/ca-certificates.crt"),
    (r"root certificate", "set sslrootcert in broker.database to the server's CA file"),
    (r"does not exist", f"create the database and its user first; {_SETUP_HINT}"),
    (r"certificate|SSL",
     "check sslmode and sslrootcert in the database URL; if the server's certificate is from "
     "this mesh, run: " + Command("certmesh trust install")),
)  # fmt: skip
"""Error message patterns (assuming `lc_messages=C`) and their hints."""
START_HINT = "start the database or correct broker.database; the node retries automatically"


class PostgresTarget(msgspec.Struct, frozen=True):
    """Connection parameters for a PostgreSQL ledger.

    Args:
        address: A libpq `postgresql://` URI without a password.
        node: This node's random hex ID, stable across restarts.
        host: This node's name.
        lease_ms: Duration of the leader lease.
    """

    address: str
    node: str
    host: str
    lease_ms: int


def make_transaction_pooling_error() -> MeshError:
    """Return the error for a connection pooler in transaction mode."""
    return StorageError(
        "the ledger database is behind a connection pooler in transaction mode, which is not "
        "supported",
        hint="connect to the server directly in broker.database, or configure pgbouncer "
        "with pool_mode = session for this database",
    )


def translate_connection_error(error: Exception) -> MeshError:
    """Convert a connection failure into a `StorageError` with a matching hint."""
    message = " ".join(str(error).split())
    hint = next(
        (hint for pattern, hint in _ERROR_HINTS if re.search(pattern, message)),
        START_HINT,
    )
    return StorageError(f"cannot connect to the ledger database: {message}", hint=hint)
