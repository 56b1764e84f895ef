"""Helpers for the tests of this directory."""

from broker.wire.journal.logical_timestamps import LogicalTimestamp


def make_logical_timestamp(term: int, sequence: int, node: str = "atlas") -> LogicalTimestamp:
    """Return a logical timestamp for a write by `node`.

    The incarnation, a tie-breaker in the ordering, is derived from the node name.
    """
    return LogicalTimestamp(term, sequence, node, f"{ord(node[0]):x}")
