"""A service counts as served only if every name and address gets its certificate."""

import itertools
from ipaddress import ip_address

import pytest

from broker.cli.node.certificates import read_last_deployment_result, read_leaf_summary
from broker.common.host import listeners
from broker.common.proxy import site_records
from broker.common.settings.probe_target import list_server_names
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.workers.service_cert_harness import (
    DAY_S,
    ServiceCertHarness,
    log_events,
    read_events,
)
from workers.renewal import client_paths, probe
from workers.renewal.outcomes import ServedCertificate

LOCAL, LAN = "tcp://127.0.0.1:443", "tcp://192.0.2.7:443"
ADDED = "tcp://127.0.0.1:9443"
NAMES = ("wiki.home.internal", "docs.home.internal", "*.apps.home.internal")
WILDCARD, INVENTED = "*.lab.home.internal", "certmesh-probe.lab.home.internal"
DEFAULT_SITE = ServedCertificate("bad", "subject CN=default")
REFUSAL = ServedCertificate(problem="the TLS handshake failed (TLSV1_UNRECOGNIZED_NAME)")


class FakeServer:
    """Serves the live certificate except where `is_wrong`. It opens no socket."""

    def __init__(self, harness, clock):
        self.harness, self.clock = harness, clock
        self.bound, self.connections = [ip_address(0)], 0
        self.is_wrong, self.outage = lambda *_: False, ""
        self.answers = {}
        self.closed = set()

    def fetch(self, target, name, **_):
        self.connections += 1
        if self.outage:
            return ServedCertificate(problem=self.outage)
        if target in self.closed:
            return ServedCertificate(problem=client_paths.REFUSED)
        if name in self.answers:
            return self.answers[name]
        live = read_leaf_summary(self.harness.live / "cert.pem").serial
        return ServedCertificate("bad" if self.is_wrong(target, name) else live)

    def check(self, count=1, every_s=40):
        states = []
        for _ in range(count):
            self.clock.advance(every_s * 1000)
            self.harness.renew_due_and_get_error()
            states.append(self.harness.report.state)
        return states


@pytest.fixture
def server(paths, settings, home, monkeypatch):
    with install_fake_clock() as clock:
        server = FakeServer(ServiceCertHarness(paths, settings), clock)
        monkeypatch.setattr(probe, "fetch_served_certificate", server.fetch)
        monkeypatch.setattr(listeners, "list_addresses", lambda _: server.bound)
        monkeypatch.setattr(client_paths, "_detect_addresses", lambda _: ("192.0.2.7",))
        server.harness.names = NAMES
        assert server.harness.add(probes=(LOCAL,), probe_wait_ms=0, command=log_events(home)) == ""
        yield server


@pytest.mark.parametrize(
    "path", [(LOCAL, NAMES[1]), (LAN, NAMES[0]), (LAN, "certmesh-probe.apps.home.internal")]
)
def test_one_wrong_path_is_reported_but_causes_no_reload_or_rollback(server, home, path):
    server.is_wrong = lambda *asked: asked == path
    assert server.check(6)[-1] == "stale"
    before = server.harness.report
    assert all(part in before.detail for part in (*path, "configure"))
    assert server.check(3, 8 * DAY_S) == ["stale"] * 3
    assert server.harness.report.not_after > before.not_after
    assert read_events(home) == ["issued", "renewed"]
    server.is_wrong = lambda *_: False
    assert server.check() == ["served"]


@pytest.mark.parametrize("own", NAMES[:2])
def test_written_site_is_probed_only_for_its_own_names(server, home, monkeypatch, own):
    (home / "copies").mkdir()
    place = str(home / "copies")
    record = site_records.SiteRecord("wiki", "", "", "nginx", "/f", place, (own,), "a:80", text="x")
    monkeypatch.setattr(site_records, "read", lambda _: record)
    server.is_wrong = lambda _, name: name != own
    assert server.harness.add(probes=(LOCAL,), probe_wait_ms=0, backend="a:80", place=place) == ""
    assert server.check(2) == ["served"] * 2
    server.is_wrong = lambda *_: True
    assert server.check(6)[-1] != "served"


@pytest.mark.parametrize("names", [(WILDCARD,), (NAMES[0], WILDCARD)])
@pytest.mark.parametrize("answer", [DEFAULT_SITE, REFUSAL])
def test_wildcard_with_only_specific_sites_is_neither_a_fault_nor_served(server, names, answer):
    harness = server.harness
    harness.names, server.answers = names, {INVENTED: answer}
    assert harness.add(probes=(LOCAL,), probe_wait_ms=0) == ""
    assert (server.check(2), harness.report.detail) == (["installed"] * 2, "")
    server.outage, before = "connection refused", harness.report.serial
    assert "rolled back" in harness.add(probes=(LOCAL,), probe_wait_ms=0, renew=True)
    assert harness.report.serial == before
    server.outage = ""
    harness.add(probes=("tcp://git.lab.home.internal:443",), probe_wait_ms=0)
    assert harness.report.state == "served"


def test_wildcard_is_stale_with_an_old_certificate_or_after_losing_its_site(server):
    server.harness.names, server.answers = (NAMES[0], WILDCARD), {INVENTED: DEFAULT_SITE}
    server.harness.add(probes=(LOCAL,), probe_wait_ms=0)
    server.answers = {INVENTED: ServedCertificate("01d")}
    assert server.check(6)[-1] == "stale"
    server.answers = {INVENTED: DEFAULT_SITE}
    assert (server.check(), server.harness.report.detail) == (["installed"], "")
    server.answers = {}
    assert server.check(6)[-1] == "served"
    server.answers = {INVENTED: DEFAULT_SITE}
    server.harness.renew_due_and_get_error(new_process=True)
    assert server.harness.report.state == "stale"


