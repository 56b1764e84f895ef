"""Which other containers a renewal reaches, and how often it asks the engine."""

import msgspec
import pytest
from msgspec.structs import replace

from broker.common.deploy import container_lookup, containers, programs, units
from broker.common.deploy.containers import Config, Container, HostConfig, Mount, State
from broker.common.deploy.messages import DeployRequest, Destination

PODMAN = "/usr/bin/podman"


class FakeEngine:
    def __init__(self, directory):
        self.existing, self.calls, self.removed, self.crashing = {}, [], [], set()
        self.web = Destination(directory, container="web", engine=PODMAN)

    def add(self, name, status="running", mode="", project="", service="web"):
        labels = {"com.docker.compose.project": project, "com.docker.compose.service": service}
        self.existing[name] = Container(
            name,
            name,
            State(status),
            mounts=[Mount(self.web.directory, "/tls")],
            config=Config(labels=labels if project else None),
            host_config=HostConfig(mode),
        )

    def run(self, _engine, _timeout_ms, verb, *words, **_):
        self.calls.append((verb, words[0]))
        if verb == "ps":
            return " ".join([*self.existing, *self.removed]).encode()
        if verb == "restart":
            is_crash = words[0] in self.crashing
            state = State("exited", 1) if is_crash else State("running")
            self.existing[words[0]] = replace(self.existing[words[0]], state=state)
        if verb != "container":
            return b""
        if not set(words[1:]) <= set(self.existing):
            raise units.ReloadError("no such container")
        return msgspec.json.encode([self.existing[name] for name in words[1:]])

    def list_targets(self, verb):
        return [name for called, name in self.calls if called == verb]


@pytest.fixture
def engine(tmp_path, monkeypatch):
    fake = FakeEngine(str(tmp_path))
    monkeypatch.setattr(programs, "find", lambda name: PODMAN if name == "podman" else "")
    monkeypatch.setattr(containers, "_run", fake.run)
    monkeypatch.setattr(containers, "find_unit", lambda _: "")
    monkeypatch.setattr(units, "SETTLE_MS", 0)
    return fake


def test_podman_restart_includes_the_containers_that_share_the_network(engine):
    engine.add("web")
    engine.add("side", mode="container:web")
    engine.add("other")
    assert not containers.reload(engine.web, DeployRequest("web", {})).step
    assert engine.list_targets("restart") == ["web", "side"]


def test_containers_are_inspected_together(engine):
    for number in range(40):
        engine.add(f"app{number}")
    assert (len(containers.list_all(PODMAN)), len(engine.calls)) == (40, 2)
    engine.removed.append("gone")
    assert len(containers.list_all(PODMAN)) == 40


def test_no_successor_is_sought_for_an_existing_container(engine):
    engine.add("web")
    assert container_lookup.find_successor(engine.web) == ""
    assert engine.list_targets("ps") == []


@pytest.mark.parametrize(("command", "verb"), [((), "restart"), (("reload",), "exec")])
def test_renewal_reaches_each_running_replica(engine, command, verb):
    for name in ("web", "web-2"):
        engine.add(name, project="blog")
    engine.add("web-3", "exited", project="blog")
    engine.add("db", project="blog", service="db")
    engine.add("shop-web", project="shop")
    result = containers.reload(replace(engine.web, command=command), DeployRequest("web", {}))
    assert engine.list_targets(verb) == list(result.reloaded) == ["web", "web-2"]


def test_crashing_replica_spares_the_rest_and_is_started_by_the_rollback(engine, monkeypatch):
    monkeypatch.setattr(containers, "_was_stopped", lambda *_: False)
    for name in ("web", "web-2", "web-3"):
        engine.add(name, project="blog")
    engine.crashing = {"web-2"}
    failed = containers.reload(engine.web, DeployRequest("web", {}))
    assert (failed.step, failed.reloaded, failed.broken) == ("reload", ("web", "web-2"), ("web-2",))
    engine.crashing = set()
    assert not containers.reload(engine.web, DeployRequest("web", {}, broken=failed.broken)).step
    assert engine.existing["web-2"].activity == "running"


def test_scaled_service_is_recorded_by_its_first_replica(engine):
    for name in ("blog-web-10", "blog-web-2", "blog-web-1"):
        engine.add(name, project="blog")
    assert container_lookup.find(["podman"], "web", Destination())[1].name == "blog-web-1"
