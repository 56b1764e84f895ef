"""What a host reports once the mesh rejects it.

It hears from no other host, so it cannot judge them. It gets no certificates or revocation lists
either, so rejoining is the only remedy for its own.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from broker.common.display.rejoin_hint import (
    describe_rejection,
    format_rejoin_hint,
)
from broker.common.errors import WithheldError
from broker.common.sentences import Command, Sentence, Wording
from broker.server.cluster.failover import fencing, reclaim
from broker.server.engine.core.caller import Moment
from broker.server.engine.node.state import NodeState
from broker.server.monitoring.health.finding import Finding, attach
from broker.server.monitoring.health.rules import get_rule
from broker.server.monitoring.health.state import HealthState
from broker.wire.certificates.deployments import Deployment
from broker.wire.command_spans import pack
from broker.wire.monitoring.problems import Action, Problem, build_action, build_problem
from broker.wire.monitoring.problems import ProblemCode as Code

RECLAIM = build_action(
    "certmesh ca reclaim", advice="if that was a mistake, switch that machine off, and run here"
)
_OF_OWN_SERVERS = ("service.", Code.SSH_HOST_SETUP)
_OF_KEY_HOLDERS = ("backup.", "ca.", "primary.", "standby.")


def is_removed(node: NodeState) -> bool:
    """A restored primary may be rejected under its former identity, and still be the CA."""
    return bool(node.get_membership_rejection_reason()) and not node.is_active_primary


def _choose_hint(node: NodeState) -> str:
    """Rejoining erases the CA key, of which a replaced CA may have the only copy."""
    return "first follow the advice about this host" if node.is_replaced else "rejoin the mesh"


def correct_hint(node: NodeState, entry: Deployment) -> Deployment:
    """Do not advise a renewal, which the CA would refuse."""
    if not entry.problem or entry.kind == "host" or entry.state == "waiting" or entry.source:
        return entry
    return replace(entry, command="", **pack(hint=_choose_hint(node)))


def iter_relevant(node: NodeState, problems: Iterable[Problem]) -> Iterator[Problem]:
    """Yield the problems of the host itself."""
    hint = _choose_hint(node)
    for problem in problems:
        code = problem.code
        if code in {Code.CERTIFICATE_RENEWAL_FAILING, Code.MEMBER_RENEWAL_OVERDUE}:
            assert isinstance(problem, Finding)
            yield replace(problem, action=build_action(advice=hint), **pack(remedy=hint))
        elif code.startswith(_OF_OWN_SERVERS) or (
            get_rule(code).scope in {"node", "local"} and not code.startswith(_OF_KEY_HOLDERS)
        ):
            yield problem


def find_problem(health: HealthState, at: Moment) -> Problem | None:
    node = health.node
    rejection = node.get_membership_rejection()
    if not rejection.detail:
        return None
    assert node.membership is not None
    rejoin = format_rejoin_hint(node.host, node.membership.member_id, *rejection)
    text = f"this host is {describe_rejection(rejection.reason)}: {rejection.detail}"
    if node.fenced_by:
        text += ". Its servers may admit clients that were revoked since"
    if node.is_replaced:
        return _describe_replaced_ca(health, at, text, rejoin)
    if node.fenced_by:
        text += ". If no key holder is left, restore a backup on a new machine"
    return build_problem(Code.NODE_REMOVED, text, build_action(advice=t"to rejoin, {rejoin}"))


def _describe_replaced_ca(health: HealthState, at: Moment, text: str, rejoin: Wording) -> Problem:
    """Advise erasing the key only while another CA answers. An alert is read too late for that."""
    node = health.node
    retire = Sentence(
        t"erase the CA key that this host still has: {Command('certmesh ca destroy')}; or to "
        t"rejoin, {rejoin}"
    )
    running = fencing.find_running_successor(health.failover, at.now_ms)
    refusal = _find_reclaim_refusal(health)
    if running is None:
        text += ". The other machine does not answer, so this may be the only CA"
        action = replace(
            RECLAIM, **pack(advice="start it, or if it was restored by mistake and is gone")
        )
        if refusal is not None:
            action = build_action(advice=t"start it, or {refusal.marked_hint}")
    elif running.host != node.host:
        text += f". {running.host} has the CA's key and records, and can take over"
        action = build_action(
            advice=t"once {running.host} or that machine is the primary, {retire}"
        )
    else:
        advice = Sentence(t"if that machine stays the CA, {retire}")
        action = build_action(advice=advice if refusal else t"{RECLAIM.marked_text}; {advice}")
    alert = build_problem(
        Code.RESTORE_REPLACED,
        f"the CA has stopped, because {node.explain_fence()}",
        Action("certmesh status") if refusal else RECLAIM,
    )
    problem = attach(build_problem(Code.NODE_REMOVED, text, action), ())
    return replace(problem, effects=(attach(alert, ()),))


def _find_reclaim_refusal(health: HealthState) -> WithheldError | None:
    try:
        reclaim.require_possible(health.failover)
    except WithheldError as error:
        return error
    return None
