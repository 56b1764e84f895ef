"""Parse probe targets: `tcp://HOST:PORT` or `postgresql://HOST:PORT`."""

import re
from collections.abc import Sequence
from ipaddress import ip_address
from typing import Literal

import msgspec

from broker.wire.hostname import is_dns_name

Scheme = Literal["tcp", "postgresql"]
PORT_MAX = 65_535
TARGETS_MAX = 8
"""Limit on the targets of one guest or service."""

_TARGET = re.compile(
    r"(?P<scheme>tcp|postgresql)://"
    r"(?:\[(?P<six>[0-9a-fA-F:.]+)\]|(?P<host>[^\[\]:/\s]+)):(?P<port>[0-9]{1,5})"
)


class TLSProbeTarget(msgspec.Struct, frozen=True):
    """A port that serves TLS, either directly or after PostgreSQL's SSLRequest."""

    scheme: Scheme
    host: str
    port: int


def parse_tls_probe_target(text: str) -> TLSProbeTarget:
    """Parse a probe target, or raise `ValueError` if its scheme or port is invalid."""
    match = _TARGET.fullmatch(text)
    if match is None or not 0 < int(match["port"]) <= PORT_MAX:
        raise ValueError(f'`probe` must be tcp://HOST:PORT or postgresql://HOST:PORT, not "{text}"')
    scheme: Scheme = "postgresql" if match["scheme"] == "postgresql" else "tcp"
    return TLSProbeTarget(scheme, match["six"] or match["host"], int(match["port"]))


def choose_server_name(target: str, names: Sequence[str], below: Sequence[str] = ()) -> str:
    """Return the SNI name for a target of a certificate with these names, or "" for none.

    It is the target's host if the names or the domains in `below` cover it, and otherwise the
    first plain DNS name.
    """
    host = parse_tls_probe_target(target).host.lower()
    wildcard = f"*.{host.partition('.')[2]}"
    is_covered = host in names or wildcard in names or any(host.endswith(f".{d}") for d in below)
    candidates = (host, *names) if is_covered else names
    return next(filter(is_dns_name, candidates), "")


def normalize_probe_target(text: str) -> str:
    """Return a target in canonical form, or raise `ValueError` if its host is invalid too."""
    try:
        target = parse_tls_probe_target(text.lower())
        host = target.host if is_dns_name(target.host) else str(ip_address(target.host))
    except ValueError:
        raise ValueError(
            f"{text[:80]!r} is not of the form tcp://HOST:PORT or postgresql://HOST:PORT"
        ) from None
    return f"{target.scheme}://{f'[{host}]' if ':' in host else host}:{target.port}"
