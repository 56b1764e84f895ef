"""What each kind of root permits. The kind is read from the certificate and stored nowhere else."""

import ipaddress
from collections.abc import Sequence

from cryptography import x509

from broker.common.certfiles.ca_certificate import get_name_constraints, list_permitted_subtrees
from broker.common.certfiles.x509_fields import get_extension
from broker.wire.authority.root_kind import RootKind

# `read_kind` recognizes a private root by these values. If one is added, it must still recognize
# the roots that were made without it.
PRIVATE_DOMAINS = (
    *("lan", "home", "corp", "intranet", "private", "localdomain", "localhost", "test"),
    *("fritz.box", "home.arpa", "internal", "local"),
)
"""Domains that local networks commonly use and in which nobody can register a name."""
PRIVATE_NETWORKS = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7")
LOOPBACK_AND_LINK_LOCAL = ("127.0.0.0/8", "169.254.0.0/16", "::1/128", "fe80::/10")
PRIVATE_SUBTREES = (*PRIVATE_DOMAINS, *PRIVATE_NETWORKS, *LOOPBACK_AND_LINK_LOCAL)


def read_kind(root: x509.Certificate) -> RootKind:
    if get_name_constraints(root) is None:
        return "unlimited"
    return "private" if set(PRIVATE_SUBTREES) <= set(list_permitted_subtrees(root)) else "policy"


def is_for_tls(root: x509.Certificate) -> bool:
    return get_extension(root, x509.ExtendedKeyUsage) is not None


def add_private_subtrees(
    domains: Sequence[str], networks: Sequence[str]
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the private domains and networks, followed by those given that they do not cover."""
    return (
        (*PRIVATE_DOMAINS, *list_public(domains)),
        (*PRIVATE_NETWORKS, *LOOPBACK_AND_LINK_LOCAL, *list_public(networks)),
    )


def list_public(values: Sequence[str]) -> tuple[str, ...]:
    """Return the domains and networks that reach beyond the private ones."""
    return tuple(
        value
        for value in values
        if not any(is_within(value, subtree) for subtree in PRIVATE_SUBTREES)
    )


def is_within(value: str, subtree: str) -> bool:
    """Return whether a permitted subtree covers a lowercase domain or a network."""
    try:
        inner = ipaddress.ip_network(value)
        outer = ipaddress.ip_network(subtree)
    except ValueError:
        return f".{value}".endswith(f".{subtree}")
    return inner.network_address in outer and inner.broadcast_address in outer
