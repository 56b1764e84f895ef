"""Tests for `run_worker_loop` and `WorkerContext`, run in this process against a stub broker."""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import override

import pytest
import zmq

from broker.client.protocol import align_deadline_ms
from broker.common.clock import boottime_ms
from broker.common.errors import BusyError, CALockedError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.base import Ack
from broker.wire.codec import encode
from broker.wire.events import RosterChanged, WorkAvailable
from broker.wire.ids import Service
from broker.wire.node import GetNode
from broker.wire.processes.liveness import SILENCE_MS_MAX, Goodbye, RegisterWorker, WorkerHeartbeat
from broker.wire.processes.work import ReleaseLease
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.polling import FOREVER_MS, PATIENCE_S, assert_stays_true, eventually
from tests.support.stub_broker import StubBroker
from tests.support.workers.fake_loop import FakeWorkerLoop
from tests.support.workers.worker_loop_helpers import open_worker_context
from tests.workers.shared.subscriptions import wait_until_subscribed
from workers.shared.loop import (
    STARTUP_JITTER_MS,
    IterationResult,
    LoopRunner,
    WorkerContext,
    run_worker_loop,
)


@pytest.fixture
def stub_broker(paths: Paths) -> Iterator[StubBroker]:
    """A stub broker that asks for a heartbeat every 50 ms."""
    with StubBroker(paths, {ReleaseLease: lambda _: Ack()}, beat_every_ms=50) as stub:
        yield stub


def _make_script_waiting_for(probe: Callable[[], object]) -> Callable[[], None]:
    """Return a script that finishes as soon as `probe` returns a true value."""

    def wait_for_condition() -> None:
        eventually(probe)

    return wait_for_condition


class ConcurrentScenarioThread(threading.Thread):
    """Runs a test script in a thread while the loop has the main thread, then sends SIGTERM."""

    def __init__(self, script: Callable[[], None], unarmed: object) -> None:
        super().__init__(daemon=True)
        self._script = script
        self._unarmed = unarmed
        self._error: BaseException | None = None

    @override
    def run(self) -> None:
        """Run the script, store any exception and stop the loop."""
        try:
            eventually(lambda: signal.getsignal(signal.SIGTERM) != self._unarmed)
            self._script()
        except BaseException as error:  # noqa: BLE001 (raised again by `finish`)
            self._error = error
        finally:
            if signal.getsignal(signal.SIGTERM) != self._unarmed:
                os.kill(os.getpid(), signal.SIGTERM)

    def finish(self) -> None:
        """Wait for the script and re-raise its exception, if any."""
        self.join(PATIENCE_S)
        if self._error is not None:
            raise self._error


def _run_one_iteration(
    broker: StubBroker, loop: FakeWorkerLoop, settings: Settings, paths: Paths
) -> int:
    """Run one iteration, wait for the broker to get `Goodbye` and return the exit status."""
    status = run_worker_loop(loop, settings, paths, once=True)
    eventually(lambda: broker.received_requests(Goodbye))
    return status


@pytest.fixture
def run_with_script(
    settings: Settings, paths: Paths
) -> Callable[[FakeWorkerLoop, Callable[[], None]], int]:
    """A function that runs a loop until a concurrent test script has finished."""

    def run_loop_and_script(loop: FakeWorkerLoop, script: Callable[[], None]) -> int:
        driver = ConcurrentScenarioThread(script, signal.getsignal(signal.SIGTERM))
        driver.start()
        status = run_worker_loop(loop, settings, paths, once=False)
        driver.finish()
        return status

    return run_loop_and_script


RunWithScript = Callable[[FakeWorkerLoop, Callable[[], None]], int]


