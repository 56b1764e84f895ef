"""State of the replication subsystem."""

from collections import OrderedDict
from collections.abc import Callable

import msgspec

from broker.common.units import Millis
from broker.server.authority.keys.state import AuthorityState
from broker.server.cluster.failover.state import FailoverState
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.dispatch import OutgoingReply
from broker.server.engine.core.state import CoreState
from broker.server.engine.core.subsystem import Subsystem
from broker.server.engine.node.state import NodeState
from broker.server.rules.pki.key_transfer import EphemeralTransferKeyPair
from broker.wire.base import Request
from broker.wire.cluster.replication import Locator, UnreplicatedJournalEntry
from broker.wire.monitoring.sharing import FailoverGap


class JournalLongPoll(msgspec.Struct, frozen=True):
    """A follower's long poll for the next journal row."""

    host: str
    locator: Locator
    until_ms: int


class ReplicationState(Subsystem):
    """In-memory state of the replication subsystem.

    Attributes:
        polls: Followers waiting for more rows, by request ID.
        submitted_orphans: Orphans that the primary adopted, until the adoption is replicated here.
        resubmit_at_ms: When to submit those orphans again.
        transfer: The ephemeral key for a CA key transfer in progress.
        behind: How many rows this node lags the primary, according to the last page.
        rejecting_since_ms: Since when every page from the primary has failed to install.
        find_gaps: Callback that returns what would be lost if a standby took over.
        dispatch: Handles a request that a standby forwarded.
    """

    core: CoreState
    node: NodeState
    authority: AuthorityState
    failover: FailoverState
    polls: OrderedDict[bytes, JournalLongPoll] = msgspec.field(default_factory=OrderedDict)
    submitted_orphans: tuple[UnreplicatedJournalEntry, ...] = ()
    resubmit_at_ms: int = 0
    transfer: EphemeralTransferKeyPair | None = None
    behind: int | None = None
    rejecting_since_ms: int | None = None
    find_gaps: Callable[[str, Millis], tuple[FailoverGap, ...]] = lambda _host, _now_ms: ()
    dispatch: Callable[[Batch, Caller, Request], OutgoingReply | None] | None = None
