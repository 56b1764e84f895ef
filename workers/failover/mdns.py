"""mDNS backend based on zeroconf: announces this node's service and browses for others.

Any call here may block or raise any zeroconf exception. `MDNSThread` calls the backend from a
dedicated thread and recreates it after a failure. zeroconf callbacks only record the service name
and wake that thread.
"""

import contextlib
import threading
from collections.abc import Callable
from typing import Protocol

from zeroconf import ServiceBrowser, ServiceInfo, ServiceStateChange, Zeroconf

from broker.common.host.addresses import detect_addresses, list_directly_connected_networks
from broker.common.settings.sections import Discovery
from broker.wire.cluster.failover_probes import DiscoveredMDNSService, MDNSAnnouncement
from workers.failover.probe_rules import parse_mdns_record
from workers.shared.mdns import open_zeroconf

CHANGES_MAX = 256
"""Maximum number of service names waiting to be resolved. Further names are dropped."""

RESOLVE_MS = 300


class MDNSBackend(Protocol):
    """The mDNS operations that `MDNSThread` uses."""

    def announce(self, announcement: MDNSAnnouncement) -> None:
        """Register the service, or update its records."""
        ...

    def reannounce(self) -> None:
        """Announce the registered service again."""
        ...

    def withdraw(self) -> None:
        """Unregister the service and send mDNS goodbye packets."""
        ...

    def pop_service_change(self) -> tuple[str, bool] | None:
        """Return the next changed service name, with True if added or False if removed."""
        ...

    def resolve(self, name: str) -> DiscoveredMDNSService | None:
        """Resolve a service name to a `DiscoveredMDNSService`, or None if it is unusable."""
        ...

    def is_alive(self) -> bool:
        """Return whether the service browser is still running."""
        ...

    def have_addresses_changed(self) -> bool:
        """Return whether this machine's addresses have changed since the browser started."""
        ...

    def close(self) -> None:
        """Withdraw the service and shut down."""
        ...


class ZeroconfBackend:
    """zeroconf implementation of `MDNSBackend`, bound to the configured interfaces."""

    def __init__(self, discovery: Discovery, on_change: Callable[[], None]) -> None:
        self._service = discovery.service
        self._on_change = on_change
        self._lock = threading.Lock()
        self._changes: dict[str, bool] = {}
        self._published: ServiceInfo | None = None
        self._interfaces = discovery.interfaces
        self._addresses = detect_addresses()
        self._networks = list_directly_connected_networks()
        self.zeroconf = open_zeroconf(discovery)
        try:
            self.browser = ServiceBrowser(
                self.zeroconf, self._service, handlers=[self._on_service_change]
            )
        except BaseException:
            self.zeroconf.close()
            raise

    def announce(self, announcement: MDNSAnnouncement) -> None:
        """Register the service, or update its records if the name is unchanged."""
        info = self._build_service_info(announcement)
        old = self._published
        self._published = info
        if old is not None and old.name == info.name:
            self.zeroconf.update_service(info)
            return
        if old is not None:
            self.zeroconf.unregister_service(old)
        # The name may still be announced from this node's previous run, so skip conflict probing
        # and renaming.
        self.zeroconf.register_service(info, cooperating_responders=True)

    def reannounce(self) -> None:
        """Announce the service again, so that peers relearn it after a network outage."""
        if self._published is not None:
            self.zeroconf.update_service(self._published)

    def withdraw(self) -> None:
        """Unregister the service, if one is registered."""
        old = self._published
        self._published = None
        if old is not None:
            self.zeroconf.unregister_service(old)

    def pop_service_change(self) -> tuple[str, bool] | None:
        with self._lock:
            name = next(iter(self._changes), None)
            return None if name is None else (name, self._changes.pop(name))

    def resolve(self, name: str) -> DiscoveredMDNSService | None:
        """Resolve a service name. Return None for our own record, an invalid one, or a timeout."""
        if self._published is not None and name.lower() == self._published.name.lower():
            return None
        info = ServiceInfo(self._service, name)
        if not info.request(self.zeroconf, RESOLVE_MS):
            return None
        label = name.removesuffix(f".{self._service}")
        addresses = info.parsed_scoped_addresses()
        return parse_mdns_record(label, addresses, info.port, info.properties, self._networks)

    def is_alive(self) -> bool:
        """Return whether the zeroconf event loop and the browser thread are both running."""
        loop = self.zeroconf.loop
        return (
            self.zeroconf.started
            and loop is not None
            and loop.is_running()
            and self.browser.is_alive()
        )

    def have_addresses_changed(self) -> bool:
        """Return whether zeroconf's sockets are bound to outdated addresses."""
        return not self._interfaces and detect_addresses() != self._addresses

    def close(self) -> None:
        """Send mDNS goodbye packets and stop all zeroconf threads."""
        with contextlib.suppress(Exception):
            self.browser.cancel()
        self.zeroconf.close()

    def _on_service_change(
        self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange
    ) -> None:
        del zeroconf, service_type
        with self._lock:
            if name in self._changes or len(self._changes) < CHANGES_MAX:
                self._changes[name] = state_change is not ServiceStateChange.Removed
        self._on_change()

    def _build_service_info(self, announcement: MDNSAnnouncement) -> ServiceInfo:
        return ServiceInfo(
            self._service,
            f"{announcement.instance}.{self._service}",
            port=announcement.port,
            parsed_addresses=list(announcement.addresses),
            properties=dict(announcement.txt),
            server=f"{announcement.server.rstrip('.')}.",
        )
