"""A deployment reloads a unit as seldom as it can, and starts none that someone stopped."""

import shutil
from unittest.mock import Mock

import pytest

from broker.cli.commands.join import rejoin
from broker.cli.doctor.runner import CHECKS
from broker.cli.service import unit_warnings
from broker.common.clock import boottime_ms
from broker.common.deploy import units
from broker.common.deploy.messages import DeployRequest, Destination
from broker.common.deploy.service import ServiceDescription
from broker.common.deploy.sites import read_sites
from broker.wire.monitoring.problems import ProblemCode
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.polling import eventually
from tests.support.workers.fake_sites import FakeSites
from tests.support.workers.service_cert_harness import (
    DAY_S,
    ServiceCertHarness,
    log_events,
    read_events,
)
from tests.support.workers.small_ca import SmallCA
from workers.renewal.deployment.observer import DeploymentObserver
from workers.renewal.services.renewer import NO_CRL


class FakeSystemd:
    """Units are running and cannot reload, unless `properties` says otherwise."""

    def __init__(self):
        self.properties, self.failed, self.restarts = {}, set(), []
        self.crashes, self.on_restart = 0, lambda: None

    def systemctl(self, verb, names, *_):
        if verb == "show":
            return "\n\n".join(map(self._show, names))
        if verb != "reset-failed":
            self.restarts += names
            self.failed = self.failed | set(names) if self.crashes > 0 else self.failed - set(names)
            self.crashes -= 1
            self.on_restart()
        return ""

    def fail(self, name, status=1, *, is_stopped=False):
        now_us = boottime_ms() * 1000
        self.failed.add(name)
        self.properties[name] = (
            f"ExecMainStatus={status}",
            f"ExecMainExitTimestampMonotonic={now_us}",
            f"ActiveExitTimestampMonotonic={now_us + (-50 if is_stopped else 50)}",
        )

    def _show(self, name):
        state = "failed" if name in self.failed else "active"
        lines = f"Id={name} LoadState=loaded ActiveState={state} CanReload=no".split()
        return "\n".join((*lines, *self.properties.get(name, ())))


@pytest.fixture
def systemd(monkeypatch):
    fake = FakeSystemd()
    monkeypatch.setattr(units, "_systemctl", fake.systemctl)
    monkeypatch.setattr(units, "SETTLE_MS", 0)
    return fake


@pytest.fixture
def clock():
    with install_fake_clock() as clock:
        yield clock


@pytest.fixture
def harness(clock, paths, settings):  # noqa: ARG001 (the CA needs the fake time)
    harness = ServiceCertHarness(paths, settings)
    harness.publish_crl(days=10)
    return harness


def test_failed_unit_is_started_only_by_cert_add(harness, systemd):
    harness.add(unit="app")
    systemd.failed.add("app")
    harness.publish_crl(7)
    harness.renew_due_and_get_error()
    harness.add(unit="app", renew=True)
    assert (systemd.failed, harness.sign_count) == ({"app"}, 2)
    harness.add(unit="app")
    assert not systemd.failed


@pytest.mark.parametrize("crashes", [1, 2])
def test_unit_that_a_renewal_broke_is_started_by_the_rollback_or_a_retry(harness, systemd, crashes):
    harness.add(unit="app")
    systemd.crashes = crashes
    assert harness.add(unit="app", renew=True)
    assert bool(systemd.failed) == (crashes == 2)
    assert (harness.renew_due_and_get_error(new_process=True), systemd.failed) == ("", set())


@pytest.mark.parametrize("how", [{}, {"is_stopped": True}, {"status": 0}])
def test_rollback_starts_a_unit_only_if_it_crashed(clock, harness, systemd, monkeypatch, how):
    harness.add(unit="app")
    reload = units.reload

    def reload_and_crash_later(*arguments):
        result = reload(*arguments)
        systemd.fail("app", **how)
        clock.advance(90_000)
        monkeypatch.setattr(units, "reload", reload)
        return result

    monkeypatch.setattr(units, "reload", reload_and_crash_later)
    assert harness.add(unit="app", renew=True, command=("/bin/false",))
    assert bool(systemd.failed) == bool(how)


