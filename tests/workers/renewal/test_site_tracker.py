"""Site records: what sets and clears a requirement or a fault, and when a site is tested."""

import json
import threading
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from broker.cli.commands.cert.services import site_rows
from broker.common.clock import wall_clock_s
from broker.common.deploy.service import ServiceDescription, ServiceStatus
from broker.common.host.service_files import SERVICES_DIR
from broker.common.proxy import site_records
from broker.common.settings.probe_target import list_client_paths
from broker.wire.certificates.deployments import DeploymentReport
from broker.wire.revocation.checks import ReportSites
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.workers.fake_sites import FakeSites
from workers.renewal import client_paths
from workers.renewal.services import crl_check, reports, site_probe, site_scheduler
from workers.renewal.services.checked_sites import CheckedSites
from workers.renewal.services.site_monitor import SiteMonitor
from workers.renewal.services.site_tracker import ROUTINE_MS, SiteTracker

PORT, LAN, CHECKED = "tcp://127.0.0.1:8443", "tcp://127.0.0.3:8443", "tcp://a.lan:8443"
HOUR_MS = 3_600_000
STARTED = []


@pytest.fixture(autouse=True)
def _record_threads(monkeypatch):
    """`threading.enumerate` omits a thread that is exiting, although it still counts as alive."""

    def start(thread):
        threading.Thread.start(thread)
        STARTED.append(thread)

    monkeypatch.setattr(site_scheduler._Run, "start", start)


def finish_tests():
    while STARTED:
        STARTED.pop().join(30)


class Service:
    def __init__(self, paths, settings, clock):
        self.clock, self.is_served = clock, True
        self.node = Mock(paths=paths, settings=settings, checked=CheckedSites(paths, settings))
        self.directory = paths.certificates / SERVICES_DIR / "web"
        for directory in (self.directory, paths.run, paths.trust):
            directory.mkdir(parents=True, exist_ok=True)
        self.store, self.hooks = Mock(live_symlink_path=self.directory / "live"), Mock()
        self.hooks.read_crl_versions.return_value = "new", "new"
        self.hooks.has_missed_revocations.return_value = False

    def start(self, names=("a.lan",), probes=(PORT,), **options):
        self.store.load_live_certificate().sans = names
        config = ServiceDescription("web", probes=probes, **options)
        self.tracker = SiteTracker(self.node, config, self.hooks)

    def add(self, reset_crl_test=(), **options):
        self.start(**options)
        self.tracker.begin_cert_add(reset_crl_test)
        return self.run()

    def step(self):
        needs_reload = self.tracker.advance(self.store, is_served=self.is_served)
        finish_tests()
        return needs_reload

    def run(self, after_ms=0):
        """Run the due tests, and return the service's fault."""
        self.clock.advance(after_ms)
        self.step()
        self.step()
        return self.tracker.fault

    def show(self):
        sites = site_rows.list_for_service(self.node.paths, self.node.settings, self.directory)
        rows = [site_rows.to_json(site, wall_clock_s()) for site in sites]
        return [(row["required"], row["result"]) for row in rows]

    def list_in_check_sites(self):
        settings = self.node.settings
        self.node.settings = replace(
            settings,
            check=replace(settings.check, sites=(CHECKED,)),
            listen=replace(settings.listen, check="127.0.0.1:7649"),
        )
        self.node.checked = CheckedSites(self.node.paths, self.node.settings)
        return SiteMonitor(self.node.checked, self.node.paths)

    def report(self, monitor, late_ms=0):
        ctx = Mock()
        ctx.node.return_value = Mock(bundle_term=0, bundle_sequence=0)
        self.clock.advance(ROUTINE_MS)
        monitor.start_if_due(ctx)
        finish_tests()
        self.clock.advance(late_ms)
        monitor.report_if_done(ctx)
        return ctx.ask.call_args and ctx.ask.call_args.args[0]


@pytest.fixture(autouse=True)
def sites(monkeypatch):
    monkeypatch.setattr(client_paths, "list_paths", lambda *args: list_client_paths(*args, [LAN]))
    return FakeSites(monkeypatch)


@pytest.fixture
def service(paths, settings):
    with install_fake_clock() as clock:
        yield Service(paths, settings, clock)
        finish_tests()


@pytest.mark.parametrize("failure", ["outdated", "admits_revoked", "public", "refuses_valid"])
def test_first_pass_sets_the_requirement_and_only_a_pass_ends_a_fault(service, sites, failure):
    assert not service.add()
    assert service.show() == [(True, "enforced")]
    sites.default = failure
    assert service.run(ROUTINE_MS)
    sites.default = "unreachable"
    assert service.run(ROUTINE_MS)
    assert service.add()
    assert service.show() == [(True, failure)]
    sites.default = "enforced"
    assert not service.run(ROUTINE_MS)


