"""The sites of one proxy share a reload, and need none for what the proxy already serves."""

import socket
import threading

import pytest
from cryptography import x509
from msgspec.structs import replace

from broker.cli.commands.cert.services import certs, lockstep, node_requests
from broker.cli.commands.cert.services.step_context import StepContext
from broker.cli.context import CLIContext
from broker.common.deploy import helper, units
from broker.common.deploy.messages import Destination
from broker.common.deploy.service import COMMAND_LOCK_FILE, CommandRequest, read_status
from broker.common.runtime import locks
from broker.server.engine.host_reports.deployments import shorten_to_fit
from broker.wire.certificates.deployments import DEPLOYMENTS_MAX
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.workers.service_cert_harness import DAY_S, ServiceCertHarness
from workers.renewal import probe
from workers.renewal.outcomes import ServedCertificate
from workers.renewal.services import helper_client, manager

LABELS = ("books", "films", "wiki")


class Proxy:
    """Serves each site on its own port, with the certificate that it had at the last reload."""

    def __init__(self, harness, home):
        self.harness, self.home = harness, home
        self.loaded, self.reloads, self.rejects, self.requests = {}, 0, "", 0
        self.ports = {label: f"tcp://127.0.0.1:{n}" for n, label in enumerate(LABELS, 1)}

    def systemctl(self, verb, names, *_):
        if verb == "show":
            return f"Id={names[0]}\nLoadState=loaded\nActiveState=active\nCanReload=yes"
        self.reloads += 1
        self.load()
        return ""

    def load(self):
        copies = {}
        for label in LABELS:
            if (file := self.home / label / "fullchain.pem").exists():
                copies[label] = (
                    f"{x509.load_pem_x509_certificate(file.read_bytes()).serial_number:x}"
                )
        if self.rejects in copies and copies[self.rejects] != self.loaded[self.rejects]:
            raise units.ReloadError("bad certificate")
        self.loaded = copies

    def fetch(self, target, *_, **__):
        label = next(label for label, port in self.ports.items() if port == target)
        return ServedCertificate(self.loaded.get(label, ""))

    def submit(self, labels=LABELS, **changes):
        for label in labels:
            self.requests += 1
            (self.home / label).mkdir(exist_ok=True)
            site = {"place": str(self.home / label), "unit": "nginx", "backend": "127.0.0.1:3000"}
            site |= {"probes": (self.ports[label],), "crl_reload": False, "probe_wait_ms": 0}
            site |= {"dns_common_name": True}
            self.harness.configure(label, request_id=str(self.requests), **site | changes)

    def count_reloads(self, **how):
        before = self.reloads
        self.harness.renew_due_and_get_error(**how)
        return self.reloads - before

    def list_states(self):
        return [read_status(self.harness.directory, label).report.state for label in LABELS]

    def is_current(self):
        reports = self.harness.services.list_reports()
        return self.loaded == {one.label: one.serial for one in reports if one.state == "served"}


@pytest.fixture
def clock():
    with install_fake_clock() as clock:
        yield clock


@pytest.fixture
def proxy(clock, paths, settings, home, monkeypatch):  # noqa: ARG001 (the CA needs the fake time)
    proxy = Proxy(ServiceCertHarness(paths, settings), home)
    proxy.harness.publish_crl()
    monkeypatch.setattr(units, "_systemctl", proxy.systemctl)
    monkeypatch.setattr(units, "SETTLE_MS", 0)
    monkeypatch.setattr(probe, "fetch_served_certificate", proxy.fetch)
    return proxy


@pytest.fixture
def running(proxy):
    proxy.submit()
    proxy.count_reloads()
    return proxy


@pytest.mark.parametrize("labels", [LABELS[:1], LABELS])
@pytest.mark.parametrize("is_loaded", [True, False])
def test_new_site_is_reloaded_only_if_the_proxy_lacks_its_certificate(proxy, labels, is_loaded):
    proxy.submit(labels, unit="", probes=(), backend="")
    assert proxy.count_reloads() == 0
    if is_loaded:
        proxy.load()
    proxy.submit(labels)
    assert proxy.count_reloads() == (0 if is_loaded else 1)
    assert proxy.list_states()[: len(labels)] == ["served"] * len(labels)


def test_served_site_still_reloads_for_a_crl_that_it_reads(running):
    running.harness.publish_crl(7)
    running.submit(crl_reload=True)
    assert running.count_reloads() == 1


