"""The values of `--network` and `--allow`, and a site's default name and networks."""

import re
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

import click

from broker.cli.context import CLIContext
from broker.cli.node.certificates import read_leaf_summary
from broker.cli.node.confirm_mesh_destruction import load_own_membership
from broker.common.deploy.backend import ADDRESS_PATTERN
from broker.common.deploy.options import NOBODY
from broker.common.display.formatting import find_unprintable
from broker.common.errors import MeshError, NotPrimaryError
from broker.common.host import addresses
from broker.common.runtime import memo
from broker.common.settings.advertised_addresses import join_host_port, split_host_and_port
from broker.common.settings.sections import DEFAULT_NETWORKS
from broker.wire.authority.policy import GetPolicy
from broker.wire.hostname import is_dns_name, looks_like_ip_address
from broker.wire.hosts.replacement import EVERYONE, NETWORKS_MAX
from broker.wire.people.sites import NAME_BYTES_MAX, NAMES_MAX

ANY = ("any",)
LOOPBACK = ("127.0.0.0/8", "::1/128")
LINK_LOCAL = "fe80::/10"
"""No router forwards it, and a client that has resolved a `.local` name may well use it."""
PORT_MAX = 65535
Network = IPv4Network | IPv6Network


def normalize_address(value: str) -> str:
    """Return `[HOST:]PORT` as HOST:PORT. Nothing else may enter a proxy's configuration."""
    text = value.lower() if ":" in value else f"127.0.0.1:{value}"
    if re.fullmatch(ADDRESS_PATTERN, text):
        host, port = split_host_and_port(text)
        with suppress(ValueError):
            if host == "localhost":
                host = "127.0.0.1"
            elif text.startswith("[") or host.isdecimal() or looks_like_ip_address(host):
                host = str(ip_address(host))
            if port <= PORT_MAX and ".." not in host:
                return join_host_port(host, port)
    raise click.BadParameter(f"{value!r} is not a port or HOST:PORT, such as 3000 or app:3000")


def parse_networks(
    _ctx: click.Context, _param: click.Parameter, values: tuple[str, ...]
) -> tuple[str, ...]:
    if set(values) == set(ANY):
        return ANY
    if len(values) > NETWORKS_MAX:
        raise click.BadParameter(f"at most {NETWORKS_MAX} networks are allowed")
    for value in values:
        if not _is_network(value):
            raise click.BadParameter(
                f"{value!r} is not a network, such as 192.168.1.0/24; give networks, or only any"
            )
    return tuple(dict.fromkeys(str(ip_network(value)) for value in values))


def check_allowed(values: Sequence[str]) -> tuple[str, ...]:
    """Return the names in `--allow`, which has been split at its commas."""
    names = tuple(dict.fromkeys(value.strip() for value in values))
    if len(names) > NAMES_MAX:
        raise click.UsageError(f"--allow takes at most {NAMES_MAX} names")
    for name in names:
        if not is_name(name):
            raise click.UsageError(
                f"--allow: {name[:80]!r} is not a person, host:NAME or device:NAME"
            )
        if name in {NOBODY, EVERYONE} and len(names) > 1:
            raise click.UsageError(f"--allow takes names, or only {name}")
    return names


def is_name(text: str) -> bool:
    return not find_unprintable(text) and 0 < len(text.encode()) <= NAME_BYTES_MAX


def _is_network(text: str) -> bool:
    with suppress(ValueError):
        return "%" not in str(ip_network(text))  # a zone may have any characters
    return False


def list_admitted(ctx: CLIContext, host: str, chosen: tuple[str, ...]) -> tuple[str, ...]:
    """Return the networks that a site admits, or none if it admits everyone."""
    if chosen == ANY:
        return ()
    networks = chosen or memo.recall(list_admitted, lambda: _list_default_networks(ctx, host))
    return tuple(dict.fromkeys((*LOOPBACK, *networks)))


def _list_default_networks(ctx: CLIContext, host: str) -> tuple[str, ...]:
    return (*limit_to_nearby(_read_mesh_networks(ctx, host)), LINK_LOCAL)


def limit_to_nearby(permitted: Sequence[Network]) -> list[str]:
    """Return the parts of the mesh's networks that are private, or that this host is attached to.

    The node can write the certificate that lists them, and must not be able to open a site to the
    internet. A CA without limits stands for the private networks.
    """
    if not permitted:
        return list(DEFAULT_NETWORKS)
    private = [ip_network(one) for one in DEFAULT_NETWORKS]
    attached = map(ip_network, addresses.list_directly_connected_networks())
    nearby = [*private, *(one for one in attached if one.is_global)]
    return [
        str(max(one, other, key=lambda network: network.prefixlen))
        for one in permitted
        for other in nearby
        if one.version == other.version and one.overlaps(other)
    ]


def _read_mesh_networks(ctx: CLIContext, host: str) -> list[Network]:
    """Return the networks in the CA's name constraints, which every host has."""
    from cryptography import x509  # noqa: PLC0415 (slow import)

    from broker.common.certfiles.ca_certificate import get_name_constraints  # noqa: PLC0415

    chain = (ctx.paths.certificates / host / "live" / "chain.pem").read_bytes()
    constraints = get_name_constraints(x509.load_pem_x509_certificate(chain))
    permitted = constraints.value.permitted_subtrees if constraints else None
    return [one.value for one in permitted or () if isinstance(one.value, Network)]


def choose_name(ctx: CLIContext, label: str) -> str:
    domain = memo.recall(_find_host_domain, lambda: _find_host_domain(ctx))
    name = f"{label}.{domain or 'local'}"
    if "." in label or not is_dns_name(name):
        raise click.UsageError(f"{label} has no default name; give one with --name")
    return name


def _find_host_domain(ctx: CLIContext) -> str:
    """Ask for the policy's `host_domain`. A member sees it only in its own certificate."""
    with suppress(NotPrimaryError):
        return ctx.create_api_client().call(GetPolicy()).policy.host_domain
    mesh = load_own_membership(ctx)
    with suppress(OSError, MeshError):
        own = read_leaf_summary(ctx.paths.certificates / mesh.host / "live" / "cert.pem")
        names = set(own.names) - {mesh.server_name, f"{mesh.host}.local"}
        domains = [one.partition(".")[2] for one in names if one.startswith(f"{mesh.host}.")]
        if len(domains) == 1:
            return domains[0]
    return ""


def require_plain_names(names: Sequence[str]) -> None:
    if other := [name for name in names if not is_dns_name(name)]:
        raise click.UsageError(
            f"a site needs plain DNS names, not {other[0]!r}; choose them with --name"
        )
