"""Tests that the watchdog sends one non-blocking `StepDown` when supervisord shuts down."""

import os
import threading
from collections.abc import Iterator

import pytest

from broker.client import BrokerClient, Subscription
from broker.common.errors import ConflictError, NotPrimaryError
from broker.common.runtime.paths import Paths
from broker.wire.base import Reply
from broker.wire.cluster.failover import StepDown, StepDownAnswer
from broker.wire.ids import Service
from tests.support.polling import FOREVER_MS, PATIENCE_S, eventually
from tests.support.stub_broker import StubBroker
from tests.support.workers.worker_loop_helpers import FakeStopSignal
from workers.watchdog.loop import WAKE_EVENTS, Watchdog, _run_until_stopped
from workers.watchdog.restart_rules import SHUTDOWN_EVENT
from workers.watchdog.supervisor_client import SupervisorClient
from workers.watchdog.supervisord_event_listener import DONE, READY, EventListener
from workers.watchdog.supervisord_wakeup import SupervisorWakeupThread

STOPPING = f"ver:3.0 eventname:{SHUTDOWN_EVENT} len:0\n".encode()
TICK = b"ver:3.0 eventname:TICK_5 len:0\n"


class WatchdogHarness:
    """Runs a watchdog in a thread, with pipes in place of supervisord's event channel."""

    def __init__(self, link: BrokerClient, paths: Paths) -> None:
        self._source, self._feeder = os.pipe()
        self._reader, self._sink = os.pipe()
        self._paths = paths
        self.stop = FakeStopSignal()
        self.watchdog = Watchdog(link, SupervisorClient(paths.supervisor_socket), paths, 60_000)
        self.errors: list[BaseException] = []
        self._thread = threading.Thread(target=self._run_watchdog, daemon=True)

    def start(self) -> None:
        """Start the watchdog thread and wait for its `READY` line."""
        self._thread.start()
        assert os.read(self._reader, 100) == READY

    def send_supervisord_event(self, event: bytes) -> None:
        """Send an event as supervisord does."""
        os.write(self._feeder, event)

    def read_event_acknowledgment(self) -> bytes:
        """Read the watchdog's response to the last event."""
        return os.read(self._reader, 1000)

    def close(self) -> None:
        """Stop the watchdog thread and close the pipes."""
        self.stop.trigger()
        self._thread.join(PATIENCE_S)
        self.stop.close()
        for descriptor in (self._source, self._feeder, self._reader, self._sink):
            os.close(descriptor)

    def _run_watchdog(self) -> None:
        try:
            listener = EventListener(self._source, self._sink)
            with Subscription(self._paths, WAKE_EVENTS) as events:
                ticker = SupervisorWakeupThread(2)
                _run_until_stopped(self.stop, self.watchdog, listener, events, ticker)
        except BaseException as error:  # noqa: BLE001 (checked by the fixture)
            self.errors.append(error)


@pytest.fixture
def stub_broker(paths: Paths) -> Iterator[StubBroker]:
    """A stub broker for a primary that has a ready standby."""
    with StubBroker(paths) as stub:
        stub.answers[StepDown] = lambda _: StepDownAnswer(successor="node-b", term=4)
        yield stub


@pytest.fixture
def watchdog_harness(stub_broker: StubBroker, paths: Paths) -> Iterator[WatchdogHarness]:
    """A running watchdog that is registered with the broker."""
    assert stub_broker.boot_id
    with BrokerClient(paths, Service.WATCHDOG, "watchdog") as link:
        link.introduce()
        found = WatchdogHarness(link, paths)
        found.start()
        try:
            yield found
        finally:
            found.close()
        assert found.errors == []


def test_step_down_is_sent_once_when_supervisord_stops(
    watchdog_harness: WatchdogHarness, stub_broker: StubBroker
) -> None:
    watchdog_harness.send_supervisord_event(TICK)
    assert watchdog_harness.read_event_acknowledgment() == DONE + READY
    assert stub_broker.received_requests(StepDown) == []

    watchdog_harness.send_supervisord_event(STOPPING)
    watchdog_harness.send_supervisord_event(STOPPING)

    eventually(lambda: stub_broker.received_requests(StepDown))
    watchdog_harness.send_supervisord_event(TICK)
    eventually(lambda: watchdog_harness.watchdog.state.hand_over.is_sent)
    assert stub_broker.received_requests(StepDown) == [StepDown(operator="pool stop", closing=True)]


@pytest.mark.long
@pytest.mark.parametrize("refusal", [NotPrimaryError("a member"), ConflictError("nobody is ready")])
def test_rejected_step_down_is_not_retried_and_the_watchdog_continues(
    watchdog_harness: WatchdogHarness, stub_broker: StubBroker, refusal: Exception
) -> None:

    def reject_step_down(_: StepDown) -> Reply:
        raise refusal

    stub_broker.answers[StepDown] = reject_step_down
    watchdog_harness.send_supervisord_event(STOPPING)
    eventually(lambda: stub_broker.received_requests(StepDown))

    watchdog_harness.send_supervisord_event(TICK)

    assert watchdog_harness.read_event_acknowledgment()
    eventually(lambda: watchdog_harness.watchdog.state.progress >= 2)
    assert len(stub_broker.received_requests(StepDown)) == 1


@pytest.mark.long
def test_silent_broker_does_not_block_supervisord_events(
    watchdog_harness: WatchdogHarness, stub_broker: StubBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("workers.watchdog.restart_rules.STEP_DOWN_TIMEOUT_MS", FOREVER_MS)
    stub_broker.silent = True

    watchdog_harness.send_supervisord_event(STOPPING)
    assert watchdog_harness.read_event_acknowledgment() == DONE + READY
    watchdog_harness.send_supervisord_event(TICK)
    assert watchdog_harness.read_event_acknowledgment() == DONE + READY


@pytest.mark.long
def test_step_down_is_sent_if_the_broker_returns_before_the_timeout(
    watchdog_harness: WatchdogHarness, stub_broker: StubBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("workers.watchdog.restart_rules.STEP_DOWN_TIMEOUT_MS", 30_000)
    stub_broker.stop()
    eventually(lambda: not watchdog_harness.watchdog._client.registered)
    watchdog_harness.send_supervisord_event(STOPPING)
    watchdog_harness.read_event_acknowledgment()

    stub_broker.start()

    eventually(lambda: stub_broker.received_requests(StepDown))
