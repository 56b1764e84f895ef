"""Finds this node's hooks, runs them by stage and records each run.

`[[hook]]` entries and executables in `hooks.d/deploy` run after a certificate goes live.
Executables in `hooks.d/pre` run before that, and those in `hooks.d/post` run last. Other events
trigger only the `[[hook]]` entries that list them, because certbot scripts expect only renewals and
would restart services needlessly. The settings are reloaded on every use, so a newly added hook
takes effect at the next renewal.

If the node runs as root, a `[[hook]]` runs as its `user`, or by default as `[node] hook_user` with
no way to gain privileges. Running as root requires an explicit `user = "root"`. Files in `hooks.d`
run as root, as they do under certbot, because only root can have put them there.
"""

import contextlib
import hashlib
import os
import stat
from collections.abc import Mapping
from pathlib import Path

from broker.common.clock import wall_clock_s
from broker.common.deploy.messages import Activity
from broker.common.display.formatting import format_rfc3339
from broker.common.errors import SettingsError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.metrics import MetricsRecorder
from broker.common.runtime.paths import Paths
from broker.common.settings.hooks import HOOK_FILE_TIMEOUT_MS, STAGES, Stage, list_hook_executables
from broker.common.settings.loading import load_settings
from broker.common.settings.sections import HookSettings, NodeSettings, Settings
from broker.wire.console_api import HookRun
from broker.wire.monitoring.metrics import Metric
from workers.renewal.hook import (
    EXIT_NOT_STARTED,
    HookCommand,
    HookProcessResult,
    HookProcessWaiter,
    run_hook_process,
)
from workers.renewal.hook_attempts import TRIES_MAX, HookAttemptStore
from workers.renewal.hook_log import HookRunLog
from workers.renewal.subreaper import Subreaper
from workers.shared.certificates.store import CertificateStore
from workers.shared.certificates.versions import LiveCertificate
from workers.shared.peers.threaded_calls import WorkerShuttingDownError

DIRECTORY_EVENTS = ("issued", "renewed")
CRL_FILE = "crl.pem"
DEFAULT_USER = "nobody"
RETRY_DELAY_MS = 1000
"""Delay before a failed hook is retried."""


