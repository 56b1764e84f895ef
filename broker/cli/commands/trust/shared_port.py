"""Find the listeners that a site with client certificates would break, or that go around it."""

import http.client
import ssl
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from http import HTTPStatus

from broker.common.host import addresses, listeners
from broker.common.settings.advertised_addresses import join_host_port, split_host_and_port
from broker.common.settings.validation import is_loopback

ADDRESSES_MAX = 8
HTTP_PORT = 80
TIMEOUT_S = 5.0


def find_ways_around(name: str, port: int, backend: str | None) -> Iterator[str]:
    """Describe how clients on the network may reach a site without passing its proxy."""
    host, backend_port = split_host_and_port(backend) if backend else ("", 0)
    if is_loopback(host) and (exposed := _list_exposed(backend_port)):
        yield (
            f"the application also listens on {join_host_port(exposed[0], backend_port)}, where "
            "clients need no certificate; make it listen only on loopback"
        )
    for address in _list_exposed(HTTP_PORT) if HTTP_PORT not in {port, backend_port} else ():
        connection = http.client.HTTPConnection(address, HTTP_PORT, timeout=TIMEOUT_S)
        if _fetch_status(connection, {"Host": name}) in {HTTPStatus.OK, HTTPStatus.UNAUTHORIZED}:
            yield (
                f"http://{name} answers without a client certificate; if that is this site, "
                f"remove it from port {HTTP_PORT}, or redirect it to HTTPS"
            )
            return


def find_harm(proxy: str, port: int) -> str:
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
        elif proxy == "caddy" and status != HTTPStatus.MISDIRECTED_REQUEST:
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
