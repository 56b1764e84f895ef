"""Helpers for the tables derived from the journal, including JSON column encoding."""

import msgspec

from broker.common.units import UnixSeconds
from broker.server.ledger.backend import Connection
from broker.wire.authority.policy import Policy
from broker.wire.codec import decode_journal_record
from broker.wire.journal.facts import AnyFact, RecordMergedFromFormerPrimary, RecordOrigin
from broker.wire.journal.logical_timestamps import (
    LogicalTimestamp,
    TimestampedFact,
    get_original_logical_timestamp,
)
from broker.wire.node import NodeEndpoint


class JournalRowContext(msgspec.Struct, frozen=True):
    """The journal position and origin of the record being applied.

    `sequence` is always the local entry, through which certificates are looked up. For a record
    merged after a split brain, `first_sequence` is its position in the original journal.
    """

    sequence: int
    at: int
    term: int
    node: str
    incarnation: str
    first_sequence: int | None = None

    @property
    def adopted(self) -> bool:
        """Whether the record came from a former primary in a split-brain merge.

        Applying such a record must never fail.
        """
        return self.first_sequence is not None

    @property
    def logical_time(self) -> LogicalTimestamp:
        """The record's logical timestamp, which totally orders all journal records."""
        sequence = self.sequence if self.first_sequence is None else self.first_sequence
        return LogicalTimestamp(
            self.term, sequence, self.node, self.incarnation, UnixSeconds(self.at)
        )

    def make_context_for_merged_record(self, origin: RecordOrigin) -> JournalRowContext:
        """Return the context for the former primary's record that this journal entry wraps."""
        first = (origin.at, origin.term, origin.node, origin.incarnation, origin.sequence)
        return JournalRowContext(self.sequence, *first)


def decode_and_unwrap_record(payload: bytes) -> AnyFact:
    """Decode a journal payload, unwrapping it if it is a `RecordMergedFromFormerPrimary`."""
    fact = decode_journal_record(payload)
    return (
        decode_journal_record(fact.payload)
        if isinstance(fact, RecordMergedFromFormerPrimary)
        else fact
    )


def get_original_actor(actor: str, payload: bytes) -> str:
    """Return who made a change. The actor of a merged row is the node that merged it."""
    fact = decode_journal_record(payload)
    return fact.origin.actor if isinstance(fact, RecordMergedFromFormerPrimary) else actor


def decode_record_with_timestamp(logical_time: LogicalTimestamp, payload: bytes) -> TimestampedFact:
    """Decode a journal payload and return it with its logical timestamp.

    A record from a split-brain merge keeps the timestamp that the former primary gave it.
    """
    fact = decode_journal_record(payload)
    if isinstance(fact, RecordMergedFromFormerPrimary):
        return get_original_logical_timestamp(fact.origin), decode_journal_record(fact.payload)
    return logical_time, fact


_encoder = msgspec.json.Encoder()
_endpoint_decoder: msgspec.json.Decoder[NodeEndpoint] = msgspec.json.Decoder(NodeEndpoint)
_list_decoder: msgspec.json.Decoder[tuple[str, ...]] = msgspec.json.Decoder(tuple[str, ...])


def encode_json_column(value: tuple[str, ...] | NodeEndpoint | Policy) -> str:
    """Encode a value as compact JSON for a text column."""
    return _encoder.encode(value).decode()


def replace_nul_characters(value: object) -> object:
    """Replace NUL in a text value, as storing it in PostgreSQL does."""
    return value.replace("\0", "\ufffd") if isinstance(value, str) else value


def decode_string_list_column(column: str) -> tuple[str, ...]:
    """Decode a JSON column that holds a list of strings."""
    return _list_decoder.decode(column)


def decode_endpoint(column: str) -> NodeEndpoint:
    return _endpoint_decoder.decode(column)


def mark_trust_bundle_changed(connection: Connection, sequence: int) -> None:
    """Record that row `sequence` changed the contents of the signed bundle."""
    connection.execute("UPDATE totals SET bundle_sequence = ? WHERE id = 1", (sequence,))


def add_on_conflict_clause_if_merged(insert: str, ctx: JournalRowContext) -> str:
    """Append `ON CONFLICT DO NOTHING` to an INSERT for a record merged after a split brain."""
    return f"{insert} ON CONFLICT DO NOTHING" if ctx.adopted else insert


def index_journal_row_by_holder(connection: Connection, holder_id: str, sequence: int) -> None:
    """Add row `sequence` to the history of a member, guest or ACME account."""
    connection.execute("INSERT INTO holder_changes VALUES (?, ?)", (holder_id, sequence))
