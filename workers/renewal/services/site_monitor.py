"""Keeps testing that the sites in `[check] sites` refuse a revoked certificate.

A check with the newest CRL protects nothing once a proxy has stopped asking it. The records are in
the runtime directory, because the settings state the requirement and the broker keeps open sites.
"""

from collections.abc import Callable, Container

from msgspec.structs import replace

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.deploy.service import list_configs, read_status
from broker.common.deploy.sites import Site, read_sites
from broker.common.host import listeners
from broker.common.host.addresses import is_on_internal_bridge
from broker.common.host.service_files import SERVICES_DIR
from broker.common.proxy import site_records
from broker.common.runtime.paths import Paths
from broker.common.runtime.throttle import TokenBuckets
from broker.common.settings.advertised_addresses import split_host_and_port
from broker.common.settings.probe_target import LOCAL_HOST, parse_tls_probe_target
from broker.common.settings.sections import Settings
from broker.common.settings.validation import is_loopback
from broker.wire.base import Ack
from broker.wire.revocation.checks import SITES_MAX, ReportSites
from workers.renewal.services import site_verdict
from workers.renewal.services.checked_sites import CheckedSites
from workers.renewal.services.site_scheduler import SiteScheduler
from workers.shared.loop import WorkerContext

INTERVAL_MS = 40_000
POLL_MS = 1_000
AWAITED_POLL_MS = 200
"""After a new trust bundle, a revoking command may be waiting for the result."""
GAP_MS = 3_000
BURST = 5
"""Changes start a test every `GAP_MS` at most, after a burst. The CA signs no faster than that."""
REPORT_AGE_S_MAX = 60
"""A pass that has waited longer for the worker, as behind a slow hook, is not reported."""


class SiteMonitor:
    """Tests all sites together, routinely and after each change of the trust bundle.

    The broker dates a report as a whole, by the bundle that the node had when the test began.
    """

    def __init__(
        self, checked: CheckedSites, paths: Paths, on_change: Callable[[], object] = lambda: None
    ) -> None:
        self._checked = checked
        self._settings: Settings | None = None
        self._on_change = on_change
        self._plans: dict[str, site_verdict.SiteTestPlan] = {}
        self._scheduler = SiteScheduler(paths, paths.run, INTERVAL_MS)
        self._scheduler.store(read_sites(paths.run) or ())
        self._services = paths.certificates / SERVICES_DIR
        self._woken_ms: int | None = None
        self._version = (0, 0)
        self._reported: tuple[int, int] | None = None
        self._starts = TokenBuckets()
        self._follow_settings()

    def start_if_due(self, ctx: WorkerContext) -> int | None:
        """Start a test. Return a delay if one has to wait for the rate limit."""
        scheduler = self._scheduler
        if not scheduler.is_idle:
            return None
        self._follow_settings()
        if self._reported is not None and not scheduler.sites:
            ctx.ask(ReportSites(), Ack)  # or the broker would wait for their next test
            self._reported = None
        is_due = any(map(scheduler.is_due, scheduler.sites))
        # The broker announces a new bundle with an event, so a quiet node need not ask.
        if not scheduler.sites or (not is_due and self._woken_ms == ctx.woken_ms):
            return None
        node = ctx.node()
        version = (node.bundle_term, node.bundle_sequence)
        if version != self._version and not is_due:
            is_due = True
            if wait_ms := self._starts.take_token_or_get_wait_ms("", boottime_ms(), BURST, GAP_MS):
                return wait_ms
        self._woken_ms = ctx.woken_ms
        if is_due and node.mesh is not None and node.mesh.primary is not None:
            if version != self._version:
                self._on_change()
            self._version = version
            scheduler.start(node.mesh.primary, self._plan_tests())
        return None

    def report_if_done(self, ctx: WorkerContext, *, is_held: bool = False) -> int | None:
        """Report a finished test. Return a short delay while one is running, or `is_held`."""
        scheduler = self._scheduler
        is_awaited = self._reported != self._version
        if scheduler.is_idle:
            return None
        if not scheduler.has_result or (is_held and is_awaited):
            return AWAITED_POLL_MS if is_awaited else POLL_MS
        results = scheduler.take_results() or {}
        scheduler.record(results)
        if results or is_awaited:  # a command should not wait for a test that cannot be made
            since = wall_clock_s() - REPORT_AGE_S_MAX
            just_tested = {label for label, seen in results.items() if seen.at >= since}
            ctx.ask(self._build_report(just_tested), Ack)
            self._reported = self._version
        return None if self._woken_ms == ctx.woken_ms else 0

    def _follow_settings(self) -> None:
        settings = self._checked.settings
        if settings is self._settings:
            return
        self._settings = settings
        self._plans = {url: plan_test(url, settings) for url in settings.check.sites[:SITES_MAX]}
        known = {site.label: site for site in self._scheduler.sites}
        listed = {plan.site.label: plan.site for plan in self._plans.values()}
        self._scheduler.store(known.get(label, site) for label, site in listed.items())

    def _plan_tests(self) -> list[site_verdict.SiteTestPlan]:
        """Plan anew, because Docker may create its bridge after this process has started."""
        sites = self._get_sites().items()
        settings = self._checked.settings
        own = site_records.list_tested()
        return [plan_test(url, settings, own)._replace(site=site) for url, site in sites]

    def _get_sites(self) -> dict[str, Site]:
        by_label = {site.label: site for site in self._scheduler.sites}
        return {url: by_label[plan.site.label] for url, plan in self._plans.items()}

    def _build_report(self, just_tested: set[str]) -> ReportSites:
        sites = self._get_sites().items()
        fresh = [(url, site) for url, site in sites if site.label in just_tested]
        enforcing = tuple(url for url, site in fresh if site.result == "enforced")
        admitting = tuple(url for url, site in sites if site.result == "admits_revoked")
        failing = tuple(url for url, site in sites if self._is_failing(site))
        judged = {*enforcing, *admitting, *failing}
        untested = tuple(url for url in self._plans if url not in judged)
        return ReportSites(enforcing, admitting, failing, untested, *self._version)

    def _is_failing(self, site: Site) -> bool:
        return site.result == "no_verdict" or (site.is_silent and not self._is_down(site.port))

    def _is_down(self, port: int) -> bool:
        """Return whether a service's own problem already says that a port fails its probe."""
        reports = (
            read_status(self._services, c.label).report for c in list_configs(self._services)
        )
        targets = (target for one in reports if one.step == "probe" for target in one.probes)
        return any(parse_tls_probe_target(target).port == port for target in targets)


def plan_test(url: str, settings: Settings, own: Container[str] = ()) -> site_verdict.SiteTestPlan:
    """Seek a site on this host if only a local proxy can reach the check, and else by its name.

    A proxy behind one of this host's bridges usually publishes its port here, so it needs no DNS.
    The `own` sites are known to be here, and their names may lead to a router or a CDN.
    """
    target = parse_tls_probe_target(url)
    site = Site(target.host, target.port, is_required=True)
    plan = site_verdict.SiteTestPlan(site, (url,), (target.host,), "always", needs_verdict=True)
    if url in own:
        published = listeners.choose_address(target.port, LOCAL_HOST)
        return plan._replace(targets=(replace(target, host=published).url,))
    address = split_host_and_port(settings.listen.check)[0]
    if is_loopback(address):
        return plan._replace(targets=(replace(target, host=LOCAL_HOST).url,), fallback=url)
    if is_on_internal_bridge(address):
        published = listeners.choose_address(target.port, LOCAL_HOST)
        return plan._replace(fallback=replace(target, host=published).url)
    return plan
