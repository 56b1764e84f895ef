"""Ready-to-paste configurations for common ACME clients.

Shell snippets first install the root certificate and make the CA's name resolvable. Granted names
need no challenge, so if a client requires a challenge type, the configuration selects the one that
needs no setup. An EAB key can start with a hyphen, which some clients would take for an option.

A setup runs on a machine that is in use, and runs again whenever the device gains a name. It must
keep the user's configuration, including edits to the sites that an earlier run created. It stops
at its first failed step, and never succeeds while the client keeps a dead certificate of this CA.
"""

import re
from collections.abc import Callable, Mapping
from types import MappingProxyType

from msgspec.structs import replace

from broker.common.display.acme_client_configs import command_line, platforms, servers, shell
from broker.common.display.acme_client_configs.params import ACMEClientConfigParams
from broker.wire.certificates.challenges import WILDCARD_PREFIX
from broker.wire.hostname import looks_like_ip_address


def list_unorderable_names(client: str, names: tuple[str, ...]) -> tuple[str, ...]:
    """Return the wildcards and IP addresses among `names` that `client` cannot order."""
    return tuple(
        name
        for name in names
        if (client in CLIENTS_WITHOUT_WILDCARDS and name.startswith(WILDCARD_PREFIX))
        or (client in CLIENTS_WITHOUT_ADDRESSES and looks_like_ip_address(name))
    )


def render_client_config(client: str, setup: ACMEClientConfigParams) -> str:
    """Return the configuration snippet for `client`, which must be a key of `CLIENTS`."""
    unsupported = list_unorderable_names(client, setup.names)
    lines = [f"# {client} cannot order {', '.join(unsupported)}"] if unsupported else []
    setup = replace(setup, names=tuple(name for name in setup.names if name not in unsupported))
    if setup.names:
        steps = []
        if client not in CLIENTS_WITH_EMBEDDED_ROOT:
            steps += shell.render_root_install(setup)
        if client not in CLIENTS_WITHOUT_HOSTS_FILE:
            steps += shell.render_hosts_file(setup.ca_address)
        steps += CLIENTS[client](setup)
        lines += steps if client in NON_SHELL_CLIENTS else shell.stop_at_first_failure(steps)
    text = "\n".join(lines) + "\n"
    return text.replace("sudo ", "") if client in ROOT_SHELL_CLIENTS else text


def render_client_file(client: str, setup: ACMEClientConfigParams) -> str:
    """Return an ACME client's configuration as the contents of a file or shell script.

    A script is run as root, so that sudo does not log the key.
    """
    text = render_client_config(client, setup)
    if client in NON_SHELL_CLIENTS:
        return text
    if client not in USER_SHELL_CLIENTS:
        text = re.sub(r"^(?!#)(.*?)\bsudo ", r"\1", text, flags=re.MULTILINE)
    return f"#!/bin/sh\nset -e\n{text}"


CLIENTS: Mapping[str, Callable[[ACMEClientConfigParams], list[str]]] = MappingProxyType(
    {
        "caddy": servers.render_caddy,
        "certbot": command_line.render_certbot,
        "lego": command_line.render_lego,
        "traefik": servers.render_traefik,
        "nginx-proxy-manager": platforms.render_nginx_proxy_manager,
        "acme.sh": command_line.render_acme_sh,
        "dehydrated": command_line.render_dehydrated,
        "nginx": servers.render_nginx,
        "proxmox": platforms.render_proxmox,
        "home-assistant": platforms.render_home_assistant,
        "apache": servers.render_apache,
        "uacme": command_line.render_uacme,
        "cert-manager": platforms.render_cert_manager,
        "simple-acme": command_line.render_simple_acme,
    }
)
"""Ordered by popularity on home networks."""
ROOT_SHELL_CLIENTS = frozenset({"proxmox"})
"""Clients whose shell runs as root and has no sudo."""
USER_SHELL_CLIENTS = frozenset({"acme.sh", "cert-manager"})
"""Clients that keep their state for the user who runs them."""
NON_SHELL_CLIENTS = frozenset({"home-assistant", "simple-acme"})
CLIENTS_WITH_EMBEDDED_ROOT = NON_SHELL_CLIENTS | {"cert-manager"}
CLIENTS_WITHOUT_HOSTS_FILE = CLIENTS_WITH_EMBEDDED_ROOT | {"nginx", "nginx-proxy-manager"}
CLIENTS_WITHOUT_WILDCARDS = frozenset({"nginx", "nginx-proxy-manager", "proxmox"})
CLIENTS_WITHOUT_ADDRESSES = frozenset({"home-assistant", "nginx-proxy-manager", "proxmox"})
