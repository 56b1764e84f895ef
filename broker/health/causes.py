"""List a key holder that is offline as one problem, whatever follows from it.

The consequences become the `effects` of that problem. They leave the list but not the alert rules,
so an open alert does not end, and one that no other alert covers is still sent.
"""

from collections.abc import Sequence

from broker.core.caller import Moment
from broker.health import hosts
from broker.health.finding import Finding, Notice, list_notices
from broker.health.state import HealthState
from broker.replication.standbys import describe_standbys
from broker.text import abbreviate_list
from broker.wire.failover import get_state_code
from broker.wire.ids import Service
from broker.wire.problems import Problem
from broker.wire.problems import ProblemCode as Code

PROMOTE = "certmesh standby promote"
_OF_STANDBY = frozenset({Code.MEMBER_OFFLINE, Code.STANDBY_INCOMPLETE, Code.STANDBY_NOT_READY})
_OF_ISOLATION = frozenset({Code.OCSP_ISOLATED, Code.PRIMARY_RESTRICTED})


def combine(health: HealthState, found: list[Problem], at: Moment) -> list[Problem]:
    """Replace the problems that a silent primary or offline standbys cause."""
    if any(p.code == Code.PRIMARY_SILENT for p in found):
        found = [p for p in found if not _is_failure_to_reach_primary(p)]
    unready = {p.subject for p in found if p.code == Code.STANDBY_NOT_READY}
    holders = describe_standbys(health.replication, at.now_ms, at.now) if unready else ()
    offline = [one.host for one in holders if one.state == "away" and one.host in unready]
    if not offline:
        return found
    parts = [p for p in found if p.code in _OF_STANDBY and p.subject in offline]
    if state := _get_restriction(health, at):
        parts += (p for p in found if p.code in _OF_ISOLATION)
        combined = [_describe_restriction(health, state, offline, parts)]
    else:
        combined = [
            _describe_standby(health, host, [p for p in parts if p.subject == host])
            for host in offline
        ]
    return [*(p for p in found if p not in parts), *combined]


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


def _describe_standby(health: HealthState, host: str, parts: Sequence[Problem]) -> Finding:
    absence, hint = _describe_absence(health, host), hosts.format_offline_hint(host)
    return Finding(
        Code.STANDBY_NOT_READY,
        f"standby {absence}; {hint}",
        host,
        remedy=hint,
        notices=list_notices(parts),
        effects=tuple(_to_effect(health, p, parts) for p in parts),
    )


def _describe_restriction(
    health: HealthState, state: str, offline: Sequence[str], parts: Sequence[Problem]
) -> Finding:
    absences = "; ".join(_describe_absence(health, host) for host in offline)
    stops_ocsp = any(p.code == Code.OCSP_ISOLATED for p in parts)
    effect = "refuses new hosts, services and devices, and policy and role changes"
    if stops_ocsp:
        effect += ", and OCSP answers tryLater for valid certificates"
    role = "a caretaker" if state == "caretaker" else state
    text = (
        f"{absences}. {health.node.host} is {role}, so it {effect}; "
        f"start {abbreviate_list(offline)}, or if it is really down: {PROMOTE}"
    )
    return Finding(
        Code.PRIMARY_RESTRICTED,
        text,
        severity="error" if stops_ocsp else "warning",
        remedy=PROMOTE,
        notices=tuple(
            notice._replace(detail=text) if _is_about_redundancy(notice) else notice
            for notice in list_notices(parts)
        ),
        effects=tuple(_to_effect(health, p, parts) for p in parts),
    )


def _describe_absence(health: HealthState, host: str) -> str:
    row = health.ledger.member_by_host(host)
    return hosts.describe_absence(health.node, row.member_id if row else "", host)


def _to_effect(health: HealthState, problem: Problem, parts: Sequence[Problem]) -> Finding:
    is_covered = problem.code == Code.MEMBER_OFFLINE and _is_alerted(health, problem.subject, parts)
    return Finding(problem.code, problem.text, problem.subject, is_delegated=is_covered)


def _is_alerted(health: HealthState, host: str, parts: Sequence[Problem]) -> bool:
    """Return whether `redundancy.lost` reports this absence. It may be open for another reason."""
    if "redundancy.lost" not in health.settings.notify.on:
        return False
    if sent := health.ledger.list_alerts(("redundancy.lost",)):
        return any(_describe_absence(health, host) in row.detail for row in sent)
    return any(map(_is_about_redundancy, list_notices(parts)))


def _is_about_redundancy(notice: Notice) -> bool:
    return notice.event == "redundancy.lost"
