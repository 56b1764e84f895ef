"""List a host that is offline, expired or out of storage as one problem, whatever follows from it.

The consequences become the `effects` of that problem. They leave the list but not the alert rules,
so an open alert does not end, and one that no other alert covers is still sent.
"""

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from broker.common.sentences import Command, Sentence
from broker.common.text import abbreviate_list
from broker.common.units import UnixSeconds
from broker.server.cluster.replication.standbys import describe_standbys
from broker.server.engine.core.caller import Moment
from broker.server.engine.peers import presence
from broker.server.monitoring.health import hosts, unreachable_primary
from broker.server.monitoring.health.finding import Finding, Notice, attach, delegate, list_notices
from broker.server.monitoring.health.state import HealthState
from broker.wire.cluster.failover import get_state_code
from broker.wire.command_spans import pack
from broker.wire.ids import Service
from broker.wire.monitoring.problems import Problem, build_action
from broker.wire.monitoring.problems import ProblemCode as Code

PROMOTE = Command("certmesh standby promote")
_OF_STANDBY = frozenset({Code.MEMBER_OFFLINE, Code.STANDBY_INCOMPLETE, Code.STANDBY_NOT_READY})
_ABSENCES = (
    Code.MEMBER_EXPIRED,
    Code.MEMBER_OFFLINE,
    Code.STANDBY_NOT_READY,
    Code.MEMBER_RENEWAL_OVERDUE,
)
"""The problems that can stand for a host that does not report, in order of preference."""
_OF_ISOLATION = frozenset({Code.OCSP_ISOLATED, Code.PRIMARY_RESTRICTED})


def combine(health: HealthState, found: list[Problem], at: Moment) -> list[Problem]:
    """Replace the problems that a silent primary, full disks or absent hosts cause."""
    if any(p.code == Code.PRIMARY_SILENT for p in found):
        found = [p for p in found if not _is_failure_to_reach_primary(p)]
    found = unreachable_primary.absorb_effects(found)
    found = _absorb_failed_copies(health, found)
    found = absorb_renewals(health, found, at.now)
    offline = _list_offline_standbys(health, found, at)
    return _absorb_standbys(health, found, offline, at) if offline else found


def _absorb_failed_copies(health: HealthState, found: list[Problem]) -> list[Problem]:
    """Fold a backup copy that a host could not store into the problem of its unwritable ledger."""
    for failure in [p for p in found if p.code == Code.BACKUP_COPY_FAILED]:
        cause = next((p for p in found if _is_storage_failure(health, p, failure.subject)), None)
        if isinstance(cause, Finding):
            effects = (*cause.effects, delegate(failure, is_delegated=True))
            combined = replace(cause, effects=effects)
            found = [combined if p is cause else p for p in found if p is not failure]
    return found


def _is_storage_failure(health: HealthState, problem: Problem, host: str) -> bool:
    if problem.code != Code.MEMBER_UNHEALTHY or problem.subject != host:
        return False
    row = health.ledger.member_by_host(host)
    reported = health.node.deployments.get_host(row.member_id).problems if row else ()
    return any(p.code == Code.LEDGER_UNWRITABLE for p in reported)


def _list_offline_standbys(health: HealthState, found: list[Problem], at: Moment) -> list[str]:
    unready = {p.subject for p in found if p.code == Code.STANDBY_NOT_READY}
    holders = describe_standbys(health.replication, at.now_ms, at.now) if unready else ()
    return [one.host for one in holders if one.state == "away" and one.host in unready]


def _absorb_standbys(
    health: HealthState, found: list[Problem], offline: Sequence[str], at: Moment
) -> list[Problem]:
    """List one problem for each offline standby, or one for all if they restrict the primary."""
    parts = [p for p in found if p.code in _OF_STANDBY and p.subject in offline]
    if state := _get_restriction(health, at):
        parts += (p for p in found if p.code in _OF_ISOLATION)
        combined = [_describe_restriction(health, state, offline, parts, at.now)]
    else:
        parts += (p for p in found if p.code == Code.MEMBER_EXPIRED and p.subject in offline)
        combined = [
            _describe_standby(health, host, [p for p in parts if p.subject == host], at.now)
            for host in offline
        ]
    return [*(p for p in found if p not in parts), *combined]


def absorb_renewals(health: HealthState, found: list[Problem], now: UnixSeconds) -> list[Problem]:
    """Fold the renewals that an absent host has missed into the problem of that host."""
    absences = _find_absences(health, found, now)
    parts: dict[str, list[Problem]] = {host: [] for host in absences}
    kept = []
    for problem in found:
        host = _get_awaited_host(problem)
        if host in absences and problem is not absences[host]:
            parts[host].append(problem)
        else:
            kept.append(problem)
    return [
        _absorb(health, p, parts[p.subject]) if p is absences.get(p.subject) else p for p in kept
    ]


def drop_absorbed(
    health: HealthState, found: list[Problem], of_primary: Iterable[Problem], now: UnixSeconds
) -> list[Problem]:
    """On a standby, leave out what one of the primary's problems stands for."""
    absences = _find_absences(health, of_primary, now)
    return [p for p in found if _get_awaited_host(p) not in absences]


