"""Track a service's sites, and the changes after which they need another CRL test.

A reload can report success and change nothing, as in nginx when another site's port is busy. The
sites are therefore tested after each reload, and whenever the service starts or stops being served.
"""

from broker.common.clock import wall_clock_s
from broker.common.deploy.service import ServiceDescription
from broker.common.deploy.sites import Site, read_sites
from broker.common.host.service_files import SERVICES_DIR
from broker.common.settings.probe_target import list_client_paths, parse_tls_probe_target
from broker.wire.certificates.deployments import SITES_MAX, SiteReport
from workers.renewal import site_names
from workers.renewal.services import site_migration, site_verdict
from workers.renewal.services.context import NodeContext
from workers.renewal.services.hooks import ServiceHooks
from workers.renewal.services.site_scheduler import SiteScheduler
from workers.renewal.services.site_verdict import Observation, SiteTestPlan
from workers.shared.certificates.crl_lookup import CRL_FILE, get_crl_file_inode_and_mtime
from workers.shared.certificates.store import CertificateStore

ROUTINE_MS = 100_000


class SiteTracker:
    """Tells the scheduler which sites a service has, and what has happened to them."""

    def __init__(self, node: NodeContext, config: ServiceDescription, hooks: ServiceHooks) -> None:
        self._node = node
        self._config = config
        self._hooks = hooks
        directory = node.paths.certificates / SERVICES_DIR / config.label
        self._scheduler = SiteScheduler(node.paths, directory, ROUTINE_MS, config)
        stored = read_sites(directory)
        if stored is None:
            stored = tuple(site_migration.read_sites(directory, config.probes))
        self._scheduler.store(stored)
        self._plans: dict[str, SiteTestPlan] = {}
        self._crl_file = node.paths.trust / CRL_FILE
        self._crl_stamp = ""
        self._live_stamp: str | None = None
        self._is_served: bool | None = None
        self._awaits_test = False
        self._checked = self._list_checked()
        hooks.on_reload = self._note_reload

    @property
    def is_testing_reload(self) -> bool:
        """Whether a reload may have repaired or broken a site, so that a command should wait."""
        return self._awaits_test and any(site.is_required for site in self._scheduler.sites)

    @property
    def has_news(self) -> bool:
        """Whether a test has ended, or one of the sites has entered or left `[check] sites`."""
        return self._scheduler.has_result or self._list_checked() != self._checked

    @property
    def fault(self) -> str:
        faulty = [site for site in self._scheduler.sites if site.has_fault]
        return site_verdict.describe_faults(self._config.label, faulty)

    @property
    def silence(self) -> str:
        """Describes a required site that does not answer although the service's probes pass."""
        silent = [site for site in self._scheduler.sites if site.is_silent and site.is_probed]
        return (
            site_verdict.describe_silence(self._config.label, silent[0])
            if silent and self._is_served
            else ""
        )

    def list_reports(self) -> tuple[SiteReport, ...]:
        """Return the results, starting with the required sites."""
        now = wall_clock_s()
        sites = sorted(self._scheduler.sites, key=lambda site: not site.is_required)[:SITES_MAX]
        return tuple(SiteReport(s.label, s.result, s.is_required, s.is_overdue(now)) for s in sites)

    def begin_cert_add(self, reset_sites: tuple[str, ...]) -> None:
        self._scheduler.store(site_verdict.reset(self._scheduler.sites, reset_sites))
        self._live_stamp = None
        self._note_reload()

    def advance(self, store: CertificateStore, *, is_served: bool) -> bool:
        """Record a finished test or start one. Return whether the service needs a reload."""
        scheduler = self._scheduler
        self._follow_certificate(store)
        self._follow_crl()
        if self._is_served not in {None, is_served}:
            scheduler.invalidate(map(site_verdict.forget_silence, scheduler.sites))
        self._is_served = is_served
        if (results := scheduler.take_results()) is not None and self._record(results):
            return True
        if scheduler.is_idle:
            self._start_due_tests()
        if scheduler.is_idle or results is not None:
            self._awaits_test = False
        return False

    def _note_reload(self) -> None:
        self._scheduler.invalidate(self._scheduler.sites)
        self._awaits_test = True

    def _follow_certificate(self, store: CertificateStore) -> None:
        """List the sites again if the live certificate or `[check] sites` has changed."""
        stamp = get_crl_file_inode_and_mtime(store.live_symlink_path)
        if stamp == self._live_stamp and self._list_checked() == self._checked:
            return
        sites = list(self._scheduler.sites)
        plans = {}
        if live := store.load_live_certificate():
            required = (site.name for site in sites if site.is_required)
            plans = self._plan_tests(site_names.select(self._config, live.sans, required))
            probed = (plan.site for plan in plans.values())
            sites = site_verdict.reconcile(sites, probed, self._config.require_crl_test)
            self._live_stamp = stamp
        elif self._hooks.needs_only_copies():  # as after `join --again`
            plans = self._plan_tests(tuple(site.name for site in sites if site.is_probed))
        # The site monitor has the record of a site in `[check] sites`.
        checked = self._node.checked.labels
        self._plans = {label: plan for label, plan in plans.items() if label not in checked}
        self._scheduler.store(site_verdict.reset(sites, checked))
        self._checked = self._list_checked()

    def _list_checked(self) -> list[str]:
        checked = self._node.checked.labels
        return [site.label for site in self._scheduler.sites if site.label in checked]

    def _plan_tests(self, sans: tuple[str, ...]) -> dict[str, SiteTestPlan]:
        targets: dict[Site, list[str]] = {}
        for target in self._config.probes:
            port = parse_tls_probe_target(target).port
            for path in list_client_paths(target, sans):
                targets.setdefault(Site(path.name, port), []).append(target)
        return {
            site.label: SiteTestPlan(site, tuple(targets[site]), sans, "newest") for site in targets
        }

    def _follow_crl(self) -> None:
        """A revocation that the service was not told to load also ends a pass."""
        sites = [s for s in self._scheduler.sites if s.is_required or s.result == "untested"]
        if sites and (stamp := get_crl_file_inode_and_mtime(self._crl_file)) != self._crl_stamp:
            if self._hooks.has_missed_revocations():
                self._scheduler.invalidate(sites)
            self._crl_stamp = stamp

    def _has_equivalent_crl(self) -> bool:
        """Return whether the node's CRL was not loaded, because it revokes nothing more."""
        loaded, current = self._hooks.read_crl_versions()
        return loaded != current and not self._hooks.has_missed_revocations()

    def _start_due_tests(self) -> None:
        scheduler = self._scheduler
        due = [s for s in scheduler.sites if s.label in self._plans and scheduler.is_due(s)]
        if not due or not (primary := self._node.find_primary()):
            return
        is_equivalent = self._has_equivalent_crl()
        plans = []
        for site in due:
            plan = self._plans[site.label]._replace(site=site)
            if is_equivalent and site.result == "enforced":
                plan = plan._replace(revoked="always")
            plans.append(plan)
        scheduler.start(primary, plans)

    def _record(self, results: dict[str, Observation]) -> bool:
        """Record the results, and return whether it takes a reload to decide one of them.

        The test cannot tell an equivalent CRL from an outdated one. A service that may not be
        reloaded is taken to have the CRL of its last start, unless it was already seen to lack it.
        """
        older = [label for label, seen in results.items() if seen.result == "outdated"]
        if older and self._has_equivalent_crl():
            if self._hooks.request_crl_reload():
                return True
            for site in self._scheduler.sites:
                if site.label in older and site.result != "outdated":
                    results[site.label] = results[site.label]._replace(result="enforced")
        self._scheduler.record(results)
        return False
