"""Notice that a service's container has been replaced by one with another name.

The new container loads the current files when it starts, so the probes pass until the next renewal.
Asking the engine starts the root helper and transient units. It is therefore not asked while the
container's process exists, and less and less often while the container is merely stopped.
"""

import math
import os
from collections.abc import Callable

from broker.common.clock import boottime_ms
from broker.common.deploy.messages import DeployRequest, DeployResult
from broker.common.deploy.service import ServiceDescription
from broker.common.runtime.boot_id import boot_id
from broker.common.units import compute_backoff_ms
from workers.renewal.services.load_record import LoadRecord, LoadRecordFile

PAUSE_MS_MIN = 30_000
PAUSE_MS_MAX = 900_000


class ContainerWatch:
    """Keeps what the engine last said in the load record, so that a restart need not ask again."""

    def __init__(
        self,
        config: ServiceDescription,
        loaded: LoadRecordFile,
        send: Callable[[DeployRequest], DeployResult],
    ) -> None:
        self._config = config
        self._loaded = loaded
        self._send = send
        self._record = LoadRecord()
        self._circumstances: tuple[bool, bool] | None = None
        self._next_look_ms: float = 0
        self._looks = 0

    @property
    def successor(self) -> str:
        """The container that runs in place of the recorded one, or ""."""
        return self._record.successor

    @property
    def problem(self) -> str:
        """What needs attention. If there are probes, they show whether a reload was missed."""
        name = self._config.container
        edit = f"sudo certmesh cert edit {self._config.label} --container"
        if successor := self.successor:
            return f"{name} is gone, and nothing reloads {successor}; run: {edit} {successor}"
        if self._record.is_missing and not self._config.probes:
            return f"found no container {name} to reload; if it was renamed, run: {edit} NAME"
        return ""

    def advance(self, *, is_served: bool) -> None:
        """Ask the engine if that is due. A port that answers again makes it due."""
        if not self._config.container:
            return
        self._record = record = self._loaded.read()
        is_alive = record.boot_id == boot_id() and is_process_alive(record.pid)
        if is_alive or self._circumstances != (is_served, record.is_missing):
            self._next_look_ms = self._looks = 0
        self._circumstances = is_served, record.is_missing
        if is_alive or boottime_ms() < self._next_look_ms:
            return
        result = self._look()
        if result.activity == "running" and not result.pid:  # there is no process to watch
            self._next_look_ms = math.inf
            return
        self._looks = 0 if self.problem else self._looks
        pause_ms = compute_backoff_ms(self._looks, PAUSE_MS_MIN, PAUSE_MS_MAX)
        self._next_look_ms = boottime_ms() + pause_ms
        self._looks += 1

    def _look(self) -> DeployResult:
        result = self._send(
            DeployRequest(self._config.label, {}, observe=True, seek_successor=True)
        )
        if result.activity == "unknown":
            return result
        self._loaded.update(
            pid=result.pid,
            boot_id=boot_id(),
            successor=result.successor,
            is_missing=self._record.is_missing and result.activity != "running",
        )
        self._record = self._loaded.read()
        return result


def is_process_alive(pid: int) -> bool:
    """Ask the kernel directly, because the node's sandbox hides other processes in /proc."""
    try:
        os.getpgid(pid)
    except OSError:
        return False
    return bool(pid)
