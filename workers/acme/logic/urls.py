"""Build the URLs of ACME resources, and the request URL that a JWS must match."""

import re

import msgspec

BASE = "/acme"
PORT_HTTPS = 443
_HOST_HEADER = re.compile(r"([A-Za-z0-9.-]+|\[[0-9A-Fa-f:.]+\])(:[0-9]{1,5})?")


class BaseURL(msgspec.Struct, frozen=True):
    """The server's origin as seen by one client, such as `https://ca.home.internal:7646`.

    Behind a reverse proxy, it can end in a path that the proxy removes.
    """

    origin: str

    def url(self, *parts: str) -> str:
        """Join path segments into an absolute URL below this server's ACME base path."""
        return "/".join((f"{self.origin}{BASE}", *parts))

    def build_request_url(self, target: str) -> str:
        """Return the absolute URL of a request target."""
        return f"{self.origin}{target}"


def build_base_url_from_host_header(host: str, names: frozenset[str], port: int) -> BaseURL:
    """Return the base URL for links in a response, trusting `Host` only if it is a known name.

    Args:
        host: The `Host` header.
        names: The SANs of this node's certificate, one of which the client has verified.
        port: The port that the ACME server listens on.
    """
    if _HOST_HEADER.fullmatch(host) and parse_host_header(host) in names:
        return BaseURL(f"https://{host}")
    default_name = min(
        names, key=lambda name: (not name.startswith("ca."), name), default="localhost"
    )
    url_host = f"[{default_name}]" if ":" in default_name else default_name
    return BaseURL(f"https://{url_host}" if port == PORT_HTTPS else f"https://{url_host}:{port}")


def parse_host_header(header: str) -> str:
    """Return the name or address in a `Host` header, without the port or brackets."""
    if header.startswith("["):
        return header[1:].partition("]")[0].lower()
    return header.partition(":")[0].lower()
