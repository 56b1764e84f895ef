"""Takes a snapshot of a node's on-disk ledger and published CRL for the invariant checks."""

import contextlib
import sqlite3
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from cryptography import x509

from broker.common.errors import MeshError
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.sqlite.file import connect, verify_ledger_file_hash_chain
from broker.wire.codec import decode_journal_record
from broker.wire.journal.facts import (
    AnyFact,
    CertificateIssued,
    CertificateRenewed,
    RecordMergedFromFormerPrimary,
)


@dataclass(frozen=True, slots=True)
class LedgerSnapshot:
    """The contents of one node's ledger after the mesh has converged.

    Attributes:
        node: The node's name.
        broken: The error in its hash chain or file; empty if intact.
        differing: Tables that do not match a replay of the journal.
        members: Host and state by member ID.
        certificates: Member ID by serial.
        keys: Certificate count by (member ID, key hash). Adopted rows are excluded, because a
            client whose primary died retries on the next one with the same key.
        issued: Serials in journal order, including adopted ones.
        adopted: Serials that a former primary issued without replicating them.
        invites: Host, state and member ID by invite ID.
        approvals: State, operator and member ID by approval ID.
        listed: Serials in the primary's CRL. None on other nodes, which fetch the CRL only
            periodically and enforce revocation through the bundle.
    """

    node: str
    broken: str = ""
    differing: tuple[str, ...] = ()
    members: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    certificates: Mapping[str, str] = field(default_factory=dict)
    keys: Mapping[tuple[str, str], int] = field(default_factory=dict)
    issued: tuple[str, ...] = ()
    adopted: frozenset[str] = frozenset()
    invites: Mapping[str, tuple[str, str, str]] = field(default_factory=dict)
    approvals: Mapping[str, tuple[str, str, str]] = field(default_factory=dict)
    listed: frozenset[str] | None = None


def take_ledger_snapshot(node: str, ledger: Path, crl: bytes | None) -> LedgerSnapshot:
    """Read a snapshot of a ledger, which the broker may have open.

    Args:
        node: The node's name.
        ledger: The ledger file. Its hash chain is verified in place; the rest is read from a copy.
        crl: The primary's CRL (DER), empty if none was signed yet; None on other nodes.
    """
    try:
        verdict = verify_ledger_file_hash_chain(ledger)
        if verdict.first_bad is not None:
            return LedgerSnapshot(node, f"row {verdict.first_bad}: {verdict.detail}")
        with tempfile.TemporaryDirectory(prefix="cmp-", dir="/tmp") as directory:
            copy = Path(directory) / "ledger.db"
            _copy_ledger(ledger, copy)
            return _build_snapshot_from_ledger_copy(node, copy, crl)
    except MeshError as error:
        return LedgerSnapshot(node, error.detail)


def count_unmerged_rows(ledger: Path) -> int:
    """Count the rows that a former primary has set aside and not yet received back."""
    with contextlib.closing(connect(ledger)) as db:
        return db.execute("SELECT count(*) FROM archive WHERE adopted = 0").fetchone()[0]


def _copy_ledger(ledger: Path, copy: Path) -> None:
    with (
        contextlib.closing(connect(ledger)) as source,
        contextlib.closing(sqlite3.connect(copy)) as target,
    ):
        source.backup(target)


def _build_snapshot_from_ledger_copy(node: str, copy: Path, crl: bytes | None) -> LedgerSnapshot:
    ledger = Ledger.open(copy, node=node)
    try:
        differing = ledger.find_corrupt_derived_tables()
    finally:
        ledger.close()
    with contextlib.closing(sqlite3.connect(copy)) as db:
        return LedgerSnapshot(
            node=node,
            differing=differing,
            members=_index_by_first_column(db, "SELECT member_id, host, state FROM members"),
            certificates=dict(db.execute("SELECT serial, member_id FROM certificates")),
            keys={
                (member, key): count
                for member, key, count in db.execute(
                    """SELECT member_id, key_hash, COUNT(*) FROM certificates
                       WHERE sequence NOT IN (SELECT sequence FROM adopted) GROUP BY 1, 2"""
                )
            },
            issued=_read_issued_serials(db),
            adopted=frozenset(
                serial
                for (serial,) in db.execute(
                    """SELECT serial FROM certificates
                       WHERE sequence IN (SELECT sequence FROM adopted)"""
                )
            ),
            invites=_index_by_first_column(
                db, "SELECT invite_id, host, state, member_id FROM invites"
            ),
            approvals=_index_by_first_column(
                db, "SELECT approval_id, state, operator, member_id FROM approvals"
            ),
            listed=None if crl is None else _serials_in_crl(crl),
        )


def _index_by_first_column(db: sqlite3.Connection, statement: str) -> dict[str, Any]:
    return {row[0]: tuple(row[1:]) for row in db.execute(statement)}


def _read_issued_serials(db: sqlite3.Connection) -> tuple[str, ...]:
    events = ("certificate.issued", "certificate.renewed", "merge.adopted")
    rows = db.execute(
        "SELECT payload FROM journal WHERE event IN (?, ?, ?) ORDER BY sequence", events
    )
    found = (_get_serial_from_journal_record(decode_journal_record(payload)) for (payload,) in rows)
    return tuple(filter(None, found))


def _get_serial_from_journal_record(fact: AnyFact) -> str:
    if isinstance(fact, RecordMergedFromFormerPrimary):
        fact = decode_journal_record(fact.payload)
    return fact.serial if isinstance(fact, CertificateIssued | CertificateRenewed) else ""


def _serials_in_crl(crl: bytes) -> frozenset[str]:
    if not crl:
        return frozenset()
    return frozenset(f"{row.serial_number:x}" for row in x509.load_der_x509_crl(crl))
