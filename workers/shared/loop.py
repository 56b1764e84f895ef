"""Runs a worker loop: broker registration, heartbeats, scheduling and graceful shutdown.

One poller watches everything that can wake the process: the broker's sockets, its events and the
stop signal. Between iterations the runner sends the heartbeats. During an iteration the loop sends
them through its `WorkerContext`, so a heartbeat shows that the loop is making progress and not just
that the process exists.
"""

import os
import random
from collections.abc import Callable
from typing import Protocol

import msgspec
import zmq

from broker.client import BrokerClient, Subscription, protocol
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import MeshError, UnavailableError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log, setup_logs
from broker.common.runtime.main import has_once_flag, run_process
from broker.common.runtime.paths import Paths
from broker.common.runtime.privileges import NO_PRIVILEGES, RequiredPrivileges
from broker.common.runtime.signals import StopSignal
from broker.common.settings.sections import Settings
from broker.common.text import TEXT_LENGTH_MAX
from broker.common.units import Millis, UnixSeconds, compute_backoff_ms
from broker.wire.base import Event, Reply, Request
from broker.wire.events import WorkAvailable
from broker.wire.ids import Service
from broker.wire.node import GetNode, NodeView
from broker.wire.processes.liveness import SILENCE_MS_MAX, WorkerHeartbeat
from broker.wire.processes.timer import INTERVAL_VARIABLE

STARTUP_JITTER_MS = 200
"""Maximum random delay before the first iteration, which staggers the workers of a node."""
BROKER_CHECK_MS = 500
"""How often an unregistered worker checks whether it must exit for a new release."""
ALIGNMENT_MS = 5000
"""Periods that are about a multiple of this are aligned with the default worker heartbeats."""
BACKOFF_MS_MIN = 100
ONCE_CONNECT_TIMEOUT_MS = 5000
RECONNECT_INTERVAL_MS = 50
"""How often an idle worker checks whether an unavailable broker is back."""

RELEASE_MISMATCH = "the broker is running a different release"
"""The reason that is logged when a worker exits without a stop signal."""


class IterationResult(msgspec.Struct, frozen=True):
    """The result of one iteration of a worker loop.

    Args:
        next_in_ms: Delay until the next iteration. None means the loop's period.
        error: Why the iteration failed, or "" on success.
        state: The state shown by `certmesh ps`, or "" when working normally.
    """

    next_in_ms: int | None = None
    error: str = ""
    state: str = ""


class Loop(Protocol):
    """A worker loop. Each iteration is triggered by one of its events or by its period."""

    service: Service
    wake_events: tuple[type[Event], ...]
    period_ms: int

    def run_iteration(self, ctx: WorkerContext) -> IterationResult:
        """Run one iteration. If it raises `MeshError`, it is retried with backoff."""
        ...


