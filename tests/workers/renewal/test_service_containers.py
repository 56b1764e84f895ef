"""When a container is restarted, and when root's command runs."""

from datetime import UTC, datetime
from unittest.mock import Mock

import msgspec
import pytest

from broker.cli.commands.cert.services import container as service_container
from broker.cli.doctor.runner import CHECKS
from broker.common.clock import wall_clock_s
from broker.common.deploy import commands, containers, steps, units
from broker.common.deploy.containers import Container, Mount, State
from broker.common.deploy.messages import DeployRequest, Destination
from broker.common.errors import ConflictError
from broker.common.settings.sections import HookSettings
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.workers.service_cert_harness import ServiceCertHarness
from workers.renewal.deployment.observer import DeploymentObserver
from workers.renewal.outcomes import ProbeResult


class FakeEngine:
    """Has one container, which mounts the parent of the service's directory."""

    def __init__(self, home):
        self.name, self.state, self.calls = "/db", State("running"), []
        self.mounts, self.error = [Mount(str(home), "/data")], None
        self.events = b""
        self.options = {"place": f"{home}/tls", "created": f"{home}/tls", "container": "db"}

    def run(self, _engine, _timeout_ms, verb, *_, **_options):
        if verb == "events":
            return self.events
        if verb == "ps":
            return b"db01"
        if verb != "container":
            self.calls.append(verb)
            self.state = State("running")
            if self.error:
                raise self.error
        return msgspec.json.encode([Container("db01", self.name, self.state, mounts=self.mounts)])


@pytest.fixture
def engine(home, monkeypatch):
    fake = FakeEngine(home)
    monkeypatch.setattr(containers, "_run", fake.run)
    monkeypatch.setattr(units, "SETTLE_MS", 0)
    return fake


@pytest.fixture
def harness(paths, settings):
    with install_fake_clock():
        harness = ServiceCertHarness(paths, settings)
        harness.publish_crl()
        yield harness


@pytest.mark.parametrize(
    ("status", "calls"),
    [("running", ["exec"]), ("restarting", ["restart"]), ("exited", []), ("paused", [])],
)
def test_only_a_running_or_crashing_container_is_touched(harness, engine, status, calls):
    engine.state = State(status, 1)
    assert harness.add(root_command=("reload",), **engine.options) == ""
    assert engine.calls == calls


@pytest.mark.parametrize(
    ("change", "verdict"), [({"name": "/other"}, "waiting"), ({"mounts": []}, "failed")]
)
def test_renewal_reports_a_renamed_container_and_a_lost_mount(harness, engine, change, verdict):
    harness.add(restart=True, **engine.options)
    vars(engine).update(change)
    harness.add(restart=True, renew=True, **engine.options)
    assert (harness.report.verdict, engine.calls) == (verdict, ["restart"])


def test_container_that_is_stopped_after_a_failed_command_stays_stopped(harness, engine):
    engine.error = units.ReloadError("syntax error")
    assert harness.add(root_command=("reload",), **engine.options)
    engine.state = State("exited", 1)
    harness.renew_due_and_get_error(new_process=True)
    assert "restart" not in engine.calls


def test_container_with_its_factory_certificate_is_restarted_once(harness, engine, monkeypatch):
    target = "tcp://127.0.0.1:1"
    factory = ProbeResult(target, served_serial="ff", expected_serial="01")
    monkeypatch.setattr(DeploymentObserver, "_probe", lambda *_, **__: [factory])
    harness.add(restart=True, probes=(target,), **engine.options)
    harness.renew_due_and_get_error(new_process=True)
    assert (harness.state, engine.calls) == ("stale", ["restart"])


def test_root_command_that_edits_the_ca_file_runs_after_each_copy(harness, home, monkeypatch):
    monkeypatch.setattr(commands, "has_systemd", lambda: False)
    command = ("/bin/sh", "-c", "echo extra >>$CERTMESH_LIVE_DIR/ca.pem")
    assert harness.add(place=f"{home}/tls", created=f"{home}/tls", root_command=command) == ""
    harness.publish_crl()
    harness.renew_due_and_get_error()
    assert (home / "tls/ca.pem").read_text().count("extra") == 1


