"""What a node does not report while it distrusts its clock.

By that clock, certificates have expired or are not yet valid. It then rejects its peers, which
seem to be offline, and every remedy except setting the clock would do harm.
"""

from broker.server.engine.core.caller import Moment
from broker.server.engine.node import clock
from broker.server.monitoring.health.finding import Finding
from broker.server.monitoring.health.state import HealthState
from broker.wire.monitoring.problems import Problem
from broker.wire.monitoring.problems import ProblemCode as Code

_OF_DATES = frozenset(
    {
        Code.BACKUP_OVERDUE,
        Code.CA_EXPIRED,
        Code.CA_EXPIRING,
        Code.CERTIFICATE_EXPIRED,
        Code.CERTIFICATE_NOT_YET_VALID,
        Code.CRL_EXPIRING,
        Code.CROSS_SIGNATURE_EXPIRED,
        Code.CROSS_SIGNATURE_EXPIRING,
        Code.GUEST_EXPIRED,
        Code.GUEST_EXPIRING,
        Code.INVITE_EXPIRING,
        Code.INVITE_SPENT,
        Code.MEMBER_EXPIRED,
        Code.MEMBER_GRACE_NEEDED,
        Code.MEMBER_NOT_DEPLOYED,
        Code.MEMBER_RENEWAL_OVERDUE,
        Code.OUTAGE_AT_RISK,
        Code.OUTAGE_BUDGET_NOT_MET,
        Code.SERVICE_EXPIRED,
        Code.SSH_USER_EXPIRING,
    }
)
_OF_REFUSALS = frozenset(
    {
        Code.CERTIFICATE_RENEWAL_FAILING,
        Code.MEMBER_OFFLINE,
        Code.MEMBER_RENEWAL_FAILING,
        Code.OCSP_ISOLATED,
        Code.PRIMARY_RESTRICTED,
        Code.PRIMARY_SILENT,
        Code.PRIMARY_UNREACHABLE,
        Code.PROCESS_ERROR,
        Code.STANDBY_NOT_READY,
        Code.STANDBY_SILENT,
    }
)
"""What follows when this node signs nothing and accepts no peer's certificate."""


def drop_effects(health: HealthState, found: list[Problem], at: Moment) -> list[Problem]:
    """Leave out the problems that a distrusted clock shows or causes."""
    if not clock.is_clock_too_skewed_to_issue(health.node, at.now):
        return found
    return [problem for problem in found if not _depends_on_clock(problem)]


def _depends_on_clock(problem: Problem) -> bool:
    if problem.code in _OF_DATES or problem.code in _OF_REFUSALS:
        return True
    return isinstance(problem, Finding) and problem.needs_ca
