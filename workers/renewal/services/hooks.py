"""The deployment steps of a service certificate: copy its files, reload its unit, run its command.

The same steps deliver a changed CRL or CA certificate. Files next to the service's certificates
record which ones it has and has loaded, so a change while the node is down is not missed.
"""

import contextlib
import hashlib
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import override

from msgspec.structs import replace

from broker.common import path_checks
from broker.common.clock import wall_clock_s
from broker.common.deploy import commands
from broker.common.deploy.files import list_names
from broker.common.deploy.messages import Activity, DeployRequest, DeployResult
from broker.common.deploy.service import TRUST_RECORD_FILE, ServiceDescription
from broker.common.duration import Duration
from broker.common.host.service_files import CERTIFICATE_FILES, SERVICES_DIR, TRUST_FILES
from broker.common.runtime.files import replace_file_without_fsync
from broker.common.runtime.metrics import MetricsRecorder
from broker.common.runtime.paths import Paths
from broker.common.runtime.unsafe_dirs import UNTRUSTED_BYTES_MAX
from broker.common.settings.hooks import Stage
from broker.common.settings.sections import HookSettings, Settings
from broker.wire.console_api import HookRun
from workers.renewal.hook import HookCommand, HookProcessWaiter
from workers.renewal.hookset import DIRECTORY_EVENTS, HookSet, build_hook_command
from workers.renewal.outcomes import FailedStep
from workers.renewal.services import trust_changes
from workers.renewal.services.load_record import LoadRecordFile
from workers.renewal.services.reloader import Reloader
from workers.renewal.services.shared_reloads import SharedReloads

COMPARE_EVERY_S = 900
"""For files that only the root helper can see. Each comparison starts a process."""


