"""Build the URL of the trust page, from which devices download the root certificate."""

from broker.host.addresses import detect_addresses, get_bridge_or_loopback_addresses
from broker.settings.advertised_addresses import (
    WILDCARD_ADDRESSES,
    choose_advertised_addresses,
    join_host_port,
    split_host_and_port,
)
from broker.settings.sections import Settings

DEFAULT_TRUST_PAGE_PORT = 7647


def get_trust_page_url(settings: Settings) -> str:
    """Return the URL of this node's root certificate download page, or "" if it is disabled.

    The URL has an IP address, because a new device may not resolve the mesh's names yet.
    """
    if not settings.listen.http:
        return ""
    host, port = split_host_and_port(settings.listen.http)
    if host in WILDCARD_ADDRESSES:
        addresses = choose_advertised_addresses(
            settings.node.addresses, (settings.listen.http,), detect_addresses()
        )
        host = (addresses or get_bridge_or_loopback_addresses())[0]
    return f"http://{join_host_port(host, port)}/"
