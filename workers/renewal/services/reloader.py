"""Copy a service's files and reload it, and start again what a reload has made crash.

The root helper does the work if the service has one. This side remembers which units were running
before a reload, because only those may be started afterward.
"""

import contextlib
from pathlib import Path

from msgspec.structs import replace

from broker.common.clock import monotonic_ms
from broker.common.deploy import steps
from broker.common.deploy.files import KEYSTORE_PASSWORD
from broker.common.deploy.messages import (
    CRASH_WINDOW_MS,
    Activity,
    DeployRequest,
    DeployResult,
    Reload,
)
from broker.common.deploy.service import SOURCE_KEYS_DIR, ServiceDescription
from workers.renewal.hook import HookProcessWaiter
from workers.renewal.services import container_watch, helper_client
from workers.renewal.services.load_record import LoadRecord, LoadRecordFile

RECOVERY_DELAYS_MS = (CRASH_WINDOW_MS, CRASH_WINDOW_MS, 2 * CRASH_WINDOW_MS)
"""The wait before each start of a crashed unit. After the last, only a deployment starts it."""


class Reloader:
    """Acts on the directory, and the units or the container, of one service."""

    def __init__(
        self, config: ServiceDescription, directory: Path, waiter: HookProcessWaiter
    ) -> None:
        self._config = config
        self._waiter = waiter
        self._private = steps.PrivateFiles(
            directory / KEYSTORE_PASSWORD, directory / SOURCE_KEYS_DIR
        )
        self._loaded = LoadRecordFile(directory)
        self._next_look_ms = self._pid = 0
        self.container = container_watch.ContainerWatch(config, self._loaded, self._send)

    def copy(
        self, files: dict[str, bytes], *, keep_foreign_ca: bool = False, is_adding: bool = False
    ) -> DeployResult:
        label = self._config.label
        return self._send(
            DeployRequest(label, files, keep_foreign_ca=keep_foreign_ca, is_adding=is_adding)
        )

    def fetch_source(self, keep: tuple[str, ...]) -> DeployResult:
        return self._send(DeployRequest(self._config.label, {}, fetch=True, keep=keep))

    def has_copies_of(self, files: dict[str, bytes]) -> bool:
        return not self._send(DeployRequest(self._config.label, files, verify=True)).step

    def copy_and_reload(self, request: DeployRequest, *, is_deployment: bool) -> DeployResult:
        """Take both steps in one request, because a request may start the root helper."""
        record = self._loaded.read()
        if _has_given_up(record) and not is_deployment:
            return self._send(request)
        result = self._send(replace(request, broken=record.broken, watched=record.watched))
        if result.step == "copy":
            self._loaded.update(reloaded=())
            return result
        # After a failure, the deployment's own retries start the broken units.
        is_watched = bool(result.reloaded) and not result.step
        self._loaded.update(
            is_adding=record.is_adding and not request.is_adding,
            reloaded=result.reloaded,
            broken=result.broken,
            is_missing=result.is_missing,
            # The process outlives `docker rename`, and `cert add` may name another container.
            pid=0 if result.is_missing or request.is_adding else record.pid,
            successor=record.successor if result.is_missing and not request.is_adding else "",
            watched=Reload(result.reloaded, monotonic_ms()) if is_watched else None,
            crashes=record.crashes if is_watched and not is_deployment else 0,
        )
        return result

    def observe(self) -> Activity:
        if not (self._config.unit or self._config.container):
            return "unknown"
        result = self._send(replace(self._build_query(), observe=True))
        self._pid = result.pid
        return result.activity

    def is_process_alive(self) -> bool:
        return container_watch.is_process_alive(self._pid)

    def prepare_rollback(self) -> None:
        """Let the next reload start what has crashed since the last one, however much later."""
        reloaded = self._loaded.read().reloaded
        if reloaded and self.observe() != "stopped":
            with contextlib.suppress(OSError):
                self._loaded.update(broken=reloaded)

    def recover_crashed_units(self) -> str:
        """Start the units that did not survive their last reload, once it is time to look.

        Return an error if starting them has not helped, and otherwise "".
        """
        record = self._loaded.read() if self._config.unit else LoadRecord()
        if record.watched is None:
            return ""
        # The age is negative after a reboot.
        age_ms = monotonic_ms() - record.watched.at_ms
        if not _has_given_up(record):
            if not 0 <= age_ms < RECOVERY_DELAYS_MS[record.crashes]:
                self._start_crashed_units(record.crashes)
        elif not 0 <= age_ms < CRASH_WINDOW_MS:
            self._look_for_repair()
        return _describe_crashes(self._loaded.read())

    def _start_crashed_units(self, crashes: int) -> None:
        result = self._send(replace(self._build_query(), recover=True))
        if result.reloaded:
            watched = Reload(result.reloaded, monotonic_ms())
            self._loaded.update(watched=watched, broken=result.broken, crashes=crashes + 1)
        elif not result.step:
            self._stop_watching()

    def _look_for_repair(self) -> None:
        if monotonic_ms() >= self._next_look_ms:
            self._next_look_ms = monotonic_ms() + CRASH_WINDOW_MS
            if self.observe() in {"running", "stopped"}:
                self._stop_watching()

    def _stop_watching(self) -> None:
        self._loaded.update(watched=None, broken=(), crashes=0)

    def _build_query(self) -> DeployRequest:
        record = self._loaded.read()
        return DeployRequest(self._config.label, {}, watched=record.watched, broken=record.broken)

    def _send(self, request: DeployRequest) -> DeployResult:
        config = self._config
        if config.helper:
            return helper_client.send(config.helper, request, config.hook_timeout_ms, self._waiter)
        if request.fetch:
            self._waiter.extend_heartbeat_deadline(helper_client.START_MS + helper_client.FETCH_MS)
        if (request.reload or request.observe) and (config.container or config.root_command):
            self._waiter.extend_heartbeat_deadline(helper_client.START_MS + config.hook_timeout_ms)
        return steps.run(config.destination, request, self._private)


def _has_given_up(record: LoadRecord) -> bool:
    return record.crashes >= len(RECOVERY_DELAYS_MS)


def _describe_crashes(record: LoadRecord) -> str:
    has_start_failed = record.crashes > 1 or (record.crashes and record.broken)
    if record.watched is None or not has_start_failed:
        return ""
    unit = (record.broken or record.watched.units)[0]
    problem = f"{unit} keeps crashing since it was reloaded; see journalctl -u {unit}"
    if _has_given_up(record):
        return f"{problem}, fix the cause, and run sudo systemctl restart {unit}"
    return problem
