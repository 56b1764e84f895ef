"""The duties that the journal records for each host."""

import msgspec

from broker.wire.journal.facts import MemberDutiesChanged


class DutyIndex(msgspec.Struct):
    """The newest record of each member, as of the journal row with `sequence` and `hash`.

    Attributes:
        since_ms: When this node first knew of any duty, and so began to expect heartbeats.
        offset: Where the primary continues to compare the records with its observations.
    """

    records: dict[str, MemberDutiesChanged] = msgspec.field(default_factory=dict)
    sequence: int = 0
    hash: str = ""
    since_ms: int = 0
    offset: int = 0
