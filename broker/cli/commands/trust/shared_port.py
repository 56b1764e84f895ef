"""Find the listeners that a site with client certificates would break, or that go around it."""

import http.client
import ssl
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from http import HTTPStatus

from broker.cli.commands.trust.proxy_container import ProxyLocation
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.common.errors import ConflictError
from broker.common.host import addresses, listeners, server_config
from broker.common.proxy import ways_around
from broker.common.proxy.survey import Survey
from broker.common.settings.advertised_addresses import join_host_port, split_host_and_port
from broker.common.settings.probe_target import TLSProbeTarget
from broker.common.settings.validation import is_loopback
from broker.wire.monitoring.problems import ProblemCode

ADDRESSES_MAX = 8
HTTP_PORT = 80
TIMEOUT_S = 5.0


def require_no_harm(ctx: CLIContext, kind: str, place: ProxyLocation, site: TLSProbeTarget) -> None:
    """Go by the proxy's configuration if it can be read, and otherwise by what the port answers."""
    with run_as_root_if_started_as_root():
        current = Survey().configurations.get((kind, place.container))
    if current:
        current.require_harmless_guard([site.host], place.port or site.port)
    if not ctx.yes and (harm := find_harm(kind, site.port, is_read=current is not None)):
        free = server_config.find_free_port()
        raise ConflictError(
            f"this site would break another one: {harm}",
            hint=f"give it its own port with --site {site.host}:{free}, or add --yes to go ahead",
        )


def warn_of_ways_around(
    ctx: CLIContext,
    kind: str | None,
    place: ProxyLocation,
    site: TLSProbeTarget,
    backend: str | None,
) -> None:
    """Only warn, because the command changes no proxy. The node reports a site that has any."""
    ways = list(_iter_plain_http(site, backend))
    with run_as_root_if_started_as_root():
        survey = Survey()
        current = survey.configurations.get((kind or "", place.container))
        if backend and (current or not place.is_separate):
            proxy = current.proxy if current else None
            found = ways_around.iter_to_application(survey, "", proxy, backend, [site.host])
            ways += [f"{way.detail}; {way.advice}" for way in found]
    for way in ways:
        ctx.screen.warn(ProblemCode.CHECK_AVOIDABLE, way, site.host)


def _iter_plain_http(site: TLSProbeTarget, backend: str | None) -> Iterator[str]:
    """Ask port 80, which may belong to a server whose configuration certmesh cannot read."""
    name = site.host
    if HTTP_PORT in {site.port, split_host_and_port(backend)[1] if backend else 0}:
        return
    for address in _list_exposed(HTTP_PORT):
        connection = http.client.HTTPConnection(address, HTTP_PORT, timeout=TIMEOUT_S)
        if _fetch_status(connection, {"Host": name}) in {HTTPStatus.OK, HTTPStatus.UNAUTHORIZED}:
            yield (
                f"http://{name} answers without a client certificate; if that is this site, "
                f"remove it from port {HTTP_PORT}, or redirect it to HTTPS"
            )
            return


def find_harm(proxy: str, port: int, *, is_read: bool = False) -> str:
    """Ask what listens on this machine's port, and return what would stop working, or ""."""
    for address in _list_addresses(port) if proxy in {"caddy", "nginx"} else ():
        endpoint = join_host_port(address, port)
        # Nothing secret is sent, and only the status is read.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        status = _fetch_status(
            http.client.HTTPSConnection(endpoint, timeout=TIMEOUT_S, context=context)
        )
        if status is None:
            plain = _fetch_status(http.client.HTTPConnection(endpoint, timeout=TIMEOUT_S))
            if plain not in (None, HTTPStatus.BAD_REQUEST):  # a TLS port answers with 400
                return f"http://{endpoint} is in use, and a port cannot serve both HTTP and HTTPS"
        elif proxy == "caddy" and not is_read and status != HTTPStatus.MISDIRECTED_REQUEST:
            return (
                f"https://{endpoint} is in use, and Caddy refuses requests by IP address once any "
                "site on the port requires a client certificate"
            )
    return ""


def _list_addresses(port: int) -> list[str]:
    bound = listeners.list_addresses(port)
    found = [str(each) for each in bound if not each.is_unspecified]
    if len(found) < len(bound):
        found += [*addresses.detect_addresses(), "127.0.0.1"]
    return list(dict.fromkeys(found))[:ADDRESSES_MAX]


def _list_exposed(port: int) -> list[str]:
    return [address for address in _list_addresses(port) if not is_loopback(address)]


def _fetch_status(
    connection: http.client.HTTPConnection, headers: Mapping[str, str] | None = None
) -> int | None:
    with suppress(OSError, http.client.HTTPException), closing(connection):
        connection.request("HEAD", "/", headers=headers or {})
        with connection.getresponse() as response:
            return response.status
    return None
