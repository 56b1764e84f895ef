"""The deployment steps of a service certificate: copy its files, reload its unit, run its command.

The same steps deliver a changed CRL or CA certificate. A file next to the service's certificates
records which ones it has, so a change that happens while the node is down is not missed.
"""

import contextlib
import hashlib
import os
from collections.abc import Mapping
from pathlib import Path

from typing_extensions import override

from broker.clock import wall_clock_s
from broker.deploy import steps
from broker.deploy.messages import DeployRequest, DeployResult
from broker.deploy.service import ServiceCertificateConfig
from broker.display.duration import Duration
from broker.host.service_files import CERTIFICATE_FILES, SERVICES_DIR, TRUST_FILES
from broker.runtime.files import replace_file_without_fsync
from broker.runtime.metrics import MetricsRecorder
from broker.runtime.paths import Paths
from broker.settings.hooks import Stage, get_default_hook_events
from broker.settings.sections import HookSettings, Settings
from broker.wire.console_api import HookRun
from workers.renewal import helper_client
from workers.renewal.hook import HookCommand, HookProcessWaiter
from workers.renewal.hookset import DIRECTORY_EVENTS, HookSet, build_hook_command
from workers.renewal.logic import FailedStep


class ServiceHooks(HookSet):
    """Copies a service's certificate, CA and CRL files into place, and makes it load them."""

    def __init__(
        self,
        paths: Paths,
        settings: Settings,
        waiter: HookProcessWaiter,
        meter: MetricsRecorder,
        config: ServiceCertificateConfig,
    ) -> None:
        super().__init__(paths, settings, waiter, meter)
        self._config = config
        self._record = paths.certificates / SERVICES_DIR / config.label / "trust-delivered"

    def find_pending_ca_or_crl_change_event(self) -> str:
        """Return `ca_changed` or `crl_changed` if the service has an outdated file, else ""."""
        if not (self._config.place or self._should_reload_on_crl_change()):
            return ""
        delivered, current = self._read_record(), _digest(self._read_ca_and_crl_files())
        if delivered == current:
            return ""
        return "ca_changed" if delivered and delivered[0] != current[0] else "crl_changed"

    def stat_directory(self) -> str:
        """Return a text that changes when a file in the service's directory is replaced or deleted.

        This needs no access to the directory itself, which the node usually lacks.
        """
        try:
            status = os.stat(self._config.place)  # noqa: PTH116 (runs often)
        except OSError as error:
            return f"error {error.errno}"
        return f"{status.st_ino} {status.st_ctime_ns}"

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
        reload = is_deployment or self._should_reload_on_crl_change()
        result = self._send(
            DeployRequest(label, files, reload, keep_foreign_ca=not self._read_record())
        )
        if result.step:
            at, detail = wall_clock_s(), result.detail
            return [FailedStep(at, label, event, 1, 0.0, output=detail, step=result.step)]
        has_trust_files = bool(trust_files) and not result.kept_foreign_ca
        runs = []
        if is_deployment or (has_trust_files and reload):
            runs = super().run(stage, event, environment, retry=retry)
        # A failed deployment is retried as a whole.
        if has_trust_files and (is_deployment or not any(run.failed for run in runs)):
            replace_file_without_fsync(self._record, " ".join(_digest(trust_files)).encode())
        return runs

    def _send(self, request: DeployRequest) -> DeployResult:
        config = self._config
        if config.helper:
            return helper_client.send(config.helper, request, config.hook_timeout_ms, self._waiter)
        return steps.run(config.destination, request)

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

    def _should_reload_on_crl_change(self) -> bool:
        config = self._config
        if config.crl_reload is not None:
            return config.crl_reload
        is_reload = "crl_changed" in get_default_hook_events(config.command)
        return bool(config.place or config.unit) or is_reload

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
