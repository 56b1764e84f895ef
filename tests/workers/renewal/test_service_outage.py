"""Silent ports get time to restart, and no service waits for another's."""

import threading

import pytest
from cryptography import x509

from broker.common.clock import boottime_ms
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.workers.service_cert_harness import ServiceCertHarness
from workers.renewal import probe
from workers.renewal.deployment.probe_policy import BOOT_MS, CHECK_INTERVAL_MS, SETUP_INTERVAL_MS
from workers.renewal.hook import BlockingHookWaiter
from workers.renewal.outcomes import ServedCertificate
from workers.renewal.services import manager

PORTS = {f"tcp://127.0.0.1:{8440 + n}": f"s{n}" for n in range(10)}


class Host(ServiceCertHarness):
    """Ten services with simulated ports, which are closed until `back_ms`."""

    back_ms = 0
    hang = None

    def fetch(self, target, _name, **_options):
        if self.hang:
            self.hang()
            return ServedCertificate(problem="timed out")
        if boottime_ms() < self.back_ms:
            return ServedCertificate(problem="Connection refused")
        pem = (self.directory / PORTS[target] / "live" / "cert.pem").read_bytes()
        return ServedCertificate(f"{x509.load_pem_x509_certificate(pem).serial_number:x}")

    def iterate(self):
        return self.services.maintain(self.sign_service_csr, lambda: self.renew_at)

    @property
    def verdicts(self):
        return {report.verdict for report in self.services.list_reports()}


@pytest.fixture
def clock():
    with install_fake_clock() as clock:
        yield clock


@pytest.fixture
def new_host(clock, paths, settings, monkeypatch):
    host = Host(paths, settings)
    monkeypatch.setattr(probe, "fetch_served_certificate", host.fetch)
    monkeypatch.setattr(BlockingHookWaiter, "wait", lambda _self, ms: clock.advance(ms))
    return host


@pytest.fixture
def host(clock, new_host):
    host = new_host
    for target, label in PORTS.items():
        host.configure(label, probes=(target,))
    host.iterate()
    assert host.verdicts == {"served"}
    clock.advance(BOOT_MS)
    return host


@pytest.mark.long
@pytest.mark.parametrize("is_timer", [False, True])
def test_ten_closed_ports_are_reported_within_a_minute(clock, host, monkeypatch, is_timer):
    monkeypatch.setattr(manager, "has_once_flag", lambda: is_timer)
    stopped_ms, host.back_ms = boottime_ms() - CHECK_INTERVAL_MS, 2**62
    while (delay_ms := host.iterate()) is not None and not is_timer:
        clock.advance(delay_ms)
    assert host.verdicts == {"waiting"}
    assert boottime_ms() - stopped_ms < 60_000


@pytest.mark.long
@pytest.mark.parametrize("is_timer", [False, True])
def test_short_restarts_are_never_reported(clock, host, monkeypatch, is_timer):
    monkeypatch.setattr(manager, "has_once_flag", lambda: is_timer)
    for _ in range(2):
        host.back_ms = boottime_ms() + 8_000
        while (delay_ms := host.iterate()) is not None:
            assert host.verdicts == {"served"}
            clock.advance(delay_ms)
        assert host.verdicts == {"served"}
        clock.advance(CHECK_INTERVAL_MS)


def test_ports_that_time_out_are_probed_together(clock, host, monkeypatch):
    monkeypatch.setattr(BlockingHookWaiter, "wait", lambda _self, _ms: None)
    stopped_ms, elapsed, lock = boottime_ms() - CHECK_INTERVAL_MS, {}, threading.Lock()

    def time_out():
        """Move the clock to when this thread's timeouts of the iteration would be over."""
        with lock:
            thread = threading.current_thread()
            elapsed[thread] = elapsed.get(thread, 0) + int(probe.TIMEOUT_S * 1000)
            clock.advance(max(0, started_ms + elapsed[thread] - boottime_ms()))

    host.hang = time_out
    while host.verdicts != {"waiting"}:
        started_ms = boottime_ms()
        elapsed.clear()
        clock.advance(host.iterate() or 0)
    assert boottime_ms() - stopped_ms < 60_000


@pytest.mark.long
@pytest.mark.parametrize("pause_s", [101, 121])
def test_site_that_is_set_up_late_is_seen_within_seconds(clock, new_host, pause_s):
    host = new_host
    host.back_ms = boottime_ms() + pause_s * 1000
    host.configure("s0", probes=(next(iter(PORTS)),))
    while boottime_ms() < host.back_ms + 2 * SETUP_INTERVAL_MS:
        clock.advance(host.iterate() or SETUP_INTERVAL_MS)
    assert host.verdicts == {"served"}
