"""A fake mDNS backend."""

from collections.abc import Callable

from broker.wire.cluster.failover_probes import DiscoveredMDNSService, MDNSAnnouncement
from tests.support.workers.worker_loop_helpers import PIN
from workers.failover.mdns import MDNSBackend

ANNOUNCEMENT = MDNSAnnouncement(
    instance="certmesh-ca-node-a",
    port=7642,
    addresses=("127.0.0.2",),
    server="node-a.local.",
    txt={"role": "primary", "fingerprint": PIN, "profile": "open", "auth": "invite", "term": "3"},
)


class FakeMDNSBackend:
    """An mDNS backend whose state and failures the test controls."""

    def __init__(self, factory: FakeMDNSBackendFactory) -> None:
        self.factory = factory
        self.alive = True
        self.moved = False
        self.announced: MDNSAnnouncement | None = None
        self.closed = False

    def announce(self, announcement: MDNSAnnouncement) -> None:
        """Record the announcement, unless this operation is set to fail."""
        self.factory.raise_if_failing("announce")
        self.announced = announcement

    def reannounce(self) -> None:
        """Do nothing."""

    def withdraw(self) -> None:
        self.announced = None

    def pop_service_change(self) -> tuple[str, bool] | None:
        """Return the next service change that the test queued."""
        return self.factory.changes.pop(0) if self.factory.changes else None

    def resolve(self, name: str) -> DiscoveredMDNSService | None:
        """Return a record for `name`, or raise if the name starts with `rubbish`."""
        if name.startswith("rubbish"):
            raise IndexError("a hostile record")
        return DiscoveredMDNSService(name, ("127.0.0.9",), 7642, "primary", PIN, "3")

    def is_alive(self) -> bool:
        return self.alive

    def have_addresses_changed(self) -> bool:
        """Return whether the test has simulated an address change since the last call."""
        moved, self.moved = self.moved, False
        return moved

    def close(self) -> None:
        self.announced = None
        self.closed = True


class FakeMDNSBackendFactory:
    """Creates fake mDNS backends and injects failures and service changes into them."""

    def __init__(self) -> None:
        self.backends: list[FakeMDNSBackend] = []
        self.failing: set[str] = set()
        self.changes: list[tuple[str, bool]] = []
        self._on_change: Callable[[], None] = lambda: None

    def report_changes(self, *changes: tuple[str, bool]) -> None:
        """Queue service changes and wake the thread, as the real browser does."""
        self.changes += changes
        self._on_change()

    def raise_if_failing(self, what: str) -> None:
        """Raise `OSError` if the operation `what` is set to fail."""
        if what in self.failing:
            raise OSError(f"{what} failed")

    def open(self, on_change: Callable[[], None]) -> MDNSBackend:
        """Create and record a new fake backend."""
        self.raise_if_failing("open")
        self._on_change = on_change
        self.backends.append(FakeMDNSBackend(self))
        return self.backends[-1]

    @property
    def current_announcement(self) -> MDNSAnnouncement | None:
        """The announcement that the newest backend is publishing."""
        return self.backends[-1].announced if self.backends else None
