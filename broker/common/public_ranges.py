"""Recognize the domains and networks that would void a CA's name constraints.

A CA that may sign under `dev`, or for `0.0.0.0/0`, can impersonate strangers to every device that
trusts it. Only values that are being added are refused, so that a mesh which already has one keeps
working.
"""

import functools
import ipaddress
from collections.abc import Iterable

from broker.common.certfiles import root_limits
from broker.common.errors import MeshError, PolicyRefusedError
from broker.wire.hostname import normalize_dns_name

_PREFIX_LENGTH_MIN = {
    ipaddress.ip_network("0.0.0.0/1"): 8,
    ipaddress.ip_network("128.0.0.0/2"): 8,
    ipaddress.ip_network("192.0.0.0/3"): 8,
    ipaddress.ip_network("::ffff:0:0/96"): 96 + 8,
    ipaddress.ip_network("2000::/3"): 16,
}
"""The internet's unicast ranges, and the largest block in each that one organization can have."""


def require_limited(
    domains: Iterable[str],
    networks: Iterable[str] = (),
    *,
    error: type[MeshError] = PolicyRefusedError,
) -> None:
    """Raise `error` for a public suffix, or a network that spans many owners."""
    for domain in find_public_suffixes(domains):
        raise error(
            f"{domain} is a public suffix: the CA could impersonate everybody's sites under it",
            hint="use a domain that you own, such as example.com, or a private one, such as lan",
            names=(domain,),
        )
    for network in find_vast_networks(networks):
        raise error(
            f"{network} is a large part of the internet: the CA could impersonate every address "
            "in it",
            hint="use the network that your hosts are in, or single addresses",
            names=(network,),
        )


def find_public_suffixes(domains: Iterable[str]) -> tuple[str, ...]:
    """Return the domains that the Public Suffix List names, without a leading `*.`."""
    names = (normalize_dns_name(domain.strip()).lstrip("*.") for domain in domains if domain)
    return _look_up(root_limits.list_public(tuple(names)))


@functools.lru_cache(maxsize=8)
def _look_up(names: tuple[str, ...]) -> tuple[str, ...]:
    """Cache the answers and not the list, which would cost an idle broker a megabyte."""
    if not names:
        return ()
    from publicsuffixlist import PublicSuffixList  # noqa: PLC0415 (most meshes never need it)

    has_idn = any("xn--" in name for name in names)
    suffixes = PublicSuffixList(accept_unknown=False, accept_encoded_idn=has_idn)
    # A country that registers only under co, org and so on, as za does, is not listed itself.
    return tuple(
        name
        for name in names
        if suffixes.is_public(name) or ("." not in name and suffixes.is_public(f"co.{name}"))
    )


def find_vast_networks(networks: Iterable[str]) -> tuple[str, ...]:
    """Return those of the valid `networks` that have more public addresses than one owner."""
    return tuple(text for text in networks if _is_vast(ipaddress.ip_network(text)))


def _is_vast(network: ipaddress.IPv4Network | ipaddress.IPv6Network) -> bool:
    return any(
        network.version == public.version and network.overlaps(public)
        for public, length_min in _PREFIX_LENGTH_MIN.items()
        if network.prefixlen < length_min
    )
