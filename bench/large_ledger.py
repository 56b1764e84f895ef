"""Build ledgers of up to a million members, mostly by inserting directly into the tables."""

import contextlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import msgspec

from bench.standalone_broker import temporary_mesh_home
from broker.common.clock import wall_clock_s
from broker.common.runtime.paths import Paths
from broker.common.units import UnixSeconds
from broker.server.ledger.ledger import Ledger
from broker.wire.node import NodeEndpoint
from broker.wire.roster import AuthenticatedPeer

FILLER_SEQUENCE_START = 10_000_000
"""First sequence number of the directly inserted rows, which have no journal entries."""

_CERTIFICATES = """
    WITH RECURSIVE number (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM number WHERE n < :count)
    INSERT INTO certificates
        (sequence, serial, member_id, previous, key_hash, not_before, not_after, renew_at)
    SELECT :first + n, printf('%032x', n), printf('%032x', n), 0, printf('%064x', n), :now - 100000,
        :now + 2000000 + (n * 7919) % 500000, :now + 86400 + (n * 7919) % 1600000
    FROM number"""
_MEMBERS = """
    INSERT INTO members
        (member_id, sequence, host, state, role, sans, endpoint, joined_at, method, current_serial,
         current_sequence, renew_at, not_after, last_not_after, stamp, role_sequence)
    SELECT member_id, sequence, printf('x%08d', sequence), 'active', 'member', '[]', :doors,
        not_before, 'bench', serial, sequence, renew_at, not_after, not_after,
        printf('%016x', sequence), sequence
    FROM certificates WHERE sequence >= :first"""


@contextlib.contextmanager
def temporary_large_mesh_home(members: int, real: int) -> Iterator[Paths]:
    """Create a mesh with `members` hosts.

    Only `real` of them have journal entries and can send requests.
    """
    with temporary_mesh_home(real) as paths:
        insert_filler_members(paths.ledger, members - real)
        yield paths


def insert_filler_members(file: Path, count: int) -> None:
    """Insert members that only fill the indexes. None is due for renewal within a day."""
    if count <= 0:
        return
    endpoint = msgspec.json.encode(NodeEndpoint("x", ("127.0.0.1",), 7642, 7643, "x.home.internal"))
    parameters = {
        "count": count,
        "first": FILLER_SEQUENCE_START,
        "now": wall_clock_s(),
        "doors": endpoint.decode(),
    }
    with contextlib.closing(sqlite3.connect(file, isolation_level=None)) as connection:
        connection.execute("BEGIN")
        for statement in (_CERTIFICATES, _MEMBERS):
            connection.execute(statement, parameters)
        connection.execute("COMMIT")


def list_journaled_member_identities(ledger: Ledger, count: int) -> list[AuthenticatedPeer]:
    """Return the client identities of the first `count` members that have journal entries."""
    return [
        AuthenticatedPeer(row.serial, member.host, row.fingerprint, UnixSeconds(row.not_after))
        for member, row in ledger.list_members_page("m", count)
        if row is not None
    ]