@pytest.mark.parametrize("is_revoked_again", [False, True])
@pytest.mark.parametrize(
    ("after_s", "how", "is_started"),
    [
        (5, {}, True),
        (5, {"is_stopped": True}, False),
        (5, {"status": 143}, False),
        (5, {"status": 0}, False),
        (90, {}, False),
    ],
)
def test_unit_is_started_only_if_it_crashed_soon_after_a_reload(
    clock, harness, systemd, after_s, how, is_started, is_revoked_again
):
    harness.add(unit="app")
    clock.advance(DAY_S * 1000)
    harness.publish_crl(7)
    harness.renew_due_and_get_error()
    clock.advance(after_s * 1000)
    systemd.fail("app", **how)
    if is_revoked_again:
        harness.publish_crl(7, 8)
    else:
        clock.advance(3_600_000)
    assert harness.renew_due_and_get_error(new_process=True) == ""
    assert ("app" not in systemd.failed) == is_started


def test_unit_that_keeps_crashing_is_reported_and_started_three_times(clock, harness, systemd):
    harness.add(unit="app", more_units=("pool",))
    systemd.restarts.clear()
    for _ in range(30):
        if not systemd.failed:
            systemd.fail("app")
        clock.advance(60_000)
        harness.renew_due_and_get_error(new_process=True)
    assert (systemd.restarts, harness.report.step) == (["app"] * 3, "reload")
    harness.publish_crl(7)
    clock.advance(600_000)
    assert harness.renew_due_and_get_error()
    assert systemd.restarts[3:] == ["pool"]
    systemd.failed.clear()
    clock.advance(600_000)
    assert harness.renew_due_and_get_error() == ""


EXITED = "ActiveState=failed ExecMainExitTimestampMonotonic=5 ActiveExitTimestampMonotonic=6"


@pytest.mark.parametrize(
    ("properties", "activity"),
    [
        ("ActiveState=activating", "running"),
        ("ActiveState=inactive", "stopped"),
        ("ActiveState=inactive Type=oneshot RemainAfterExit=no", "unknown"),
        ("ActiveState=activating SubState=auto-restart Result=exit-code", "crashing"),
        (f"{EXITED} ExecMainCode=1 ExecMainStatus=2", "crashing"),
        (f"{EXITED} ExecMainCode=2 ExecMainStatus=2", "stopped"),
        (f"{EXITED} ExecMainStatus=0", "stopped"),
        (f"{EXITED} ExecMainStatus=0 InactiveExitTimestampMonotonic=7", "crashing"),
    ],
)
def test_activity_of_a_unit(systemd, properties, activity):
    systemd.properties["app"] = properties.split()
    assert units.observe(Destination(unit="app"), DeployRequest("wiki", {})) == activity


def test_each_unit_is_reloaded_but_not_an_unused_instance(harness, systemd):
    parts = (f"{key}=db@1 db@2" for key in ("ConsistsOf", "PropagatesReloadTo"))
    systemd.properties["db"], systemd.failed = ("SubState=exited", *parts), {"db@2"}
    assert harness.add(unit="db", more_units=("pool",)) == ""
    assert systemd.restarts == ["db@1", "pool"]


@pytest.mark.parametrize("foreign", ["a", "wiki"])
def test_service_with_its_own_ca_does_not_use_up_a_shared_reload(harness, systemd, home, foreign):
    (home / foreign).mkdir()
    (home / foreign / "ca.pem").write_text(SmallCA().root_pem)
    for place in (home / "a", home / "wiki"):
        harness.configure(place.name, unit="app", place=str(place), created=str(place))
    harness.renew_due_and_get_error()
    systemd.restarts.clear()
    harness.publish_crl(7)
    harness.renew_due_and_get_error()
    assert systemd.restarts == ["app"]