class ServiceHooks(HookSet):
    """Copies a service's certificate, CA and CRL files into place, and makes it load them.

    Attributes:
        may_stage: The next deployment only copies the files, and reloads once it is resumed.
        is_staged: A deployment is waiting for that.
        owes_reload: See `LoadRecord`.
        is_reload_deferred: Returns whether a running command will reload the proxy.
        is_served: Probes the ports, and returns whether they have the live certificate.
    """

    def __init__(
        self,
        paths: Paths,
        settings: Settings,
        waiter: HookProcessWaiter,
        meter: MetricsRecorder,
        config: ServiceDescription,
        reloads: SharedReloads,
    ) -> None:
        super().__init__(paths, settings, waiter, meter)
        self._config = config
        self._reloads = reloads
        directory = paths.certificates / SERVICES_DIR / config.label
        self._delivered_file = directory / TRUST_RECORD_FILE
        self._loaded = LoadRecordFile(directory)
        self._reloader = Reloader(config, directory, waiter)
        self.container = self._reloader.container
        self.fetch_source = self._reloader.fetch_source
        self._edits_copies = self._loaded.read().edits_copies
        self._copied_ahead: list[str] = []
        self._staged_files: dict[str, bytes] = {}
        self.may_stage = self.is_staged = False
        self.owes_reload = self._loaded.read().owes_reload
        self.on_reload: Callable[[], None] = lambda: None
        self.is_reload_deferred: Callable[[], bool] = lambda: False
        self.is_served: Callable[[], bool] = lambda: False

    def begin_cert_add(self) -> None:
        """Let the next deployment do what only `cert add` may, even after a long approval."""
        self._loaded.update(is_adding=True)

    def has_had_trust_files(self) -> bool:
        return bool(self._read_delivered())

    def needs_only_copies(self) -> bool:
        """Return whether the service can get CRLs without a certificate, as after `join --again`.

        Its command could not run then, because that may read the certificate's missing files.
        """
        return bool(self._config.place) and not self._config.command and self.has_had_trust_files()

    def find_pending_ca_or_crl_change_event(self) -> str:
        """Return `ca_changed` or `crl_changed` if the service has an outdated file, else ""."""
        if not (self._config.place or trust_changes.may_reload(self._config)):
            return ""
        files = self._read_ca_and_crl_files()
        delivered = self._read_delivered()
        current = _digest(files)
        if delivered == current and not self._needs_reload(files, if_unknown=False):
            return ""
        return "ca_changed" if delivered and delivered[0] != current[0] else "crl_changed"

    def copy_trust_files_ahead(self) -> None:
        """Copy changed CA and CRL files now, so that one reload can serve several services.

        Files that need no reload wait for the service's turn. Each copy can start a process, and
        would hold up a command that waits for another service.
        """
        files = self._read_ca_and_crl_files()
        is_pending = self._read_delivered() and self.find_pending_ca_or_crl_change_event()
        if is_pending and self._needs_reload(files, if_unknown=True):
            self._reloads.note_copy(self._config)
            result = self._reloader.copy(files)
            self._copied_ahead = [] if result.step else _digest(files)

    def read_crl_versions(self) -> tuple[str, str]:
        """Return digests of the CRL that the service was last told to load, and of the node's."""
        return self._loaded.read().crl_digest, _digest_crl(self._read_ca_and_crl_files())

    def has_missed_revocations(self) -> bool:
        """Return whether the revoked certificates have changed since the last reload."""
        loaded = self._loaded.read().trust
        current = trust_changes.summarize(self._read_ca_and_crl_files())
        return loaded is not None and loaded.revocations != current.revocations

    def request_crl_reload(self) -> bool:
        """Make a reload due and return True, unless it would take a restart or is forbidden."""
        loaded = self._loaded.read().trust
        if loaded is None or self._config.restart or not trust_changes.may_reload(self._config):
            return False
        self._loaded.update(trust=replace(loaded, revocations=""))
        return True

    def _record_reload(self, trust_files: Mapping[str, bytes]) -> None:
        self.on_reload()
        self._loaded.update(
            trust=trust_changes.summarize(trust_files), crl_digest=_digest_crl(trust_files)
        )

    def recover_crashed_units(self) -> str:
        return self._reloader.recover_crashed_units()

    def stamp_copies(self) -> str:
        """Return a text that changes whenever the service's files should be compared again.

        The node often cannot enter their directory. Its change time then shows a replaced or
        deleted file, but not one that was overwritten in place.
        """
        place = self._config.place
        parts = []
        names = () if self._edits_copies else list_names(self._config.destination)
        try:
            for path in (place, *(f"{place}/{name}" for name in names)):
                with contextlib.suppress(FileNotFoundError):
                    status = os.stat(path)  # noqa: PTH116 (runs often)
                    parts.append(status.st_ino + status.st_ctime_ns)
        except OSError:
            parts.append(wall_clock_s() // COMPARE_EVERY_S if names else 0)
        return " ".join(map(str, parts))

    def are_copies_current(self, live: Path) -> bool:
        """Return whether the service's directory has the files of the version in `live`."""
        files = self._read_certificate_files(live)
        if not self.find_pending_ca_or_crl_change_event():
            files |= self._read_ca_and_crl_files()
        return self._reloader.has_copies_of(files)

    @override
    def run(
        self, stage: Stage, event: str, environment: Mapping[str, str], *, retry: bool = True
    ) -> list[HookRun]:
        if stage != "deploy":
            return []
        if event in DIRECTORY_EVENTS:
            return self._deploy_certificate(event, environment, retry=retry)
        return self._deliver_trust_files(event, environment, retry=retry)

    @override
    def stage(self, event: str, live: Path) -> bool:
        if not self.may_stage:
            return False
        files = self._read_certificate_files(live) | self._read_ca_and_crl_files()
        result = self._copy_certificate(files, event)
        # After a failure, the rest of the deployment copies again and reports the error.
        self._staged_files = {} if result.step or result.kept_foreign_ca else files
        self.is_staged = True
        return True

    @override
    def run_after_rollback(self, event: str, environment: Mapping[str, str]) -> list[HookRun]:
        self._reloader.prepare_rollback()
        return super().run_after_rollback(event, environment)

    @override
    def has_reload(self, event: str) -> bool:
        return self._config.has_reload

    @override
    def observe(self) -> Activity:
        return self._reloader.observe()

    @override
    def is_process_alive(self) -> bool:
        return self._reloader.is_process_alive()

    def _deploy_certificate(
        self, event: str, environment: Mapping[str, str], *, retry: bool
    ) -> list[HookRun]:
        live = Path(environment["CERTMESH_LIVE_DIR"])
        trust_files = self._read_ca_and_crl_files()
        self._copied_ahead = []
        is_deferred = self.is_reload_deferred()
        files = self._read_certificate_files(live) | trust_files
        result = self._load_certificate(files, event, is_deferred=is_deferred)
        self._loaded.update(owes_reload=is_deferred)
        self.owes_reload = is_deferred
        self.is_reload_skipped = result.is_skipped
        if result.step:
            return [self._describe_failure(event, result)]
        runs = self._run_command(event, environment, retry=retry)
        self._record_trust_edits(trust_files, runs, has_reloaded=True)
        # Even if the command has failed, because a deployment is retried as a whole.
        if trust_files and not result.kept_foreign_ca:
            self._record_delivery(trust_files, has_reloaded=not is_deferred)
        self._record_certificate_edits(live)
        return runs

    def _load_certificate(
        self, files: dict[str, bytes], event: str, *, is_deferred: bool
    ) -> DeployResult:
        """Copy the files unless they were staged, and reload unless something else loads them."""
        is_copied = self._staged_files == files
        self._staged_files = {}
        is_covered = is_copied and self._reloads.covers(self._config)
        if not (is_deferred or is_covered or self._has_command_reloaded(files)):
            return self._copy_and_reload(files, event)
        result = DeployResult() if is_copied else self._copy_certificate(files, event)
        if not result.step:
            self._loaded.update(is_adding=False)
        return result

    def _has_command_reloaded(self, files: Mapping[str, bytes]) -> bool:
        """Return whether the command that wrote a site has left the node nothing to load."""
        follows_command = self.owes_reload or self._loaded.read().is_adding
        if not (self._config.backend and follows_command):
            return False
        return not self._needs_reload(files, if_unknown=True) and self.is_served()

    def _copy_certificate(self, files: dict[str, bytes], event: str) -> DeployResult:
        self._reloads.note_copy(self._config)
        is_new = not self.has_had_trust_files()
        return self._reloader.copy(files, keep_foreign_ca=is_new, is_adding=self._is_adding(event))

    def _is_adding(self, event: str) -> bool:
        if event in DIRECTORY_EVENTS and self._loaded.read().is_adding:
            return True
        # An earlier release may have taken the `cert add`, and left no record.
        has_record = self.has_had_trust_files() or path_checks.exists(self._loaded.path)
        return event == "issued" and not has_record

    def _deliver_trust_files(
        self, event: str, environment: Mapping[str, str], *, retry: bool
    ) -> list[HookRun]:
        files = self._read_ca_and_crl_files()
        needs_root_command = bool(self._config.root_command) and self._has_undone_edits()
        reload = needs_root_command or self._needs_reload(files, if_unknown=True)
        result = self._finish_copy_and_reload(files, event, reload=reload)
        if result.step:
            return [self._describe_failure(event, result)]
        if not files or result.kept_foreign_ca:
            return []
        needs_command = reload or self._has_undone_edits()
        runs = self._run_command(event, environment, retry=retry) if needs_command else []
        self._record_trust_edits(files, runs, has_reloaded=reload)
        if not any(run.failed for run in runs):
            self._record_delivery(files, has_reloaded=reload)
        return runs

    def _finish_copy_and_reload(
        self, files: dict[str, bytes], event: str, *, reload: bool
    ) -> DeployResult:
        """Do what `copy_trust_files_ahead` and other services' reloads have left to do."""
        is_copied = self._copied_ahead == _digest(files)
        self._copied_ahead = []
        if is_copied and (not reload or self._reloads.covers(self._config)):
            return DeployResult()
        if reload:
            return self._copy_and_reload(files, event)
        return self._reloader.copy(files, keep_foreign_ca=not self.has_had_trust_files())

    def _copy_and_reload(self, files: dict[str, bytes], event: str) -> DeployResult:
        is_deployment = event in DIRECTORY_EVENTS
        is_new = not self.has_had_trust_files()
        is_adding = self._is_adding(event)
        request = DeployRequest(
            self._config.label, files, reload=True, keep_foreign_ca=is_new, is_adding=is_adding
        )
        result = self._reloader.copy_and_reload(request, is_deployment=is_deployment)
        if result.reloaded and not result.step:
            self._reloads.note_reload(self._config)
        return result

    def _run_command(
        self, event: str, environment: Mapping[str, str], *, retry: bool
    ) -> list[HookRun]:
        """Run the command that is not root's, with the limits and the log of any other hook."""
        if self._config.source:  # the node's own directory has no key
            environment = {**environment, **commands.name_copies(self._config.place)}
        return super().run("deploy", event, environment, retry=retry)

    def _describe_failure(self, event: str, result: DeployResult) -> FailedStep:
        at = wall_clock_s()
        label = self._config.label
        return FailedStep(at, label, event, 1, 0.0, output=result.detail, step=result.step)

    def _record_delivery(self, trust_files: Mapping[str, bytes], *, has_reloaded: bool) -> None:
        if has_reloaded:
            self._record_reload(trust_files)
        replace_file_without_fsync(self._delivered_file, " ".join(_digest(trust_files)).encode())

    def _record_trust_edits(
        self, trust_files: dict[str, bytes], runs: list[HookRun], *, has_reloaded: bool
    ) -> None:
        has_command_run = runs or (has_reloaded and self._config.root_command)
        if has_command_run and self._config.place:
            is_kept = not any(run.failed for run in runs) and self._are_unedited(trust_files)
            self._loaded.update(keeps_trust_files=is_kept)

    def _record_certificate_edits(self, live: Path) -> None:
        if self._config.place:
            may_edit = bool(self._config.root_command or self._config.command)
            self._edits_copies = may_edit and not self.are_copies_current(live)
            self._loaded.update(edits_copies=self._edits_copies)

    def _has_undone_edits(self) -> bool:
        """Return whether a copy may have undone the command's work, such as adding another CA."""
        may_run = bool(self._config.place) and trust_changes.may_reload(self._config)
        return may_run and not self._loaded.read().keeps_trust_files

    def _are_unedited(self, files: dict[str, bytes]) -> bool:
        if "crl.pem" not in files or len(files["crl.pem"]) >= UNTRUSTED_BYTES_MAX:
            return False  # a comparison would not show what the command appends
        return self._reloader.has_copies_of(files)

    @override
    def _list_hook_commands(self, stage: Stage, event: str | None) -> list[HookCommand]:
        config = self._config
        if stage != "deploy" or not config.command:
            return []
        timeout = Duration.parse(f"{config.hook_timeout_ms}ms")
        hook = HookSettings(config.label, config.command, timeout=timeout, user=config.run_as)
        return [build_hook_command(hook, self._reload_settings().node)]

    @override
    def _build_event_occurrence_key(self, event: str, environment: Mapping[str, str]) -> str:
        """Return the key under which this service's hook attempts are counted for an event.

        It keeps them apart from those of a `[[hook]]` that has the service's name.
        """
        if event in DIRECTORY_EVENTS:
            return super()._build_event_occurrence_key(event, environment)
        return " ".join((event, self._config.label, *_digest(self._read_ca_and_crl_files())))

    def _needs_reload(self, trust_files: Mapping[str, bytes], *, if_unknown: bool) -> bool:
        if (loaded := self._loaded.read().trust) is None:
            return if_unknown and trust_changes.may_reload(self._config)
        current = trust_changes.summarize(trust_files)
        return trust_changes.needs_reload(self._config, loaded, current, wall_clock_s())

    def _read_delivered(self) -> list[str]:
        try:
            return self._delivered_file.read_text(encoding="ascii", errors="replace").split()
        except OSError:
            return []

    def _read_ca_and_crl_files(self) -> dict[str, bytes]:
        """Return the node's CA and CRL files by name, omitting any that do not exist.

        A node that has just joined has no CRL yet.
        """
        files = {}
        for name in TRUST_FILES:
            with contextlib.suppress(FileNotFoundError):
                files[name] = (self._paths.trust / name).read_bytes()
        return files

    def _read_certificate_files(self, live: Path) -> dict[str, bytes]:
        """Whoever keeps the key of a source adds the other files."""
        names = ("fullchain.pem",) if self._config.source else CERTIFICATE_FILES
        return {name: (live / name).read_bytes() for name in names}


def _digest(trust_files: Mapping[str, bytes]) -> list[str]:
    return [hashlib.sha256(trust_files.get(name, b"")).hexdigest() for name in TRUST_FILES]


def _digest_crl(trust_files: Mapping[str, bytes]) -> str:
    return hashlib.sha256(trust_files.get("crl.pem", b"")).hexdigest()
