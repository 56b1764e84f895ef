"""An idle broker sleeps until its next deadline and does not write to the disk."""

from itertools import pairwise
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import StorageError
from broker.common.runtime import last_tick
from broker.common.settings.loading import parse_settings
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.loop import BUSY_MS, TICK_MS, BrokerLoop
from broker.server.engine.node.logic.clock import BOOT_GRACE_MS
from broker.server.engine.peers.presence import RESAVE_INTERVAL_MS
from broker.server.holders.roster.members import get_revocation_propagation
from broker.server.periodic import IDLE_INTERVAL_MS_MAX
from broker.wire.events import WorkAvailable
from broker.wire.hosts.enrollment import CreateInvite
from broker.wire.ids import Service
from broker.wire.monitoring.problems import ProblemCode, build_problem
from broker.wire.node import GetNode
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.fake_sockets import make_broker_loop_with_fake_sockets
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.in_process_mesh import (
    FakeClock,
    InProcessMesh,
    InProcessNode,
    install_fake_clock,
)


def sleep_until_next_tick(loop: BrokerLoop, clock: FakeClock) -> int:
    """Advance the clock by the loop's poll timeout, run a batch, and return that timeout."""
    timeout_ms = loop._compute_poll_timeout_ms()
    clock.advance(timeout_ms)
    loop.process_one_batch(())
    return timeout_ms