def test_command_edits_the_files_again_after_a_crl_that_revokes_nothing(harness, systemd, home):
    place = home / "tls"
    command = ("/bin/sh", "-c", f"echo partner >>{place}/crl.pem")
    harness.add(unit="app", place=str(place), created=str(place), command=command)
    systemd.restarts.clear()
    harness.publish_crl(days=11)
    assert harness.renew_due_and_get_error() == ""
    assert (place / "crl.pem").read_text() == (harness.trust / "crl.pem").read_text() + "partner\n"
    assert systemd.restarts == []


def test_command_that_leaves_the_crl_alone_runs_only_for_a_revocation(harness, home):
    place = home / "tls"
    command = log_events(home, f"echo dhparam >>{place}/combined.pem")
    harness.add(place=str(place), created=str(place), command=command)
    for serials in ((), (7,), (7,)):
        harness.publish_crl(*serials)
        assert harness.renew_due_and_get_error(new_process=True) == ""
        assert (place / "crl.pem").read_text() == (harness.trust / "crl.pem").read_text()
    assert read_events(home) == ["issued", "crl_changed"]


def test_shared_unit_restarts_once_after_all_services_have_the_crl(harness, systemd, home):
    places = [home / label for label in ("a", "b", "wiki")]
    for place in places:
        harness.configure(place.name, unit="app", place=str(place), created=str(place))
    harness.renew_due_and_get_error()
    loaded = []
    systemd.on_restart = lambda: loaded.append({(p / "crl.pem").read_text() for p in places})
    for serial in (7, 8):
        loaded.clear()
        harness.publish_crl(serial)
        harness.renew_due_and_get_error()
        assert loaded == [{(harness.trust / "crl.pem").read_text()}]


def test_new_service_goes_before_the_copies_of_a_crl_that_revokes_nothing(harness, systemd, home):
    others = [home / label for label in ("a", "b")]
    for place in others:
        harness.configure(place.name, unit="app", place=str(place), created=str(place))
    harness.renew_due_and_get_error()
    before = (harness.trust / "crl.pem").read_text()
    seen = []
    systemd.on_restart = lambda: seen.append({(p / "crl.pem").read_text() for p in others})
    harness.publish_crl(days=11)
    harness.add(unit="app", place=str(home / "wiki"), created=str(home / "wiki"))
    assert seen == [{before}]
    assert {(p / "crl.pem").read_text() for p in others} == {
        (harness.trust / "crl.pem").read_text()
    }


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, ["halfway", "revocation", "ca"]),
        ({"restart": True}, ["expiring", "ca"]),
        ({"restart": True, "crl_reload": True}, ["halfway", "revocation", "ca"]),
        ({"crl_reload": False}, []),
    ],
)
def test_trust_files_are_always_copied_but_loaded_only_if_that_matters(
    clock, harness, systemd, home, options, expected
):
    tls = home / "tls"
    harness.add(unit="app", place=str(tls), created=str(tls), **options)
    events = {
        "same serials": harness.publish_crl,
        "halfway": lambda: clock.advance(6 * DAY_S * 1000),
        "expiring": lambda: clock.advance(2 * DAY_S * 1000),
        "revocation": lambda: harness.publish_crl(7),
        "ca": lambda: (harness.trust / "other-root.pem").write_text("new"),
    }
    causes = []
    for name, happen in events.items():
        systemd.restarts.clear()
        happen()
        assert harness.renew_due_and_get_error() == ""
        assert (tls / "crl.pem").read_text() == (harness.trust / "crl.pem").read_text()
        causes += [name] * len(systemd.restarts)
    assert causes == expected


def test_warnings_name_unchosen_restarts_and_a_unit_that_is_not_running(systemd):
    def find(**options):
        return [w.code for w in unit_warnings.find(ServiceDescription("a", unit="app", **options))]

    assert (find(), find(restart=True)) == ([ProblemCode.SERVICE_RESTARTS], [])
    systemd.properties["app"] = ("ActiveState=inactive", "CanReload=yes")
    assert find() == [ProblemCode.SERVICE_WAITING]