class WorkerContext:
    """Context for each iteration of a worker loop: broker client, settings and heartbeats.

    Attributes:
        woken_ms: When the loop last ran because of an event, or because it or the broker started.
    """

    def __init__(
        self,
        client: BrokerClient,
        paths: Paths,
        settings: Settings,
        stop: StopSignal,
        events: Subscription | None = None,
    ) -> None:
        self.client = client
        self.paths = paths
        self.settings = settings
        self.status = WorkerStatus()
        self.events = events
        self.woken_ms = boottime_ms()
        self._stop = stop
        self._in_mesh_boot_id = ""
        self._extension_ms = 0

    def ask[R: Reply](
        self,
        request: Request,
        kind: type[R],
        *,
        timeout_ms: int = protocol.REQUEST_TIMEOUT_MS,
    ) -> R:
        """Send a request and return the broker's reply.

        If the request may be slow, a worker heartbeat is sent first. Otherwise the request itself
        resets the deadline, and a heartbeat is only needed now and then to report progress.
        """
        if timeout_ms >= self._get_heartbeat_deadline_ms() or self.status.is_heartbeat_due(
            2 * self.client.beat_every_ms
        ):
            self.send_heartbeat(timeout_ms)
        return self.client.ask(request, kind, timeout_ms=timeout_ms)

    def post(self, request: Request) -> None:
        """Send a request to the broker and ignore the reply."""
        self.client.post(request)

    def node(self) -> NodeView:
        """Get this node's current identity and role from the broker."""
        return self.ask(GetNode(), NodeView)

    def is_in_mesh(self) -> bool:
        """Return whether this node has joined a mesh. Leaving one takes a broker restart."""
        boot_id = self.broker_boot_id()
        if (not boot_id or boot_id != self._in_mesh_boot_id) and self.node().mesh is None:
            return False
        self._in_mesh_boot_id = boot_id
        return True

    def send_heartbeat(self, within_ms: int) -> None:
        """Send a worker heartbeat that tells the broker to expect the next within `within_ms`."""
        self.client.collect()
        self.client.keep_registered()
        promise_ms = min(max(0, within_ms) + self._get_heartbeat_deadline_ms(), SILENCE_MS_MAX)
        self.status.progress += 1
        self.status.beat_ms = boottime_ms()
        was_sent = self.client.beat(self.status.build_heartbeat(promise_ms))
        self._extension_ms = within_ms if was_sent else 0

    def extend_heartbeat_deadline(self, within_ms: int) -> None:
        """Like `send_heartbeat`, but a quick series of calls shares one heartbeat."""
        recent_ms = self.client.beat_every_ms // 5
        if within_ms > self._extension_ms or self.status.is_heartbeat_due(recent_ms):
            self.send_heartbeat(within_ms)

    def stopping(self) -> bool:
        """Return whether the process was asked to stop."""
        return self._stop.requested()

    def broker_boot_id(self) -> str:
        """Return the boot ID of the broker that last responded, or "" if none has."""
        return self.client.welcome.broker_boot_id if self.client.welcome else ""

    def wait(self, wait_ms: int, *descriptors: int | zmq.Socket[bytes]) -> list[object]:
        """Wait up to `wait_ms` while sending heartbeats, and return the readable descriptors.

        Returns early if a stop was requested, or if the broker has gone away or come back.
        """
        deadline_ms = boottime_ms() + wait_ms
        connection = (self.client.registered, self.broker_boot_id())
        while True:
            self._send_heartbeat_if_due()
            registered = self.client.keep_registered()
            now_ms = boottime_ms()
            until_ms = (
                self._get_heartbeat_due_ms() if registered else now_ms + RECONNECT_INTERVAL_MS
            )
            readable = self._poll_descriptors(
                max(0, min(deadline_ms, until_ms) - now_ms), descriptors
            )
            if (
                readable
                or boottime_ms() >= deadline_ms
                or self.stopping()
                or connection != (self.client.registered, self.broker_boot_id())
            ):
                return readable

    def _poll_descriptors(
        self, wait_ms: int, descriptors: tuple[int | zmq.Socket[bytes], ...]
    ) -> list[object]:
        poller = zmq.Poller()
        sockets = self.client.descriptors()
        # Polling a socket does not report a disconnect, but its descriptor becomes readable.
        for item in (*sockets, sockets[0].fileno(), self._stop.fileno(), *descriptors):
            poller.register(item, zmq.POLLIN)
        ready = dict(poller.poll(wait_ms))
        self.client.collect()
        return [item for item in descriptors if item in ready]

    def _send_heartbeat_if_due(self) -> None:
        if boottime_ms() >= self._get_heartbeat_due_ms():
            self.send_heartbeat(0)

    def _get_heartbeat_due_ms(self) -> int:
        sent_ms = self.status.beat_ms
        every_ms = self.client.beat_every_ms
        return 0 if sent_ms is None else protocol.align_deadline_ms(sent_ms + every_ms, every_ms)

    def _get_heartbeat_deadline_ms(self) -> int:
        """Return the default time after a heartbeat by which the broker expects the next."""
        return protocol.default_heartbeat_deadline_ms(self.client.beat_every_ms)


class InterruptibleWait:
    """A waiter that is interrupted when an event arrives or the broker restarts.

    An iteration's plan can become obsolete while it waits for peers, for example because this node
    became the primary. A loop that waits through this class abandons the iteration and gets a new
    plan.

    Args:
        ctx: Does the actual waiting and sends the heartbeats.
        grace_ms: Minimum time before an interruption takes effect, so that a stream of events
            cannot keep healthy peers from ever responding.
    """

    def __init__(self, ctx: WorkerContext, grace_ms: int = 0) -> None:
        self._ctx = ctx
        self._grace_until_ms = boottime_ms() + grace_ms
        self._broker_boot_id = ctx.broker_boot_id()
        self.interrupted = False

    @property
    def paths(self) -> Paths:
        return self._ctx.paths

    def wait(self, wait_ms: int, /, *descriptors: int) -> None:
        """Wait for descriptors, events or a broker restart."""
        if self.interrupted:
            wait_ms = min(wait_ms, max(0, self._grace_until_ms - boottime_ms()))
        events = self._ctx.events
        sockets = (events.socket,) if events is not None else ()
        self._ctx.wait(wait_ms, *sockets, *descriptors)
        while events is not None and events.receive() is not None:
            self.interrupted = True
        if self._ctx.broker_boot_id() != self._broker_boot_id:
            self.interrupted = True  # the new broker does not know the old one's plan

    def stopping(self) -> bool:
        """Return whether to stop waiting, because of an interruption or a shutdown."""
        return self._ctx.stopping() or (self.interrupted and boottime_ms() >= self._grace_until_ms)