def run_until_idle(loop: BrokerLoop, clock: FakeClock) -> None:
    assert any(sleep_until_next_tick(loop, clock) > TICK_MS for _ in range(3 * BUSY_MS // TICK_MS))


def read_write_ahead_log(node: InProcessNode) -> bytes:
    return (node.broker.paths.data / "ledger.db-wal").read_bytes()


def test_write_request_ends_the_brokers_idle_tick_interval_but_a_read_does_not(home: Path) -> None:
    with install_fake_clock() as clock:
        broker = InProcessBroker.create_with_new_mesh(home)
        loop, _, requests = make_broker_loop_with_fake_sockets(broker)
        run_until_idle(loop, clock)
        console = broker.register_worker(Service.CONSOLE)

        requests.queue_request(console, 1, GetNode())
        loop.process_one_batch([requests])
        assert sleep_until_next_tick(loop, clock) == IDLE_INTERVAL_MS_MAX

        requests.queue_request(console, 2, CreateInvite("ab" * 32, "elm", (), 3600, "ann"))
        loop.process_one_batch([requests])
        assert sleep_until_next_tick(loop, clock) == TICK_MS


def test_idle_broker_notifies_the_watchdog_when_a_worker_heartbeat_is_overdue(home: Path) -> None:
    with install_fake_clock() as clock:
        broker = InProcessBroker.create_with_new_mesh(home)
        loop, _, _ = make_broker_loop_with_fake_sockets(broker)
        run_until_idle(loop, clock)
        clock.advance(1234)
        broker.register_worker(Service.APPROVAL)
        deadline_ms = boottime_ms() + broker.settings.broker.worker_dead_after.ms
        published = []
        loop._publish = published.extend
        while WorkAvailable(Service.WATCHDOG) not in published:
            assert boottime_ms() < deadline_ms + TICK_MS
            sleep_until_next_tick(loop, clock)
        assert deadline_ms <= boottime_ms() <= deadline_ms + TICK_MS


@pytest.mark.long
def test_idle_standby_takes_over_as_soon_as_the_grace_period_ends(mesh: InProcessMesh) -> None:
    birch = mesh["birch"]
    election = birch.broker.subsystems.node.election
    loop, _, _ = make_broker_loop_with_fake_sockets(birch.broker)
    # The simulated workers send no heartbeats, which would keep the broker busy.
    workers = birch.broker.subsystems.processes.workers
    workers.list_heartbeat_deadlines_ms, workers.update_liveness = list, lambda _: ()
    for _ in range(BUSY_MS // TICK_MS + 5):
        sleep_until_next_tick(loop, mesh.clock)
        mesh["atlas"].tick()
        mesh.probe(birch)
    assert loop._compute_poll_timeout_ms() > TICK_MS

    mesh["atlas"].down = True
    due_ms = boottime_ms() - election.silent_ms(boottime_ms()) + election.config.timing.grace_ms
    while birch.role != "primary":
        assert boottime_ms() < due_ms + TICK_MS
        sleep_until_next_tick(loop, mesh.clock)
        mesh.send_heartbeats(mesh["cedar"])


@pytest.fixture
def idle_member(make_mesh: MakeMesh, monkeypatch) -> tuple[InProcessMesh, BrokerLoop]:
    # No worker runs here, which a member would report and wait for.
    monkeypatch.setattr(
        "broker.server.monitoring.health.findings._iter_process_warnings", lambda *_: ()
    )
    mesh = make_mesh("birch", failover={"tick": "5s", "grace": "30s"})
    mesh.run(5000)
    workers = mesh["birch"].broker.subsystems.processes.workers
    workers.list_heartbeat_deadlines_ms, workers.update_liveness = list, lambda _: ()
    loop, _, _ = make_broker_loop_with_fake_sockets(mesh["birch"].broker)
    run_until_idle(loop, mesh.clock)
    return mesh, loop


def list_sleeps_ms(mesh: InProcessMesh, loop: BrokerLoop) -> list[int]:
    sleeps_ms: list[int] = []
    while sum(sleeps_ms) < 120_000:
        mesh["atlas"].tick()
        mesh.send_heartbeats(mesh["birch"])
        sleeps_ms.append(sleep_until_next_tick(loop, mesh.clock))
    return sleeps_ms


def test_calm_member_sleeps_for_up_to_15_seconds(idle_member) -> None:
    assert max(list_sleeps_ms(*idle_member)) == 15_000


def test_calm_member_checks_its_addresses_and_its_health_in_time(idle_member, monkeypatch) -> None:
    mesh, loop = idle_member
    checks_ms, assessments_ms = [], []
    monkeypatch.setattr(
        "broker.server.periodic.refresh_advertised_addresses",
        lambda node, _: node.host == "birch" and checks_ms.append(boottime_ms()),
    )
    monkeypatch.setattr(
        "broker.server.periodic.record_own_reports",
        lambda node, *_, **__: node.host == "birch" and assessments_ms.append(boottime_ms()),
    )
    for busy_ms in range(5000, 35_000, 5000):  # each shifts the ticks against the timers
        loop._busy_until_ms = boottime_ms() + busy_ms
        loop._next_tick_ms = boottime_ms()
        list_sleeps_ms(mesh, loop)
    assert max(after - before for before, after in pairwise(checks_ms)) <= 20_000
    assert max(after - before for before, after in pairwise(assessments_ms)) <= 31_000


def test_member_with_a_problem_keeps_the_short_interval(idle_member, monkeypatch) -> None:
    problem = build_problem(ProblemCode.PROCESS_DOWN, "renewal is down")
    monkeypatch.setattr(
        "broker.server.monitoring.health.findings._iter_process_warnings", lambda *_: (problem,)
    )
    list_sleeps_ms(*idle_member)
    assert max(list_sleeps_ms(*idle_member)) == IDLE_INTERVAL_MS_MAX


def test_idle_member_with_alert_targets_does_not_seem_suspended(idle_member) -> None:
    """After a suspend, a node holds its alerts back for a grace period."""
    mesh, _ = idle_member
    subsystems = mesh["birch"].broker.subsystems
    notify = parse_settings({"notify": {"webhook": "https://127.0.0.1/alerts"}}, "").notify
    subsystems.core.settings = replace(subsystems.core.settings, notify=notify)
    list_sleeps_ms(*idle_member)
    awake_ms = subsystems.notifications.cursor.awake_ms
    list_sleeps_ms(*idle_member)
    assert subsystems.notifications.cursor.awake_ms == awake_ms


@pytest.mark.parametrize("news", ["clock jump", "failed renewal"])
def test_bad_news_shortens_a_calm_members_sleep(idle_member, news, monkeypatch) -> None:
    mesh, loop = idle_member
    mesh.clock.advance(BOOT_GRACE_MS)
    list_sleeps_ms(mesh, loop)
    assert any(
        sleep_until_next_tick(loop, mesh.clock) and loop._compute_poll_timeout_ms() > 7000
        for _ in range(10)
    )
    if news == "clock jump":
        monkeypatch.setattr("broker.server.periodic.wall_clock_s", lambda: wall_clock_s() + 3600)
    else:
        mesh["birch"].broker.subsystems.renewal.own_failure = "unreachable"
    mesh.clock.advance(1000)
    loop.process_one_batch(())  # as for a worker's heartbeat
    assert loop._compute_poll_timeout_ms() <= IDLE_INTERVAL_MS_MAX


@pytest.mark.long
def test_heartbeats_alone_are_saved_only_every_ten_minutes(
    mesh: InProcessMesh, monkeypatch
) -> None:
    # No worker runs here, and a member would report that.
    monkeypatch.setattr(
        "broker.server.monitoring.health.findings._iter_process_warnings", lambda *_: ()
    )
    mesh.run(60_000)
    before = {host: read_write_ahead_log(node) for host, node in mesh.nodes.items()}
    mesh.run(120_000)
    assert {host: read_write_ahead_log(node) for host, node in mesh.nodes.items()} == before

    atlas = mesh["atlas"]
    saved = atlas.broker.ledger.load_last_heartbeats()
    mesh.clock.advance(RESAVE_INTERVAL_MS)
    atlas.tick()
    assert atlas.broker.ledger.load_last_heartbeats() != saved


@pytest.mark.long
def test_revocation_waits_for_members_whose_last_seen_time_was_lost(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("birch")
    atlas = mesh["atlas"]
    mesh.run(120_000)
    atlas.restart()
    mesh["birch"].down = True

    def list_hosts_to_wait_for() -> tuple[str, ...]:
        roster = atlas.broker.subsystems.roster
        return get_revocation_propagation(roster, (9, 0), wall_clock_s(), frozenset()).lacking

    assert "birch" in list_hosts_to_wait_for()
    mesh.run(35_000)
    assert "birch" not in list_hosts_to_wait_for()


def test_last_tick_file_is_written_only_by_a_primary_that_has_other_hosts(
    make_mesh: MakeMesh,
) -> None:
    mesh = make_mesh()

    def list_recording_hosts() -> list[str]:
        mesh.run(3000)
        return [
            host
            for host, node in mesh.nodes.items()
            if (node.broker.paths.broker_runtime_dir / last_tick.FILE_NAME).exists()
        ]

    assert list_recording_hosts() == []
    mesh.join("birch", 2)
    assert list_recording_hosts() == ["atlas"]
    mesh.nominate_standby("birch")
    assert list_recording_hosts() == ["atlas"]


def test_tick_is_not_recorded_until_its_election_state_is_committed(
    make_mesh: MakeMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a restart would hide a pause that the stored state does not show either."""
    mesh = make_mesh("birch")
    mesh.nominate_standby("birch")
    mesh.run(3000)
    file = mesh.nodes["atlas"].broker.paths.broker_runtime_dir / last_tick.FILE_NAME
    before = file.read_text()

    def fail(_: Batch) -> None:
        raise StorageError("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(Batch, "commit", fail)
        mesh.run(3000)
    assert file.read_text() == before
    mesh.run(3000)
    assert file.read_text() != before
