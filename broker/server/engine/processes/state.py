"""The broker's state for workers, leases and queued tasks.

Each subsystem registers its leasable work as a `LeasableWorkCallbacks`, which names the service
that does the work, lists the available items and handles their results.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable, Iterator, Mapping
from functools import partial
from itertools import chain
from typing import NamedTuple

import msgspec

from broker.common.errors import BusyError
from broker.common.units import Millis
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.logic.remote_grant import GrantLookup, null_worker_grant_lookup
from broker.server.engine.core.state import CoreState
from broker.server.engine.core.subsystem import Subsystem
from broker.server.engine.node.state import NodeState
from broker.server.engine.processes.logic.lease import LeaseTable, WorkLease
from broker.server.engine.processes.logic.liveness import RestartRequests, WorkerTable
from broker.server.engine.processes.logic.remote import RemoteListenerState
from broker.wire.certificates.local_names import AnnouncedName
from broker.wire.ids import Service
from broker.wire.processes.watchdog import SupervisedProcessEntry
from broker.wire.processes.work import (
    DryRunHook,
    GenerateKeyAndCSR,
    InstallCertificate,
    WorkItem,
    WorkResult,
)

TASKS_MAX = 64
"""Limit on queued tasks. A member has one certificate, so more indicate an attack or a bug."""
POLL_DELAY_MS_MAX = 60_000
"""Longest poll delay. Due dates use wall-clock time, which jumps after a suspend."""

Candidate = tuple[Hashable, WorkItem]


def _default_has_local_work_callback(_state: object, _caller: Caller) -> bool:
    """Default `has_local_work` callback: report that this node has no work waiting."""
    return False


def _get_default_poll_delay_ms(_state: object, _caller: Caller) -> int:
    return POLL_DELAY_MS_MAX


def _ignore_lease_event(_state: object, _batch: Batch, _caller: Caller, _grant: WorkLease) -> None:
    """Default callback for a granted or released work lease: do nothing."""


class LeasableWorkCallbacks[R](NamedTuple):
    """The callbacks through which a broker subsystem hands out work to one kind of worker.

    Attributes:
        service: The service that does the work.
        kinds: The item types whose results `on_result` accepts.
        offers: Yields the available items, highest priority first.
        on_result: Records a result, or rejects one that does not match the item.
        next_poll_ms: Returns how long a worker should wait before it polls again.
        has_local_work: Returns whether unleased work for this node itself is waiting.
        on_leased: Called when an item is leased.
        on_released: Called when an item is released without a result.
    """

    service: Service
    kinds: tuple[type[WorkItem], ...]
    offers: Callable[[R, Caller], Iterator[Candidate]]
    on_result: Callable[[R, Batch, Caller, WorkLease, WorkResult], None]
    next_poll_ms: Callable[[R, Caller], int] = _get_default_poll_delay_ms
    has_local_work: Callable[[R, Caller], bool] = _default_has_local_work_callback
    on_leased: Callable[[R, Batch, Caller, WorkLease], None] = _ignore_lease_event
    on_released: Callable[[R, Batch, Caller, WorkLease], None] = _ignore_lease_event


class BoundLeasableWorkCallbacks(NamedTuple):
    """A `LeasableWorkCallbacks` whose callbacks are bound to their subsystem's state."""

    kinds: tuple[type[WorkItem], ...]
    offers: Callable[[Caller], Iterator[Candidate]]
    on_result: Callable[[Batch, Caller, WorkLease, WorkResult], None]
    next_poll_ms: Callable[[Caller], int]
    has_local_work: Callable[[Caller], bool]
    on_leased: Callable[[Batch, Caller, WorkLease], None]
    on_released: Callable[[Batch, Caller, WorkLease], None]


def bind_work_callbacks_to_state[R](
    state: R, work: LeasableWorkCallbacks[R]
) -> tuple[Service, BoundLeasableWorkCallbacks]:
    """Bind a subsystem's work callbacks to its state; return the worker service and callbacks."""
    return work.service, BoundLeasableWorkCallbacks(
        work.kinds,
        partial(work.offers, state),
        partial(work.on_result, state),
        partial(work.next_poll_ms, state),
        partial(work.has_local_work, state),
        partial(work.on_leased, state),
        partial(work.on_released, state),
    )


def combine_work_sources(
    first: tuple[Service, BoundLeasableWorkCallbacks],
    second: tuple[Service, BoundLeasableWorkCallbacks],
) -> tuple[Service, BoundLeasableWorkCallbacks]:
    """Combine two sources of work for one service. Items of the first have priority."""
    (service, urgent) = first
    (_, other) = second

    def get_source(grant: WorkLease) -> BoundLeasableWorkCallbacks:
        return urgent if isinstance(grant.item, urgent.kinds) else other

    return service, BoundLeasableWorkCallbacks(
        (*urgent.kinds, *other.kinds),
        lambda caller: chain(urgent.offers(caller), other.offers(caller)),
        lambda batch, caller, grant, result: get_source(grant).on_result(
            batch, caller, grant, result
        ),
        lambda caller: min(urgent.next_poll_ms(caller), other.next_poll_ms(caller)),
        lambda caller: urgent.has_local_work(caller) or other.has_local_work(caller),
        lambda batch, caller, grant: get_source(grant).on_leased(batch, caller, grant),
        lambda batch, caller, grant: get_source(grant).on_released(batch, caller, grant),
    )