@pytest.fixture
def scheduled_delays_ms(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The delay that the runner chose before each iteration. Load can lengthen the actual one."""
    delays_ms: list[int] = []
    schedule = LoopRunner._schedule_next_iteration

    def record_and_schedule(runner: LoopRunner, in_ms: int) -> None:
        delays_ms.append(in_ms)
        schedule(runner, in_ms)

    monkeypatch.setattr(LoopRunner, "_schedule_next_iteration", record_and_schedule)
    return delays_ms


@pytest.mark.long
def test_once_flag_runs_one_iteration_immediately_and_unregisters_the_worker(
    stub_broker: StubBroker, settings: Settings, paths: Paths
) -> None:
    loop = FakeWorkerLoop(period_ms=FOREVER_MS)

    assert _run_one_iteration(stub_broker, loop, settings, paths) == Exit.OK

    assert len(loop.iterations) == 1
    assert stub_broker.received_requests(Goodbye) == [Goodbye(reason="done")]


def test_once_flag_exits_with_failure_if_the_iteration_raises_or_reports_error(
    stub_broker: StubBroker, settings: Settings, paths: Paths
) -> None:

    def raise_ca_locked(_: WorkerContext) -> IterationResult:
        raise CALockedError("sealed")

    assert (
        run_worker_loop(FakeWorkerLoop(raise_ca_locked), settings, paths, once=True) == Exit.FAILED
    )
    returned = FakeWorkerLoop(lambda _: IterationResult(error="no"))
    assert run_worker_loop(returned, settings, paths, once=True) == Exit.FAILED
    assert stub_broker.received_requests(RegisterWorker)


@pytest.mark.long
def test_sigterm_stops_an_idle_loop(
    stub_broker: StubBroker, run_with_script: RunWithScript
) -> None:
    def wait_for_first_heartbeat() -> None:
        eventually(lambda: stub_broker.received_requests(WorkerHeartbeat))

    assert (
        run_with_script(FakeWorkerLoop(period_ms=FOREVER_MS), wait_for_first_heartbeat) == Exit.OK
    )
    eventually(lambda: stub_broker.received_requests(Goodbye) == [Goodbye(reason="stopping")])


@pytest.mark.long
def test_sigterm_stops_a_loop_that_is_waiting_for_the_broker(
    run_with_script: RunWithScript,
) -> None:
    loop = FakeWorkerLoop()

    assert run_with_script(loop, lambda: None) == Exit.OK
    assert not loop.iterations


@pytest.mark.long
def test_first_iteration_starts_after_a_random_fraction_of_the_period(
    stub_broker: StubBroker, run_with_script: RunWithScript, scheduled_delays_ms: list[int]
) -> None:
    delays = []
    for _ in range(6):
        loop = FakeWorkerLoop(period_ms=400)
        scheduled_delays_ms.clear()
        began_ms = boottime_ms()
        run_with_script(loop, _make_script_waiting_for(lambda loop=loop: loop.iterations))  # type: ignore[misc]  # bound now
        delays.append(scheduled_delays_ms[0])
        assert loop.iterations[0] - began_ms >= delays[-1]
    assert max(delays) < STARTUP_JITTER_MS
    assert len(set(delays)) > 1
    assert stub_broker.received_requests(RegisterWorker)


def test_wake_event_starts_an_iteration_early(
    stub_broker: StubBroker, run_with_script: RunWithScript
) -> None:
    loop = FakeWorkerLoop(lambda _: IterationResult(next_in_ms=FOREVER_MS), period_ms=1)

    def publish_wake_event() -> None:
        eventually(lambda: loop.iterations)
        stub_broker.publish_until(
            RosterChanged(term=1, sequence=1), lambda: len(loop.iterations) >= 2
        )

    run_with_script(loop, publish_wake_event)


@pytest.mark.long
@pytest.mark.usefixtures("stub_broker")
def test_events_during_an_iteration_coalesce_into_one_more_iteration(
    run_with_script: RunWithScript,
) -> None:
    def publish_in_first_iteration(context: WorkerContext) -> IterationResult:
        if len(loop.iterations) == 1:
            subscriber = context.events.socket
            # Over inproc, a message has arrived when `send` returns.
            with subscriber.context.socket(zmq.XPUB) as publisher:
                publisher.bind("inproc://burst")
                subscriber.connect("inproc://burst")
                publisher.recv()  # the subscription
                for sequence in range(50):
                    publisher.send_multipart([b"roster-moved", *encode(RosterChanged(1, sequence))])
        return IterationResult(next_in_ms=FOREVER_MS)

    loop = FakeWorkerLoop(publish_in_first_iteration, period_ms=1)

    def expect_one_more_iteration() -> None:
        eventually(lambda: len(loop.iterations) >= 2)
        assert_stays_true(lambda: len(loop.iterations) == 2, for_s=0.3)

    run_with_script(loop, expect_one_more_iteration)


@pytest.mark.long
def test_event_announcing_work_for_another_service_does_not_wake_the_loop(
    stub_broker: StubBroker, run_with_script: RunWithScript
) -> None:
    subscribed = threading.Event()

    def subscribe_in_first_iteration(context: WorkerContext) -> IterationResult:
        if not subscribed.is_set():
            wait_until_subscribed(stub_broker, context, RosterChanged(1, 1), RosterChanged(1, 2))
            subscribed.set()
        return IterationResult(next_in_ms=60_000)

    loop = FakeWorkerLoop(subscribe_in_first_iteration, period_ms=1)

    def publish_work_for_both_services() -> None:
        assert subscribed.wait(20)
        stub_broker.publish(WorkAvailable(service=Service.RENEWAL))
        eventually(lambda: len(loop.iterations) == 2)
        stub_broker.publish(WorkAvailable(service=Service.APPROVAL))
        assert_stays_true(lambda: len(loop.iterations) == 2, for_s=0.3)

    run_with_script(loop, publish_work_for_both_services)


@pytest.mark.long
def test_failed_iterations_back_off_exponentially_up_to_the_period(
    stub_broker: StubBroker, run_with_script: RunWithScript, scheduled_delays_ms: list[int]
) -> None:

    def raise_ca_locked(_: WorkerContext) -> IterationResult:
        raise CALockedError("sealed")

    loop = FakeWorkerLoop(raise_ca_locked, period_ms=400)
    run_with_script(loop, _make_script_waiting_for(lambda: len(loop.iterations) >= 6))

    gaps = [later - earlier for earlier, later in pairwise(loop.iterations)]
    backoffs_ms = scheduled_delays_ms[1:6]
    assert backoffs_ms == [100, 200, 400, 400, 400]
    assert all(gap >= backoff for gap, backoff in zip(gaps, backoffs_ms, strict=False))
    assert stub_broker.received_requests(WorkerHeartbeat)[-1].last_error == "sealed"


@pytest.mark.long
def test_next_iteration_waits_for_the_retry_delay_given_in_the_error(
    stub_broker: StubBroker, run_with_script: RunWithScript
) -> None:

    def raise_busy(_: WorkerContext) -> IterationResult:
        raise BusyError("full", retry_after_ms=500)

    loop = FakeWorkerLoop(raise_busy, period_ms=100)
    run_with_script(loop, _make_script_waiting_for(lambda: len(loop.iterations) >= 2))

    assert loop.iterations[1] - loop.iterations[0] >= 500
    assert stub_broker.received_requests(RegisterWorker)


def test_worker_heartbeat_reports_state_next_run_and_last_success(
    stub_broker: StubBroker, run_with_script: RunWithScript
) -> None:
    """`certmesh ps` shows these fields."""
    loop = FakeWorkerLoop(
        lambda _: IterationResult(next_in_ms=30_000, state="not the primary"), period_ms=1
    )

    def assert_heartbeat_fields() -> None:
        eventually(lambda: loop.iterations)
        beat = eventually(
            lambda: next(
                (b for b in stub_broker.received_requests(WorkerHeartbeat) if b.next_run_ms), None
            )
        )
        assert beat is not None
        assert beat.next_run_ms is not None
        assert 24_000 < beat.next_run_ms <= 30_250  # aligned to five seconds
        assert beat.state == "not the primary"
        assert beat.last_success_at is not None

    run_with_script(loop, assert_heartbeat_fields)


@pytest.mark.long
def test_idle_loop_sends_heartbeats_and_stuck_iteration_does_not(
    stub_broker: StubBroker, run_with_script: RunWithScript
) -> None:
    stuck, proceed = threading.Event(), threading.Event()

    def block_iteration_until_released(context: WorkerContext) -> IterationResult:
        context.node()  # the broker has read every heartbeat once it answers this
        stuck.set()
        proceed.wait(PATIENCE_S)
        return IterationResult(next_in_ms=60_000)

    loop = FakeWorkerLoop(block_iteration_until_released, period_ms=1)

    def assert_heartbeats_pause_while_stuck() -> None:
        assert stuck.wait(20)
        silent_at = len(stub_broker.received_requests(WorkerHeartbeat))
        assert_stays_true(
            lambda: len(stub_broker.received_requests(WorkerHeartbeat)) == silent_at, for_s=0.3
        )
        proceed.set()
        eventually(lambda: len(stub_broker.received_requests(WorkerHeartbeat)) >= silent_at + 5)

    run_with_script(loop, assert_heartbeats_pause_while_stuck)


def test_heartbeat_deadline_announced_by_a_worker_is_capped(
    stub_broker: StubBroker, settings: Settings, paths: Paths
) -> None:

    def announce_long_deadlines(context: WorkerContext) -> IterationResult:
        context.send_heartbeat(3_600_000)
        context.send_heartbeat(10_000)
        return IterationResult()

    _run_one_iteration(stub_broker, FakeWorkerLoop(announce_long_deadlines), settings, paths)

    deadlines = [beat.within_ms for beat in stub_broker.received_requests(WorkerHeartbeat)]
    assert max(deadlines) == SILENCE_MS_MAX
    assert any(10_000 <= deadline < 20_000 for deadline in deadlines)


def test_long_broker_request_first_extends_the_heartbeat_deadline(
    stub_broker: StubBroker, settings: Settings, paths: Paths
) -> None:
    """Otherwise the watchdog would kill the worker because the broker is slow."""

    def send_request_with_long_timeout(context: WorkerContext) -> IterationResult:
        context.ask(ReleaseLease(lease_id=1), Ack, timeout_ms=30_000)
        return IterationResult()

    _run_one_iteration(stub_broker, FakeWorkerLoop(send_request_with_long_timeout), settings, paths)

    calls = [call.request for call in stub_broker.calls]
    before = calls[: calls.index(ReleaseLease(lease_id=1))]
    assert max(beat.within_ms for beat in before if isinstance(beat, WorkerHeartbeat)) >= 30_000


def test_context_wait_sends_heartbeats_and_returns_ready_descriptors(
    stub_broker: StubBroker, settings: Settings, paths: Paths
) -> None:
    reader, writer = os.pipe()
    found: list[object] = []

    beats: list[WorkerHeartbeat] = []

    def write_at_fifth_heartbeat(beat: WorkerHeartbeat) -> None:
        beats.append(beat)
        if len(beats) == 5:
            os.write(writer, b"x")

    def wait_on_pipe(context: WorkerContext) -> IterationResult:
        found.append(context.wait(50, reader))
        stub_broker.answers[WorkerHeartbeat] = write_at_fifth_heartbeat
        found.append(context.wait(20_000, reader))
        return IterationResult()

    _run_one_iteration(stub_broker, FakeWorkerLoop(wait_on_pipe), settings, paths)
    os.close(reader)
    os.close(writer)

    assert found == [[], [reader]]


def test_sigterm_interrupts_context_wait(
    stub_broker: StubBroker, run_with_script: RunWithScript
) -> None:
    seen: list[bool] = []

    def wait_and_record_stop_flag(context: WorkerContext) -> IterationResult:
        context.wait(FOREVER_MS)
        seen.append(context.stopping())
        return IterationResult()

    loop = FakeWorkerLoop(wait_and_record_stop_flag, period_ms=1)
    run_with_script(loop, _make_script_waiting_for(lambda: loop.iterations))

    assert seen == [True]
    eventually(lambda: stub_broker.received_requests(Goodbye))


@pytest.mark.long
def test_idle_worker_registers_again_and_iterates_after_broker_restart(
    paths: Paths, run_with_script: RunWithScript
) -> None:
    woken_ms = []
    loop = FakeWorkerLoop(
        lambda ctx: woken_ms.append(ctx.woken_ms) or IterationResult(next_in_ms=60_000), period_ms=1
    )
    stub = StubBroker(paths, beat_every_ms=60_000)

    def restart_broker_and_await_worker() -> None:
        eventually(lambda: loop.iterations)
        stub.stop()
        # No heartbeat is due during this test, so the worker must notice the disconnect itself.
        assert_stays_true(lambda: len(loop.iterations) == 1, for_s=0.5)
        stub.start()
        eventually(lambda: len(loop.iterations) == 2)

    with stub:
        run_with_script(loop, restart_broker_and_await_worker)
    assert woken_ms[0] <= loop.iterations[0] < woken_ms[1]


@pytest.mark.long
def test_waiting_for_the_broker_is_logged_once(
    settings: Settings,
    paths: Paths,
    run_with_script: RunWithScript,
    log_lines: Callable[[], list[str]],
) -> None:
    broker = StubBroker(paths)
    loop = FakeWorkerLoop(period_ms=1)

    def start_broker_after_delay() -> None:
        assert_stays_true(lambda: not loop.iterations, for_s=2.3)
        broker.start()
        eventually(lambda: loop.iterations)

    try:
        run_with_script(loop, start_broker_after_delay)
    finally:
        broker.stop()
    assert log_lines().count("broker.awaited") == 1
    assert log_lines().count("process.ready") == 1
    assert settings.node.name == "atlas"


def test_unexpected_exception_in_an_iteration_propagates(
    stub_broker: StubBroker, settings: Settings, paths: Paths
) -> None:

    def raise_unexpected_error(_: WorkerContext) -> IterationResult:
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        run_worker_loop(FakeWorkerLoop(raise_unexpected_error), settings, paths, once=True)
    assert not stub_broker.received_requests(Goodbye)


def test_once_flag_without_a_broker_exits_with_temporary_failure(
    settings: Settings, paths: Paths, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("workers.shared.loop.ONCE_CONNECT_TIMEOUT_MS", 200)
    loop = FakeWorkerLoop()
    assert run_worker_loop(loop, settings, paths, once=True) == Exit.TEMPORARY
    assert not loop.iterations


def test_worker_context_fetches_the_node_view_from_the_broker(
    stub_broker: StubBroker, settings: Settings, paths: Paths
) -> None:
    hosts: list[str] = []

    def record_host(context: WorkerContext) -> IterationResult:
        hosts.append(context.node().host)
        return IterationResult()

    run_worker_loop(FakeWorkerLoop(record_host), settings, paths, once=True)
    assert hosts == ["stub"]
    assert len(stub_broker.received_requests(GetNode)) == 1


@pytest.mark.parametrize(
    ("due_ms", "aligned_ms"), [(10_000, 10_000), (14_749, 10_000), (14_750, 15_000)]
)
def test_align_deadline_delays_a_timer_only_slightly(due_ms: int, aligned_ms: int) -> None:
    assert align_deadline_ms(due_ms, 5000) == aligned_ms


def test_deadline_extensions_share_a_heartbeat_only_while_it_covers_them(settings, paths):
    with (
        StubBroker(paths, {}, beat_every_ms=5000) as stub,
        open_worker_context(paths, settings, Service.RENEWAL) as ctx,
        install_fake_clock() as clock,
    ):
        for within_ms in (10_000, 10_000, 3000, 20_000):
            ctx.extend_heartbeat_deadline(within_ms)
        ctx.send_heartbeat(0)
        ctx.extend_heartbeat_deadline(10_000)
        clock.advance(1000)
        ctx.extend_heartbeat_deadline(10_000)
        ctx.node()  # the broker has read every heartbeat once it answers this
        promised = [beat.within_ms - 15_000 for beat in stub.received_requests(WorkerHeartbeat)]
    assert promised == [10_000, 20_000, 0, 10_000, 10_000]