class WorkerStatus(msgspec.Struct):
    """The worker state that heartbeats report to the broker."""

    progress: int = 0
    beat_ms: Millis | None = None
    due_ms: Millis | None = None
    last_success_at: UnixSeconds | None = None
    last_error: str = ""
    state: str = "starting"

    def is_heartbeat_due(self, every_ms: int) -> bool:
        return self.beat_ms is None or boottime_ms() - self.beat_ms >= every_ms

    def build_heartbeat(self, within_ms: int) -> WorkerHeartbeat:
        """Build a heartbeat that promises the next one within `within_ms`."""
        next_run_ms = None if self.due_ms is None else max(0, self.due_ms - boottime_ms())
        return WorkerHeartbeat(
            progress=self.progress,
            within_ms=within_ms,
            last_success_at=self.last_success_at,
            last_error=self.last_error[:TEXT_LENGTH_MAX],
            next_run_ms=next_run_ms,
            state=self.state[:TEXT_LENGTH_MAX],
            quiet=True,
        )


class LoopRunner:
    """Runs one worker loop, from registering with the broker to unregistering."""

    def __init__(
        self, loop: Loop, ctx: WorkerContext, events: Subscription, stop: StopSignal
    ) -> None:
        self._loop = loop
        self._ctx = ctx
        self._events = events
        self._stop = stop
        self._failures = 0
        self._logged_waiting = False
        self._broker_boot_id = ""

    def run_once(self) -> int:
        """Run one iteration and return the exit status."""
        try:
            self._ctx.client.introduce(timeout_ms=ONCE_CONNECT_TIMEOUT_MS)
        except UnavailableError as error:
            log(EventName.BROKER_AWAITED, detail=error.detail, hint=error.hint)
            return Exit.TEMPORARY
        self._run_iteration()
        self._ctx.client.goodbye("done")
        return Exit.FAILED if self._ctx.status.last_error else Exit.OK

    def run(self) -> int:
        """Run iterations until a stop signal, and return the exit status.

        The status is `Exit.TEMPORARY` if the broker runs a different release. The process is then
        restarted from the installed release.
        """
        self._wait_until_registered_with_broker()
        spread_ms = min(self._loop.period_ms, STARTUP_JITTER_MS)
        self._schedule_next_iteration(random.randrange(max(1, spread_ms)))  # noqa: S311 (jitter, not security)
        while not self._should_exit():
            if self._is_iteration_due() and self._ensure_registered_with_broker():
                self._run_iteration()
            self._wait_until_next_iteration()
        if not self._ctx.stopping():
            log(EventName.PROCESS_STOPPING, reason=RELEASE_MISMATCH)
            return Exit.TEMPORARY
        log(EventName.PROCESS_STOPPING)
        self._ctx.client.goodbye("stopping")
        return Exit.OK

    def _should_exit(self) -> bool:
        return self._ctx.stopping() or self._ctx.client.is_outdated()

    def _wait_until_registered_with_broker(self) -> None:
        while not self._should_exit():
            try:
                self._ctx.client.introduce(timeout_ms=1000)
            except MeshError as error:
                self._log_waiting_for_broker_once(error)
                self._ctx.wait(error.retry_after_ms or BACKOFF_MS_MIN)
                continue
            self._logged_waiting = False
            self._broker_boot_id = self._broker_boot_id or self._ctx.broker_boot_id()
            log(EventName.PROCESS_READY)
            return

    def _log_waiting_for_broker_once(self, error: MeshError) -> None:
        if not self._logged_waiting:
            log(EventName.BROKER_AWAITED, detail=error.detail, hint=error.hint)
        self._logged_waiting = True

    def _ensure_registered_with_broker(self) -> bool:
        """Return whether this worker is registered, first waiting for the broker if it is down."""
        if not self._ctx.client.keep_registered():
            self._wait_until_registered_with_broker()
            self._ctx.woken_ms = boottime_ms()
        return self._ctx.client.registered

    def _wait_until_next_iteration(self) -> None:
        """Wait until the next iteration is due, an event arrives, or a stop is requested."""
        while not self._should_exit() and not self._is_iteration_due():
            due_ms = self._ctx.status.due_ms
            assert due_ms is not None
            wait_ms = max(0, due_ms - boottime_ms())
            if not self._ctx.client.registered:
                wait_ms = min(wait_ms, BROKER_CHECK_MS)
            readable = self._ctx.wait(wait_ms, self._events.socket)
            if (readable and self._drain_events()) or self._has_broker_restarted():
                self._ctx.woken_ms = boottime_ms()
                self._schedule_next_iteration(0)

    def _has_broker_restarted(self) -> bool:
        """Return whether the broker has restarted, and so has lost what this worker reported."""
        before = self._broker_boot_id
        self._broker_boot_id = self._ctx.broker_boot_id() or self._broker_boot_id
        return bool(before) and before != self._broker_boot_id

    def _is_iteration_due(self) -> bool:
        due_ms = self._ctx.status.due_ms
        return due_ms is not None and boottime_ms() >= due_ms

    def _drain_events(self) -> bool:
        """Drain all pending events and return whether any of them concerns this loop."""
        relevant = False
        while (event := self._events.receive()) is not None:
            for_other_service = (
                isinstance(event, WorkAvailable) and event.service != self._loop.service
            )
            relevant = relevant or not for_other_service
        return relevant

    def _run_iteration(self) -> None:
        status = self._ctx.status
        started_ms = boottime_ms()
        try:
            result = self._loop.run_iteration(self._ctx)
        except MeshError as error:
            result = self._make_failure_result(error)
        else:
            self._failures = 0
        self._ctx.client.note_round(boottime_ms() - started_ms)
        self._record_iteration_result(result)
        wait_ms = self._loop.period_ms if result.next_in_ms is None else result.next_in_ms
        self._schedule_next_iteration(wait_ms)
        aligned_wait_ms = protocol.align_deadline_ms(wait_ms, ALIGNMENT_MS)
        if not result.error and aligned_wait_ms >= max(wait_ms, ALIGNMENT_MS):
            status.due_ms = protocol.align_deadline_ms(boottime_ms() + wait_ms, ALIGNMENT_MS)
        status.progress += 1
        self._ctx.send_heartbeat(0)

    def _make_failure_result(self, error: MeshError) -> IterationResult:
        """Return the result of an iteration that raised, with an exponential retry delay."""
        wait_ms = compute_backoff_ms(self._failures, BACKOFF_MS_MIN, self._loop.period_ms)
        self._failures += 1
        wait_ms = max(wait_ms, error.retry_after_ms)
        return IterationResult(next_in_ms=wait_ms, error=error.detail, state=self._ctx.status.state)

    def _record_iteration_result(self, result: IterationResult) -> None:
        status = self._ctx.status
        if result.error and result.error != status.last_error and not self._ctx.stopping():
            log(EventName.ROUND_FAILED, detail=result.error)
        if not result.error:
            status.last_success_at = wall_clock_s()
        status.last_error = result.error
        status.state = result.state

    def _schedule_next_iteration(self, in_ms: int) -> None:
        self._ctx.status.due_ms = Millis(boottime_ms() + max(0, in_ms))


