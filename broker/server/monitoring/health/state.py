"""What health is judged from, and the latest findings. A restart loses only their start times."""

import msgspec

from broker.common.settings.sections import Settings
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.names.passed_labels import PassedLabels
from broker.server.cluster.audit.state import AuditState
from broker.server.cluster.backup.state import BackupState
from broker.server.cluster.failover.state import FailoverState
from broker.server.cluster.replication.state import ReplicationState
from broker.server.engine.core.caller import Moment
from broker.server.engine.core.state import CoreState
from broker.server.engine.core.subsystem import Subsystem
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers.deployed_expiries import ExpiryFinder
from broker.server.engine.processes.state import ProcessRegistry
from broker.server.holders.guests.state import GuestState
from broker.server.holders.renewal_scheduling.state import RenewalState
from broker.server.holders.roster.state import RosterState
from broker.server.monitoring.shared_settings.state import SharingState
from broker.wire.monitoring.problems import HealthProblem


class HealthState(Subsystem):
    """Read access to the subsystems whose health is judged.

    Attributes:
        found: This node's own findings at `found_at`, when its role was `found_as`.
        saved_settings: The settings file as of `saved_stamp`, which was read at `saved_ms`.
        page_after: The last host that `findings.collect_next_page` has judged.
        apart_ms: When each host with a due service was last out of contact with this key holder.
        failing_ms: Since when each renewal has been failing, by the subject of its alert.
        own_inputs: What a member knew about itself at its last periodic assessment.
    """

    core: CoreState
    node: NodeState
    processes: ProcessRegistry
    authority: AuthorityState
    failover: FailoverState
    replication: ReplicationState
    audit: AuditState
    renewal: RenewalState
    roster: RosterState
    backups: BackupState
    sharing: SharingState
    guests: GuestState
    expiries: ExpiryFinder = msgspec.field(default_factory=ExpiryFinder)
    passed_labels: PassedLabels = msgspec.field(default_factory=PassedLabels)
    found: tuple[HealthProblem, ...] = ()
    found_at: Moment | None = None
    found_as: str = ""
    next_assessment_ms: int = 0
    saved_settings: Settings | None = None
    saved_stamp: int = 0
    saved_ms: int = 0
    is_saved_valid: bool = True
    page_after: str = ""
    own_inputs: object = None
    apart_ms: dict[str, int] = msgspec.field(default_factory=dict)
    failing_ms: dict[str, int] = msgspec.field(default_factory=dict)
