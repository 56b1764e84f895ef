"""Tests for `InterruptibleWait`, which ends a worker's wait early when a wake event arrives."""

from collections.abc import Iterator

import pytest

from broker.common.clock import boottime_ms
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.events import BundleChanged, RoleChanged, RosterSyncRequested
from broker.wire.ids import Service
from tests.support.polling import FOREVER_MS, eventually
from tests.support.stub_broker import StubBroker
from tests.support.workers.worker_loop_helpers import FakeStopSignal, open_worker_context
from tests.workers.shared.subscriptions import wait_until_subscribed
from workers.shared.loop import InterruptibleWait, WorkerContext


@pytest.fixture
def stub_broker(paths: Paths) -> Iterator[StubBroker]:
    with StubBroker(paths) as stub:
        yield stub


@pytest.fixture
def stop_signal() -> FakeStopSignal:
    """The worker context's stop signal."""
    return FakeStopSignal()


@pytest.fixture
def worker_context(
    stub_broker: StubBroker, paths: Paths, settings: Settings, stop_signal: FakeStopSignal
) -> Iterator[WorkerContext]:
    """The context of a loop that wakes on `RoleChanged` and `RosterSyncRequested`."""
    assert stub_broker.boot_id
    wakes = (RoleChanged, RosterSyncRequested)
    with open_worker_context(paths, settings, Service.ROSTER_SYNC, stop_signal, wakes) as found:
        wait_until_subscribed(stub_broker, found, RosterSyncRequested(), RoleChanged("member", 1))
        yield found


def wait_and_check_interrupted(waiter: InterruptibleWait) -> bool:
    """Wait briefly and return whether the wait has been interrupted."""
    waiter.wait(20)
    return waiter.interrupted


def test_wake_event_interrupts_the_wait(
    worker_context: WorkerContext, stub_broker: StubBroker
) -> None:
    waiter = InterruptibleWait(worker_context)
    stub_broker.publish(RoleChanged("standby", 4))

    eventually(lambda: wait_and_check_interrupted(waiter))

    assert waiter.stopping()
    assert not worker_context.stopping()


def test_unrelated_event_does_not_interrupt_the_wait(
    worker_context: WorkerContext, stub_broker: StubBroker
) -> None:
    waiter = InterruptibleWait(worker_context)
    stub_broker.publish(BundleChanged(9))

    waiter.wait(100)

    assert not waiter.stopping()


@pytest.mark.long
def test_grace_period_delays_the_interruption(
    worker_context: WorkerContext, stub_broker: StubBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A burst of events must not cut every iteration short before peers can reply."""
    skipped_ms = 0
    monkeypatch.setattr("workers.shared.loop.boottime_ms", lambda: boottime_ms() + skipped_ms)
    waiter = InterruptibleWait(worker_context, grace_ms=FOREVER_MS)
    stub_broker.publish(RosterSyncRequested())
    eventually(lambda: wait_and_check_interrupted(waiter))
    assert not waiter.stopping()

    skipped_ms = FOREVER_MS - 200
    waiter.wait(FOREVER_MS)

    assert waiter.stopping()


def test_broker_restart_interrupts_the_wait(
    worker_context: WorkerContext, stub_broker: StubBroker
) -> None:
    waiter = InterruptibleWait(worker_context)
    stub_broker.restart()

    eventually(lambda: wait_and_check_interrupted(waiter))


def test_stop_signal_ends_the_wait_without_a_grace_period(
    worker_context: WorkerContext, stop_signal: FakeStopSignal
) -> None:
    waiter = InterruptibleWait(worker_context, grace_ms=10_000)
    stop_signal.trigger()

    waiter.wait(10_000)

    assert waiter.stopping()
    assert not waiter.interrupted
