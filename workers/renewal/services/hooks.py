"""The deployment steps of a service certificate: copy its files, reload its unit, run its command.

The same steps deliver a changed CRL or CA certificate. Files next to the service's certificates
record which ones it has and has loaded, so a change while the node is down is not missed.
"""

import contextlib
import hashlib
import os
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec
from msgspec.structs import replace
from typing_extensions import override

from broker.clock import monotonic_ms, wall_clock_s
from broker.deploy import steps
from broker.deploy.files import KEYSTORE_PASSWORD, list_names
from broker.deploy.messages import CRASH_WINDOW_MS, DeployRequest, DeployResult, Reload
from broker.deploy.service import LOAD_RECORD_FILE, TRUST_RECORD_FILE, ServiceCertificateConfig
from broker.display.duration import Duration
from broker.errors import MalformedMessageError
from broker.host.service_files import CERTIFICATE_FILES, SERVICES_DIR, TRUST_FILES
from broker.runtime.files import ensure_private_directory, replace_file_without_fsync
from broker.runtime.metrics import MetricsRecorder
from broker.runtime.paths import Paths
from broker.runtime.unsafe_dirs import UNTRUSTED_BYTES_MAX
from broker.settings.hooks import Stage
from broker.settings.sections import HookSettings, Settings
from broker.units import compute_backoff_ms
from broker.wire.console_api import HookRun
from broker.wire.json_files import decode_json
from workers.renewal.hook import HookCommand, HookProcessWaiter
from workers.renewal.hookset import DIRECTORY_EVENTS, HookSet, build_hook_command
from workers.renewal.logic import FailedStep
from workers.renewal.services import helper_client, trust_changes

COMPARE_EVERY_S = 900
"""For files that only the root helper can see. Each comparison starts a process."""
RECOVERY_MS_MAX = 600_000


class LoadRecord(msgspec.Struct, frozen=True):
    """What a service has loaded, and which of its units the next deployment may start.

    `DeployRequest` and `DeployResult` describe the fields. `trust` is None if it is not known.
    `edits_copies` means that the service's command changes or moves the files.
    `keeps_trust_files` means that its last run left the CA and CRL files as they were.
    `crashes` counts the consecutive reloads and starts that a unit has not survived.
    `crl_digest` identifies the CRL of the last reload.
    """

    trust: trust_changes.TrustSummary | None = None
    is_adding: bool = False
    reloaded: tuple[str, ...] = ()
    broken: tuple[str, ...] = ()
    edits_copies: bool = False
    watched: Reload | None = None
    crashes: int = 0
    keeps_trust_files: bool = False
    crl_digest: str = ""


class SharedReloads:
    """Tracks the units that have reloaded since any service last copied files for them."""

    def __init__(self) -> None:
        self._was_restarted: dict[str, bool] = {}

    def note_copy(self, config: ServiceCertificateConfig) -> None:
        for unit in list_units(config):
            self._was_restarted.pop(unit, None)

    def note_reload(self, config: ServiceCertificateConfig) -> None:
        self._was_restarted |= dict.fromkeys(list_units(config), config.restart)

    def covers(self, config: ServiceCertificateConfig) -> bool:
        """Return whether a service's units have loaded all that was copied for them."""
        if config.root_command:
            return False
        enough = {True} if config.restart else {True, False}
        return all(self._was_restarted.get(unit) in enough for unit in list_units(config))


def list_units(config: ServiceCertificateConfig) -> set[str]:
    """Return a service's units in one spelling. A container that is restarted counts as one."""
    if config.container and config.restart:
        return {f"{config.engine} {config.container}"}
    return {unit.removesuffix(".service") for unit in config.destination.units}


