"""Messages between the watchdog and the broker: the process table, kills and restarts."""

from collections.abc import Iterable, Mapping

from broker.wire.api import APIRequest, endpoint
from broker.wire.base import Ack, Body, Reply, Request, with_schema_name
from broker.wire.ids import Count, Text, UnixSeconds

EXTRA_GROUP_SUFFIX = "-more"
"""Suffix of the supervisord group for a service's extra processes, which only key holders run."""
KEY_HOLDER_GROUPS = ("approval", f"renewal{EXTRA_GROUP_SUFFIX}", "acme", "validator")
"""Supervisord groups that are needed only on a key holder."""
ON_DEMAND_GROUPS = ("acme", "announcer", "notify", "validator")
"""Supervisord groups that the watchdog starts when the broker needs them."""


def is_dormant(process_info: Mapping[str, object]) -> bool:
    """Return whether a supervisord process is one of `ON_DEMAND_GROUPS` and was never started.

    Unless the settings need it, it has `autostart=false`. The watchdog either starts or removes it,
    so it does not count as one of the node's programs.
    """
    return process_info["group"] in ON_DEMAND_GROUPS and process_info.get("start") == 0


def get_service_name_for_process_group(group: str) -> str:
    """Return the service name for a supervisord group, by removing `EXTRA_GROUP_SUFFIX`.

    Settings and output use service names, never group names.
    """
    return group.removesuffix(EXTRA_GROUP_SUFFIX)


def get_service_names_for_process_groups(groups: Iterable[str]) -> tuple[str, ...]:
    """Return the sorted, distinct service names for these supervisord process groups."""
    return tuple(sorted({get_service_name_for_process_group(group) for group in groups}))


@with_schema_name("ProcessLine")
class SupervisedProcessEntry(Body, frozen=True):
    """One supervised process, with its supervisord state and restart count.

    `state` is also `BACKOFF` during certmesh's own restart backoff, and `next_start_ms` is then the
    remaining wait. `last_exit` and `last_exit_at` describe the previous exit. `ends` counts
    consecutive early exits, and is reset after a minute of running. `greeted` is true if the
    process has registered with this or an earlier broker.
    """

    program: Text
    pid: Count
    state: Text
    restarts: Count
    exit_status: int
    uptime_ms: Count = 0
    last_exit: Text = ""
    last_exit_at: UnixSeconds | None = None
    next_start_ms: Count | None = None
    ends: Count = 0
    greeted: bool = False


class ReportProcesses(Request, frozen=True, tag="report-processes"):
    """Report the full supervisord process table."""

    processes: tuple[SupervisedProcessEntry, ...]


class OverdueProcess(Body, frozen=True):
    """A process that missed its heartbeat deadline and must be killed, so that it restarts."""

    instance: Text
    pid: Count
    boot_id: Text
    silent_ms: Count


@with_schema_name("Restart")
class PendingProcessRestart(Body, frozen=True):
    """An operator's request to restart process `pid` of a program, or to start it if `pid` is 0.

    The process is stopped gracefully. The request is complete once a new process is running.
    """

    program: Text
    pid: Count
    operator: Text


class OverdueProcessesView(Reply, frozen=True, tag="overdue-view"):
    """Processes that missed their heartbeat deadline, and pending restart requests.

    `greeted` holds the reported PIDs that have registered, which the watchdog passes on to a
    restarted broker. `keyless` is true on a plain member, where the `KEY_HOLDER_GROUPS` programs
    have no work. `needs_validator` is false if there is neither ACME nor a guest to probe.
    `needed` lists the other `ON_DEMAND_GROUPS` that must run, and `unneeded` those that must stop.
    `restart_locks_ca` is true if the CA is unlocked, and only a person could unlock it again.
    """

    overdue: tuple[OverdueProcess, ...]
    restarts: tuple[PendingProcessRestart, ...] = ()
    greeted: tuple[Count, ...] = ()
    keyless: bool = False
    needs_validator: bool = True
    restart_locks_ca: bool = False
    needed: tuple[Text, ...] = ()
    unneeded: tuple[Text, ...] = ()


@endpoint(
    "POST /v1/workers/{name}/restart",
    "Restart one of this host's processes.",
    scope="admin",
    path={"name": "process"},
)
class RestartProcess(APIRequest[Ack], frozen=True, tag="restart-process"):
    """Restart one of this node's processes. The watchdog does so within about a second."""

    process: Text
    operator: Text = ""
