"""Validate host names and SANs.

A host name must satisfy the rule in `broker.wire.hostname`. A permitted SAN is within the allowed
domains or networks and is never a single label. `rules.policy.rules` builds the policy checks,
including wildcards, on top of this.
"""

import functools
import ipaddress
import re
from collections.abc import Iterable, Sequence
from functools import cache

from broker.common.errors import NameNotAllowedError
from broker.common.sentences import Command
from broker.wire import hostname
from broker.wire.reasons import Reason

Network = ipaddress.IPv4Network | ipaddress.IPv6Network

MDNS_DOMAIN = "local"
"""The multicast DNS domain (RFC 6762 section 3). Every short host name is also valid under it."""

_LABEL = re.compile(hostname.LABEL)


def validate_host_name_syntax(text: str) -> str:
    """Validate a lower-case host name and return it.

    Raises:
        NameNotAllowedError: It is empty, is longer than 253 characters, looks like an IP address,
            or has a label that RFC 1123 2.1 does not allow.
    """
    if not text or len(text) > hostname.HOST_LENGTH_MAX:
        raise NameNotAllowedError(
            f"a host name must have 1 to {hostname.HOST_LENGTH_MAX} characters, but this one has "
            f"{len(text)}",
            hint="use the short name of the machine, such as nas",
        )
    if hostname.looks_like_ip_address(text):
        raise NameNotAllowedError(
            f"{text!r} is not a valid host name: clients would parse it as an IP address",
            hint="use a name such as nas; the IP address is added to the certificate automatically",
            reason=Reason.NAME_LOOKS_LIKE_ADDRESS,
        )
    if not all(_LABEL.fullmatch(label) for label in text.split(".")):
        raise NameNotAllowedError(
            f"{text!r} is not a valid host name",
            hint="use lowercase letters, digits and hyphens, with dots between labels (RFC 1123)",
        )
    return text


def validate_joining_host_name(text: str, domain: str) -> str:
    """Validate the name of a host that joins the mesh with this `domain`, and return it.

    Raises:
        NameNotAllowedError: The name is invalid, or is the qualified form of a short host name. A
            host named `nas.home.internal` could impersonate `nas`.
    """
    short, _, parent = validate_host_name_syntax(text).partition(".")
    if parent in {domain, MDNS_DOMAIN}:
        raise NameNotAllowedError(
            f"{text!r} is reserved for the mesh host {short!r}", hint=f"use the short name {short}"
        )
    return text


def check_mesh_name_is_dns_label(text: str) -> None:
    """Validate a mesh name, which must be a DNS label because it is part of host names.

    Raises:
        NameNotAllowedError: The name is invalid. The hint suggests a valid one.
    """
    if not _LABEL.fullmatch(text):
        suggestion = "-".join(re.findall("[a-z0-9]+", text.lower()))[
            : hostname.LABEL_LENGTH_MAX
        ].strip("-")
        raise NameNotAllowedError(
            f"invalid mesh name {text!r}: it must be a DNS label, like 'home' in nas.home.internal",
            hint=t"use letters, digits and hyphens: "
            t"{Command(f'certmesh init {suggestion or "home"}')}",
        )


def make_mesh_internal_domain(mesh_name: str) -> str:
    """Return the private domain of a mesh; `.internal` is reserved for private use."""
    return f"{mesh_name}.internal"


def make_tls_server_name(host: str, domain: str) -> str:
    """Return the DNS name that clients verify a node's certificate against.

    A single-label name cannot be within a permitted subtree of a name-constrained CA (RFC 5280
    4.2.1.10), so it is qualified with the mesh's domain.
    """
    return host if "." in host else f"{host}.{domain}"


def make_host_domain_name(host: str, host_domain: str) -> str:
    """Return a host's name under the host domain, or "" if there is none or it has a domain."""
    return f"{host}.{host_domain}" if host_domain and "." not in host else ""


def build_host_san_list(
    host: str, domain: str, addresses: Iterable[str], extra: Iterable[str] = ()
) -> tuple[str, ...]:
    """Return a host's SANs: its server name, mDNS name, extra names and addresses."""
    names = [make_tls_server_name(host, domain)]
    if "." not in host:
        names.append(f"{host}.{MDNS_DOMAIN}")
    return tuple(
        dict.fromkeys(
            [*names, *map(canonicalize_ip_address, extra), *map(canonicalize_ip_address, addresses)]
        )
    )


def is_permitted_san(san: str, *, names: Sequence[str], networks: Sequence[str]) -> bool:
    """Return whether a SAN is within the permitted domains or networks.

    `names` are patterns such as `*.home.arpa`, and `networks` are in CIDR form. A wildcard SAN is
    never permitted by this function.
    """
    address = _parse_address(san)
    if address is not None:
        parsed = _parse_networks(tuple(networks))
        return any(address in net for net in parsed if net.version == address.version)
    if "." not in san or not hostname.is_dns_name(san):
        return False
    return any(_is_in_domain(san, pattern) for pattern in names)


def canonicalize_sans(texts: Iterable[str]) -> tuple[str, ...]:
    """Convert DNS names and IP addresses to the form that certificates use."""
    return tuple(canonicalize_ip_address(hostname.normalize_dns_name(text)) for text in texts)


def filter_addresses_in_networks(
    addresses: Iterable[str], networks: Sequence[str]
) -> tuple[str, ...]:
    """Return the IP addresses within `networks`, canonicalized, deduplicated and in order."""
    inside = [
        canonicalize_ip_address(text)
        for text in addresses
        if _parse_address(text) is not None and is_permitted_san(text, names=(), networks=networks)
    ]
    return tuple(dict.fromkeys(inside))


@cache
def _parse_networks(networks: tuple[str, ...]) -> tuple[Network, ...]:
    # Cached, because the policy rarely changes and parsing costs more than the check itself.
    return tuple(ipaddress.ip_network(text) for text in networks)


def _is_in_domain(san: str, pattern: str) -> bool:
    base = pattern.removeprefix("*.")
    return san == base or san.endswith("." + base)


@functools.lru_cache(maxsize=64)
def _parse_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    # Fast path: most SANs are DNS names, and each failed parse raises an exception.
    if not text[-1:].isdigit() and ":" not in text:
        return None
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        return None


def canonicalize_ip_address(text: str) -> str:
    """Return the canonical form of an IP address; return any other text unchanged."""
    address = _parse_address(text)
    return text if address is None else str(address)
