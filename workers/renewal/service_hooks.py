"""The deployment steps of a service certificate: copy its files, then run its command.

The same steps deliver a changed CRL or CA certificate. A file next to the service's certificates
records which ones it has, so a change that happens while the node is down is not missed.
"""

import contextlib
import errno
import hashlib
import os
from collections.abc import Mapping
from pathlib import Path

from typing_extensions import override

from broker.clock import wall_clock_s
from broker.runtime.duration import Duration
from broker.runtime.files import replace_file_without_fsync
from broker.runtime.hooks import Stage, get_default_hook_events
from broker.runtime.metrics import MetricsRecorder
from broker.runtime.paths import Paths
from broker.runtime.service_files import (
    CERTIFICATE_FILES,
    SERVICES_DIR,
    TRUST_FILES,
    resolve_owner_to_uid_and_gid,
)
from broker.runtime.settings import HookSettings, Settings
from broker.runtime.unsafe_dirs import open_directory_safely, read_file_in_untrusted_directory
from broker.wire.console_api import HookRun
from broker.wire.guests import ServiceCertificateConfig
from workers.renewal.hook import HookCommand, HookProcessWaiter
from workers.renewal.hookset import DIRECTORY_EVENTS, HookSet, build_hook_command

_PEM_FOOTER = b"-----END CERTIFICATE-----"


class ServiceHooks(HookSet):
    """Copies a service's certificate, CA and CRL files into place, and runs its command."""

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

    @override
    def run(
        self, stage: Stage, event: str, environment: Mapping[str, str], *, retry: bool = True
    ) -> list[HookRun]:
        if stage != "deploy":
            return []
        is_deployment, trust_files = event in DIRECTORY_EVENTS, self._read_ca_and_crl_files()
        try:
            if self._has_ca_file_from_another_ca(trust_files):
                trust_files = {}
            live = Path(environment["CERTMESH_LIVE_DIR"])
            names = CERTIFICATE_FILES if is_deployment else ()
            self._copy_files({name: (live / name).read_bytes() for name in names} | trust_files)
        except (OSError, LookupError) as error:
            return [self._describe_copy_failure(error, event, environment["CERTMESH_SERIAL"])]
        runs = []
        if is_deployment or (trust_files and self._should_reload_on_crl_change()):
            runs = super().run(stage, event, environment, retry=retry)
        # A failed deployment is retried as a whole.
        if trust_files and (is_deployment or not any(run.failed for run in runs)):
            replace_file_without_fsync(self._record, " ".join(_digest(trust_files)).encode())
        return runs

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
        return bool(config.place) or "crl_changed" in get_default_hook_events(config.command)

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

    def _has_ca_file_from_another_ca(self, trust_files: Mapping[str, bytes]) -> bool:
        """Return whether the operator keeps another CA's `ca.pem` in the service's directory.

        Earlier releases did not write that file, so it and its `crl.pem` must be left alone.
        """
        if not self._config.place or self._read_record():
            return False
        existing = read_file_in_untrusted_directory(Path(self._config.place), "ca.pem")
        ours = _split_certificates(trust_files.get("ca.pem", b""))
        return bool(existing) and ours.isdisjoint(_split_certificates(existing))

    def _copy_files(self, files: Mapping[str, bytes]) -> None:
        """Write `files` to the service's configured directory, with its owner and permissions.

        The service's user may control the directory and its parents, so that user's symlinks are
        never followed and existing files are never written to.

        Raises:
            OSError: The directory does not exist, or this process may not change file ownership.
            LookupError: The owner does not exist.
        """
        if not self._config.place:
            return
        owner = resolve_owner_to_uid_and_gid(self._config.owner)
        private_mode = 0o640 if self._config.group_readable else 0o600
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
        directory_fd = open_directory_safely(Path(self._config.place))
        try:
            for name, content in files.items():
                temp_name = f".{name}.new"
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(temp_name, dir_fd=directory_fd)
                with os.fdopen(os.open(temp_name, flags, 0o600, dir_fd=directory_fd), "wb") as file:
                    # Group, mode, owner: the wrong group never has access, and a process that has
                    # given a file away may lack the capability to change its mode.
                    os.fchown(file.fileno(), -1, owner[1])
                    os.fchmod(file.fileno(), 0o644 if name in TRUST_FILES else private_mode)
                    os.fchown(file.fileno(), *owner)
                    file.write(content)
                    file.flush()
                    os.fsync(file.fileno())
                os.rename(temp_name, name, src_dir_fd=directory_fd, dst_dir_fd=directory_fd)
            os.fsync(directory_fd)
        finally:
            os.close(directory_fd)

    def _describe_copy_failure(self, error: Exception, event: str, serial: str) -> HookRun:
        config = self._config
        message = f"cannot copy the files for {config.owner or 'the service'}: {error}"
        if isinstance(error, OSError) and error.errno == errno.EROFS:
            message += f"; systemctl edit certmesh: [Service] ReadWritePaths={config.place}"
        name = f"files of {config.label}"
        return HookRun(wall_clock_s(), name, event, 1, 0.0, output=message, serial=serial)


def _digest(trust_files: Mapping[str, bytes]) -> list[str]:
    return [hashlib.sha256(trust_files.get(name, b"")).hexdigest() for name in TRUST_FILES]


def _split_certificates(pem: bytes) -> set[bytes]:
    blocks = pem.split(_PEM_FOOTER)[:-1]
    return {b"".join(block.rpartition(b"-----")[2].split()) for block in blocks}
