"""The one problem of a host that gets no answer from the primary, and what to do about it."""

from collections.abc import Iterator

from msgspec.structs import replace

from broker.common import sentences
from broker.common.duration import format_duration_floor
from broker.common.sentences import Command, Sentence, Wording
from broker.common.settings.advertised_addresses import split_host_and_port
from broker.common.settings.sections import ListenSettings
from broker.server.engine.core.caller import Moment
from broker.server.engine.peers.presence import compute_heartbeat_timeout_s
from broker.server.monitoring.health.finding import Finding, attach, delegate, list_notices
from broker.server.monitoring.health.state import HealthState
from broker.server.monitoring.shared_settings import lent_targets
from broker.wire.command_spans import pack
from broker.wire.ids import Service
from broker.wire.monitoring.problems import Action, Problem, build_action, build_problem
from broker.wire.monitoring.problems import ProblemCode as Code

EFFECTS_SHOWN = 3
_OF_OWN_RENEWAL = frozenset(
    {Code.CERTIFICATE_RENEWAL_FAILING, Code.CRL_EXPIRING, Code.MEMBER_RENEWAL_OVERDUE}
)


def iter_problems(health: HealthState, at: Moment) -> Iterator[Problem]:
    """Warn if this node cannot reach the primary, even if others pass on its heartbeats."""
    node = health.node
    primary = node.get_remote_primary_endpoint()
    if primary is None or node.role == "primary" or node.get_membership_rejection_reason():
        return
    silent_s = (at.now_ms - node.mesh_view.answered_ms.get(primary.host, at.now_ms)) // 1000
    # In a large mesh, the primary asks for heartbeats that are more than one grace period apart.
    limit_s = max(2 * health.settings.failover.grace.s, compute_heartbeat_timeout_s(node))
    # The failed heartbeats would otherwise be listed as a fault of this host's own processes.
    error = _get_heartbeat_error(health) if node.mesh_view.is_lost(primary.host) else ""
    if silent_s > limit_s or error:
        yield build_problem(
            Code.PRIMARY_UNREACHABLE,
            f"the primary {primary.host} has not answered for {format_duration_floor(silent_s)}, "
            f"so this host may miss renewals and revocations",
            _advise(health, primary.host),
            primary.host,
            detail=error,
        )


def _get_heartbeat_error(health: HealthState) -> str:
    """Return why no key holder has answered the last heartbeat, or "" if one has."""
    for worker in health.processes.workers.list_all_workers():
        if worker.service == Service.HEARTBEAT and worker.liveness == "ready":
            return worker.beat.last_error
    return ""


def _advise(health: HealthState, primary: str) -> Action:
    action = advise_new_address(health)
    if health.node.role != "member" or len(health.node.get_other_key_holder_endpoints()) > 1:
        return action  # a standby can take over, so nothing has to be rebuilt
    return replace(
        action, **pack(advice=t"{advise_rebuild(health, primary)}; if it has a new address")
    )


def advise_new_address(health: HealthState) -> Action:
    primary = health.node.get_remote_primary_endpoint()
    default_port = split_host_and_port(ListenSettings().mesh)[1]
    port = f":{primary.mesh_port}" if primary and primary.mesh_port != default_port else ""
    command = Command(f"certmesh config set discovery.peers ADDRESS{port}")
    return build_action(command, advice="start it, or if it has a new address")


def advise_rebuild(health: HealthState, primary: str) -> Wording:
    """Return the first step after the failure of a CA that has no standby."""
    node = health.node
    lent = lent_targets.get(health.sharing)
    if node.own_copies is not None and node.own_copies.held:
        step: Wording = Sentence(
            t"rebuild it from the newest backup; {Command('certmesh backup list', on=node.host)}"
        )
    elif lent is not None and lent.keepers:
        step = Sentence(
            t"rebuild it from the newest backup; "
            t"{Command('certmesh backup list', on=lent.keepers[0])}"
        )
    else:
        step = "find your newest backup and the recovery kit, and restore it on a new machine"
    return Sentence(t"start {primary}; if it is lost, {step}")


def absorb_effects(found: list[Problem]) -> list[Problem]:
    """Fold what fails for want of the primary into its problem, which names their deadlines.

    A certificate that has already expired stays in the list, because clients reject it now.
    """
    cause = next((p for p in found if p.code == Code.PRIMARY_UNREACHABLE), None)
    if cause is None:
        return found
    renewals = [attach(p, ()) for p in found if _is_renewal(p)]
    callers = (Service.HEARTBEAT, Service.ROSTER_SYNC, *([Service.RENEWAL] if renewals else []))
    parts = [p for p in found if _is_renewal(p) or _is_error_of(p, callers)]
    finding = attach(cause, list_notices(parts))
    shown: list[Wording] = [
        renewal.marked_summary or renewal.marked_text for renewal in renewals[:EFFECTS_SHOWN]
    ]
    if len(renewals) > EFFECTS_SHOWN:
        shown.append(f"and {len(renewals) - EFFECTS_SHOWN} more")
    summary = sentences.join("; ", (finding.marked_summary, *shown))
    whole = build_problem(cause.code, summary, finding.action, detail=finding.marked_detail)
    combined = replace(
        finding,
        **pack(summary=summary, text=whole.marked_text),
        effects=tuple(delegate(part, is_delegated=False) for part in parts),
    )
    return [combined if p is cause else p for p in found if p not in parts]


def _is_renewal(problem: Problem) -> bool:
    return problem.code in _OF_OWN_RENEWAL or (isinstance(problem, Finding) and problem.needs_ca)


def _is_error_of(problem: Problem, services: tuple[Service, ...]) -> bool:
    return problem.code == Code.PROCESS_ERROR and problem.subject.startswith(services)
