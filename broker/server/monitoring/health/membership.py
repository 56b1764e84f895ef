"""The problem of a node that the mesh no longer accepts, with the way back that is safe now."""

from msgspec.structs import replace

from broker.common.display.rejoin_hint import describe_rejection, format_rejoin_hint
from broker.server.cluster.failover import fencing
from broker.server.engine.core.caller import Moment
from broker.server.monitoring.health.finding import attach
from broker.server.monitoring.health.state import HealthState
from broker.wire.problems import Action, Problem, ProblemCode, build_problem

RECLAIM = Action(
    "certmesh ca reclaim", advice="if that was a mistake, switch that machine off, and run here"
)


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
    return build_problem(ProblemCode.NODE_REMOVED, text, Action(advice=f"to rejoin: {rejoin}"))


def _describe_replaced_ca(health: HealthState, at: Moment, text: str, rejoin: str) -> Problem:
    """Advise erasing the key only while another CA answers. An alert is read too late for that."""
    node = health.node
    if fencing.find_running_successor(health.failover, at.now_ms):
        action = Action(
            advice=f"{RECLAIM.text}; otherwise, erase the CA key that this host still has: "
            f"certmesh ca destroy; or to rejoin: {rejoin}"
        )
    else:
        text += ". The other machine does not answer, so this may be the only CA"
        action = replace(RECLAIM, advice="start it, or if it was restored by mistake and is gone")
    alert = build_problem(
        ProblemCode.RESTORE_REPLACED, f"the CA has stopped, because {node.explain_fence()}", RECLAIM
    )
    problem = attach(build_problem(ProblemCode.NODE_REMOVED, text, action), ())
    return replace(problem, effects=(attach(alert, ()),))