@pytest.mark.parametrize("choice", ["8443", "a.lan:8443"])
def test_stated_requirement_needs_no_first_pass(service, sites, choice):
    sites.default = "admits_revoked"
    assert not service.add()
    assert service.add(require_crl_test=(choice,))


def test_reset_clears_only_the_named_site_until_it_passes_again(service, sites):
    names = "a.lan", "b.lan"
    service.add(names=names)
    sites.default = "admits_revoked"
    assert service.add(names=names, reset_crl_test=("a.lan:8443",)).startswith("b.lan:8443")
    assert not service.add(names=names, reset_crl_test=("8443",))
    sites.behaviors["a.lan"] = "enforced"
    assert not service.run(HOUR_MS)
    assert service.show() == [(True, "enforced"), (False, "admits_revoked")]


@pytest.mark.parametrize(
    "change", [{"names": ("b.lan",)}, {"probes": ("tcp://127.0.0.1:9443",)}, {"probes": ()}]
)
def test_required_site_that_is_no_longer_probed_has_two_remedies(service, change):
    service.add()
    assert service.add(**change).endswith("--reset-crl-test a.lan:8443")
    assert service.show()[-1] == (True, "unprobed")
    assert "a.lan:8443" not in service.add()
    assert not service.add(**change, reset_crl_test=("a.lan:8443",))


def test_stopped_service_is_neither_enforcing_nor_faulty(service, sites):
    service.add()
    sites.default, service.is_served = "unreachable", False
    assert not service.run()
    assert service.show() == [(True, "unreachable")]
    sites.default, service.is_served = "public", True
    assert service.run()


def test_public_site_gets_one_connection_and_no_routine_test(service, sites):
    sites.default = "public"
    service.add()
    service.run(48 * HOUR_MS)
    service.start()
    service.run()
    assert (sites.connections, sites.fetches) == ([("a.lan", None)], 0)
    sites.default = "enforced"
    service.hooks.on_reload()
    service.run()
    assert service.show() == [(True, "enforced")]


