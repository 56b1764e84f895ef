"""What a host reports once the mesh rejects it.

It hears from no other host, so it cannot judge them. It gets no certificates or revocation lists
either, so rejoining is the only remedy for its own.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from broker.common.display.rejoin_hint import REVOKED_REASONS
from broker.server.engine.node.state import NodeState
from broker.server.monitoring.health.finding import Finding
from broker.server.monitoring.health.rules import get_rule
from broker.wire.deployments import Deployment
from broker.wire.problems import Action, Problem
from broker.wire.problems import ProblemCode as Code

HINT = "rejoin the mesh"
_OF_OWN_SERVERS = ("service.", Code.SSH_HOST_SETUP)
_OF_KEY_HOLDERS = ("backup.", "ca.", "primary.", "standby.")


def is_removed(node: NodeState) -> bool:
    """A restored primary may be rejected under its former identity, and still be the CA."""
    return bool(node.get_membership_rejection_reason()) and not node.is_active_primary


def is_revoked(node: NodeState) -> bool:
    """Return whether all of this host's certificates were revoked. No CRL arrives to say so."""
    reason = node.get_membership_rejection().reason
    return reason in REVOKED_REASONS and is_removed(node)


def correct_hint(entry: Deployment) -> Deployment:
    """Do not advise a renewal, which the CA would refuse."""
    if not entry.problem or entry.kind == "host" or entry.state == "waiting" or entry.source:
        return entry
    return replace(entry, hint=HINT, command="")


def iter_relevant(problems: Iterable[Problem]) -> Iterator[Problem]:
    """Yield the problems of the host itself."""
    for problem in problems:
        code = problem.code
        if code in {Code.CERTIFICATE_RENEWAL_FAILING, Code.MEMBER_RENEWAL_OVERDUE}:
            assert isinstance(problem, Finding)
            yield replace(problem, remedy=HINT, action=Action(advice=HINT))
        elif code.startswith(_OF_OWN_SERVERS) or (
            get_rule(code).scope in {"node", "local"} and not code.startswith(_OF_KEY_HOLDERS)
        ):
            yield problem
