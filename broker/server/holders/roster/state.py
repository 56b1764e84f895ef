"""In-memory state of the roster subsystem."""

from collections import deque
from collections.abc import Callable

import msgspec

from broker.common.units import Millis, UnixSeconds
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.names.display_names import DisplayNames
from broker.server.cluster.audit.state import AuditState
from broker.server.cluster.failover.state import FailoverState
from broker.server.cluster.replication.state import ReplicationState
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.state import CoreState
from broker.server.engine.core.subsystem import Subsystem
from broker.server.engine.node.state import NodeState
from broker.server.holders.enrollment.state import EnrollmentState
from broker.server.holders.renewal_scheduling.state import RenewalState
from broker.server.holders.revocation_publishing.positions import RevocationPositions
from broker.server.holders.revocation_publishing.state import PublishingState
from broker.server.ledger.rows import MemberRow
from broker.wire.cluster.backup_copies import CopyOffer, CopyReport
from broker.wire.hosts.roster import RecordHeartbeat
from broker.wire.monitoring.reporters import AlertTargetLoan, ReporterStatus
from broker.wire.people.dashboard import DashboardSession


class RosterState(Subsystem):
    """State of the roster subsystem.

    Attributes:
        prune_queue: Member IDs still to be checked by `prune_departed_members`.
        revoked_names: All revocations so far, read only while a dashboard session is in use.
        sessions: What the console last reported, which counts until `sessions_until_ms`.
        announced_people: Who had a session when that last caused a heartbeat.
    """

    core: CoreState
    node: NodeState
    authority: AuthorityState
    failover: FailoverState
    replication: ReplicationState
    audit: AuditState
    enrollment: EnrollmentState
    renewal: RenewalState
    publishing: PublishingState
    answer_copy_report: Callable[[MemberRow, CopyReport, UnixSeconds], CopyOffer | None] = (
        lambda *_: None
    )
    lend_targets: Callable[
        [Batch, MemberRow, RecordHeartbeat, UnixSeconds], AlertTargetLoan | None
    ] = lambda *_: None
    on_heartbeat_sent: Callable[[Millis], ReporterStatus | None] = lambda _: None
    on_heartbeat_answered: Callable[..., None] = lambda *_, **__: None
    prune_queue: deque[str] = msgspec.field(default_factory=deque)
    revoked_names: RevocationPositions = msgspec.field(default_factory=RevocationPositions)
    sessions: tuple[DashboardSession, ...] = ()
    sessions_until_ms: int = 0
    announced_people: tuple[str, ...] = ()
    display_names: DisplayNames = msgspec.field(default_factory=DisplayNames)
