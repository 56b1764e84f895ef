"""The base class of settings sections, and checks of database URLs and host addresses."""

import ipaddress
from urllib.parse import parse_qs, urlsplit

import msgspec


def validate_database_url(text: str) -> None:
    """Raise `ValueError` unless the value is empty or a PostgreSQL URL without a password."""
    address = urlsplit(text)
    if text and address.scheme not in {"postgresql", "postgres"}:
        raise ValueError("broker.database must start with postgresql://")
    if address.password or "password" in parse_qs(address.query, keep_blank_values=True):
        raise ValueError(
            "broker.database must not contain a password: put the line "
            "HOST:PORT:DATABASE:USER:PASSWORD in a file with mode 0600, and append "
            "?passfile=FILE to the URL"
        )


_LAN_NETWORKS = tuple(
    map(
        ipaddress.ip_network,
        ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"),
    )
)


def is_loopback(host: str) -> bool:
    """Return whether a URL's host is a loopback address or `localhost`."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_public_address(host: str) -> bool:
    """Return whether `host` is an IP address outside this machine, a LAN and a mesh VPN."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    address = getattr(address, "ipv4_mapped", None) or address
    return not (address.is_loopback or any(address in network for network in _LAN_NETWORKS))


class SettingsSection(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Base class of all settings sections. Unknown keys are errors."""
