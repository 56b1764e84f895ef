"""Give a host time to catch up after it, or the CA, was switched off."""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from broker.core.caller import Moment
from broker.health.finding import SERVICE_PREFIX, Finding, Notice, parse_service_subject
from broker.health.hosts import HOSTS_MAX
from broker.health.state import HealthState
from broker.node import presence
from broker.wire.problems import Problem

_RENEWAL_EVENTS = frozenset({"renewal.failed", "member.expired", "guest.expiring"})


def delay_alerts(health: HealthState, found: Iterable[Problem], at: Moment) -> Iterator[Problem]:
    """Give a service that fell due while its host or the CA was off `health.grace` to renew."""
    returned, delay_ms = _track_returns(health, at), health.settings.health.grace.ms
    for problem in found:
        if returned and isinstance(problem, Finding):
            notices = tuple(
                n._replace(delay_ms=delay_ms) if _find_renewer(health, n) in returned else n
                for n in problem.notices
            )
            yield replace(problem, notices=notices)
        else:
            yield problem


def _track_returns(health: HealthState, at: Moment) -> set[str]:
    """Return the IDs of the hosts with a due service that have only just regained the CA."""
    node = health.node
    if node.role not in {"primary", "standby"}:
        return set()
    due = node.deployments.list_watched_members(at.now)[:HOSTS_MAX]
    offline = {one for one in due if presence.is_offline(node, node.ledger.member(one), at.now)}
    has_just_started = health.found_at is None
    since_ms = at.now_ms - health.settings.health.grace.ms
    health.apart_ms = {one: ms for one, ms in health.apart_ms.items() if ms > since_ms}
    health.apart_ms.update(dict.fromkeys(due if has_just_started else offline, at.now_ms))
    return health.apart_ms.keys() - offline


def _find_renewer(health: HealthState, notice: Notice) -> str:
    """Return the ID of the host that ends an alert by renewing a service, or ""."""
    if notice.event not in _RENEWAL_EVENTS:
        return ""
    if notice.about.startswith(SERVICE_PREFIX):
        return parse_service_subject(notice.about)[0]
    guest = health.ledger.get_guest(notice.about)
    return guest.owner if guest else ""