def _find_absences(
    health: HealthState, found: Iterable[Problem], now: UnixSeconds
) -> dict[str, Problem]:
    absences: dict[str, Problem] = {}
    candidates = (p for p in found if p.code in _ABSENCES and p.subject != health.node.host)
    for problem in sorted(candidates, key=lambda p: _ABSENCES.index(p.code)):
        row = health.ledger.member_by_host(problem.subject)
        if row is not None and not hosts.is_reporting(health.node, row, now):
            absences.setdefault(row.host, problem)
    return absences


def _get_awaited_host(problem: Problem) -> str:
    if problem.code == Code.MEMBER_OFFLINE:
        return problem.subject
    return problem.awaits if isinstance(problem, Finding) else ""


def _absorb(health: HealthState, cause: Problem, parts: Sequence[Problem]) -> Finding:
    """Make `parts` the effects of `cause`. They keep their alerts if it sends none."""
    if not isinstance(cause, Finding):
        cause = attach(cause, ())
    events = {notice.event for notice in cause.notices}
    if cause.code == Code.MEMBER_OFFLINE:
        events.add("problem.raised")
    is_covered = not events.isdisjoint(health.settings.notify.on)
    notices = (n for n in list_notices(parts) if not is_covered or _is_deadline(health, n))
    effects = (delegate(p, is_delegated=is_covered) for p in parts)
    return replace(cause, notices=(*cause.notices, *notices), effects=(*cause.effects, *effects))


def _is_deadline(health: HealthState, notice: Notice) -> bool:
    """Return whether an alert warns that starting the host will soon no longer be enough."""
    mesh = health.node.get_mesh_row()
    return notice.event == "member.expiring" and not (mesh and mesh.policy.expired_grace_s)


def _is_failure_to_reach_primary(problem: Problem) -> bool:
    callers = (Service.HEARTBEAT, Service.ROSTER_SYNC)
    return problem.code == Code.PROCESS_ERROR and problem.subject in callers


def _get_restriction(health: HealthState, at: Moment) -> str:
    """Name the restriction that `standby promote` would lift, or return ""."""
    node = health.node
    if node.role != "primary" or node.election is None or health.core.storage is not None:
        return ""
    state = get_state_code(node.election.restriction(node.get_election_inputs(), at.now_ms))
    return state if state in {"caretaker", "isolated"} else ""


def _describe_standby(
    health: HealthState, host: str, parts: Sequence[Problem], now: UnixSeconds
) -> Finding:
    if expired := next((p for p in parts if p.code == Code.MEMBER_EXPIRED), None):
        return _absorb(health, expired, [p for p in parts if p is not expired])
    absence = _describe_absence(health, host)
    hint = hosts.format_offline_hint(host)
    return Finding(
        Code.STANDBY_NOT_READY,
        subject=host,
        action=hosts.advise_offline(host),
        notices=list_notices(parts),
        effects=tuple(_iter_effects(health, parts, now)),
        **pack(text=t"standby {absence}; {hint}", remedy=hint, summary=f"standby {absence}"),
    )


def _describe_restriction(
    health: HealthState,
    state: str,
    offline: Sequence[str],
    parts: Sequence[Problem],
    now: UnixSeconds,
) -> Finding:
    absences = "; ".join(_describe_absence(health, host) for host in offline)
    stops_ocsp = any(p.code == Code.OCSP_ISOLATED for p in parts)
    effect = "refuses new hosts, services and devices, and policy and role changes"
    if stops_ocsp:
        effect += ", and OCSP answers tryLater for valid certificates"
    role = "a caretaker" if state == "caretaker" else state
    summary = f"{absences}. {health.node.host} is {role}, so it {effect}"
    action = build_action(
        PROMOTE, advice=f"start {abbreviate_list(offline)}, or if it is really down"
    )
    text = Sentence(t"{summary}; {action.marked_text}")
    return Finding(
        Code.PRIMARY_RESTRICTED,
        severity="error" if stops_ocsp else "warning",
        action=action,
        notices=tuple(
            notice._replace(detail=text.text) if _is_about_redundancy(notice) else notice
            for notice in list_notices(parts)
        ),
        effects=tuple(_iter_effects(health, parts, now)),
        **pack(text=text, remedy=PROMOTE, summary=summary),
    )


def _describe_absence(health: HealthState, host: str) -> str:
    row = health.ledger.member_by_host(host)
    return hosts.describe_absence(health.node, row.member_id if row else "", host)


def _iter_effects(
    health: HealthState, parts: Sequence[Problem], now: UnixSeconds
) -> Iterator[Finding]:
    for part in parts:
        is_offline = part.code == Code.MEMBER_OFFLINE
        is_covered = is_offline and _is_alerted(health, part.subject, parts, now)
        yield delegate(part, is_delegated=is_covered)
        if isinstance(part, Finding):
            yield from part.effects


def _is_alerted(health: HealthState, host: str, parts: Sequence[Problem], now: UnixSeconds) -> bool:
    """Return whether `redundancy.lost` reports this absence. One from before it does not."""
    if "redundancy.lost" not in health.settings.notify.on:
        return False
    if sent := health.ledger.list_alerts(("redundancy.lost",)):
        member = health.ledger.member_by_host(host)
        seen_at = presence.get_last_seen_time(health.node, member, now) if member else None
        return any(row.at > (seen_at or 0) for row in sent)
    return any(map(_is_about_redundancy, list_notices(parts)))


def _is_about_redundancy(notice: Notice) -> bool:
    return notice.event == "redundancy.lost"