def test_names_that_are_given_up_share_a_reload_with_their_crl(running, home, monkeypatch):
    running.submit(["wiki"], backend="", crl_reload=None)
    running.count_reloads()
    before = running.reloads
    revoked = [int(running.loaded[label], 16) for label in LABELS[:2]]

    def deliver_crl():
        running.harness.publish_crl(*revoked)
        running.count_reloads()

    def wait(poll, _timeout_ms):
        if not poll():
            deliver_crl()
        assert poll()

    monkeypatch.setattr(certs.ServiceFiles, "release", lambda *_: True)
    monkeypatch.setattr(certs, "wake_node", lambda _: running.count_reloads())
    monkeypatch.setattr(node_requests, "poll_until_result_or_timeout", wait)
    ctx = StepContext(CLIContext(home_option=str(home)))
    services = [certs.ServiceFiles("nas", running.harness.directory, one) for one in LABELS[:2]]
    request = CommandRequest(renew=True)
    tasks = [
        node_requests.submit(ctx, one, one.read_config(), request, one.read_leaf().names[:1])
        for one in services
    ]
    lockstep.run_all(ctx, tasks)
    deliver_crl()
    assert (running.reloads - before, running.is_current()) == (1, True)


def test_renewals_share_a_reload_across_iterations(running, clock):
    sign = running.harness.sign_service_csr

    def sign_slowly(*request):
        clock.advance(manager.ITERATION_MS_MAX)
        return sign(*request)

    running.harness.sign_service_csr = sign_slowly
    running.submit(renew=True)
    assert sum(running.count_reloads() for _ in range(len(LABELS) + 1)) == 1
    assert (running.harness.sign_count, running.is_current()) == (6, True)


def test_nearly_due_certificate_joins_a_renewal(proxy, clock):
    for label, later_s in zip(reversed(LABELS), (600, 5 * DAY_S, 0), strict=True):
        proxy.submit([label])
        proxy.count_reloads()
        clock.advance(later_s * 1000)
    before = proxy.loaded
    clock.advance((15 * DAY_S - 1200) * 1000)
    assert proxy.count_reloads() == 0
    clock.advance(1500 * 1000)
    assert proxy.count_reloads() == 1
    assert [label for label in LABELS if proxy.loaded[label] != before[label]] == ["films", "wiki"]
    assert proxy.is_current()


def test_restart_finishes_staged_deployments(running, clock):
    sign = running.harness.sign_service_csr
    running.harness.sign_service_csr = lambda *request: (clock.advance(5000), sign(*request))[1]
    running.submit(["books"], renew=True)
    assert running.count_reloads() == 0
    running.harness.sign_service_csr = sign
    assert running.count_reloads(new_process=True) == 1
    assert (running.list_states(), running.is_current()) == (["served"] * 3, True)


def test_rejected_certificate_is_rolled_back_and_the_others_recover(running, clock):
    before = running.loaded
    running.rejects = "films"
    running.submit(renew=True)
    running.count_reloads()
    clock.advance(3_600_000)
    running.count_reloads()
    assert running.list_states() == ["served", "failed", "served"]
    assert [label for label in LABELS if running.loaded[label] == before[label]] == ["films"]


def test_server_that_may_crash_is_reloaded_for_each_certificate(proxy):
    proxy.submit(unit="app", backend="")
    assert proxy.count_reloads() == len(LABELS)


@pytest.mark.parametrize("is_killed", [False, True])
def test_reload_is_left_to_a_command_only_while_that_runs(running, is_killed):
    before = running.loaded
    with locks.lock_file(running.harness.directory / "wiki" / COMMAND_LOCK_FILE, blocking=True):
        running.submit(["wiki"], renew=True, probes=(), defers_reload=True)
        assert running.count_reloads() + running.count_reloads() == 0
        if not is_killed:
            running.load()
            running.submit(["wiki"])
    assert running.count_reloads(new_process=True) == is_killed
    assert running.count_reloads() == 0
    assert running.loaded["wiki"] == running.harness.report.serial != before["wiki"]


def test_one_helper_process_serves_an_iteration_until_a_request_fails(proxy, home, monkeypatch):
    threads = []

    def serve(stream):
        with stream, stream.makefile("rb") as source, stream.makefile("wb") as sink:
            helper.serve(home, source, sink)

    def connect(_address):
        ours, theirs = socket.socketpair()
        threads.append(threading.Thread(target=serve, args=(theirs,), daemon=True))
        threads[-1].start()
        return helper_client._Connection(ours, helper_client.boottime_ms())

    monkeypatch.setattr(helper_client, "_connect", connect)
    for label in LABELS[1:]:
        description = helper.encode_description(Destination(str(home / label)))
        (home / f"{label}.json").write_bytes(description)
    proxy.submit(unit="", probes=(), helper=str(home))
    proxy.count_reloads()
    assert proxy.list_states() == ["failed", "installed", "installed"]
    for thread in threads:
        thread.join(5)
    # The first service fails twice, with its certificate and its CRL. The others share a process.
    assert [thread.is_alive() for thread in threads] == [False] * 3


def test_reports_of_as_many_sites_as_a_host_may_have_keep_their_setup(running):
    running.submit(renew=True, has_list=True, networks=("192.168.0.0/16", "100.64.0.0/10"))
    running.count_reloads()
    report = replace(running.harness.report, place="/etc/ssl/certmesh/wiki")
    assert shorten_to_fit((report,) * DEPLOYMENTS_MAX)[-1].setup == report.setup