def run_worker_loop(loop: Loop, settings: Settings, paths: Paths, *, once: bool) -> int:
    """Run `loop` as this process and return its exit status.

    With `once`, run one iteration immediately. The status is then 0 on success, 1 on failure and 75
    if the broker is unavailable.
    """
    instance = get_process_instance_name(loop.service)
    log(EventName.PROCESS_STARTED, service=loop.service.value)
    with (
        StopSignal() as stop,
        zmq.Context() as context,
        BrokerClient(
            paths, loop.service, instance, context=context, stopping=stop.requested
        ) as client,
        Subscription(paths, loop.wake_events, context=context) as events,
    ):
        runner = LoopRunner(
            loop, WorkerContext(client, paths, settings, stop, events), events, stop
        )
        return runner.run_once() if once else runner.run()


def run_worker(
    build: Callable[[Settings, Paths], Loop], privileges: RequiredPrivileges = NO_PRIVILEGES
) -> int:
    """Entry point of a worker's `__main__`: build the loop, run it and return the exit status."""

    def main(settings: Settings, paths: Paths) -> int:
        loop = build(settings, paths)
        setup_logs(settings, loop.service.value)
        return run_worker_loop(loop, settings, paths, once=has_once_flag())

    return run_process(main, privileges=privileges)


def get_process_instance_name(service: Service) -> str:
    """Return this process's instance name, which is normally its name in supervisord.

    A process started by hand gets a unique name. Otherwise it would replace the supervised process
    in the broker's registry.
    """
    if INTERVAL_VARIABLE in os.environ:  # a timer run has one process of each service at a time
        return service.value
    supervised = os.environ.get("SUPERVISOR_PROCESS_NAME")
    return supervised or f"{service.value}-once-{os.getpid()}"
