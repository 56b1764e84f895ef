"""Build the endpoints at which other nodes reach this node and its primary."""

from broker.common.settings.advertised_addresses import (
    choose_advertised_addresses,
    split_host_and_port,
)
from broker.common.settings.sections import Settings
from broker.server.engine.node.state import NodeState
from broker.server.rules.policy.names import make_mesh_internal_domain, make_tls_server_name
from broker.wire.node import Membership, NodeEndpoint


def build_local_endpoint(node: NodeState, domain: str) -> NodeEndpoint:
    """Return this node's endpoint, from its settings and its current addresses."""
    return build_endpoint(node.settings, node.host, domain, node.addresses)


def get_primary_endpoint(node: NodeState) -> NodeEndpoint | None:
    """Return the primary's endpoint, which may be this node's own, or None if unknown."""
    membership = node.membership
    if membership is None:
        return None
    if node.role == "primary":
        return build_local_endpoint(node, get_mesh_domain(membership))
    known = node.get_remote_primary_endpoint() or membership.primary
    return known if known.host != node.host else None  # a stale record of this node itself


def get_mesh_domain(membership: Membership) -> str:
    if "." in membership.host:
        # A dotted host name is its own server name and does not contain the mesh domain.
        return make_mesh_internal_domain(membership.mesh_name)
    return membership.server_name.removeprefix(f"{membership.host}.")


def build_endpoint(
    settings: Settings, host: str, domain: str, detected: tuple[str, ...]
) -> NodeEndpoint:
    """Build a node's endpoint from its settings.

    `detected` addresses are used if the node listens on all interfaces and configures no addresses.
    """
    listen = settings.listen
    return NodeEndpoint(
        host=host,
        addresses=choose_advertised_addresses(
            settings.node.addresses, (listen.mesh, listen.enroll), detected
        ),
        enroll_port=split_host_and_port(listen.enroll)[1],
        mesh_port=split_host_and_port(listen.mesh)[1],
        server_name=make_tls_server_name(host, domain),
    )
