"""Which services can share a reload, and whether one has happened since their files changed."""

from broker.common.deploy.service import ServiceDescription

PROXIES = ("nginx", "caddy")


class SharedReloads:
    """Tracks the units that have reloaded since any service last copied files for them."""

    def __init__(self) -> None:
        self._was_restarted: dict[str, bool] = {}

    def note_copy(self, config: ServiceDescription) -> None:
        for unit in list_units(config):
            self._was_restarted.pop(unit, None)

    def note_reload(self, config: ServiceDescription) -> None:
        self._was_restarted |= dict.fromkeys(list_units(config), config.restart)

    def covers(self, config: ServiceDescription) -> bool:
        """Return whether a service's units have loaded all that was copied for them."""
        if config.root_command and not config.has_proxy_in_container:
            return False
        enough = {True} if config.restart else {True, False}
        return all(self._was_restarted.get(unit) in enough for unit in list_units(config))


def list_units(config: ServiceDescription) -> set[str]:
    """Return a service's units in one spelling. A restarted container, or a proxy's, is one."""
    if config.has_proxy_in_container or (config.container and config.restart):
        return {f"{config.engine} {config.container}"}
    return {unit.removesuffix(".service") for unit in config.destination.units}


def find_proxy(config: ServiceDescription) -> str:
    """Return the proxy whose one reload may load many new certificates, or "".

    A proxy keeps running if it rejects a file. Another server may crash, and only a reload for each
    certificate tells which one to roll back.
    """
    is_on_host = config.server in PROXIES and not config.root_command
    if config.restart or not (is_on_host or config.has_proxy_in_container):
        return ""
    (unit,) = list_units(config)
    return unit
