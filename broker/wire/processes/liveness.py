"""Worker registration and heartbeats, modeled on Majordomo's READY, HEARTBEAT and DISCONNECT.

A heartbeat reports progress of the worker's loop, not just that the process exists. Before a call
that may block, the worker announces the deadline for its next heartbeat. See ZeroMQ RFC 7/MDP and
the Paranoid Pirate pattern.
"""

from broker.wire.base import Reply, Request
from broker.wire.ids import Count, Service, Text, UnixSeconds
from broker.wire.monitoring.metrics import MetricSample

SILENCE_MS_MAX = 120_000
"""The longest heartbeat deadline that a worker may announce."""
HEARTBEATS_PER_DEADLINE = 3
"""Heartbeats requested per deadline period, so that a late one does not raise an alarm."""


class RegisterWorker(Request, frozen=True, tag="ready"):
    """Register a process with the broker. Required before any other request.

    `instance` is unique within a service (`renewal-1`), `boot_id` identifies this run of the
    process, and `wire` is its protocol version.
    """

    service: Service
    instance: Text
    boot_id: Text
    pid: Count
    wire: Count


class WorkerHeartbeat(Request, frozen=True, tag="beat"):
    """A worker heartbeat: the loop made progress, and the next one follows within `within_ms`.

    `last_success_at` and `last_error` describe the last finished iteration, and `next_run_ms` is
    the time until the next. `readings` holds the metrics since the previous heartbeat. `ports`
    lists the TCP ports that the process listens on. A `quiet` heartbeat is answered only if the
    worker must register again, which saves an idle worker every second wakeup.
    """

    progress: Count
    within_ms: Count
    last_success_at: UnixSeconds | None = None
    last_error: Text = ""
    next_run_ms: Count | None = None
    state: Text = ""
    readings: tuple[MetricSample, ...] = ()
    ports: tuple[Count, ...] = ()
    quiet: bool = False


class Goodbye(Request, frozen=True, tag="goodbye"):
    """Deregister a worker that is stopping, and release its work leases immediately.

    `readings` holds the metrics since its last heartbeat.
    """

    reason: Text
    readings: tuple[MetricSample, ...] = ()


class WorkerRegistered(Reply, frozen=True, tag="welcome"):
    """The worker is registered. `broker_boot_id` changes when the broker restarts."""

    broker_boot_id: Text
    beat_every_ms: Count
    node: Text = ""


class WorkerHeartbeatReply(Reply, frozen=True, tag="beat-answer"):
    """Acknowledges a heartbeat. If `registered` is false, the worker must send READY again."""

    broker_boot_id: Text
    registered: bool = True
