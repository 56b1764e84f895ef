"""Keeps testing that the sites in `[check] sites` refuse a revoked certificate.

A check with the newest CRL protects nothing once a proxy has stopped asking it. The records are in
the runtime directory, because the settings state the requirement and the broker keeps open sites.
"""

from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.deploy.service import list_configs, read_status
from broker.common.deploy.sites import Site, read_sites
from broker.common.host import listeners
from broker.common.host.addresses import is_on_internal_bridge
from broker.common.host.service_files import SERVICES_DIR
from broker.common.runtime.paths import Paths
from broker.common.settings.advertised_addresses import split_host_and_port
from broker.common.settings.probe_target import LOCAL_HOST, parse_tls_probe_target
from broker.common.settings.sections import Settings
from broker.common.settings.validation import is_loopback
from broker.wire.base import Ack
from broker.wire.revocation.checks import SITES_MAX, ReportSites
from workers.renewal.services import site_verdict
from workers.renewal.services.site_scheduler import SiteScheduler
from workers.shared.loop import WorkerContext

INTERVAL_MS = 40_000
POLL_MS = 1_000
REPORT_AGE_S_MAX = 60
"""A pass that has waited longer for the worker, as behind a slow hook, is not reported."""


class SiteMonitor:
    """Tests all sites together, because the broker dates a report as a whole."""

    def __init__(self, settings: Settings, paths: Paths) -> None:
        self._settings = settings
        self._plans = {url: plan_test(url, settings) for url in settings.check.sites[:SITES_MAX]}
        self._scheduler = SiteScheduler(paths, paths.run, INTERVAL_MS)
        self._services = paths.certificates / SERVICES_DIR
        stored = {site.label: site for site in read_sites(paths.run) or ()}
        listed = {plan.site.label: plan.site for plan in self._plans.values()}
        self._scheduler.store(stored.get(label, site) for label, site in listed.items())

    def run(self, ctx: WorkerContext) -> int | None:
        """Start a test or report its result. Return a short delay while one is running."""
        scheduler = self._scheduler
        if results := scheduler.take_results():
            scheduler.record(results)
            since = wall_clock_s() - REPORT_AGE_S_MAX
            just_tested = {label for label, seen in results.items() if seen.at >= since}
            ctx.ask(self._build_report(just_tested), Ack)
        if scheduler.is_idle and any(map(scheduler.is_due, scheduler.sites)):
            mesh = ctx.node().mesh
            if mesh is not None and mesh.primary is not None:
                scheduler.start(mesh.primary, self._plan_tests())
        return None if scheduler.is_idle else POLL_MS

    def _plan_tests(self) -> list[site_verdict.SiteTestPlan]:
        """Plan anew, because Docker may create its bridge after this process has started."""
        sites = self._get_sites().items()
        return [plan_test(url, self._settings)._replace(site=site) for url, site in sites]

    def _get_sites(self) -> dict[str, Site]:
        by_label = {site.label: site for site in self._scheduler.sites}
        return {url: by_label[plan.site.label] for url, plan in self._plans.items()}

    def _build_report(self, just_tested: set[str]) -> ReportSites:
        sites = self._get_sites().items()
        fresh = [(url, site) for url, site in sites if site.label in just_tested]
        return ReportSites(
            enforcing=tuple(url for url, site in fresh if site.result == "enforced"),
            admitting=tuple(url for url, site in sites if site.result == "admits_revoked"),
            failing=tuple(url for url, site in sites if self._is_failing(site)),
        )

    def _is_failing(self, site: Site) -> bool:
        return site.result == "no_verdict" or (site.is_silent and not self._is_down(site.port))

    def _is_down(self, port: int) -> bool:
        """Return whether a service's own problem already says that a port fails its probe."""
        reports = (
            read_status(self._services, c.label).report for c in list_configs(self._services)
        )
        targets = (target for one in reports if one.step == "probe" for target in one.probes)
        return any(parse_tls_probe_target(target).port == port for target in targets)


def plan_test(url: str, settings: Settings) -> site_verdict.SiteTestPlan:
    """Seek a site on this host if only a local proxy can reach the check, and else by its name.

    A proxy behind one of this host's bridges usually publishes its port here, so it needs no DNS.
    """
    target = parse_tls_probe_target(url)
    site = Site(target.host, target.port, is_required=True)
    plan = site_verdict.SiteTestPlan(site, (url,), (target.host,), "always", needs_verdict=True)
    address = split_host_and_port(settings.listen.check)[0]
    if is_loopback(address):
        return plan._replace(targets=(replace(target, host=LOCAL_HOST).url,), fallback=url)
    if is_on_internal_bridge(address):
        published = listeners.choose_address(target.port, LOCAL_HOST)
        return plan._replace(fallback=replace(target, host=published).url)
    return plan
