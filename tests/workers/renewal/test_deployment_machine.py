"""Random histories of one service, checked against the three rules of the state machine."""

import contextlib
import itertools
import random

import msgspec
import pytest

from workers.renewal.deployment import driver, machine
from workers.renewal.deployment.records import (
    DeploymentHealth,
    DeploymentProgress,
    DeploymentRecord,
    DeploymentRules,
    Observation,
)
from workers.renewal.outcomes import FailedStep, ProbeResult

OLD, NEW, EXPIRY = "0a", "0b", 10 * 86_400
SEEDS = range(300)


class KilledError(Exception):
    pass


class Service:
    """A target that reacts to the new certificate in one way, `delay_s` after each restart."""

    is_reload_skipped = False

    def __init__(self, seed, monkeypatch, reactions):
        print(f"seed {seed}")  # noqa: T201
        self.random = rng = random.Random(seed)
        monkeypatch.setattr(driver, "wall_clock_s", lambda: self.now)
        self.wait_s = rng.choice((10, 120))
        self.rules = DeploymentRules(
            is_strict=False,
            is_watched=True,
            restarts=rng.random() < 0.5,
            wait_ms=self.wait_s * 1000,
        )
        self.reaction, self.delay_s = rng.choice(reactions), rng.randint(0, self.wait_s)
        self.at_first = rng.choice(("", NEW)) if self.reaction in {"crash", "hang", "stop"} else ""
        self.now = self.started_at = self.rollbacks = 0
        self.live, self.fallback, self.attempts, self.has_passed = OLD, OLD, [], False
        self.state = DeploymentRecord(
            DeploymentHealth(OLD, "served", in_use=OLD, in_use_until=EXPIRY)
        )
        self.recoveries = []

    def reload(self):
        self.started_at = self.now
        self.attempts.append(self.now)
        return [FailedStep(0, "app", "renewed", 1, 0.0, step="reload")] * (self.reaction == "exit")

    def observe(self, failures):
        serial, unit = {
            "serve": (NEW, "running"),
            "ignore": (OLD, "running"),
            "foreign": ("ff", "running"),
            "hang": ("", "running"),
            "crash": ("", "crashing"),
            "exit": ("", "crashing"),
            "stop": ("", "stopped"),
        }[self.reaction]
        if self.live == OLD:
            serial, unit = OLD, "running"
        elif self.now < self.started_at + self.delay_s and not failures:
            serial, unit = self.at_first, "running"
        is_deferred = failures or self.random.random() < 0.2
        self.has_passed = serial == NEW and not is_deferred
        probes = None if is_deferred else [ProbeResult("port", serial, self.live)]
        return Observation(failures, probes, unit, fallback=self.fallback)

    def roll_back(self, _cause):
        self.live = OLD
        self.rollbacks += 1
        return OLD, ""

    def finish(self):
        return ""

    def save(self, state):
        if self.state.health.has_fault and not state.health.has_fault:
            self.recoveries.append(self.has_passed)
        self.state = msgspec.json.decode(msgspec.json.encode(state), type=DeploymentRecord)
        if self.random.random() < 0.1:
            raise KilledError

    def deploy(self):
        previous = "v1" if self.live == OLD else ""
        self.live = NEW
        self.run(
            machine.begin(
                self.state, DeploymentProgress(serial=NEW, not_after=3 * EXPIRY, previous=previous)
            )
        )

    def run(self, state):
        self.has_passed = False
        with contextlib.suppress(KilledError):
            driver.run(self, state, self.rules, self.save)

    def step(self):
        progress = self.state.progress
        self.now += self.random.choice((5, 40, 40_000) if progress.phase == "done" else (1, 5, 20))
        if self.state.health.needs_retry and machine.may_retry(progress, self.now):
            self.deploy()
        else:
            self.run(self.state)


@pytest.mark.long
def test_no_recovery_without_a_passing_probe(monkeypatch):
    reactions, count = ("serve", "ignore", "foreign", "hang", "crash", "exit", "stop"), 0
    for seed in SEEDS:
        service = Service(seed, monkeypatch, reactions)
        service.fallback = service.random.choice(("", OLD))
        for _ in range(8):
            if not service.attempts or service.random.random() < 0.5:
                service.state = machine.reset_retries(service.state)
                service.deploy()
            for _ in range(service.random.randrange(20)):
                service.step()
            service.reaction = service.random.choice(reactions)
        assert all(service.recoveries)
        count += len(service.recoveries)
    assert count


@pytest.mark.long
def test_restarts_are_bounded_but_resume_before_expiry(monkeypatch):
    for seed in SEEDS:
        service = Service(seed, monkeypatch, ("ignore", "foreign", "hang", "crash", "exit"))
        service.deploy()
        while service.now < 2 * EXPIRY:
            service.step()
        early = [at for at in service.attempts if at < EXPIRY - 86_400]
        assert len(early) == (1 if service.rules.restarts else 3)
        assert all(b - a >= 30 << n for n, (a, b) in enumerate(itertools.pairwise(early)))
        assert 1 <= len(service.attempts) - len(early) <= 3
        assert service.attempts[len(early)] < EXPIRY


@pytest.mark.parametrize(
    ("reactions", "rollbacks"), [(("foreign", "hang", "crash", "exit"), 1), (("serve", "stop"), 0)]
)
def test_rollback_after_any_break_but_not_after_a_stop(monkeypatch, reactions, rollbacks):
    for seed in SEEDS:
        service = Service(seed, monkeypatch, reactions)
        service.deploy()
        while service.state.progress.phase != "done":
            assert service.state.progress.previous == "v1"
            if service.random.random() < 0.05:
                service.deploy()  # a repeated `cert add`
            else:
                service.step()
        assert service.rollbacks == rollbacks
        assert service.state.health.in_use == (OLD if rollbacks else NEW)


@pytest.mark.parametrize("detail", [f"the port still serves serial {OLD}", "the hook failed"])
def test_rollback_names_the_restored_serial_once(detail):
    cause = DeploymentHealth(NEW, "stale", detail=detail)
    record = DeploymentRecord(DeploymentHealth(), DeploymentProgress(serial=NEW, cause=cause))
    rules = DeploymentRules(is_strict=False, is_watched=True, restarts=False, wait_ms=1000)
    said = machine.note_rollback(record, OLD, "", rules, 0).health.detail
    assert (said.count(f"serial {OLD}"), "rolled back" in said) == (1, True)


@pytest.mark.parametrize(("serial", "strikes"), [(OLD, machine.STRIKES_MAX), (NEW, 0)])
def test_only_the_same_certificate_inherits_its_futile_restarts(serial, strikes):
    exhausted = DeploymentProgress(serial=OLD, strikes=machine.STRIKES_MAX)
    record = DeploymentRecord(DeploymentHealth(OLD, "stale"), exhausted)
    assert machine.begin(record, DeploymentProgress(serial=serial)).progress.strikes == strikes
