"""When a host tests and inspects its sites. A socket of the test's stands in for root's unit."""

import socket
import threading
from unittest.mock import Mock

import msgspec
import pytest

from broker.common.clock import wall_clock_s
from broker.common.proxy import root_sockets, site_records
from broker.wire.revocation.checks import ReportInspection, ReportSites
from broker.wire.revocation.site_findings import Inspection, SiteFinding
from tests.support.mesh.in_process_mesh import install_fake_clock
from workers.renewal.services import site_inspector, site_probe, site_scheduler
from workers.renewal.services.checked_sites import CheckedSites
from workers.renewal.services.site_verdict import Observation
from workers.renewal.services.site_watch import SiteWatch

PHOTOS = "tcp://photos.lan:443"
WIKI = "tcp://wiki.lan:443"
OPEN = Inspection(("photos",), (SiteFinding("check.avoidable", "photos", "it is published"),))


class Host:
    def __init__(self, paths, settings, clock, address):
        self.paths = paths
        self.clock = clock
        self.threads = []
        self.answer = Inspection(("photos",))
        self.inspections = 0
        self.has_ca = True
        self.unit = socket.socket(socket.AF_UNIX)
        self.unit.bind(address)
        self.unit.listen()
        self.unit.settimeout(0.01)
        self.ctx = Mock(woken_ms=0)
        self.ctx.node.return_value = Mock(bundle_term=1, bundle_sequence=1)
        self.checked = CheckedSites(paths, settings)
        self.watch = SiteWatch(self.checked, paths)

    def list_sites(self, *sites):
        self.paths.settings.write_text(
            f'[listen]\ncheck = "127.0.0.1:7649"\n[check]\nsites = {list(sites)}\n'
        )

    def change_bundle(self):
        self.ctx.node.return_value.bundle_sequence += 1
        self.ctx.woken_ms += 1

    def run(self, after_s=0):
        """Return the reports that are sent, in order."""
        self.clock.advance(after_s * 1000)
        self.ctx.ask.reset_mock()
        for _ in range(2):
            self.checked.refresh()
            self.watch.run(self.ctx)
            while any(thread.is_alive() for thread in self.threads):
                self._serve()
        return [call.args[0] for call in self.ctx.ask.call_args_list]

    def list_passed(self, after_s=0):
        return [one.enforcing for one in self.run(after_s) if isinstance(one, ReportSites)]

    def list_faults(self, after_s=0):
        reports = (one for one in self.run(after_s) if isinstance(one, ReportInspection))
        return [[fault.code for fault in one.inspection.faults] for one in reports]

    def _serve(self):
        try:
            connection, _ = self.unit.accept()
        except OSError:
            return
        with connection:
            assert connection.recv(1) == b""
            self.inspections += 1
            connection.sendall(msgspec.json.encode(self.answer) if self.answer else b"")


@pytest.fixture
def host(paths, settings, monkeypatch):
    paths.run.mkdir(parents=True, exist_ok=True)
    address = str(paths.run / "i.sock")
    monkeypatch.setattr(root_sockets, "locate", lambda *_: address)
    monkeypatch.setattr(site_records, "DIRECTORY", paths.home / "records")

    def start(thread):
        threading.Thread.start(thread)
        host.threads.append(thread)

    def observe(_prober, plan):
        seen = Observation("enforced", plan.targets[0], wall_clock_s())
        return seen if host.has_ca else None

    monkeypatch.setattr(site_scheduler._Run, "start", start)
    monkeypatch.setattr(site_inspector._Run, "start", start)
    monkeypatch.setattr(site_probe.SiteProber, "observe", observe)
    with install_fake_clock() as clock:
        host = Host(paths, settings, clock, address)
        with host.unit:
            yield host


def test_host_without_sites_asks_nobody(host):
    (host.paths.run / "i.sock").unlink()
    assert (host.run(), host.run(3_600), host.inspections) == ([], [], 0)
    assert not host.ctx.node.called


def test_new_site_is_tested_without_a_restart(host):
    host.list_sites(PHOTOS)
    assert host.list_passed() == [(PHOTOS,)]
    host.list_sites(PHOTOS, WIKI)
    assert host.list_passed() == [(PHOTOS, WIKI)]
    host.paths.settings.write_text("[check")
    assert host.list_passed(40) == [(PHOTOS, WIKI)]


def test_end_of_the_last_site_is_reported_once(host):
    host.list_sites(PHOTOS)
    host.run()
    host.list_sites()
    assert [one for one in host.run() if isinstance(one, ReportSites)] == [ReportSites()]
    assert host.list_passed(60) == []


def test_new_bundle_starts_an_inspection_and_then_reports_a_test(host):
    host.list_sites(PHOTOS)
    host.run()
    assert host.run(15) == []
    host.change_bundle()
    inspection, test = host.run()
    assert isinstance(inspection, ReportInspection)
    assert test == ReportSites((PHOTOS,), term=1, bundle_sequence=2)


def test_test_that_cannot_be_made_is_reported_as_such(host):
    host.list_sites(PHOTOS)
    host.run()
    host.has_ca = False
    host.change_bundle()
    assert host.run() == [ReportSites(untested=(PHOTOS,), term=1, bundle_sequence=2)]


def test_changes_are_followed_at_a_bounded_rate_and_none_is_forgotten(host):
    host.list_sites(PHOTOS)
    host.run()
    reports = []
    for _ in range(30):
        host.change_bundle()
        reports += host.run()
    assert (host.inspections, len(reports)) == (1, 5)
    assert host.run(10)[-1].bundle_sequence == 31
    assert host.inspections == 2


def test_opening_shows_within_five_minutes_and_its_cure_sooner(host):
    host.list_sites(PHOTOS)
    assert host.list_faults() == [[]]
    host.answer = OPEN
    assert host.list_faults(200) == []
    assert host.list_faults(45) == [["check.avoidable"]]
    host.answer = Inspection(("photos",))
    assert host.list_faults(30) == [[]]


def test_change_of_roots_records_starts_an_inspection(host):
    host.list_sites(PHOTOS)
    host.run()
    site_records.DIRECTORY.mkdir()
    assert host.list_faults(10) == [[]]


def test_silence_of_the_unit_cures_nothing_until_it_lasts(host):
    host.list_sites(PHOTOS)
    host.answer = OPEN
    host.run()
    host.answer = None
    assert host.list_faults(30) == host.list_faults(300) == []
    assert host.list_faults(300) == [[]]


def test_host_without_the_unit_is_not_inspected(host):
    host.list_sites(PHOTOS)
    socket_file = host.paths.run / "i.sock"
    absent = socket_file.rename(socket_file.with_name("absent"))
    assert host.run()[0].inspection.inspected == ()
    absent.rename(socket_file)
    assert host.run(10)[0].inspection.inspected == ("photos",)


def test_fault_of_a_proxy_lasts_until_its_cure_is_loaded(host):
    host.list_sites(PHOTOS)
    finding = msgspec.structs.replace(OPEN.findings[0], is_in_proxy=True)
    host.answer = Inspection(("photos",), (finding,))
    host.run()
    host.answer = Inspection(has_unloaded_change=True)
    assert host.list_faults(30) == host.list_faults(120) == [["check.avoidable"]]
    host.answer = Inspection(("photos",))
    assert host.list_faults(120) == [[]]
