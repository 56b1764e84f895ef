"""Detect and handle cloned members, such as a disk copy started next to the original.

Both machines pass authentication, and they would keep overwriting each other's address and
deployment state in the journal. Broker instance IDs tell them apart; see
`rules.failover_election.clone_detection`. The machine seen first keeps working. The other's
reports are ignored, and every heartbeat reply tells it so.
"""

from collections.abc import Iterator

from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command, Sentence, Wording
from broker.common.units import Millis
from broker.server.engine.node.state import NodeState
from broker.server.ledger.rows import MemberRow
from broker.wire.hosts.roster import AuthenticatedPeer
from broker.wire.monitoring.problems import (
    Problem,
    ProblemCode,
    build_action,
    build_problem,
)

SEPARATE_CLONE_HINT = Sentence(
    t"{Command('certmesh invite create {host}-2', on='the primary')}; then "
    t"{Command('certmesh join --again --node-name {host}-2 INVITE', on='the copy')}"
)
"""Commands that turn a clone into a separate member."""
UNKNOWN_ADDRESS = "an unknown address"


def find_original_address(
    node: NodeState, member: MemberRow, peer: AuthenticatedPeer, instance_id: str, now_ms: Millis
) -> str:
    """Record a heartbeat's instance ID. If the sender is a clone, return the original's address.

    Return "" otherwise, and for older releases, which send no instance ID.
    """
    detector = node.clones
    was_cloned = detector.is_cloned(member.host, now_ms)
    detector.record_message_from_host_instance(member.host, instance_id, peer.address, now_ms)
    if not detector.is_cloned(member.host, now_ms):
        return ""
    original = detector.find_original_instance_id(
        member.host, now_ms, frozenset(member.endpoint.addresses)
    )
    if not was_cloned and member.role == "member":
        addresses = detector.find_cloned_hosts(now_ms)[member.host]
        log(EventName.MEMBER_DOUBLED, host=member.host, addresses=addresses)
    if instance_id in {"", original}:
        return ""
    return detector.get_last_seen_address(member.host, original) or UNKNOWN_ADDRESS


def find_cloned_members(node: NodeState, now_ms: Millis) -> dict[str, tuple[str, ...]]:
    """Map each cloned member that lacks the CA key to its addresses, the original's first.

    `cluster.failover.clone_detection` covers key holders.
    """
    clones = {}
    for host, addresses in node.clones.find_cloned_hosts(now_ms).items():
        member = node.ledger.member_by_host(host)
        if member is not None and member.role == "member":
            known_addresses = frozenset(member.endpoint.addresses)
            original = node.clones.get_last_seen_address(
                host, node.clones.find_original_instance_id(host, now_ms, known_addresses)
            )
            clones[host] = tuple(sorted(addresses, key=lambda address: address != original))
    return clones


def iter_cloned_member_warnings(node: NodeState, now_ms: Millis) -> Iterator[Problem]:
    """Yield a warning with recovery steps for each cloned member."""
    for host, addresses in find_cloned_members(node, now_ms).items():
        where = f", at {' and '.join(addresses)}" if len(addresses) > 1 else ""
        yield build_problem(
            ProblemCode.MEMBER_CLONED,
            f"two machines run as {host}{where}; one has a copy of the other's disk, and only "
            f"the {'first' if where else 'original'} is accepted",
            build_action(
                advice=t"to make the copy a separate host, "
                t"{SEPARATE_CLONE_HINT.format(host=host)}; if the copy is not yours, the "
                t"key of {host} is compromised: {Command(f'certmesh host revoke {host}')}"
            ),
            host,
        )


def iter_warnings(node: NodeState) -> Iterator[Problem]:
    """Yield a warning with recovery steps if this machine is the clone."""
    if not node.mesh_view.original_address:
        return
    fix: Wording = Sentence(t"stop this node: {Command('certmesh down')}")
    if node.role == "member":
        fix = Sentence(
            t"to make this machine a separate host, {SEPARATE_CLONE_HINT.format(host=node.host)}"
        )
    yield build_problem(
        ProblemCode.NODE_CLONED,
        f"another machine, at {node.mesh_view.original_address}, was already running as "
        f"{node.host}, so this "
        f"node's reports are ignored",
        build_action(advice=fix),
    )