class HookSet:
    """Finds and runs the hooks of one node.

    Args:
        settings: Fallback for when the settings file can no longer be loaded.
    """

    is_reload_skipped = False
    """The last deployment left the service alone, so it cannot have changed what a port serves."""

    def __init__(
        self,
        paths: Paths,
        settings: Settings,
        waiter: HookProcessWaiter,
        meter: MetricsRecorder | None = None,
    ) -> None:
        self._paths = paths
        self._settings = settings
        self._waiter = waiter
        self._log = HookRunLog(paths)
        self._attempts = HookAttemptStore(paths)
        self._subreaper = Subreaper()
        self._meter = meter or MetricsRecorder()

    def run(
        self,
        stage: Stage,
        event: str,
        environment: Mapping[str, str],
        *,
        retry: bool = True,
    ) -> list[HookRun]:
        """Run all hooks of a stage in order and return the last run of each.

        Hooks that already succeeded for this trigger, or were interrupted too often, are skipped
        (see `hook_attempts`).

        Raises:
            WorkerShuttingDownError: A shutdown interrupted a hook or prevented it from starting.
        """
        trigger = self._build_event_occurrence_key(event, environment)
        runs = []
        for command in self._list_hook_commands(stage, event):
            if self._record_start_if_hook_should_run(command, trigger):
                run = self._run_hook_with_retries(command, event, environment, retry=retry)
                with contextlib.suppress(OSError):
                    self._attempts.record_finish(trigger, command.name, succeeded=not run.failed)
                runs.append(run)
        return runs

    def run_after_rollback(self, event: str, environment: Mapping[str, str]) -> list[HookRun]:
        """Run the deploy hooks for the restored certificate."""
        return self.run("deploy", event, environment, retry=False)

    def stage(self, event: str, live: Path) -> bool:  # noqa: ARG002 (for subclasses)
        """Return whether the deploy hooks are to run later, after doing what needs no reload."""
        return False

    def has_reload(self, event: str) -> bool:
        """Return whether a deployment asks a command, unit or container to load the files."""
        return bool(self._list_hook_commands("deploy", event))

    def observe(self) -> Activity:
        """Return what the service's units or container do now. This may start a process."""
        return "unknown"

    def is_process_alive(self) -> bool:
        """Return whether `observe` has found a process that still exists. This is cheap."""
        return False

    def clear_finished_hook_attempts(self) -> None:
        """Clear the records of finished certificate hooks, at the start or end of a deployment."""
        with contextlib.suppress(OSError):
            self._attempts.clear_finished_attempts(DIRECTORY_EVENTS)

    def find_hook(self, name: str) -> HookCommand | None:
        commands = (
            command for stage in STAGES for command in self._list_hook_commands(stage, None)
        )
        return next((command for command in commands if command.name == name), None)

    def run_single_hook(self, command: HookCommand, environment: Mapping[str, str]) -> HookRun:
        """Run one hook once, for a dry run."""
        return self._run_hook(command, command.event, environment)

    def get_max_total_run_time_ms(self) -> int:
        """Return the maximum total run time of all hooks, allowing for a rollback."""
        commands = [
            command for stage in STAGES for command in self._list_hook_commands(stage, None)
        ]
        return sum(
            (command.retries + 1) * (command.timeout_ms + RETRY_DELAY_MS) + command.timeout_ms
            for command in commands
        )

    def _list_hook_commands(self, stage: Stage, event: str | None) -> list[HookCommand]:
        from_files = (
            self._list_hooks_from_directory(stage)
            if event is None or event in DIRECTORY_EVENTS
            else []
        )
        if stage != "deploy":
            return from_files
        settings = self._reload_settings()
        matching = [hook for hook in settings.hook if event is None or event in hook.event]
        return [*(build_hook_command(hook, settings.node) for hook in matching), *from_files]

    def _build_event_occurrence_key(self, event: str, environment: Mapping[str, str]) -> str:
        """Return the key under which hook attempts are counted for one occurrence of an event.

        It is the event name plus the CRL hash or the certificate serial.
        """
        subject = environment["CERTMESH_SERIAL"]
        if event == "crl_changed":
            with contextlib.suppress(OSError):
                subject = hashlib.sha256((self._paths.trust / CRL_FILE).read_bytes()).hexdigest()
        return f"{event} {subject}"

    def _record_start_if_hook_should_run(self, command: HookCommand, trigger: str) -> bool:
        """Return whether the hook should run, and record its start if so."""
        if self._waiter.stopping():
            raise WorkerShuttingDownError
        attempt = self._attempts.get(trigger, command.name)
        if attempt.tries >= TRIES_MAX:
            log(EventName.HOOK_GIVEN_UP, hook=command.name, tries=attempt.tries, occasion=trigger)
        if attempt.tries >= TRIES_MAX or attempt.ended:
            return False
        with contextlib.suppress(OSError):
            self._attempts.record_start(attempt)
        return True

    def _reload_settings(self) -> Settings:
        try:
            return load_settings(self._paths.settings)
        except SettingsError as error:
            log(EventName.CONFIG_REJECTED, detail=error.detail)
            return self._settings

    def _list_hooks_from_directory(self, stage: Stage) -> list[HookCommand]:
        files = list_hook_executables(self._paths.home, stage)
        return [HookCommand(name, (str(file),), HOOK_FILE_TIMEOUT_MS) for name, file in files]

    def _run_hook_with_retries(
        self, command: HookCommand, event: str, environment: Mapping[str, str], *, retry: bool
    ) -> HookRun:
        run = self._run_hook(command, event, environment)
        for _ in range(command.retries if retry else 0):
            if not run.failed:
                break
            self._waiter.wait(RETRY_DELAY_MS)
            run = self._run_hook(command, event, environment)
        return run

    def _run_hook(
        self, command: HookCommand, event: str, environment: Mapping[str, str]
    ) -> HookRun:
        if self._waiter.stopping():
            raise WorkerShuttingDownError
        started_at = wall_clock_s()
        log(EventName.HOOK_STARTED, hook=command.name, hook_event=event)
        unsafe_reason = _explain_unsafe_hook_file(command)
        if unsafe_reason:
            result = HookProcessResult(EXIT_NOT_STARTED, 0, timed_out=False, output=unsafe_reason)
        else:
            variables = {**environment, "CERTMESH_EVENT": event}
            result = run_hook_process(command, variables, self._waiter, self._subreaper)
        run = HookRun(
            at=started_at,
            hook=command.name,
            event=event,
            exit=result.exit,
            took_s=round(result.took_ms / 1000, 3),
            timed_out=result.timed_out,
            output=result.output,
            serial=environment["CERTMESH_SERIAL"],
            cut_short=result.cut_short,
            dry_run=bool(environment.get("CERTMESH_DRY_RUN")),
        )
        with contextlib.suppress(OSError):
            # A full disk must not block the other hooks. The run is also in the process log.
            self._log.append_run(run)
        self._meter.count(Metric.HOOK_RUNS_TOTAL, run.hook, _get_hook_result_label(run))
        self._meter.observe_duration_ms(Metric.HOOK_DURATION_SECONDS, result.took_ms, run.hook)
        _log_hook_run(run)
        if run.cut_short:
            # The deployment has no result yet. The hooks run again at the next start.
            raise WorkerShuttingDownError
        return run


