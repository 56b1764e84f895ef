"""Logical timestamps, which totally order all journal records ever written in a mesh.

A journal entry's timestamp is its term, sequence, node and incarnation. A record copied from a
former primary in a split-brain merge keeps its original timestamp. Timestamps are unique, because a
node that restarts from an old copy of its ledger gets a new incarnation. Conflicts are resolved in
one of two orders. "Last writer wins" uses the logical timestamp, since terms need no clock and the
surviving primary has the higher term. "First writer wins" uses the writer's wall clock
(`wall_clock_sort_key`), since a term does not show which host joined first.
"""

from broker.wire.base import Body
from broker.wire.ids import Hex, Host, Sequence, Term, UnixSeconds
from broker.wire.journal.facts import AnyFact, RecordOrigin


class LogicalTimestamp(Body, frozen=True, order=True):
    """Orders journal records by term, then sequence, then writer. `at` never affects this order."""

    term: Term
    sequence: Sequence
    node: Host
    incarnation: Hex
    at: UnixSeconds = UnixSeconds(0)

    @property
    def sort_key(self) -> str:
        """A string for database columns that sorts in the same order as the timestamps.

        Numbers are zero-padded, and the space sorts before every character of a host name.
        """
        return f"{self.term:016d} {self.sequence:016d} {self.node} {self.incarnation}"

    @property
    def wall_clock_sort_key(self) -> str:
        """A string that sorts journal records by wall-clock time, oldest first.

        The logical timestamp breaks ties within a second, so no two records have the same key.
        """
        return f"{self.at:016d} {self.sort_key}"


TimestampedFact = tuple[LogicalTimestamp, AnyFact]
"""A journal record with its timestamp.

An adopted record is always unwrapped to the original record.
"""


def get_original_logical_timestamp(origin: RecordOrigin) -> LogicalTimestamp:
    """Return the timestamp that a record had before a split-brain merge copied it."""
    return LogicalTimestamp(
        origin.term, origin.sequence, origin.node, origin.incarnation, origin.at
    )
