"""Keep a file of site records, and decide when each site is tested.

A site is tested at once after a change. Routine tests wait for the port's budget, and skip a site
that neither asks for a client certificate nor is required to. Tests run in a daemon thread, so that
a slow site delays neither a renewal nor a stop.
"""

import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import override

import msgspec

from broker.common.clock import boottime_ms
from broker.common.deploy.service import ServiceDescription
from broker.common.deploy.sites import SITES_FILE, Site
from broker.common.errors import MeshError
from broker.common.runtime.files import replace_file_without_fsync, write_atomic
from broker.common.runtime.paths import Paths
from broker.common.units import compute_backoff_ms
from broker.wire.node import NodeEndpoint
from workers.renewal import port_budget
from workers.renewal.services import site_verdict
from workers.renewal.services.site_verdict import Observation, SiteTestPlan

RETRY_MS = 10_000
OPTIONAL_INTERVAL_MS = 3_600_000
"""For a site that is not required to check a CRL, but may begin to."""
GRACE_S = 120
"""How late a routine test may be before the last pass no longer counts."""


class _Timer(msgspec.Struct):
    """When a site's next test is due. That is 0 after a change."""

    budget: port_budget.PortBudgetShare
    due_ms: int = 0
    failures: int = 0


class _Run(threading.Thread):
    """Only the CA can sign a test certificate, so there may be no result while it is away."""

    def __init__(self, paths: Paths, primary: NodeEndpoint, plans: Sequence[SiteTestPlan]) -> None:
        super().__init__(daemon=True)
        self._paths = paths
        self._primary = primary
        self._plans = plans
        self.results: dict[str, Observation] = {}
        self.canceled = threading.Event()

    @override
    def run(self) -> None:
        from workers.renewal.services import site_probe  # noqa: PLC0415 (saves memory)

        with (
            suppress(MeshError, OSError),
            site_probe.SiteProber(self._paths, self._primary, self.canceled) as prober,
        ):
            for plan in self._plans:
                if seen := prober.observe(plan):
                    self.results[plan.site.label] = seen


class SiteScheduler:
    """The sites of one service, or those in `[check] sites`."""

    def __init__(
        self,
        paths: Paths,
        directory: Path,
        interval_ms: int,
        config: ServiceDescription | None = None,
    ) -> None:
        self._paths = paths
        self._config = config
        self._file = directory / SITES_FILE
        self._interval_ms = max(interval_ms, config.probe_interval_ms if config else 0)
        self._timers: dict[str, _Timer] = {}
        self._run: _Run | None = None
        self._saved: tuple[Site, ...] = ()
        self.sites: tuple[Site, ...] = ()

    @property
    def is_idle(self) -> bool:
        return self._run is None

    @property
    def has_result(self) -> bool:
        return self._run is not None and not self._run.is_alive()

    def store(self, sites: Iterable[Site]) -> None:
        """Replace the records. If they cannot be saved, the next call tries again."""
        self.sites = tuple(sites)
        labels = {site.label for site in self.sites}
        self._timers = {label: timer for label, timer in self._timers.items() if label in labels}
        if self.sites == self._saved:
            return
        is_routine = _list_requirements(self.sites) == _list_requirements(self._saved)
        write = replace_file_without_fsync if is_routine else write_atomic
        with suppress(OSError):
            write(self._file, msgspec.json.encode(self.sites))
            self._saved = self.sites

    def invalidate(self, sites: Iterable[Site]) -> None:
        """Make these sites due, because what was seen before a change proves nothing now."""
        changed = {site.label: site_verdict.invalidate(site) for site in sites}
        self.store(changed.get(site.label, site) for site in self.sites)
        for label in changed.keys() & self._timers.keys():
            self._timers[label] = _Timer(self._timers[label].budget)
        if changed and self._run is not None:
            self._run.canceled.set()

    def is_due(self, site: Site) -> bool:
        if timer := self._timers.get(site.label):
            return boottime_ms() >= timer.due_ms
        return _needs_tests(site)

    def start(self, primary: NodeEndpoint, plans: Sequence[SiteTestPlan]) -> None:
        marked = []
        for plan in plans:
            label = plan.site.label
            if label not in self._timers:
                self._timers[label] = _Timer(
                    port_budget.PortBudgetShare(plan.targets[0], self._config)
                )
            marked.append(plan._replace(follows_change=not self._timers[label].due_ms))
            self._timers[label].due_ms = boottime_ms() + RETRY_MS  # in case there is no result
        self._run = _Run(self._paths, primary, marked)
        self._run.start()

    def take_results(self) -> dict[str, Observation] | None:
        """Return what a finished run has seen, by site, unless something changed meanwhile."""
        run = self._run
        if run is None or run.is_alive():
            return None
        self._run = None
        return None if run.canceled.is_set() else run.results

    def record(self, results: dict[str, Observation]) -> None:
        sites = {site.label: site for site in self.sites}
        for label in results.keys() & sites.keys():
            seen = results[label]
            site = site_verdict.record(sites[label], seen)
            stale_at = seen.at + self._schedule(site, seen.connections) // 1000 + GRACE_S
            sites[label] = msgspec.structs.replace(site, stale_at=stale_at)
        self.store(sites.values())

    def _schedule(self, site: Site, connections: int) -> int:
        """Set the time of a site's next test, and return the delay until then."""
        timer = self._timers.get(site.label)
        if timer is None:  # it was removed and added again during the test
            return 0
        if not _needs_tests(site):
            del self._timers[site.label]
            return 0
        timer.budget.charge(connections)
        delay_ms = max(self._interval_ms, timer.budget.get_delay_ms())
        if not site.is_required:
            delay_ms = max(delay_ms, OPTIONAL_INTERVAL_MS)
        elif site.result == "enforced":
            timer.failures = 0
        else:  # someone is probably fixing it
            delay_ms = compute_backoff_ms(timer.failures, RETRY_MS, delay_ms)
            timer.failures += 1
        timer.due_ms = boottime_ms() + delay_ms
        return delay_ms


def _needs_tests(site: Site) -> bool:
    return site.is_required or site.result not in {"public", "skipped"}


def _list_requirements(sites: Iterable[Site]) -> list[tuple[str, bool]]:
    return [(site.label, site.has_fault) for site in sites if site.is_required]