@pytest.mark.parametrize(
    ("command", "count"),
    [
        ("/usr/bin/docker kill --signal=HUP proxy", 2),
        ("docker compose -f a.yaml kill -s HUP proxy", 2),
        ("docker exec proxy kill -HUP 1", 0),
    ],
)
def test_doctor_flags_a_signal_through_docker(harness, paths, command, count):
    harness.configure(command=("sh", "-c", command))
    settings = Mock(hook=[HookSettings("proxy", tuple(command.split()))])
    node = Mock(paths=paths, settings=settings, membership=Mock(host="atlas"))
    assert [finding.state for finding in CHECKS["containers"](node)] == ["warn"] * count


def test_advice_does_not_restart_only_the_owner_of_a_shared_network(monkeypatch):
    app, side = (Container(name, name, State("running")) for name in ("app", "side"))
    monkeypatch.setattr(containers, "find_unit", lambda container: container.name)
    monkeypatch.setattr(containers, "list_network_users", lambda *_: [side])
    with pytest.raises(ConflictError) as refusal:
        service_container._require_restartable("docker", app)
    assert "--restart" not in refusal.value.hint


def test_container_that_a_unit_has_taken_over_is_not_restarted(harness, engine, monkeypatch):
    harness.add(restart=True, **engine.options)
    monkeypatch.setattr(containers, "find_unit", lambda _: "stack.service")
    remedy = "cert edit wiki --restart stack.service"
    assert remedy in harness.add(restart=True, renew=True, **engine.options)
    assert engine.calls == ["restart"]


@pytest.mark.parametrize(
    ("restarts", "age_s", "activity"), [(1, 0, "running"), (2, 0, "crashing"), (9, 90, "running")]
)
def test_running_container_is_crashing_while_its_engine_restarts_it(restarts, age_s, activity):
    state = State("running", started_at=datetime.fromtimestamp(wall_clock_s() - age_s, UTC))
    assert Container("db01", "db", state, restarts).activity == activity


@pytest.mark.parametrize(
    ("error", "activity"), [("No such container: db", "stopped"), ("cannot connect", "unknown")]
)
def test_removed_container_differs_from_a_failing_engine(home, monkeypatch, error, activity):
    monkeypatch.setattr(containers, "_run", Mock(side_effect=units.ReloadError(error)))
    request = DeployRequest("wiki", {}, observe=True)
    assert (
        steps.run(Destination(container="db"), request, steps.PrivateFiles(home, home)).activity
        == activity
    )


def test_missing_container_is_reported_until_it_runs_again(harness, engine):
    engine.name = "/other"
    harness.add(restart=True, **engine.options)
    assert harness.renew_due_and_get_error(new_process=True)
    engine.name = "/db"
    assert (harness.renew_due_and_get_error(new_process=True), engine.calls) == ("", [])


@pytest.mark.parametrize(
    ("events", "error", "has_crashed"),
    [
        (b"start\nkill\ndie\nstop\n", "", False),
        (b"start\ndied\nstop\n", "", False),
        (b"", "", False),
        (b"start\nexec_start: kill -HUP 1\ndie\n", "", True),
        (b"start\ndied\n", "", True),
        (b"kill\ndie\nstop\n", "port is already allocated", True),
    ],
)
def test_rollback_starts_only_a_container_that_exited_unasked(engine, events, error, has_crashed):
    fields = {
        "Status": "exited",
        "ExitCode": 1,
        "StartedAt": "2026-01-01T00:00:00Z",
        "Error": error,
    }
    engine.state, engine.events = msgspec.convert(fields, State), events
    destination = Destination(engine.options["place"], container="db")
    containers.reload(destination, DeployRequest("wiki", {}, broken=("db",)))
    assert engine.calls == ["restart"] * has_crashed


def test_container_that_ran_out_of_memory_has_crashed():
    fields = {"Status": "exited", "ExitCode": 137, "OOMKilled": True}
    assert msgspec.convert(fields, State).has_crashed
