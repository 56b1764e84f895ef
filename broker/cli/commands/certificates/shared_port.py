"""Find out whether a site that requires client certificates would break others on its port."""

import http.client
import ssl
from contextlib import closing, suppress
from http import HTTPStatus

from broker.host import addresses, listeners
from broker.settings.advertised_addresses import join_host_port

ADDRESSES_MAX = 8
TIMEOUT_S = 5.0


def find_harm(proxy: str, port: int) -> str:
    """Ask what listens on this machine's port, and return what would stop working, or ""."""
    for address in _list_addresses(port) if proxy in {"caddy", "nginx"} else ():
        endpoint = join_host_port(address, port)
        # Nothing secret is sent, and only the status is read.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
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


def _fetch_status(connection: http.client.HTTPConnection) -> int | None:
    with suppress(OSError, http.client.HTTPException), closing(connection):
        connection.request("HEAD", "/")
        with connection.getresponse() as response:
            return response.status
    return None
