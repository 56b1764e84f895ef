"""Worker liveness tracking: the broker's side of ZeroMQ's Paranoid Pirate pattern.

A worker is `ready` while it meets the heartbeat deadline it announced, `suspect` once it misses it,
`dead` one more timeout later, and `left` after a goodbye. Any request resets the deadline.

A restart request names the PID that was running when it was made, and is complete once the PID
changes. It therefore runs once, no matter how often the watchdog receives it or the caller retries.

Workers register with every new broker. One that hangs before registering has no deadline to miss,
so it is overdue once both it and the broker have been up for longer than the startup timeout.
"""

from collections.abc import Collection, Iterable, Mapping

import msgspec

from broker.common.units import Millis
from broker.wire.ids import Service
from broker.wire.processes.liveness import SILENCE_MS_MAX, RegisterWorker, WorkerHeartbeat
from broker.wire.processes.watchdog import (
    OverdueProcess,
    PendingProcessRestart,
    SupervisedProcessEntry,
)

DEAD_KEPT_MS = 120_000
LEFT_KEPT_MAX = 64
"""Limit on stopped workers that are remembered for `certmesh ps`."""
IDENTITY_PARTS = 4
"""Service, instance, PID and a random suffix; see `broker.client.protocol`."""
OUTDATED_KEPT_MAX = 32
OUTDATED_KEPT_MS = 10_000
"""Long enough for an incompatible process to retry (every second) or be restarted."""


class RegisteredWorker(msgspec.Struct):
    """A registered process. `key` is its CURVE public key if it is a remote worker."""

    identity: bytes
    service: Service
    instance: str
    boot_id: str
    pid: int
    seen_ms: Millis
    timeout_ms: int
    key: str = ""
    liveness: str = "ready"
    beat: WorkerHeartbeat = msgspec.field(
        default_factory=lambda: WorkerHeartbeat(progress=0, within_ms=0)
    )

    @property
    def heartbeat_deadline_ms(self) -> int:
        """The time by which the next heartbeat must arrive."""
        return self.seen_ms + self.timeout_ms


