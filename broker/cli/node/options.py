"""Options shared by `init` and `join`: the node's name, listen address, ports and settings."""

import ipaddress
import os
import re
from collections.abc import Callable
from typing import Any

import click
import msgspec

from broker.cli.context import CLIContext
from broker.cli.node.home import SettingValues, parse_setting_options
from broker.cli.terminal.arguments import HOST
from broker.common.host import container
from broker.common.sentences import Wording
from broker.common.settings.advertised_addresses import WILDCARD_ADDRESSES, join_host_port
from broker.wire.monitoring.problems import ProblemCode

ENROLL_PORT = 7642
MESH_PORT = 7643
ALL_INTERFACES = "::"
"""All interfaces, including IPv4. The ports are open to the LAN and protected by TLS."""
LOCALHOST = "localhost"
"""The host name of a machine that nobody has named."""


class NodeOptions(msgspec.Struct, frozen=True):
    """The values of the shared options. Zero or empty means that the option was not given."""

    node_name: str
    listen: str
    enroll_port: int
    mesh_port: int
    setting: tuple[str, ...]

    def requested_settings(self) -> dict[tuple[str, str], Any]:
        keys: dict[tuple[str, str], Any] = {}
        if self.node_name:
            keys["node", "name"] = self.node_name
        if self.listen:
            keys["listen", "enroll"] = join_host_port(self.listen, self.enroll_port or ENROLL_PORT)
            keys["listen", "mesh"] = join_host_port(self.listen, self.mesh_port or MESH_PORT)
            if self.listen not in WILDCARD_ADDRESSES:
                keys["node", "addresses"] = [self.listen]
        else:
            if self.enroll_port:
                keys["listen", "enroll"] = join_host_port(ALL_INTERFACES, self.enroll_port)
            if self.mesh_port:
                keys["listen", "mesh"] = join_host_port(ALL_INTERFACES, self.mesh_port)
        return keys | parse_setting_options(self.setting)


def add_node_options[Decorated: Callable[..., Any]](command: Decorated) -> Decorated:
    """Add the shared options to a command."""
    for option in reversed(
        (
            click.option(
                "--node-name", default="", type=HOST, help="Node name (default: the host name)."
            ),
            click.option(
                "--listen",
                default="",
                metavar="ADDRESS",
                help="IP address to listen on (default: all).",
            ),
            click.option(
                "--enroll-port",
                type=click.IntRange(1, 65535),
                default=None,
                help=f"Port for enrolling new hosts (default: {ENROLL_PORT}).",
            ),
            click.option(
                "--mesh-port",
                type=click.IntRange(1, 65535),
                default=None,
                help=f"Port for traffic between hosts (default: {MESH_PORT}).",
            ),
            click.option(
                "--setting",
                multiple=True,
                metavar="SECTION.KEY=VALUE",
                help="Write a setting to certmesh.toml; VALUE is TOML. Repeatable.",
            ),
        )
    ):
        command = option(command)
    return command


def pop_node_options(options: dict[str, Any]) -> NodeOptions:
    """Remove the shared options from a command's keyword arguments and return them.

    Raises:
        click.UsageError: `--listen` is not an IP address.
    """
    listen = options.pop("listen")
    if listen:
        try:
            ipaddress.ip_address(listen)
        except ValueError:
            raise click.UsageError(f'--listen must be an IP address, not "{listen}"') from None
    return NodeOptions(
        node_name=options.pop("node_name"),
        listen=listen,
        enroll_port=options.pop("enroll_port") or 0,
        mesh_port=options.pop("mesh_port") or 0,
        setting=options.pop("setting"),
    )


def build_default_node_settings(host: str = "") -> SettingValues:
    """Return the settings that a new node gets by default: its name and the approval queue.

    The queue for join approvals is enabled on every node, even if approval is not required yet. Any
    node may become primary, a later policy or a rejoin may need approval, and without the queue
    such requests would be denied.
    """
    return {
        ("node", "name"): host or derive_node_name_from_hostname(),
        ("approval", "decider"): "queue",
    }


def reject_container_id_as_node_name(settings: SettingValues) -> None:
    """Raise `click.UsageError` if the node would be named after its container's ID."""
    is_named = ("node", "name") in settings or os.environ.get("CERTMESH_NODE_NAME")
    if not is_named and container.has_generated_hostname():
        raise click.UsageError(
            f"this container has the generated host name {os.uname().nodename}; name the node with "
            "--node-name NAME, or set hostname: in the Compose file"
        )


def warn_about_bridge_network(ctx: CLIContext) -> None:
    """Warn if this node would advertise the private address of its container."""
    if not ctx.node_option and container.is_on_bridge_network() and not ctx.settings.node.addresses:
        ctx.screen.warn(
            ProblemCode.NODE_BRIDGE_NETWORK,
            t"{container.BRIDGE_NETWORK_WARNING}; {container.BRIDGE_NETWORK_HINT}",
        )


def warn_if_named_localhost(ctx: CLIContext, host: str, advice: Wording) -> None:
    """Only warn, because scripts may rely on that name."""
    if host == LOCALHOST:
        ctx.screen.warn(
            ProblemCode.NODE_NAMED_LOCALHOST,
            t"this host's name in the mesh is {host}, which on every other machine means that "
            t"machine itself; {advice}",
        )


def derive_node_name_from_hostname() -> str:
    """Return the first label of the host name, normalized per RFC 1123.

    The rest is dropped because the CA rejects names in domains that the mesh does not own.
    """
    label = re.sub(r"[^a-z0-9-]+", "-", os.uname().nodename.partition(".")[0].lower()).strip("-")
    return label[:63] or "node"