@pytest.mark.parametrize("options", [{"probe_interval_ms": HOUR_MS}, {"unit": "mosquitto"}])
def test_routine_test_waits_for_the_interval_and_budget_but_a_reload_does_not(
    service, sites, options
):
    service.add(**options)
    sites.connections.clear()
    service.run(HOUR_MS // 2)
    assert not sites.connections
    service.hooks.on_reload()
    service.run()
    assert len(sites.connections) == 4  # a revoked and a valid client at each address
    service.run(24 * HOUR_MS)
    assert len(sites.connections) == 8


def test_result_from_before_a_reload_does_not_count(service, sites):
    service.add()
    service.clock.advance(ROUTINE_MS)
    service.step()
    sites.default = "outdated"
    service.hooks.on_reload()
    service.step()
    assert service.show() == [(True, "untested")]
    assert service.tracker.is_testing_reload
    assert service.run()
    assert not service.tracker.is_testing_reload


def test_pass_expires_and_no_command_waits_while_the_ca_is_away(service):
    service.add()
    service.node.find_primary.return_value = None
    assert not service.run(HOUR_MS)
    assert service.show() == [(True, "overdue")]
    service.add()
    assert not service.tracker.is_testing_reload


def test_site_need_not_have_a_crl_that_the_node_lacks(service, sites):
    service.add()
    sites.default, sites.has_newest_crl = "outdated", False
    assert not service.run(ROUTINE_MS)


def test_older_crl_is_a_fault_once_it_misses_a_revocation(service, sites):
    service.add()
    sites.default = "outdated"
    service.hooks.read_crl_versions.return_value = "old", "new"
    assert not service.run(ROUTINE_MS)
    service.hooks.request_crl_reload.assert_not_called()
    service.hooks.has_missed_revocations.return_value = True
    (service.node.paths.trust / "crl.pem").write_text("changed")
    assert service.run()
    service.hooks.has_missed_revocations.return_value = False
    service.hooks.request_crl_reload.return_value = False
    assert service.run(ROUTINE_MS)


@pytest.mark.parametrize("may_reload", [False, True])
def test_crl_that_changes_before_the_first_test_is_no_fault(service, sites, may_reload):
    sites.default = "outdated"
    service.hooks.read_crl_versions.return_value = "old", "new"
    service.hooks.request_crl_reload.return_value = may_reload
    service.start()
    service.step()
    assert service.step() == may_reload
    assert service.show() == [(False, "untested") if may_reload else (True, "enforced")]


def test_site_that_is_open_on_the_lan_fails(service, sites):
    sites.behaviors[LAN] = "public"
    assert LAN in service.add()
    sites.behaviors[LAN] = "unreachable"
    assert LAN in service.run(ROUTINE_MS)
    sites.default, sites.behaviors[LAN] = "checked", "public"
    assert service.report(service.list_in_check_sites()) == ReportSites(admitting=(CHECKED,))


def test_checked_site_has_one_record_and_one_problem(service, sites):
    monitor = service.list_in_check_sites()
    service.add()
    assert (service.show(), sites.connections) == ([(True, "untested")], [])
    assert service.report(monitor) == ReportSites(failing=(CHECKED,))
    assert not service.run(ROUTINE_MS)
    sites.default = "checked"
    assert service.report(monitor) == ReportSites(enforcing=(CHECKED,))
    assert service.show() == [(True, "enforced")]
    assert service.report(monitor, late_ms=HOUR_MS) == ReportSites(untested=(CHECKED,))
    sites.has_newest_crl = False
    assert service.report(monitor) is None


def test_site_that_enters_check_sites_loses_its_own_fault_without_a_restart(service, sites):
    service.add()
    sites.default = "refuses_valid"
    assert service.run(ROUTINE_MS)
    assert not service.tracker.has_news
    service.list_in_check_sites()
    assert service.tracker.has_news
    assert not service.run()
    assert not service.tracker.has_news


def test_doctor_finds_a_checked_site_by_name_if_it_is_not_on_loopback(service, sites):
    service.list_in_check_sites()
    sites.default, sites.behaviors[CHECKED] = "unreachable", "checked"
    report = crl_check.build_report(service.node.settings, service.node.paths, Mock())
    assert [site.has for site in report.sites] == ["newest"]


def test_test_certificates_are_replaced_before_they_expire(service, sites):
    with site_probe.SiteProber(service.node.paths, Mock(), threading.Event()) as prober:
        for _ in range(3):
            prober.connect(PORT, "a.lan", "newest")
            service.clock.advance(25_000)
    assert sites.fetches == 2


@pytest.mark.parametrize("fault", ["", f"a.lan at {PORT} has an outdated CRL, so it may admit"])
def test_upgrade_keeps_the_known_readers_and_their_fault(service, fault):
    test = {"fault": fault, "readers": ["a.lan:8443", "former.lan:443"], "excused": ["b.lan:8443"]}
    names, file = ("a.lan", "b.lan"), service.directory / "loaded.json"
    file.write_text(json.dumps({"crl_test": test, "tested_names": names}))
    service.node.find_primary.return_value = None
    service.start(names)
    file.write_text("{}")
    service.start(names)
    assert bool(service.run()) == bool(fault)
    assert service.show() == [(True, "outdated" if fault else "untested"), (False, "untested")]


def test_silent_site_is_a_problem_only_while_its_service_is_served(service, sites):
    service.add()
    sites.default = "unreachable"
    service.run(ROUTINE_MS)
    service.hooks.on_reload()
    assert "a.lan:8443" in service.tracker.silence
    service.is_served = False
    service.run()
    assert not service.tracker.silence
    service.is_served = True
    service.step()
    assert not service.tracker.silence
    service.step()
    assert service.tracker.silence
    service.add(reset_crl_test=("a.lan:8443",))
    assert not service.tracker.silence


def test_silent_checked_site_fails_unless_its_service_is_down(service, sites):
    sites.default, monitor = "unreachable", service.list_in_check_sites()
    assert service.report(monitor) == ReportSites(failing=(CHECKED,))
    service.directory.with_suffix(".json").write_text('{"label": "web"}')
    down = DeploymentReport("web", "installed", step="probe", probes=(PORT,))
    reports.save(service.directory.parent, ServiceStatus(down))
    assert service.report(monitor) == ReportSites(untested=(CHECKED,))


def test_mariadb_site_is_skipped_unless_it_is_required(service, sites):
    probes = ("mysql://127.0.0.1:3306",)
    service.add(probes=probes)
    assert (service.show(), sites.connections) == ([(False, "skipped")], [])
    service.add(probes=probes, require_crl_test=("3306",))
    assert service.show() == [(True, "enforced")]


def test_narrower_requirement_frees_only_sites_that_never_passed(service, sites):
    names, sites.behaviors["c.lan"] = ("a.lan", "b.lan", "c.lan"), "public"
    assert service.add(names=names, require_crl_test=("8443",))
    assert service.add(names=names)
    sites.default = "public"
    service.add(names=names, require_crl_test=("a.lan:8443",))
    assert [is_required for is_required, _ in service.show()] == [True, True, False]


@pytest.mark.parametrize("is_required", [False, True])
def test_name_that_a_written_site_lacks_is_tested_only_if_required(
    service, monkeypatch, is_required
):
    service.store.load_live_certificate = lambda: Mock(sans=("a.lan", "b.lan"))
    if is_required:
        service.add()
    record = site_records.SiteRecord("wiki", "", "", "nginx", "/f", "/p", ("a.lan",), "", text="x")
    monkeypatch.setattr(site_records, "read", lambda _: record)
    assert not service.add(backend="app:80", place="/p")
    assert service.show() == [(True, "enforced")] * (1 + is_required)
