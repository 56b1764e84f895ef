"""Build the URL of the trust page, from which devices download the root certificate."""

from broker.common.host.addresses import detect_addresses, get_bridge_or_loopback_addresses
from broker.common.settings import advertised_addresses
from broker.common.settings.sections import Settings

DEFAULT_TRUST_PAGE_PORT = 7647


def get_trust_page_url(settings: Settings) -> str:
    """Return the URL of this node's root certificate download page, or "" if it is disabled."""
    return build_plain_url(settings, settings.listen.http) if settings.listen.http else ""


def build_plain_url(settings: Settings, listen: str) -> str:
    """Return a URL with an IP address, because a new device may not resolve the mesh's names."""
    host, port = advertised_addresses.split_host_and_port(listen)
    if host in advertised_addresses.WILDCARD_ADDRESSES:
        addresses = advertised_addresses.choose_advertised_addresses(
            settings.node.addresses, (listen,), detect_addresses()
        )
        host = (addresses or get_bridge_or_loopback_addresses())[0]
    return f"http://{advertised_addresses.join_host_port(host, port)}/"
