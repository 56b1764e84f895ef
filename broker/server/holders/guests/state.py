"""State of the guest subsystem."""

import msgspec

from broker.common.units import UnixSeconds
from broker.server.authority.keys.state import AuthorityState
from broker.server.engine.core.state import CoreState
from broker.server.engine.core.subsystem import Subsystem
from broker.server.engine.node.state import NodeState
from broker.server.holders.enrollment.state import EnrollmentState

ProbeKey = tuple[str, str]
"""A guest ID and a target."""


class ProbeTargetScheduleEntry(msgspec.Struct):
    """The schedule and the latest result of one probe target.

    Attributes:
        revision: Changes with the guest's certificates.
        is_requested: An operator asked for a check, which has not started yet.
        is_running: The requested check has started.
        error: Why the target did not answer.
        remark: What else the answer showed, such as the address that has the problem.
        foreign_count: Consecutive answers with a certificate that was not issued to this guest.
        fault: What was wrong with the certificate in its last answer.
    """

    due_ms: int = 0
    revision: int = -1
    is_requested: bool = False
    is_running: bool = False
    checked_at: UnixSeconds | None = None
    error: str = ""
    remark: str = ""
    foreign_count: int = 0
    fault: str = ""


class ProbeSchedule(msgspec.Struct):
    """The active primary's schedule of TLS probes, which check the certificates guests serve.

    Attributes:
        ledger_key: The ledger's cache key when `checks` was last updated.
        leased: Targets leased to the validator, including leases that may have ended since.
    """

    checks: dict[ProbeKey, ProbeTargetScheduleEntry] = msgspec.field(default_factory=dict)
    ledger_key: str = ""
    leased: set[ProbeKey] = msgspec.field(default_factory=set)


class GuestState(Subsystem):
    """References to the subsystems that guest handlers depend on, and the probe schedule."""

    core: CoreState
    node: NodeState
    authority: AuthorityState
    enrollment: EnrollmentState
    probes: ProbeSchedule = msgspec.field(default_factory=ProbeSchedule)
