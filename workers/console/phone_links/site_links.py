"""What a phone's page has to know about the sites."""

from contextlib import suppress

from broker.common.errors import MeshError
from broker.common.settings.probe_target import parse_tls_probe_target
from broker.wire.certificates.service_page import GetService, GetSiteTrust, ServiceView, SiteTrust
from broker.wire.hostname import is_dns_name
from broker.wire.people.sites import DEVICE_PREFIX, ListSites, Site, SitesView
from workers.shared.httpserver.routes import BrokerRequester

HTTPS_PORT = "443"


async def are_all_public(broker: BrokerRequester) -> bool:
    """Return whether the mesh is known to have only sites that need no root of its own."""
    with suppress(MeshError):  # an older primary cannot tell
        return (await broker.ask(GetSiteTrust(), SiteTrust)).is_public
    return False


async def list_sites(broker: BrokerRequester, label: str) -> list[Site]:
    """Return the sites whose lists admit this device."""
    view = await broker.ask(ListSites(), SitesView)
    owners = (one.name for one in view.visitors if label in (*one.devices, *one.uncertified))
    entries = {DEVICE_PREFIX + label, *owners}
    return [site for site in view.sites if entries & {*site.admitted}]


async def list_urls(broker: BrokerRequester, label: str) -> list[str]:
    """Return a URL for each site whose list admits this device."""
    urls = [await _find_url(broker, site) for site in await list_sites(broker, label)]
    return [*filter(None, urls)]


async def _find_url(broker: BrokerRequester, site: Site) -> str:
    """Prefer an address that is known to ask for a certificate, and then a port that is probed."""
    names = [*filter(is_dns_name, site.names)] or [one for one in site.names if "*" not in one]
    addresses: list[tuple[str, str]] = []
    with suppress(MeshError, ValueError):  # its host may not have reported, and is not validated
        view = await broker.ask(GetService(site.host, site.service), ServiceView)
        protected = (one.site.rpartition(":") for one in view.sites or () if one.state != "open")
        addresses += ((name, port) for name, _, port in protected if name in names)
        probed = (parse_tls_probe_target(one).port for one in view.deployment.probes)
        addresses += ((name, str(port)) for port in probed for name in names)
    addresses += ((name, HTTPS_PORT) for name in names)
    for name, port in addresses:
        if port.isdecimal():
            host = f"[{name}]" if ":" in name else name
            return f"https://{host}/" if port == HTTPS_PORT else f"https://{host}:{port}/"
    return ""
