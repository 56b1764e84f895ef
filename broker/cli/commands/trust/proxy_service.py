"""Choose the service whose files the configuration from `trust check --for` reads."""

import re
from contextlib import suppress
from itertools import chain, count
from pathlib import Path
from typing import NamedTuple

from broker.cli.commands.cert.services import protected_sites
from broker.cli.context import CLIContext
from broker.cli.node.certificates import read_leaf_summary, read_leaf_use
from broker.cli.node.confirm_mesh_destruction import load_own_membership
from broker.common.deploy.service import ServiceDescription, list_configs, read_request
from broker.common.errors import MeshError
from broker.common.host import service_files
from broker.common.settings.probe_target import TLSProbeTarget, parse_tls_probe_target

PLAIN_PATH = re.compile(r"/[A-Za-z0-9/._@+-]+")


class ProxyService(NamedTuple):
    """A service of this host, or one that the user has yet to add."""

    label: str
    directory: str
    exists: bool = False
    container: str = ""
    engine: str = ""
    is_public: bool = False


def choose(ctx: CLIContext, proxy: str, site: TLSProbeTarget, *, is_public: bool) -> ProxyService:
    """Return the service that delivers the site's files to this proxy, or else an unused label."""
    usual = protected_sites.get_service_label(site.host, is_public=is_public)
    try:
        directory = service_files.find_directory(ctx.paths, load_own_membership(ctx).host)
        configs = sorted(list_configs(directory), key=lambda config: config.label != usual)
    except MeshError, OSError:
        return ProxyService(usual, _get_directory(usual))
    for config in configs:
        if is_public and not config.source:
            fits = config.label == usual
        else:
            has_name = protected_sites.covers(_read_server_names(directory, config), site.host)
            # Scripts rely on the usual label, however they reload the proxy.
            is_usual = config.label == usual and not config.container
            fits = has_name and (is_usual or _reaches_proxy(config, proxy, site.port))
        # The node can write this path, and it goes into a configuration that root reads.
        if fits and PLAIN_PATH.fullmatch(config.place):
            return ProxyService(
                config.label,
                config.place,
                exists=True,
                container=config.container,
                engine=config.engine,
                is_public=config.source is not None,
            )
    label = _find_unused_label(usual, configs)
    return ProxyService(label, _get_directory(label))


def _read_server_names(directory: Path, config: ServiceDescription) -> tuple[str, ...]:
    """Return the certificate's names, or the requested ones while there is no certificate."""
    file = directory / config.label / "live" / "cert.pem"
    with suppress(MeshError, OSError):
        names = read_leaf_summary(file).names
        return tuple(names) if read_leaf_use(file) == "server" else ()
    return () if config.use == "client" else read_request(directory, config.label).names


def _reaches_proxy(config: ServiceDescription, proxy: str, port: int) -> bool:
    """Return whether the service reloads this proxy, or checks the port on which it listens."""
    ports = {parse_tls_probe_target(probe).port for probe in config.probes}
    if port in ports and not config.unit:  # a container or script can have any name
        return True
    reload: tuple[str, ...] = (config.unit, *config.more_units, config.container)
    if not config.container:  # an application's container may run its own nginx
        reload += (*config.command, *config.root_command)
    return proxy in re.findall(r"\w+", " ".join(reload))


def _find_unused_label(usual: str, configs: list[ServiceDescription]) -> str:
    """A `cert add` with an existing label would replace that service's options."""
    labels = {one.label for one in configs}
    places = {one.place for one in configs}
    return next(
        label
        for label in chain([usual], (f"{usual[:55]}-{number}" for number in count(2)))
        if label not in labels and _get_directory(label) not in places
    )


def _get_directory(label: str) -> str:
    return f"/etc/ssl/certmesh/{label}"
