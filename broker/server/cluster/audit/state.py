"""State of the audit subsystem."""

from collections.abc import Callable

import msgspec

from broker.common.clock import boottime_ms
from broker.server.cluster.audit.head_check import JournalHeadWitnessTracker
from broker.server.cluster.failover.state import FailoverState
from broker.server.engine.core.state import CoreState
from broker.server.engine.core.subsystem import Subsystem
from broker.server.engine.node.state import NodeState
from broker.server.ledger.journal.trimming import ArchivedRange
from broker.wire.cluster.signed_statements import JournalHeadPosition


class AuditState(Subsystem):
    """In-memory state of the audit subsystem.

    Attributes:
        witnesses: Journal heads reported by members.
        head_to_report: The head that this node sends with its heartbeats.
        assessed_term: The term in which earlier promotions were last checked for gaps.
        damage: Error from the last hash chain verification; empty if the chain is intact.
        next_archive_ms: When to check next for rows that are old enough to archive.
        archive: Function that archives old rows; None runs the `archive` subprocess.
    """

    core: CoreState
    node: NodeState
    failover: FailoverState
    witnesses: JournalHeadWitnessTracker = msgspec.field(default_factory=JournalHeadWitnessTracker)
    head_to_report: JournalHeadPosition | None = None
    assessed_term: int = 0
    started_ms: int = msgspec.field(default_factory=boottime_ms)
    damage: str = ""
    next_archive_ms: int = 0
    archive: Callable[[], ArchivedRange | None] | None = None
