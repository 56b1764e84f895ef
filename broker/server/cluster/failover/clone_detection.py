"""Detect cloned key holders, from this node's own observations and from other nodes' reports.

A node cannot detect its own clone, because neither copy contacts itself. Each key holder therefore
lists the clones it sees in its role report, which is how the cloned node finds out.
"""

from collections.abc import Iterator

from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.units import Millis
from broker.server.cluster.failover.state import FailoverState
from broker.wire.problems import Action, Problem, ProblemCode, build_problem
from broker.wire.signed_statements import KeyHolderRoleReport


def record_instance_id(
    failover: FailoverState, claim: KeyHolderRoleReport, address: str, now_ms: Millis
) -> None:
    """Record the instance ID in a key holder's role report, and log when it reveals a clone."""
    detector = failover.gossip.clones
    before = detector.find_cloned_hosts(now_ms)
    detector.record_message_from_host_instance(claim.host, claim.life, address, now_ms)
    addresses = detector.find_cloned_hosts(now_ms).get(claim.host)
    if addresses is not None and claim.host not in before:
        log(EventName.MEMBER_DOUBLED, host=claim.host, addresses=addresses)


def find_cloned_key_holders(failover: FailoverState, now_ms: Millis) -> dict[str, tuple[str, ...]]:
    """Return the cloned key holders, each with its known addresses."""
    clones = failover.gossip.clones.find_cloned_hosts(now_ms)
    if failover.node.election is None:
        return clones
    since_ms = Millis(now_ms - failover.settings.failover.grace.ms)
    for sender, claim in failover.role_reports.items():
        if claim.doubled and failover.node.election.contacts.has_contact_since(sender, since_ms):
            clones.update((host, ()) for host in claim.doubled if host not in clones)
    return clones


def iter_cloned_key_holder_warnings(failover: FailoverState, now_ms: Millis) -> Iterator[Problem]:
    """Yield a warning with recovery steps for each cloned key holder."""
    for host, addresses in find_cloned_key_holders(failover, now_ms).items():
        where = f" ({' and '.join(addresses)})" if len(addresses) > 1 else ""
        yield build_problem(
            ProblemCode.STANDBY_CLONED,
            f"two machines run as {host}{where}, one from a copy of the other's disk",
            Action(
                advice="stop the copy with certmesh down. If the copy is not yours, the CA key is "
                f"compromised: certmesh host revoke {host}, then certmesh ca rollover start"
            ),
            host,
        )
