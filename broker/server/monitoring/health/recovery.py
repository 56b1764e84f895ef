"""Decide what has become of an alert whose problem is no longer listed.

Its absence alone is no good news: the list is bounded, a host may be silent, and a broker that has
just started knows little. A recovery needs evidence.
"""

from broker.server.cluster.failover import reachability
from broker.server.engine.core.caller import Moment
from broker.server.monitoring.health import certificates, devices, roles, services
from broker.server.monitoring.health.finding import DEVICE_PREFIX, SERVICE_PREFIX, Outcome
from broker.server.monitoring.health.state import HealthState
from broker.wire.monitoring.notifications import NoticeEvent

OF_CERTIFICATES: tuple[NoticeEvent, ...] = (
    "renewal.failed",
    "hook.failed",
    "served.mismatch",
    "member.expiring",
    "member.expired",
)
OF_CONTACT = ("member.doubled", "standby.unreachable", "redundancy.lost", "ssh.failing")
OF_EXPIRY = ("ca.expiring", "root.expiring", "guest.expiring", "ssh.expiring")
EVENTS = (*OF_CERTIFICATES, *OF_CONTACT, *OF_EXPIRY, "approval.pending", "failover.blocked")
"""The events of the alerts that are stored for as long as their problem lasts."""


def judge(health: HealthState, event: NoticeEvent, about: str, at: Moment) -> Outcome:
    if event in OF_CERTIFICATES:
        return _judge_certificate(health, event, about, at)
    if event in OF_CONTACT:
        return _judge_contact(health, event, about, at)
    if event == "approval.pending":
        approval = health.ledger.approval(about)
        return "open" if approval and approval.state == "pending" else "obsolete"
    if event == "failover.blocked" and roles.get_takeover_wait_ms(health, at.now_ms) is not None:
        return "open"
    return "obsolete"


def may_persist(health: HealthState, event: NoticeEvent, at: Moment) -> bool:
    """Return whether an unlisted problem keeps its start time.

    A blocked standby looks ready for a moment whenever it comes back.
    """
    return (
        event == "redundancy.lost"
        and any(probe.error for probe in health.failover.probe_history.values())
        and not roles.find_ready_standby(health, at)
    )


def _judge_certificate(health: HealthState, event: NoticeEvent, about: str, at: Moment) -> Outcome:
    if about.startswith(SERVICE_PREFIX):
        return services.judge_recovery(health, event, about, at)
    if about.startswith(DEVICE_PREFIX):
        return devices.judge_recovery(health, about, at.now)
    return certificates.judge_recovery(health, event, about, at.now)


def _judge_contact(health: HealthState, event: NoticeEvent, about: str, at: Moment) -> Outcome:
    if not reachability.has_run_long_enough(health.failover, at.now_ms):
        return "open"
    if event == "ssh.failing":
        return services.judge_ssh_recovery(health.node, about, at.now)
    if event == "redundancy.lost":
        return "fixed" if roles.find_ready_standby(health, at) else "open"
    return "obsolete"
