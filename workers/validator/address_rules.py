"""Sans-IO rules for the addresses and redirects that the validator may follow.

An untrusted client chooses the name and therefore the address. To prevent server-side request
forgery, loopback, link-local and cloud metadata addresses are always rejected.
"""

from collections.abc import Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import NamedTuple
from urllib.parse import urljoin, urlsplit

from broker.wire.certificates.challenges import Problem

METADATA_ADDRESSES = frozenset(
    map(ip_address, ("fd00:ec2::254", "fd20:ce::254", "100.100.100.200", "192.0.0.192"))
)
"""Cloud metadata addresses that are not link-local and could fall within a policy's networks."""
REDIRECTS_MAX = 3
PORTS = {"http": 80, "https": 443}
GRANT_HINT = (
    "an operator can grant the name instead: certmesh device names GUEST --add NAME, on the CA"
)
OUTSIDE_NETWORKS = "is outside the policy's networks"
LOOPBACK = "is a loopback address"


class ChallengeError(Exception):
    """A challenge failed. `final` means that retrying would give the same result."""

    def __init__(self, problem: Problem, detail: str, *, final: bool = False) -> None:
        super().__init__(detail)
        self.problem = problem
        self.detail = detail
        self.final = final


class RedirectHop(NamedTuple):
    """One HTTP request in a redirect chain. `redirects` counts the redirects so far."""

    scheme: str
    host: str
    path: str
    redirects: int = 0

    @property
    def port(self) -> int:
        """The scheme's default port, the only one allowed."""
        return PORTS[self.scheme]


def get_address_rejection_reason(address: str, networks: Sequence[str]) -> str:
    """Return why the validator must not connect to `address`, or "" if it may.

    `networks` are the policy's allowed networks in CIDR notation.
    """
    ip = _parse_ip(address)
    if ip is None:
        return "is not an IP address"
    reasons = (
        (ip.is_unspecified, "is the unspecified address"),
        (ip.is_loopback, LOOPBACK),
        (ip.is_link_local, "is link-local"),
        (ip.is_multicast, "is a multicast address"),
        (ip in METADATA_ADDRESSES, "is a cloud metadata address"),
    )
    for applies, reason in reasons:
        if applies:
            return reason
    parsed = (ip_network(network) for network in networks)
    if any(ip.version == network.version and ip in network for network in parsed):
        return ""
    return OUTSIDE_NETWORKS


def filter_allowed_addresses(
    name: str, addresses: Sequence[str], networks: Sequence[str]
) -> list[str]:
    """Return the addresses of `name` that the validator may connect to.

    Raises:
        ChallengeError: There are none.
    """
    if not addresses:
        raise ChallengeError("dns", f"{name} has no address")
    rejections = {address: get_address_rejection_reason(address, networks) for address in addresses}
    allowed = [str(_parse_ip(address)) for address, reason in rejections.items() if not reason]
    if not allowed:
        reasons = ", ".join(f"{address} {reason}" for address, reason in rejections.items())
        detail = (
            f"{name} resolves only to addresses that this CA does not validate: {reasons}; "
            f"{GRANT_HINT}"
        )
        raise ChallengeError("rejectedIdentifier", detail, final=True)
    return allowed


def resolve_allowed_redirect(hop: RedirectHop, location: str) -> RedirectHop:
    """Return the target of a redirect, which must keep the host and path and not leave HTTPS.

    Raises:
        ChallengeError: The target is not allowed, or there are too many redirects.
    """
    if hop.redirects >= REDIRECTS_MAX:
        raise ChallengeError(
            "connection", f"{hop.host} redirected more than {REDIRECTS_MAX} times", final=True
        )
    current_url = f"{hop.scheme}://{f'[{hop.host}]' if ':' in hop.host else hop.host}{hop.path}"
    try:
        target = urlsplit(urljoin(current_url, location))
        port = target.port
        host = (target.hostname or "").rstrip(".")
    except ValueError:
        raise _make_bad_redirect_error(hop, "to an invalid URL") from None
    if target.scheme not in PORTS:
        raise _make_bad_redirect_error(hop, "to a scheme other than http or https")
    if (hop.scheme, target.scheme) == ("https", "http"):
        raise _make_bad_redirect_error(hop, "from https back to http")
    if host != hop.host.lower() or target.username is not None:
        raise _make_bad_redirect_error(hop, "to another host")
    if port not in {None, PORTS[target.scheme]}:
        raise _make_bad_redirect_error(hop, "to another port")
    if target.path != hop.path or target.query:
        raise _make_bad_redirect_error(hop, "to another path")
    return RedirectHop(target.scheme, hop.host, hop.path, hop.redirects + 1)


def _make_bad_redirect_error(hop: RedirectHop, target: str) -> ChallengeError:
    return ChallengeError(
        "connection",
        f"{hop.host} redirects {target}; only redirects to the same URL over https are followed",
        final=True,
    )


def _parse_ip(address: str) -> IPv4Address | IPv6Address | None:
    """Parse an IP address, unwrapping IPv4-mapped IPv6 addresses. Return None if invalid."""
    try:
        ip = ip_address(address)
    except ValueError:
        return None
    if isinstance(ip, IPv6Address):
        return ip.ipv4_mapped or ip
    return ip
