"""Root's verdict that a site is unusable is reported, and has no effect on its certificate."""

import msgspec
import pytest

from broker.cli.node.certificates import read_leaf_summary
from broker.common.clock import boottime_ms
from broker.common.deploy.service import COMMAND_LOCK_FILE
from broker.common.proxy.usability import verdicts
from broker.common.runtime import locks
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.workers.service_cert_harness import ServiceCertHarness, log_events, read_events
from workers.renewal import probe
from workers.renewal.deployment.probe_policy import BOOT_MS
from workers.renewal.outcomes import ServedCertificate

BACKEND = "127.0.0.1:3000"
REFUSAL = {"problem": "the application refuses the name", "step": "allow that name"}


class Site:
    """A proxy that always serves the live certificate."""

    def __init__(self, harness, clock, home):
        self.harness = harness
        self.clock = clock
        self.home = home

    def fetch(self, *_, **__):
        return ServedCertificate(read_leaf_summary(self.harness.live / "cert.pem").serial)

    def add(self, backend=BACKEND, **request):
        options = {"probes": ("tcp://127.0.0.1:443",), "command": log_events(self.home)}
        self.harness.add(probe_wait_ms=0, backend=backend, **options, **request)

    def judge(self, **fields):
        verdict = verdicts.Verdict(backend=BACKEND, checked_ms=boottime_ms(), **fields)
        verdicts.locate("wiki").write_bytes(msgspec.json.encode(verdict))

    def check(self, count=1, after_ms=40_000, **options):
        states = []
        for _ in range(count):
            self.clock.advance(after_ms)
            self.harness.renew_due_and_get_error(**options)
            states.append(self.harness.report.verdict)
        return states


@pytest.fixture
def site(paths, settings, home, tmp_path, monkeypatch):
    monkeypatch.setattr(verdicts, "DIRECTORY", tmp_path)
    with install_fake_clock() as clock:
        clock.advance(BOOT_MS)
        site = Site(ServiceCertHarness(paths, settings), clock, home)
        monkeypatch.setattr(probe, "fetch_served_certificate", site.fetch)
        site.add()
        yield site


@pytest.mark.parametrize("new_process", [False, True], ids=["resident", "timer"])
def test_verdict_is_reported_at_once_and_until_the_cure(site, new_process):
    site.judge(**REFUSAL)
    assert site.check(2, after_ms=0, new_process=new_process) == ["waiting", "waiting"]
    report = site.harness.report
    assert (report.state, report.is_backend_down) == ("served", True)
    assert (report.fault, report.remedy) == tuple(REFUSAL.values())
    site.judge()
    assert site.check(after_ms=0, new_process=new_process) == ["served"]


def test_site_is_usable_only_after_a_test_has_reached_the_application(site):
    site.check()
    assert not site.harness.report.is_usable
    for fields in ({}, REFUSAL, {}, {"untested": "slow"}, {}, REFUSAL | {"is_tentative": True}):
        site.judge(**fields)
        site.check(after_ms=0)
        assert site.harness.report.is_usable == (not fields)


def test_possible_restart_is_no_fault(site):
    site.judge(**REFUSAL, is_tentative=True)
    assert site.check() == ["served"]


def test_untested_site_is_neither_served_nor_a_fault(site):
    site.judge(untested="it answers 500")
    assert (site.check(), site.harness.report.detail) == (["installed"], "")
    site.judge()
    assert site.check(after_ms=0) == ["served"]


def test_unusable_site_does_not_roll_back_a_renewal(site, home):
    site.judge(**REFUSAL)
    site.check()
    before = site.harness.report.serial
    reloads = len(read_events(home))
    site.add(renew=True)
    assert site.check(3) == ["waiting"] * 3
    assert site.harness.report.serial not in {"", before}
    assert len(read_events(home)) == reloads + 1


def test_another_backend_starts_without_the_fault_of_the_old_one(site):
    site.judge(**REFUSAL)
    site.check()
    site.add("127.0.0.1:3001")
    assert site.harness.report.verdict == "served"


def test_unwritten_site_is_reported_once_its_command_has_exited(site):
    with locks.lock_file(site.harness.directory / "wiki" / COMMAND_LOCK_FILE):
        site.harness.add(unfinished="certmesh cert add wiki --backend 3000")
        assert site.check() == ["installed"]
    assert site.check() == ["waiting"]
    assert "--backend 3000" in site.harness.report.remedy