class WorkerTable:
    """All registered workers, by routing identity.

    Args:
        min_timeout_ms: The heartbeat timeout before a worker's first heartbeat, and its minimum.
    """

    def __init__(self, min_timeout_ms: int) -> None:
        self._min_timeout_ms = min_timeout_ms
        self._workers: dict[bytes, RegisteredWorker] = {}
        self._outdated: dict[str, Millis] = {}

    def record_version_mismatch(self, identity: bytes, now_ms: Millis) -> None:
        """Record that a process was rejected for its wire protocol version.

        The name comes from the routing identity (`service/instance/...`), because framing is the
        same in every release but message bodies are not.
        """
        instance = _parse_worker_instance_name(identity)
        if not instance:
            return
        self._outdated.pop(instance, None)
        self._outdated[instance] = now_ms
        if len(self._outdated) > OUTDATED_KEPT_MAX:
            del self._outdated[next(iter(self._outdated))]

    def list_workers_with_version_mismatch(self, now_ms: Millis) -> tuple[str, ...]:
        """Return the processes recently rejected for their wire protocol version."""
        return tuple(
            instance
            for instance, seen_ms in self._outdated.items()
            if now_ms - seen_ms < OUTDATED_KEPT_MS
        )

    def register(
        self, identity: bytes, ready: RegisterWorker, now_ms: Millis, key: str = ""
    ) -> tuple[bytes, ...]:
        """Register a worker and return the identities of earlier runs of the same instance."""
        earlier = tuple(
            worker.identity
            for worker in self._workers.values()
            if (worker.service, worker.instance, worker.key) == (ready.service, ready.instance, key)
            and worker.identity != identity
        )
        for old_identity in earlier:
            del self._workers[old_identity]
        self._outdated.pop(ready.instance, None)
        self._workers[identity] = RegisteredWorker(
            identity,
            ready.service,
            ready.instance,
            ready.boot_id,
            ready.pid,
            now_ms,
            self._min_timeout_ms,
            key,
        )
        return earlier

    def get_worker_service(self, identity: bytes) -> Service | None:
        """Return the worker's service, or None if it is not registered or has left."""
        worker = self._workers.get(identity)
        if worker is None or worker.liveness == "left":
            return None
        return worker.service

    def record_activity(self, identity: bytes, now_ms: Millis) -> None:
        """Reset the worker's deadline because a message from it arrived."""
        worker = self._workers.get(identity)
        if worker is not None:
            worker.seen_ms = now_ms
            if worker.liveness in {"suspect", "dead"}:
                worker.liveness = "ready"

    def record_heartbeat(self, identity: bytes, beat: WorkerHeartbeat, now_ms: Millis) -> bool:
        """Record a heartbeat and return whether the worker is registered."""
        worker = self._workers.get(identity)
        if worker is None or worker.liveness == "left":
            return False
        self.record_activity(identity, now_ms)
        worker.timeout_ms = min(max(beat.within_ms, self._min_timeout_ms), SILENCE_MS_MAX)
        worker.beat = beat
        return True

    def leave(self, identity: bytes) -> None:
        """Record a worker's clean shutdown: mark a local one as `left`; remove a remote one."""
        worker = self._workers.get(identity)
        if worker is not None and worker.key:
            del self._workers[identity]
        elif worker is not None:
            worker.liveness = "left"
        self._prune_stopped_workers()

    def update_liveness(self, now_ms: Millis) -> tuple[RegisteredWorker, ...]:
        """Update every worker's liveness and return those that just became suspect or dead.

        Long-dead workers are removed. If supervised, they still appear in the process table.
        """
        for identity in [
            w.identity
            for w in self._workers.values()
            if w.liveness == "dead" and now_ms >= w.heartbeat_deadline_ms + DEAD_KEPT_MS
        ]:
            del self._workers[identity]
        changed = []
        for worker in self._workers.values():
            liveness = _compute_worker_liveness_state(worker, now_ms)
            if liveness != worker.liveness:
                worker.liveness = liveness
                changed.append(worker)
        return tuple(changed)

    def list_heartbeat_deadlines_ms(self) -> list[int]:
        """Return the deadlines of the workers whose liveness can still change by a timeout."""
        return [
            worker.heartbeat_deadline_ms
            for worker in self._workers.values()
            if worker.liveness in {"ready", "suspect"}
        ]

    def list_unresponsive_local_workers(self) -> tuple[RegisteredWorker, ...]:
        """Return the suspect or dead local workers, for the watchdog to kill.

        Remote workers are excluded, because their PIDs would refer to unrelated local processes.
        """
        return tuple(
            w for w in self._workers.values() if w.liveness in {"suspect", "dead"} and not w.key
        )

    def count_workers_using_curve_key(self, key: str, excluding: bytes = b"") -> int:
        """Count the workers that use this CURVE key, optionally excluding one identity."""
        return sum(1 for w in self._workers.values() if w.key == key and w.identity != excluding)

    def has_live_worker(self, service: Service) -> bool:
        """Return whether a local worker of this service is ready or suspect."""
        return any(
            w.service is service and w.liveness in {"ready", "suspect"} and not w.key
            for w in self._workers.values()
        )

    def list_all_workers(self) -> tuple[RegisteredWorker, ...]:
        return tuple(self._workers.values())

    def _prune_stopped_workers(self) -> None:
        """Forget cleanly stopped workers beyond the limit of `LEFT_KEPT_MAX`."""
        stopped = [w for w in self._workers.values() if w.liveness == "left"]
        for worker in stopped[: max(0, len(stopped) - LEFT_KEPT_MAX)]:
            del self._workers[worker.identity]