class ServiceHooks(HookSet):
    """Copies a service's certificate, CA and CRL files into place, and makes it load them."""

    def __init__(
        self,
        paths: Paths,
        settings: Settings,
        waiter: HookProcessWaiter,
        meter: MetricsRecorder,
        config: ServiceCertificateConfig,
        reloads: SharedReloads,
    ) -> None:
        super().__init__(paths, settings, waiter, meter)
        self._config = config
        self._reloads = reloads
        self._directory = paths.certificates / SERVICES_DIR / config.label
        self._record = self._directory / TRUST_RECORD_FILE
        self._load_file = self._directory / LOAD_RECORD_FILE
        record = self._read_load_record()
        self._edits_copies = record.edits_copies
        self._copied_ahead: list[str] = []
        self.reload_count = 0
        self.on_reload: Callable[[], None] = lambda: None

    def begin_cert_add(self) -> None:
        """Let the next deployment do what only `cert add` may, even after a long approval."""
        self._update_load_record(is_adding=True)

    def has_had_trust_files(self) -> bool:
        return bool(self._read_record())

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
        delivered, current = self._read_record(), _digest(files)
        if delivered == current and not self._needs_reload(files, if_unknown=False):
            return ""
        return "ca_changed" if delivered and delivered[0] != current[0] else "crl_changed"

    def copy_trust_files_ahead(self) -> None:
        """Copy changed CA and CRL files now, so that one reload can serve several services."""
        files = self._read_ca_and_crl_files()
        if self._read_record() and self.find_pending_ca_or_crl_change_event():
            self._reloads.note_copy(self._config)
            result = self._send(DeployRequest(self._config.label, files))
            self._copied_ahead = [] if result.step else _digest(files)

    def read_crl_versions(self) -> tuple[str, str]:
        """Return digests of the CRL that the service was last told to load, and of the node's."""
        return self._read_load_record().crl_digest, _digest_crl(self._read_ca_and_crl_files())

    def has_missed_revocations(self) -> bool:
        """Return whether the revoked certificates have changed since the last reload."""
        loaded = self._read_load_record().trust
        current = trust_changes.summarize(self._read_ca_and_crl_files())
        return loaded is not None and loaded.revocations != current.revocations

    def request_crl_reload(self) -> bool:
        """Make a reload due and return True, unless it would take a restart or is forbidden."""
        loaded = self._read_load_record().trust
        if loaded is None or self._config.restart or not trust_changes.may_reload(self._config):
            return False
        self._update_load_record(trust=replace(loaded, revocations=""))
        return True

    def _record_reload(self, trust_files: Mapping[str, bytes]) -> None:
        self.reload_count += 1
        self.on_reload()
        self._update_load_record(
            trust=trust_changes.summarize(trust_files), crl_digest=_digest_crl(trust_files)
        )

    def recover_crashed_units(self) -> str:
        """Start the units that did not survive their last reload, once it is time to look.

        Return an error if starting them has not helped, and otherwise "".
        """
        record = self._read_load_record() if self._config.unit else LoadRecord()
        if (watched := record.watched) is None:
            return ""
        delay_ms = compute_backoff_ms(max(0, record.crashes - 1), CRASH_WINDOW_MS, RECOVERY_MS_MAX)
        if not 0 <= monotonic_ms() - watched.at_ms < delay_ms:
            request = DeployRequest(self._config.label, {}, watched=watched, broken=record.broken)
            result = self._send(replace(request, recover=True))
            if result.reloaded:
                watched = Reload(result.reloaded, monotonic_ms())
                self._update_load_record(
                    watched=watched, broken=result.broken, crashes=record.crashes + 1
                )
            elif not result.step:
                self._update_load_record(watched=None, broken=(), crashes=0)
            record = self._read_load_record()
        if record.crashes > 1 or (record.crashes and record.broken):
            unit = (record.broken or watched.units)[0]
            return f"{unit} keeps crashing since it was reloaded; see journalctl -u {unit}"
        return ""

    def stamp_copies(self) -> str:
        """Return a text that changes whenever the service's files should be compared again.

        The node often cannot enter their directory. Its change time then shows a replaced or
        deleted file, but not one that was overwritten in place.
        """
        place, parts = self._config.place, []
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
        files = _read_certificate_files(live)
        if not self.find_pending_ca_or_crl_change_event():
            files |= self._read_ca_and_crl_files()
        return not self._send(DeployRequest(self._config.label, files, verify=True)).step

    @override
    def run(
        self, stage: Stage, event: str, environment: Mapping[str, str], *, retry: bool = True
    ) -> list[HookRun]:
        if stage != "deploy":
            return []
        label, trust_files = self._config.label, self._read_ca_and_crl_files()
        is_deployment = event in DIRECTORY_EVENTS
        live = Path(environment["CERTMESH_LIVE_DIR"])
        files = (_read_certificate_files(live) if is_deployment else {}) | trust_files
        reload = is_deployment or self._needs_reload(trust_files, if_unknown=True)
        root_may_edit = bool(self._config.root_command)
        reload = reload or (root_may_edit and self._has_undone_edits())
        is_copied = not is_deployment and self._copied_ahead == _digest(trust_files)
        result, self._copied_ahead = DeployResult(), []
        if not is_copied or (reload and not self._reloads.covers(self._config)):
            result = self._copy_and_reload(files, event, reload=reload)
        self.is_reload_skipped = result.is_skipped
        if result.step:
            at, detail = wall_clock_s(), result.detail
            return [FailedStep(at, label, event, 1, 0.0, output=detail, step=result.step)]
        has_trust_files = bool(trust_files) and not result.kept_foreign_ca
        runs = []
        if is_deployment or (has_trust_files and (reload or self._has_undone_edits())):
            runs = super().run(stage, event, environment, retry=retry)
        if (runs or (root_may_edit and reload)) and self._config.place:
            is_kept = not any(run.failed for run in runs) and self._are_unedited(trust_files)
            self._update_load_record(keeps_trust_files=is_kept)
        # A failed deployment is retried as a whole.
        if has_trust_files and (is_deployment or not any(run.failed for run in runs)):
            if reload:
                self._record_reload(trust_files)
            replace_file_without_fsync(self._record, " ".join(_digest(trust_files)).encode())
        if is_deployment and self._config.place:
            may_edit = root_may_edit or bool(self._config.command)
            self._edits_copies = may_edit and not self.are_copies_current(live)
            self._update_load_record(edits_copies=self._edits_copies)
        return runs

    @override
    def run_after_rollback(self, event: str, environment: Mapping[str, str]) -> list[HookRun]:
        # A unit may have crashed long after its reload, so that only the probe noticed.
        record = self._read_load_record()
        with contextlib.suppress(OSError):
            self._update_load_record(broken=record.reloaded or record.broken)
        return super().run_after_rollback(event, environment)

    def _has_undone_edits(self) -> bool:
        """Return whether a copy may have undone the command's work, such as adding another CA."""
        may_run = bool(self._config.place) and trust_changes.may_reload(self._config)
        return may_run and not self._read_load_record().keeps_trust_files

    def _are_unedited(self, files: dict[str, bytes]) -> bool:
        if "crl.pem" not in files or len(files["crl.pem"]) >= UNTRUSTED_BYTES_MAX:
            return False  # a comparison would not show what the command appends
        return not self._send(DeployRequest(self._config.label, files, verify=True)).step

    def _copy_and_reload(
        self, files: dict[str, bytes], event: str, *, reload: bool
    ) -> DeployResult:
        record, has_trust_files = self._read_load_record(), bool(self._read_record())
        # An earlier release may have taken the `cert add`, and left no record.
        is_first = event == "issued" and not has_trust_files and not self._load_file.exists()
        request = DeployRequest(
            self._config.label,
            files,
            reload,
            keep_foreign_ca=not has_trust_files,
            is_adding=is_first or (record.is_adding and event in DIRECTORY_EVENTS),
            broken=record.broken,
            watched=record.watched,
        )
        result = self._send(request)
        if result.reloaded and not result.step:
            self._reloads.note_reload(self._config)
        if result.step == "copy":
            self._update_load_record(reloaded=())
        elif reload:
            is_adding = record.is_adding and not request.is_adding
            # After a failure, the deployment's own retries start the broken units.
            is_watched = bool(result.reloaded) and not result.step
            self._update_load_record(
                is_adding=is_adding,
                reloaded=result.reloaded,
                broken=result.broken,
                watched=Reload(result.reloaded, monotonic_ms()) if is_watched else None,
                crashes=record.crashes if is_watched and event not in DIRECTORY_EVENTS else 0,
            )
        return result

    def _send(self, request: DeployRequest) -> DeployResult:
        config = self._config
        if config.helper:
            return helper_client.send(config.helper, request, config.hook_timeout_ms, self._waiter)
        if request.reload and (config.container or config.root_command):
            self._waiter.extend_heartbeat_deadline(helper_client.START_MS + config.hook_timeout_ms)
        return steps.run(config.destination, request, self._directory / KEYSTORE_PASSWORD)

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
        if (loaded := self._read_load_record().trust) is None:
            return if_unknown and trust_changes.may_reload(self._config)
        current = trust_changes.summarize(trust_files)
        return trust_changes.needs_reload(self._config, loaded, current, wall_clock_s())

    def _read_load_record(self) -> LoadRecord:
        try:
            return decode_json(self._load_file.read_bytes(), LoadRecord)
        except (OSError, MalformedMessageError):
            return LoadRecord()

    def _update_load_record(self, **changes: object) -> None:
        before = self._read_load_record()
        if (record := replace(before, **changes)) != before:
            ensure_private_directory(self._directory)
            replace_file_without_fsync(self._load_file, msgspec.json.encode(record))

    def _read_record(self) -> list[str]:
        try:
            return self._record.read_text(encoding="ascii", errors="replace").split()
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


def _read_certificate_files(live: Path) -> dict[str, bytes]:
    return {name: (live / name).read_bytes() for name in CERTIFICATE_FILES}


def _digest(trust_files: Mapping[str, bytes]) -> list[str]:
    return [hashlib.sha256(trust_files.get(name, b"")).hexdigest() for name in TRUST_FILES]


def _digest_crl(trust_files: Mapping[str, bytes]) -> str:
    return hashlib.sha256(trust_files.get("crl.pem", b"")).hexdigest()