def test_wrong_name_does_not_hide_a_later_outage(server):
    server.is_wrong = lambda _, name: name == NAMES[1]
    assert server.check(6)[-1] == "stale"
    server.outage = "connection refused"
    server.check(2)
    assert server.outage in server.harness.report.detail


def test_idle_check_makes_one_connection_for_three_names_at_two_addresses(server):
    server.connections = 0
    assert (server.check(12), server.connections) == (["served"] * 12, 12)


def test_port_that_alternates_between_certificates_is_never_served(server):
    answers = itertools.cycle([True, *[False] * 8])
    server.bound, server.is_wrong = server.bound * 2, lambda *_: next(answers)
    assert server.check(10) == ["stale"] * 10


def test_port_on_loopback_alone_is_served_with_a_remark(server):
    server.bound, server.is_wrong = [ip_address("127.0.0.1")], lambda target, _: target == LAN
    assert server.check(6) == ["served"] * 6
    assert "loopback" in read_last_deployment_result(server.harness.live.parent).detail


def test_target_with_a_covered_name_is_asked_only_for_that_name():
    name = "git.apps.home.internal"
    assert list_server_names(f"tcp://{name}:443", NAMES) == [name]
    assert list_server_names(LOCAL, ("192.0.2.7",)) == [""]


def test_address_in_the_certificate_is_probed_without_sni(server, monkeypatch):
    monkeypatch.setattr(client_paths.addresses, "is_local_address", lambda one: one != "10.0.0.1")
    server.harness.names = (NAMES[0], "10.0.0.1", "10.0.0.7")
    server.is_wrong = lambda _, name: not name
    server.harness.add(probes=(LOCAL,), probe_wait_ms=0)
    assert server.check() == ["stale"]
    assert "tcp://10.0.0.7:443" in server.harness.report.detail


@pytest.mark.parametrize(
    ("port", "interval_ms", "hourly"), [(993, 0, 4), (465, 120_000, 30), (443, 1_200_000, 3)]
)
def test_rarely_probed_port_is_seen_to_stop_and_start_at_once(server, port, interval_ms, hourly):
    target = f"tcp://127.0.0.1:{port}"
    server.harness.add(probes=(target,), probe_wait_ms=0, probe_interval_ms=interval_ms)
    server.connections = 0
    assert server.check(91) == ["served"] * 91
    assert server.connections == hourly
    server.bound, server.outage = [], client_paths.REFUSED
    server.check()
    server.check(every_s=15)
    assert server.harness.report.is_down
    server.bound, server.outage = [ip_address(0)], ""
    assert server.check() == ["served"]


def test_probes_of_a_faulty_mail_port_back_off_to_its_budget(server):
    server.is_wrong = lambda _, name: name == NAMES[1]
    server.harness.add(probes=("tcp://127.0.0.1:995",), probe_wait_ms=0)
    server.check(180, 60)
    server.connections = 0
    assert server.check(90) == ["stale"] * 90
    assert 0 < server.connections <= 4


def test_timer_member_keeps_the_budget_and_the_turn_between_runs(server, monkeypatch):
    def run():
        server.clock.advance(900_000)
        return server.harness.renew_due_and_get_error(new_process=True)

    monkeypatch.setattr("sys.argv", ["renewal", "--once"])
    server.harness.add(probes=("smtp://127.0.0.1:2526",), probe_wait_ms=0)
    server.connections = 0
    assert ({run() for _ in range(4)}, server.connections) == ({""}, 2)
    server.is_wrong = lambda _, name: name == NAMES[1]
    assert any(run() for _ in range(12))


def test_wrong_certificate_at_an_address_is_blamed_on_the_default_site(server, monkeypatch):
    monkeypatch.setattr(client_paths.addresses, "is_local_address", lambda _: True)
    server.harness.names = (NAMES[0], "10.0.0.7")
    server.is_wrong = lambda _, name: not name
    assert "default site" in server.harness.add(probes=(LOCAL,), probe_wait_ms=0)


def test_new_name_on_a_new_port_waits_for_its_site(server, home):
    harness = server.harness
    options = {"probes": (LOCAL, ADDED), "probe_wait_ms": 0, "command": log_events(home)}
    harness.names = (*NAMES, "api.home.internal")
    server.answers = {"api.home.internal": DEFAULT_SITE}
    server.closed = {ADDED}
    for renew in (False, True):
        before = harness.report.serial
        harness.add(renew=renew, **options)
        assert harness.report.serial != before
    assert server.check(6) == ["stale"] * 6
    assert len(read_events(home)) == 3

    server.answers, server.closed = {}, set()
    assert server.check() == ["served"]
    server.closed = {ADDED}
    assert "rolled back" in harness.add(renew=True, **options)


def test_port_that_never_opened_is_no_outage_after_a_rollback(server):
    server.closed = {LOCAL, ADDED}
    server.harness.add(probes=(LOCAL, ADDED), probe_wait_ms=0, renew=True)
    server.closed = {ADDED}
    server.check(every_s=5)
    assert "serves the previous certificate again" in server.harness.report.detail