@pytest.mark.usefixtures("systemd")
def test_doctor_names_restart_for_a_unit_that_cannot_reload(harness, paths):
    harness.configure("cache", unit="redis")
    harness.configure("chosen", unit="app", restart=True)
    (finding,) = CHECKS["units"](Mock(paths=paths, membership=Mock(host="atlas")))
    assert finding.state == "warn"
    assert "redis" in finding.detail
    assert "--restart" in str(finding.hint)


def join_again(harness, paths, home, monkeypatch):
    monkeypatch.setattr(rejoin.leave, "stop_node", Mock())
    trust = shutil.copytree(harness.trust, home / "same-trust")
    rejoin.discard_identity(Mock(paths=paths), "atlas", is_same_mesh=True)
    shutil.copytree(trust, harness.trust, dirs_exist_ok=True)
    harness.refuses = True


@pytest.mark.parametrize("kind", ["copies", "command", "no copies"])
def test_service_that_waits_after_a_rejoin_gets_each_crl_or_says_that_it_does_not(
    harness, systemd, paths, home, monkeypatch, kind
):
    tls, command = home / "tls", log_events(home) if kind == "command" else ()
    place = "" if kind == "no copies" else str(tls)
    harness.add(unit="app", place=place, created=place, command=command)
    join_again(harness, paths, home, monkeypatch)
    systemd.restarts.clear()
    harness.renew_due_and_get_error(new_process=True)
    assert systemd.restarts == []
    harness.publish_crl(7)
    detail = harness.renew_due_and_get_error()
    gets_crl = kind == "copies"
    assert harness.report.verdict == "waiting"
    assert (systemd.restarts == ["app"], NO_CRL not in detail) == (gets_crl, gets_crl)
    if place:
        assert (
            (tls / "crl.pem").read_text() == (harness.trust / "crl.pem").read_text()
        ) == gets_crl
    if command:
        assert read_events(home) == ["issued"]
    harness.refuses = False
    assert harness.add(unit="app", place=place, created=place, command=command, renew=True) == ""


@pytest.mark.long
@pytest.mark.usefixtures("systemd")
def test_service_that_waits_after_a_rejoin_fails_if_it_does_not_load_the_crl(
    clock, harness, paths, home, monkeypatch
):
    def advance_until(condition):
        def step():
            clock.advance(60_000)
            harness.renew_due_and_get_error()
            return condition()

        eventually(step, within_s=3_600)  # on the fake clock

    sites = FakeSites(monkeypatch)
    paths.run.mkdir(parents=True, exist_ok=True)
    monkeypatch.setattr(DeploymentObserver, "_probe", lambda *_, **__: [])
    harness.primary, tls = Mock(), str(home / "tls")
    harness.add(unit="app", place=tls, created=tls, probes=("tcp://127.0.0.1:8443",))
    harness.publish_crl(7)
    advance_until(lambda: read_sites(harness.directory / "wiki")[0].is_required)
    join_again(harness, paths, home, monkeypatch)
    harness.renew_due_and_get_error(new_process=True)
    sites.default = "admits_revoked"
    harness.publish_crl(7, 8)
    advance_until(lambda: harness.report.fails_crl_test)
    assert (harness.report.verdict, sites.connections[-1][0]) == ("failed", *harness.names)
    sites.default = "enforced"
    advance_until(lambda: harness.report.verdict == "waiting")


def test_service_that_never_had_a_certificate_gets_no_crl_and_no_reload(harness, systemd, home):
    harness.refuses = True
    harness.add(unit="app", place=str(home / "tls"), created=str(home / "tls"))
    harness.publish_crl(7)
    assert NO_CRL not in harness.renew_due_and_get_error()
    assert (systemd.restarts, (home / "tls").exists()) == ([], False)
