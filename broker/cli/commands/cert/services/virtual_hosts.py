"""Decide whether a sample can join the sites that nginx or Apache already has on a port.

Both servers choose a site by name, and give all other clients to the port's default site. A sample
with a new name is therefore harmless if each site lists its names, and the default does not change.
Any configuration that this module does not recognize counts as unsafe.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

from broker.common.host.server_config import ConfigFile
from broker.common.proxy import nginx_syntax
from broker.wire.hostname import is_dns_name

Syntax = Literal["nginx", "apache"]
_APACHE_SITE = re.compile(r"(?is)<VirtualHost\s+([^>]*)>(.*?)</VirtualHost>")


class Listener(NamedTuple):
    """One site at one address. `is_shareable` means that it serves HTTPS for listed names."""

    file: Path
    address: str
    is_shareable: bool
    is_default: bool = False
    https_names: str = ""


def list_listeners(syntax: Syntax, files: Sequence[ConfigFile], port: int) -> list[Listener]:
    if syntax == "nginx":
        servers = _read_nginx(files)
        return [listener for server in servers for listener in _describe_nginx(server, port)]
    return [listener for file in files for listener in _parse_apache(file, port)]


def can_add(sample: Path, listeners: Sequence[Listener], placeholders: Collection[Path]) -> bool:
    """Return whether a site in `sample` would work, and take none of the user's clients."""
    addresses = {one.address for one in listeners}
    if addresses - {"[::]"} != {"*"} or not all(one.is_shareable for one in listeners):
        return False
    return all(
        _keeps_default(sample, [one for one in listeners if one.address == address], placeholders)
        for address in addresses
    )


def has_explicit_default(listeners: Sequence[Listener]) -> bool:
    """Return whether each address has a default site, which a new site cannot displace."""
    defaults = {one.address for one in listeners if one.is_default}
    return bool(defaults) and defaults == {one.address for one in listeners}


def has_https_site(listeners: Sequence[Listener], name: str) -> bool:
    """Return whether a site lists this very name. One with a wildcard needs its certificate."""
    return any(name in one.https_names.lower().split() for one in listeners)


def list_nginx_names(files: Sequence[ConfigFile]) -> set[str]:
    return {name.lower() for server in _read_nginx(files) for name in server.names}


def _keeps_default(sample: Path, listeners: list[Listener], placeholders: Collection[Path]) -> bool:
    """Without an explicit default, the first site is the default. Files are read in order."""
    if any(one.is_default for one in listeners):
        return True
    first = min((one.file for one in listeners if one.file.parent == sample.parent), default=None)
    return first is not None and (first < sample or first in placeholders)


def _read_nginx(files: Sequence[ConfigFile]) -> list[nginx_syntax.Server]:
    """Return the servers, including those of a `stream` block, which never share a port."""
    if not files:
        return []
    layout = nginx_syntax.parse({str(file.path): file.text for file in files})
    return [*layout.servers, *layout.streams]


def _describe_nginx(server: nginx_syntax.Server, port: int) -> Iterator[Listener]:
    own = server.directives
    refuses_all = own.get("ssl_reject_handshake") == ["on"] or "444" in own.get("return", ())
    is_selective = refuses_all or _are_explicit(server.names)
    for listen in server.listens:
        if listen.port == port:
            options = listen.options
            yield Listener(
                Path(server.file),
                listen.endpoint.rpartition(":")[0] or "*",
                is_shareable="ssl" in options and "proxy_protocol" not in options and is_selective,
                is_default="default_server" in options,
                https_names=" ".join(server.names) if "ssl" in options else "",
            )


def _parse_apache(file: ConfigFile, port: int) -> list[Listener]:
    listeners = []
    # A condition or a macro may leave a site out. The sample itself enables mod_ssl.
    outside = _APACHE_SITE.sub("", file.text)
    is_conditional = re.search(r"(?i)<(?:If|Macro)(?!Module\s+(?:mod_ssl\.c|ssl_module))", outside)
    for endpoints, site in _APACHE_SITE.findall(file.text.replace('"', "")):
        names = re.findall(r"(?i)\bServer(?:Name|Alias)\s([^:\n]*)", site)
        is_https = bool(re.search(r"(?i)\bSSLEngine\s+on\b|\bSSLCertificateFile\b", site))
        is_shareable = is_https and _are_explicit(names) and not is_conditional
        for endpoint in endpoints.split():
            address, _, site_port = endpoint.replace("_default_", "*").rpartition(":")
            if site_port == str(port):
                served = " ".join(names) if is_https else ""
                listeners.append(Listener(file.path, address, is_shareable, https_names=served))
            elif not site_port.isdigit():  # every port, or a variable
                listeners.append(Listener(file.path, endpoint, is_shareable=False))
    return listeners


def _are_explicit(directives: list[str]) -> bool:
    """Return False for a catch-all or a pattern, which may be serving the sample's name."""
    names = [name.lower() for directive in directives for name in directive.split()]
    if not set(names) - {"localhost"}:
        return False
    return all(is_dns_name(re.sub(r"^\*?\.", "", name)) for name in names)
