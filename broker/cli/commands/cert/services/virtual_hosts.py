"""Decide whether a sample can join the sites that nginx or Apache already has on a port.

Both servers choose a site by name, and give all other clients to the port's default site. A sample
with a new name is therefore harmless if each site lists its names, and the default does not change.
Any configuration that this module does not recognize counts as unsafe.
"""

import re
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

from broker.common.host.server_config import ConfigFile
from broker.wire.hostname import is_dns_name

Syntax = Literal["nginx", "apache"]
_NGINX_REFUSAL = re.compile(r"\bssl_reject_handshake\s+on\b|\A[^{}]*\breturn\s+444\b")
_APACHE_SITE = re.compile(r"(?is)<VirtualHost\s+([^>]*)>(.*?)</VirtualHost>")


class Listener(NamedTuple):
    """One site at one address. `is_shareable` means that it serves HTTPS for listed names."""

    file: Path
    address: str
    is_shareable: bool
    is_default: bool = False
    https_names: str = ""


def list_listeners(syntax: Syntax, files: Sequence[ConfigFile], port: int) -> list[Listener]:
    parse = _parse_nginx if syntax == "nginx" else _parse_apache
    return [listener for file in files for listener in parse(file, port)]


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
    text = re.sub("[\"']", "", "\n".join(file.text for file in files)).lower()
    return set(" ".join(re.findall(r"\bserver_name\s([^;]*)", text)).split())


def _keeps_default(sample: Path, listeners: list[Listener], placeholders: Collection[Path]) -> bool:
    """Without an explicit default, the first site is the default. Files are read in order."""
    if any(one.is_default for one in listeners):
        return True
    first = min((one.file for one in listeners if one.file.parent == sample.parent), default=None)
    return first is not None and (first < sample or first in placeholders)


def _parse_nginx(file: ConfigFile, port: int) -> list[Listener]:
    listeners = []
    for site in re.split(r"\bserver\s*\{", re.sub("[\"']", "", file.text)):
        names = re.findall(r"\bserver_name\s([^;]*)", site)
        is_selective = _are_explicit(names) or bool(_NGINX_REFUSAL.search(site))
        for address, rest in re.findall(rf"\blisten\s+(?:([^\s;]*):)?{port}\b([^;]*)", site):
            options = rest.split()
            if "quic" in options:  # UDP, which has its own default
                continue
            is_https = "ssl" in options and "proxy_protocol" not in options
            listeners.append(
                Listener(
                    file.path,
                    "*" if address in {"", "0.0.0.0"} else address,  # noqa: S104 (not a bind)
                    is_shareable=is_https and is_selective,
                    is_default="default_server" in options,
                    https_names=" ".join(names) if "ssl" in options else "",
                )
            )
    return listeners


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
