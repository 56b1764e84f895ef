"""What health is judged from, and the latest findings. A restart loses only their start times."""

import msgspec

from broker.audit.state import AuditState
from broker.authority.state import AuthorityState
from broker.backup.state import BackupState
from broker.core.caller import Moment
from broker.core.state import CoreState
from broker.core.subsystem import Subsystem
from broker.failover.state import FailoverState
from broker.guests.state import GuestState
from broker.node.deployed_expiries import ExpiryFinder
from broker.node.state import NodeState
from broker.processes.state import ProcessRegistry
from broker.renewal.state import RenewalState
from broker.replication.state import ReplicationState
from broker.roster.state import RosterState
from broker.settings.sections import Settings
from broker.sharing.state import SharingState
from broker.wire.problems import HealthProblem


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
