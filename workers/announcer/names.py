"""Read the names to announce from the services' files, so that they outlast the broker."""

import contextlib
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from broker.common.deploy.service import STATUS_FILE, list_configs, read_status
from broker.common.mdns.messages import Address
from broker.common.settings.probe_target import parse_tls_probe_target
from broker.wire.certificates.local_names import NAMES_MAX, AnnouncedName, is_announceable


class WantedName(NamedTuple):
    """A name of a service. `probed` is the address of all its probes, if they have only one."""

    service: str
    name: str
    probed: Address | None = None


class NameFiles:
    """The names in a directory of services, which are read again only after a change.

    Attributes:
        yielded: The names that are only reported, and never claimed, as of the last `read`.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._stamp: list[tuple[int, int]] = []
        self._names: tuple[WantedName, ...] = ()
        self.yielded: tuple[AnnouncedName, ...] = ()

    def read(self) -> tuple[WantedName, ...]:
        stamp = []
        for file in (self._directory, *self._directory.glob(f"*/{STATUS_FILE}")):
            with contextlib.suppress(OSError):
                status = file.stat()
                stamp.append((status.st_ino, status.st_ctime_ns))
        if stamp != self._stamp:
            self._stamp = stamp
            services = [
                (config, read_status(self._directory, config.label))
                for config in list_configs(self._directory)
            ]
            self.yielded = tuple(one for _, found in services for one in found.yielded)
            self._names = tuple(
                WantedName(config.label, name, _find_only_address(config.probes))
                for config, found in services
                for name in found.announced
                if is_announceable(name)
            )[:NAMES_MAX]
        return self._names


def _find_only_address(probes: tuple[str, ...]) -> Address | None:
    try:
        (address,) = {ip_address(parse_tls_probe_target(probe).host) for probe in probes}
    except ValueError:
        return None
    return address
