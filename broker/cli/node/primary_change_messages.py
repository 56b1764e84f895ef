"""Tell the user which node is primary after a handover or failover."""

from broker.cli.api.client import APIClient
from broker.cli.context import CLIContext
from broker.cli.node.readiness import is_mesh_port_reachable
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.common.errors import MeshError
from broker.wire.cluster.failover import ListStandbys
from broker.wire.node import GetNode

TAKEOVER_TIMEOUT_MS = 8_000
"""A ready standby takes over within a second or two of the primary stepping down."""


def find_ready_standby(api: APIClient) -> str:
    """Return the first ready standby; "" if there is none or this node is not the primary.

    A standby that has just stopped counts as ready for a grace period, so its port is checked too.
    """
    try:
        view = api.call(ListStandbys())
        node = api.call(GetNode())
    except MeshError:
        return ""
    if view.primary != view.host:
        return ""
    endpoints = {endpoint.host: endpoint for endpoint in node.key_holders}
    ready = (line.host for line in view.lines if line.state == "ready" and line.host in endpoints)
    return next((host for host in ready if is_mesh_port_reachable(endpoints[host])), "")


def wait_for_takeover_and_print_result(ctx: CLIContext, api: APIClient, successor: str) -> None:
    """Wait for `successor` to take over and report it, since mesh commands must now run there."""
    new_primary = poll_until_result_or_timeout(
        lambda: fetch_primary_name_if_standby(api) or None, TAKEOVER_TIMEOUT_MS
    )
    if new_primary:
        ctx.screen.print_note(
            t"{new_primary} is now the primary; to make this host primary again: "
            t"{ctx.format_command('ca unlock')}, then {ctx.format_command('standby promote')}"
        )
    else:
        ctx.screen.print_note(
            t"{successor} has not taken over yet: {ctx.format_command('standby list')}"
        )


def print_other_node_is_primary_note(ctx: CLIContext, api: APIClient) -> None:
    """On a standby, name the primary if it answers.

    A node that has just started remembers a primary that may have been stopped or replaced since.
    """
    try:
        view = api.call(ListStandbys())
    except MeshError:
        return
    is_answering = any(line.state == "primary" and line.ca == "unlocked" for line in view.lines)
    if view.phase == "following" and is_answering:
        ctx.screen.print_note(
            t"this host is a standby, and {view.primary} is the primary; to swap roles: "
            t"{ctx.format_command('standby promote')}"
        )


def fetch_primary_name_if_standby(api: APIClient) -> str:
    """Return the primary's name if this node is a standby, and an empty string otherwise."""
    try:
        node = api.call(GetNode())
    except MeshError:
        return ""
    primary = node.mesh.primary if node.mesh is not None else None
    return primary.host if primary is not None and node.role == "standby" else ""
