"""Parse probe targets, and list the paths by which clients reach one.

Users write a target in any of `TARGET_FORMS`. Settings, messages and the ledger hold only its
canonical form, `SCHEME://HOST:PORT`, whose scheme says how TLS starts: `tcp` for at once, and
otherwise the protocol that negotiates it.
"""

import re
from collections.abc import Sequence
from ipaddress import ip_address
from typing import Final, Literal, NamedTuple, cast, get_args

import msgspec
from msgspec.structs import replace

from broker.wire.hostname import is_dns_name, is_ip_address

Scheme = Literal["tcp", "postgresql", "smtp", "imap", "ldap", "mysql"]
PORT_MAX = 65_535
TARGETS_MAX = 8
"""Limit on the targets of one guest or service."""

LOCAL_HOST: Final = "127.0.0.1"
WILDCARD_LABEL: Final = "certmesh-probe"
TARGET_FORMS: Final = "PORT, HOST[:PORT] or SCHEME://HOST[:PORT]"

_URL_SCHEMES: Final[dict[str, tuple[Scheme, int]]] = {
    "https": ("tcp", 443),
    "tcp": ("tcp", 443),
    "smtp": ("smtp", 25),
    "smtps": ("tcp", 465),
    "imap": ("imap", 143),
    "imaps": ("tcp", 993),
    "ldap": ("ldap", 389),
    "ldaps": ("tcp", 636),
    "mqtts": ("tcp", 8883),
    "postgresql": ("postgresql", 5432),
    "postgres": ("postgresql", 5432),
    "mysql": ("mysql", 3306),
}
"""The canonical scheme and the default port of each scheme that users may write."""

_PORT_PROTOCOLS: Final = {465: "smtp", 636: "ldap", 993: "imap", 995: "pop3", 8883: "mqtt"}
"""What is spoken inside TLS at the well-known ports."""

_TARGET = re.compile(
    r"(?:(?P<scheme>[a-z0-9]+)://)?"
    r"(?:\[(?P<six>[0-9a-fA-F:.]+)\]|(?P<host>[^\[\]:/\s]+))?"
    r"(?::(?P<port>[0-9]{1,5}))?(?P<slash>/)?"
)


class TLSProbeTarget(msgspec.Struct, frozen=True):
    """A port that serves TLS, either directly or after the negotiation that `scheme` names."""

    scheme: Scheme
    host: str
    port: int

    @property
    def is_loopback_only(self) -> bool:
        """Whether to try no other address unasked. MariaDB refuses hosts without a user."""
        return self.scheme == "mysql"

    @property
    def protocol(self) -> str:
        """The application protocol, or `tcp` if it is not known."""
        return _PORT_PROTOCOLS.get(self.port, "tcp") if self.scheme == "tcp" else self.scheme

    @property
    def is_quiet(self) -> bool:
        """Whether this is a mail, database or MQTT port, whose server logs each connection."""
        return self.protocol not in {"tcp", "ldap"}

    @property
    def url_host(self) -> str:
        return f"[{self.host}]" if ":" in self.host else self.host

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.url_host}:{self.port}"


class ClientPath(NamedTuple):
    """One way in which clients reach a port: an SNI name, or "" for none, at a target."""

    name: str
    target: str

    @property
    def label(self) -> str:
        return f"{self.name} at {self.target}" if self.name else self.target


def parse_tls_probe_target(text: str) -> TLSProbeTarget:
    """Parse a target in canonical form, or raise `ValueError` if its scheme or port is invalid."""
    match = _TARGET.fullmatch(text)
    if (
        match is None
        or match["scheme"] not in get_args(Scheme)
        or not (match["six"] or match["host"])
        or not 0 < int(match["port"] or 0) <= PORT_MAX
        or match["slash"]
    ):
        raise ValueError(
            "`probe` must be tcp://HOST:PORT, or the same with postgresql, smtp, imap or ldap, "
            f'not "{text}"'
        )
    scheme = cast("Scheme", match["scheme"])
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


def list_server_names(target: str, sans: Sequence[str]) -> list[str]:
    """Return the SNI names to send. A target that is one of the names stands only for itself."""
    first = choose_server_name(target, sans)
    if first == parse_tls_probe_target(target).host.lower():
        return [first]
    names = (first, *(san.replace("*", WILDCARD_LABEL) for san in sans))
    return list(dict.fromkeys(filter(is_dns_name, names))) or [""]


def list_client_paths(
    target: str, sans: Sequence[str], other_targets: Sequence[str] = ()
) -> list[ClientPath]:
    """Return the paths to a port that serves a certificate for `sans`, the main path first.

    Each name is asked for at `target`, and at `other_targets`, where the port also listens. Each
    IP address is asked without SNI, as its clients do (RFC 6066 section 3). A target that is one
    of the DNS names stands only for itself.
    """
    parsed = parse_tls_probe_target(target)
    names = list_server_names(target, sans)
    paths = [ClientPath(name, one) for one in (target, *other_targets) for name in names]
    if names != [parsed.host.lower()] and not parsed.is_loopback_only:
        at_addresses = (replace(parsed, host=san) for san in sans if is_ip_address(san))
        paths += (ClientPath("", one.url) for one in at_addresses)
    return list(dict.fromkeys(paths))


def normalize_probe_target(
    text: str, default_host: str = LOCAL_HOST, *, is_service: bool = False
) -> str:
    """Return the canonical form of a target that a user wrote in one of `TARGET_FORMS`.

    `default_host` completes a target that has only a port, such as `443` or `smtp://587`. Only a
    service may have `mysql`, because other targets are stored where release 0.3.0 may read them.

    Raises:
        ValueError: The form, scheme, host or port is invalid.
    """
    shown = repr(text[:80])
    match = _TARGET.fullmatch(re.sub(r"(^|//)([0-9]+)$", r"\1:\2", text.lower()))
    if match is None or not (match["six"] or match["host"] or match["port"]):
        raise ValueError(f"{shown} is not {TARGET_FORMS} (put an IPv6 address in brackets)")
    if (known := _URL_SCHEMES.get(match["scheme"] or "tcp")) is None:
        raise ValueError(f"{shown} has an unknown scheme; use one of {', '.join(_URL_SCHEMES)}")
    scheme, default_port = known
    if scheme == "mysql" and not is_service:
        raise ValueError(f"{shown} can be probed only for a service; use certmesh cert add")
    port = int(match["port"] or default_port)
    if not 0 < port <= PORT_MAX:
        raise ValueError(f"{shown} has an invalid port; use 1 to {PORT_MAX}")
    host = match["six"] or match["host"] or default_host
    try:
        host = host if is_dns_name(host) else str(ip_address(host))
    except ValueError:
        raise ValueError(f"{shown} needs a valid host name or IP address, as HOST:PORT") from None
    return TLSProbeTarget(scheme, host, port).url
