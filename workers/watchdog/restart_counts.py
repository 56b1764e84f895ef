"""Saves each program's restart count to disk, so that it survives a watchdog restart.

The watchdog's own restarts are counted too.
"""

import os
from collections.abc import Mapping
from pathlib import Path

from broker.common.runtime.watchdog_state import (
    RestartCount,
    read_restart_counts,
    write_restart_counts,
)
from broker.common.units import Millis, UnixSeconds
from workers.watchdog.report import ExitRecord
from workers.watchdog.restart_rules import ProcessInstance


class RestartCountStore:
    """Stores the restart counts for the lifetime of the current supervisord."""

    def __init__(self, run: Path) -> None:
        self._run_dir = run
        self._written: dict[str, RestartCount] = {}

    def load(self) -> tuple[dict[str, ProcessInstance], dict[str, ExitRecord]]:
        """Load the restart counts and exit records of this supervisord's programs."""
        stored = read_restart_counts(self._run_dir, os.getppid())
        instances = {
            name: ProcessInstance(count.pid, count.restarts, Millis(count.since_ms))
            for name, count in stored.items()
        }
        return instances, {
            name: _to_exit_record(count) for name, count in stored.items() if count.ended
        }

    def save(
        self, instances: Mapping[str, ProcessInstance], exits: Mapping[str, ExitRecord]
    ) -> None:
        """Write the restart counts and exit records if they have changed."""
        counts = {
            name: _to_restart_count(instance, exits.get(name))
            for name, instance in instances.items()
        }
        if counts != self._written:
            write_restart_counts(self._run_dir, os.getppid(), counts)
            self._written = counts


def _to_restart_count(instance: ProcessInstance, last_exit: ExitRecord | None) -> RestartCount:
    """Convert a program's in-memory state to the `RestartCount` record that is saved."""
    if last_exit is None:
        return RestartCount(instance.pid, instance.restarts, instance.since_ms)
    return RestartCount(
        instance.pid,
        instance.restarts,
        instance.since_ms,
        last_exit.pid,
        last_exit.description,
        last_exit.at,
    )


def _to_exit_record(count: RestartCount) -> ExitRecord:
    """Extract the last process exit from a saved `RestartCount` record."""
    at = count.ended_at
    return ExitRecord(count.ended_pid, count.ended, None if at is None else UnixSeconds(at))
