"""The journal's hash chain, shared by the ledger and by verifiers of an audit export.

`hash = SHA-256(previous_hash || msgpack([sequence, term, at, node, incarnation, actor, event,
payload]))`. The first row's `previous_hash` is 32 zero bytes. An export contains all of these, so
an auditor can verify it without the ledger or the mesh. A line's readable `fields` are not hashed,
so they and `event` are compared with the decoded payload.
"""

import hashlib
from collections.abc import Iterable

import msgspec

from broker.common.errors import MalformedMessageError, UnknownKindError
from broker.common.units import UnixSeconds
from broker.wire.cluster.audit import AuditLogEntry
from broker.wire.codec import decode_journal_record

GENESIS = bytes(32)
"""The `previous_hash` of the first row."""

HashedColumns = tuple[int, int, UnixSeconds, str, str, str, str, bytes]
"""The hashed columns of a row: all except the two hashes."""

_encoder = msgspec.msgpack.Encoder()


class AuditExportVerification(msgspec.Struct, frozen=True):
    """The result of verifying exported rows. `first_bad` is None if the chain is intact.

    `first` and `last` are the sequence numbers of the first and last valid rows, or 0 if there are
    none.
    """

    rows: int
    first: int
    last: int
    head_hash: str
    first_bad: int | None = None
    detail: str = ""


def row_hash(previous: bytes, hashed: tuple[object, ...]) -> bytes:
    """Return the hash of a row, given the previous row's hash and this row's hashed columns."""
    return hashlib.sha256(previous + _encoder.encode(hashed)).digest()


def decode_record_fields_for_display(payload: bytes) -> dict[str, object]:
    """Decode a journal record into readable fields, replacing binary values by their length.

    Raises:
        MalformedMessageError: The payload is not a journal record.
        UnknownKindError: The record is from a newer release.
    """
    fields = msgspec.to_builtins(decode_journal_record(payload), builtin_types=(bytes,))
    return {
        name: _replace_bytes_with_length(value) for name, value in fields.items() if name != "kind"
    }


def verify_audit_export(lines: Iterable[AuditLogEntry]) -> AuditExportVerification:
    """Verify exported rows in order, stopping at the first invalid one.

    A partial export is verified from its own first row, whose `previous_hash` is taken on trust.
    """
    rows = 0
    first = 0
    last = 0
    previous = b""
    for line in lines:
        expected = (last + 1, previous) if rows else (line.sequence, _get_hash_before_export(line))
        if problem := _describe_entry_problem(line, *expected):
            # For an out-of-order row, report the expected sequence number.
            return AuditExportVerification(rows, first, last, previous.hex(), expected[0], problem)
        first = first or line.sequence
        rows = rows + 1
        last = line.sequence
        previous = bytes.fromhex(line.hash)
    return AuditExportVerification(rows, first, last, previous.hex())


def _get_hash_before_export(line: AuditLogEntry) -> bytes:
    """Return the expected `previous_hash` of the first entry in an audit log export."""
    return GENESIS if line.sequence == 1 else _decode_hex_or_empty(line.previous_hash)


def _describe_entry_problem(line: AuditLogEntry, sequence: int, previous: bytes) -> str:
    """Describe why an exported audit entry is invalid, or return "" if it is valid."""
    if line.sequence != sequence:
        return f"row {sequence} is missing; the next row is {line.sequence}"
    if _decode_hex_or_empty(line.previous_hash) != previous:
        return "the row's previous hash does not match the preceding row"
    hashed = (line.sequence, line.term, line.at, line.node, line.incarnation, line.actor)
    if row_hash(previous, (*hashed, line.event, line.payload)) != _decode_hex_or_empty(line.hash):
        return "the row does not match its hash"
    return _describe_field_mismatch(line)


def _describe_field_mismatch(line: AuditLogEntry) -> str:
    """Describe how a row's readable fields differ from its payload, or return "" if they match.

    An export from an older release lacks fields that were added later, as does its payload.
    """
    try:
        fields = decode_record_fields_for_display(line.payload)
        event = decode_journal_record(line.payload).__struct_config__.tag
    except UnknownKindError:
        return ""  # from a newer release: the hash is valid, but we cannot decode it
    except MalformedMessageError as error:
        return f"the payload is not a valid fact: {error.detail}"
    hashed = msgspec.msgpack.decode(line.payload)
    newer_fields = {name: value for name, value in fields.items() if name not in hashed}
    expected = msgspec.json.decode(msgspec.json.encode(fields))
    exported = msgspec.json.decode(msgspec.json.encode({**newer_fields, **line.fields}))
    if (event, expected) != (line.event, exported):
        return "the row's fields do not match its hashed payload"
    return ""


def _replace_bytes_with_length(value: object) -> object:
    return f"{len(value)} bytes" if isinstance(value, bytes) else value


def _decode_hex_or_empty(text: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError:
        return b""