def build_hook_environment(
    store: CertificateStore, live: LiveCertificate | None, *, dry_run: bool = False
) -> dict[str, str]:
    """Return the variables passed to hooks. Paths use the `live` symlink, so they stay valid."""
    link = store.live_symlink_path
    names = [
        san for san in (live.sans if live else ()) if not san[-1:].isdigit() and ":" not in san
    ]
    return {
        "CERTMESH_HOST": store.host,
        "CERTMESH_LIVE_DIR": str(link),
        "CERTMESH_CERT": str(link / "cert.pem"),
        "CERTMESH_KEY": str(link / "key.pem"),
        "CERTMESH_CHAIN": str(link / "chain.pem"),
        "CERTMESH_FULLCHAIN": str(link / "fullchain.pem"),
        "CERTMESH_SERIAL": live.serial if live else "",
        "CERTMESH_NOT_AFTER": format_rfc3339(live.not_after) if live else "",
        "CERTMESH_DRY_RUN": "1" if dry_run else "",
        "RENEWED_LINEAGE": str(link),
        "RENEWED_DOMAINS": " ".join(names),
    }


def build_hook_command(hook: HookSettings, node: NodeSettings) -> HookCommand:
    """Convert a `[[hook]]` entry to a `HookCommand`, choosing the user that it runs as."""
    use_default_user = not hook.user and os.geteuid() == 0
    user = (node.hook_user or DEFAULT_USER) if use_default_user else hook.user
    return HookCommand(
        name=hook.name,
        argv=hook.command,
        timeout_ms=hook.timeout.ms,
        user=user,
        retries=hook.retries,
        # An explicitly configured user may have sudo rights on purpose. The default user must not
        # use any.
        confined=use_default_user and user != "root",
        event=hook.event[0] if hook.event else DIRECTORY_EVENTS[0],
    )


def _explain_unsafe_hook_file(command: HookCommand) -> str:
    """Return the reason to skip a `hooks.d` file that other users could have modified, else ""."""
    file = Path(command.argv[0]) if command.argv else Path()
    if "/" not in command.name or file.parent.parent.name != "hooks.d":
        return ""
    for path in (file, file.parent):
        try:
            info = path.stat()
        except OSError as error:
            return f"not run: cannot stat {path}: {error.strerror}"
        if info.st_mode & (stat.S_IWGRP | stat.S_IWOTH) or info.st_uid not in {0, os.geteuid()}:
            return (
                f"not run: {path} is writable by other users (run chmod go-w and check its owner)"
            )
    return ""


def _get_hook_result_label(run: HookRun) -> str:
    if run.cut_short:
        return "cut_short"
    if run.timed_out:
        return "timed_out"
    return "failed" if run.failed else "ok"


def _log_hook_run(run: HookRun) -> None:
    if run.cut_short:
        log(EventName.HOOK_CUT_SHORT, hook=run.hook, took_s=run.took_s, serial=run.serial)
    elif run.timed_out:
        log(EventName.HOOK_TIMED_OUT, hook=run.hook, took_s=run.took_s, serial=run.serial)
    elif run.failed:
        log(EventName.HOOK_FAILED, hook=run.hook, exit=run.exit, took_s=run.took_s)
    else:
        log(EventName.HOOK_SUCCEEDED, hook=run.hook, took_s=run.took_s, serial=run.serial)