class AwaitedWorkerTask(msgspec.Struct, frozen=True):
    """In-memory work that a caller is waiting for, identified by the caller's request ID.

    Tasks are deliberately not persisted: the caller retries with the same ID, which recreates a
    lost task.
    """

    request_id: bytes
    item: GenerateKeyAndCSR | InstallCertificate | DryRunHook


class TaskQueue:
    """A bounded FIFO queue of tasks."""

    def __init__(self) -> None:
        self._tasks: OrderedDict[bytes, AwaitedWorkerTask] = OrderedDict()

    def add(self, task: AwaitedWorkerTask) -> None:
        """Queue a task unless its request ID is already queued.

        Raises:
            BusyError: The queue is full.
        """
        if len(self._tasks) >= TASKS_MAX and task.request_id not in self._tasks:
            raise BusyError("too many certificate installations are queued", retry_after_ms=1000)
        self._tasks.setdefault(task.request_id, task)

    def all(self) -> tuple[AwaitedWorkerTask, ...]:
        """Return the queued tasks, oldest first."""
        return tuple(self._tasks.values())

    def remove_task(self, request_id: bytes) -> None:
        """Remove a task that has finished or was abandoned by its caller."""
        self._tasks.pop(request_id, None)


class ProcessRegistry(Subsystem):
    """State of this broker's local and remote workers.

    Attributes:
        workers: Registered workers and their liveness.
        leases: Active work leases.
        work: The work sources that the subsystems registered, by service.
        tasks: Work that a caller is waiting for.
        programs: The supervisord process table from the watchdog's latest report.
        restarts: Pending restart requests.
        grant_of: Looks up the current grant of a CURVE key.
        has_guest_probes: Returns whether this node has guests to probe.
        restart_locks_ca: Returns whether a restarted broker could not unlock the CA again.
        before_broker_restart: Prepares a requested restart, and returns when it may begin.
        is_reporter: Whether this member holds alert targets to report the CA's failure.
        once_needed: The on-demand programs that the settings have needed since the broker started.
        remote_port: The state of the listener for remote workers.
        remote_renewals: Renewals completed by remote workers, by grant ID.
        local_names: The names that the services want announced, or None until that is reported.
        announced: What the announcer has last reported, at `announced_ms`.
    """

    core: CoreState
    node: NodeState
    workers: WorkerTable
    leases: LeaseTable
    work: Mapping[Service, BoundLeasableWorkCallbacks] = msgspec.field(default_factory=dict)
    tasks: TaskQueue = msgspec.field(default_factory=TaskQueue)
    programs: dict[str, SupervisedProcessEntry] = msgspec.field(default_factory=dict)
    restarts: RestartRequests = msgspec.field(default_factory=RestartRequests)
    grant_of: GrantLookup = null_worker_grant_lookup
    has_guest_probes: Callable[[], bool] = bool
    restart_locks_ca: Callable[[], bool] = bool
    before_broker_restart: Callable[[Batch, Millis], Millis] = lambda _batch, now_ms: now_ms
    remote_port: RemoteListenerState = msgspec.field(default_factory=RemoteListenerState)
    remote_renewals: Counter[str] = msgspec.field(default_factory=Counter)
    once_needed: set[Service] = msgspec.field(default_factory=set)
    is_reporter: bool = False
    local_names: tuple[str, ...] | None = None
    announced: tuple[AnnouncedName, ...] = ()
    announced_ms: int = 0

    def set_local_names(self, names: tuple[str, ...]) -> bool:
        """Record the names to announce, and return whether they have changed."""
        has_changed = names != (self.local_names or ())
        self.local_names = names
        if self.needs_announcer:
            self.once_needed.add(Service.ANNOUNCER)
        return has_changed

    def set_announced(self, names: tuple[AnnouncedName, ...], now_ms: Millis) -> None:
        """Record the announcer's report. It may have been started for an earlier broker."""
        self.announced = names
        self.announced_ms = now_ms
        if self.local_names is not None:
            self.once_needed.add(Service.ANNOUNCER)

    @property
    def needs_announcer(self) -> bool:
        return bool(self.local_names) and self.settings.discovery.mdns and not self.node.is_revoked

    def set_reporter(self, *, is_reporter: bool) -> bool:
        """Record whether this member is a reporter, and return whether that has changed."""
        if is_reporter == self.is_reporter:
            return False
        self.once_needed.update(self.list_needed_programs())
        self.is_reporter = is_reporter
        return True

    def list_needed_programs(self) -> tuple[Service, ...]:
        """Return which of the ACME, notify and announcer programs this node needs."""
        needs = {
            Service.ACME: self.settings.listen.acme,
            Service.NOTIFY: self.is_reporter or self.settings.notify.configured_target_names,
            Service.ANNOUNCER: self.needs_announcer,
        }
        return tuple(service for service, is_needed in needs.items() if is_needed)

    def list_unneeded_programs(self) -> tuple[Service, ...]:
        """Return the programs that were turned off while this broker was running."""
        unneeded = self.once_needed.difference(self.list_needed_programs())
        if Service.ACME in unneeded and not self.has_guest_probes():
            unneeded.add(Service.VALIDATOR)
        return tuple(sorted(unneeded))