def _parse_worker_instance_name(identity: bytes) -> str:
    """Return the instance name in a routing identity, or "" if the identity is malformed."""
    try:
        parts = identity.decode("ascii").split("/")
    except UnicodeDecodeError:
        return ""
    is_valid = len(parts) == IDENTITY_PARTS and parts[0] in set(Service) and parts[1].isprintable()
    return parts[1] if is_valid else ""


def _compute_worker_liveness_state(worker: RegisteredWorker, now_ms: Millis) -> str:
    if worker.liveness == "left":
        return "left"
    if now_ms < worker.heartbeat_deadline_ms:
        return "ready"
    return "suspect" if now_ms < worker.heartbeat_deadline_ms + worker.timeout_ms else "dead"


RESTART_REQUEST_TTL_MS = 30_000
"""Longer than any stop takes. Older requests expire so that they cannot run unexpectedly."""


class _PendingRestart(msgspec.Struct, frozen=True):
    restart: PendingProcessRestart
    request_id: bytes
    start_ms: Millis


class RestartRequests:
    """Pending restart requests, at most one for each supervisord program."""

    def __init__(self) -> None:
        self._requests: dict[str, _PendingRestart] = {}

    def add(self, restart: PendingProcessRestart, request_id: bytes, start_ms: Millis) -> None:
        """Request a restart at `start_ms`. A retry with the same ID is ignored, even afterward."""
        existing = self._requests.get(restart.program)
        if existing is None or existing.request_id != request_id:
            start_ms = max(start_ms, existing.start_ms) if existing else start_ms
            self._requests[restart.program] = _PendingRestart(restart, request_id, start_ms)

    def pending(
        self, lines: Mapping[str, SupervisedProcessEntry], now_ms: Millis
    ) -> tuple[PendingProcessRestart, ...]:
        """Return the due, unexpired requests whose process still has its original PID."""
        self._requests = {
            program: pending
            for program, pending in self._requests.items()
            if program in lines and now_ms < pending.start_ms + RESTART_REQUEST_TTL_MS
        }
        return tuple(
            pending.restart
            for program, pending in self._requests.items()
            if lines[program].pid == pending.restart.pid and now_ms >= pending.start_ms
        )


STARTUP_TIMEOUT_MS = 60_000
"""Time allowed for startup, including the wait for the broker, once a process is `RUNNING`."""


REREGISTER_TIMEOUT_MS = 15_000
"""Time allowed for a worker known to an earlier broker, which retries every second."""


_LOCAL_SERVICES = frozenset(Service) - {Service.REMOTE_RENEWAL}
"""Services that register with this broker. Remote renewal workers register with another one."""


def find_workers_late_to_register(
    lines: Iterable[SupervisedProcessEntry], known: Collection[int | str], broker_ms: Millis
) -> tuple[OverdueProcess, ...]:
    """Return the running workers that failed to register in time.

    Args:
        lines: The supervisord process table. Programs that are not certmesh workers are ignored.
        known: The PIDs of all registered processes, plus the names of the live ones. Names are
            needed because supervisord reports a different PID for a process behind a wrapper.
        broker_ms: The broker's uptime.
    """
    return tuple(
        OverdueProcess(line.program, line.pid, "", min(line.uptime_ms, broker_ms))
        for line in lines
        if line.state == "RUNNING"
        and _is_registration_overdue(line, broker_ms)
        and line.pid not in known
        and line.program not in known
        and _is_worker_program_name(line.program)
    )


def _is_registration_overdue(line: SupervisedProcessEntry, broker_ms: Millis) -> bool:
    timeout_ms = REREGISTER_TIMEOUT_MS if line.greeted else STARTUP_TIMEOUT_MS
    return min(line.uptime_ms, broker_ms) >= timeout_ms


def _is_worker_program_name(program: str) -> bool:
    name, _, number = program.rpartition("-")
    return program in _LOCAL_SERVICES or (number.isdecimal() and name in _LOCAL_SERVICES)
