"""Detect this node's addresses and keep the advertised ones up to date.

Members report their addresses in every heartbeat, and the primary writes its own into the roster.
Until that propagates, other nodes look for the primary; see `cluster.failover.address_search`.
"""

import contextlib

import msgspec

from broker.common.host.addresses import (
    detect_addresses,
    get_bridge_or_loopback_addresses,
    is_local_address,
    routed_addresses,
)
from broker.server.engine.core.batch import Batch
from broker.server.engine.node.endpoints import build_local_endpoint, get_mesh_domain
from broker.server.engine.node.logic.advertised_addresses import choose_advertised_addresses
from broker.server.engine.node.membership import write_membership
from broker.server.engine.node.state import NodeState
from broker.wire.journal.facts import MemberEndpointOrKeyChanged

ACTOR = "broker"
LOCAL_ADDRESSES = "addresses"


def load_advertised(node: NodeState) -> None:
    """Load the addresses that this node advertised before the broker restarted."""
    stored = node.ledger.get_local_value(LOCAL_ADDRESSES)
    if stored is not None:
        node.known_addresses = msgspec.msgpack.decode(stored, type=tuple[str, ...])


def choose_current(node: NodeState) -> tuple[str, ...]:
    """Detect this machine's addresses, and return those to advertise."""
    routed = routed_addresses(_get_followed_primary_addresses(node))
    available = () if routed else detect_addresses()  # slow, and only needed without a route
    return choose_advertised_addresses(node.known_addresses, routed, available, is_local_address)


def refresh_advertised_addresses(node: NodeState, batch: Batch) -> None:
    """Detect a change of this machine's addresses, and persist and advertise the new ones."""
    before = node.known_addresses
    current = choose_current(node)
    if current != before:
        node.known_addresses = current
        batch.on_rollback.append(lambda: setattr(node, "known_addresses", before))
        batch.set_node_local_value(LOCAL_ADDRESSES, msgspec.msgpack.encode(current))
    # An address that belongs to no interface is a guess. It is advertised but never persisted.
    node.addresses = current or get_bridge_or_loopback_addresses()
    if current and node.is_active_primary and node.role == "primary":
        journal_own_endpoint_if_changed(node, batch, ACTOR)


def save_contact(node: NodeState) -> None:
    """Keep another key holder, preferably the primary, in the membership file.

    A standby that leaves a shared database starts with an empty ledger and knows no other host.
    The one that it joined through may be gone, and the creator of the CA would know only itself.
    """
    if node.membership is None or not node.ledger.is_shared:
        return
    saved = node.membership.primary
    others = node.get_other_key_holder_endpoints()
    contact = (
        node.get_remote_primary_endpoint()
        or others.get(saved.host)
        or next(iter(others.values()), saved)
    )
    if contact != saved:
        membership = msgspec.structs.replace(node.membership, primary=contact)
        with contextlib.suppress(OSError):  # disk full: the next check retries
            write_membership(node.paths, membership)
            node.update_membership(membership)


def _get_followed_primary_addresses(node: NodeState) -> tuple[str, ...]:
    """Return the addresses of the primary that this node follows, or () on the primary."""
    leader = node.get_remote_primary_endpoint()
    if leader is None and node.membership is not None:
        leader = node.membership.primary  # no contact with a primary yet
    is_own = leader is None or leader.host == node.host or node.role == "primary"
    return () if leader is None or is_own else leader.addresses


def journal_own_endpoint_if_changed(node: NodeState, batch: Batch, actor: str) -> None:
    """Journal this node's current endpoint if the roster has a different one."""
    membership = node.membership
    assert membership is not None
    row = node.ledger.member(membership.member_id)
    endpoint = build_local_endpoint(node, get_mesh_domain(membership))
    if row is None or row.state != "active" or not endpoint.addresses:
        return  # a restore gives up this identity, whose record says where the old machine is
    recorded = row.endpoint  # an address change does not affect names
    endpoint = msgspec.structs.replace(
        endpoint, host=recorded.host, server_name=recorded.server_name
    )
    if endpoint != recorded:
        batch.append(MemberEndpointOrKeyChanged(membership.member_id, endpoint), actor)
