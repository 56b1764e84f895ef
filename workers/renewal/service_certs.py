"""Renews this node's service certificates. Each has its own key, SANs, owner and command.

`certmesh cert add` writes one file per service to `certs/HOST/services`. One renewal process
handles them after the node's own certificate. A failure is retried later and does not block the
other services. A service's files are copied to its owner before its command runs.
"""

import contextlib
import errno
import fcntl
import os
import pwd
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import msgspec
from typing_extensions import override

from broker.clock import boottime_ms, wall_clock_s
from broker.errors import MalformedMessageError, MeshError, StorageError
from broker.runtime.files import replace_file_without_fsync
from broker.runtime.hooks import Stage
from broker.runtime.log_events import EventName
from broker.runtime.logs import log
from broker.runtime.metrics import MetricsRecorder
from broker.runtime.paths import Paths
from broker.runtime.settings import HookSettings, Settings
from broker.runtime.unsafe_dirs import open_directory_safely
from broker.units import UnixSeconds
from broker.wire.console_api import HookRun
from broker.wire.enrollment import IssuedCertificateChain
from broker.wire.guests import SERVICE_ERROR_FILE, SERVICES_DIR, ServiceCertificateConfig
from broker.wire.json_files import decode_json
from broker.wire.node import Membership
from workers.renewal.certificate_deployer import RETRYABLE_STATES, CertificateDeployer
from workers.renewal.hook import HookCommand, HookWaiter
from workers.renewal.hookset import HookSet, build_hook_command
from workers.renewal.logic import PENDING_REUSE_S
from workers.renewal.probe import TLSPortProber
from workers.renewal.reusable_certificate import CertificateCriteria
from workers.shared.certificates.crl_lookup import is_serial_revoked
from workers.shared.certificates.root import compute_sha256_fingerprint, load_trusted_roots
from workers.shared.certificates.store import CertificateStore
from workers.shared.certificates.versions import LiveCertificate
from workers.shared.push_renewal.report import format_error_with_hint

RENEW_AT = 2 / 3
CHECK_INTERVAL_MS = 60_000
CHECK_INTERVAL_MS_MAX = 3_600_000
COPIED_FILES = ("key.pem", "fullchain.pem", "combined.pem", "chain.pem")
OWNER_ONLY = 0o600

IssueCertificate = Callable[[str, bytes], IssuedCertificateChain]
"""Takes a service label and a DER CSR, and returns the certificate that the CA issues."""


class ServiceCheckSchedule(msgspec.Struct, frozen=True):
    """When to check a service next. It is reset when the service's file changes."""

    changed_ns: int
    failures: int
    until_ms: int


class ServiceCertManager:
    """Renews and deploys the certificates of this node's services.

    Args:
        directory: Contains one JSON file per service.
        roots: The trusted roots in DER, with the pinned root first.
        crl_file: PEM file of CRLs.
        build: Creates the `CertificateDeployer` for a service.
        load_node_certificate: Returns the node's own certificate, whose chain services follow.
    """

    def __init__(
        self,
        directory: Path,
        roots: tuple[bytes, ...],
        crl_file: Path,
        build: Callable[[ServiceCertificateConfig], CertificateDeployer],
        load_node_certificate: Callable[[], LiveCertificate | None] = lambda: None,
    ) -> None:
        self._load_node_certificate = load_node_certificate
        self._directory = directory
        self._roots = roots
        self._crl_file = crl_file
        self._build = build
        self._schedules: dict[str, ServiceCheckSchedule] = {}

    def renew_due_certificates(self, issue: IssueCertificate) -> None:
        """Renew the certificates that are due, and finish interrupted deployments."""
        files = sorted(self._directory.glob("*.json"))
        if not files:
            return
        with _try_lock_directory(self._directory) as acquired:
            for file in files if acquired else ():
                self._maintain_service_certificate_if_due(file, issue)

    def _maintain_service_certificate_if_due(self, file: Path, issue: IssueCertificate) -> None:
        try:
            changed_ns = file.stat().st_mtime_ns
        except FileNotFoundError:
            return  # just removed by `certmesh cert remove`
        schedule = self._schedules.get(file.name)
        if schedule is None or schedule.changed_ns != changed_ns:
            schedule = ServiceCheckSchedule(changed_ns, 0, 0)
        if boottime_ms() < schedule.until_ms:
            return
        try:
            message = self._renew_or_repair_service_cert(
                decode_json(file.read_bytes(), ServiceCertificateConfig), issue
            )
        except MalformedMessageError as error:
            message = f"{file} is corrupt: {error.detail}"
        except MeshError as error:
            message = format_error_with_hint(error)
        except OSError as error:
            message = format_error_with_hint(
                StorageError(f"cannot write to local storage: {error}")
            )
        failures = schedule.failures + 1 if message else 0
        delay_ms = min(CHECK_INTERVAL_MS << max(0, failures - 1), CHECK_INTERVAL_MS_MAX)
        self._schedules[file.name] = ServiceCheckSchedule(
            changed_ns, failures, boottime_ms() + delay_ms
        )
        self._update_service_error_file(file.stem, message)

    def _renew_or_repair_service_cert(
        self, params: ServiceCertificateConfig, issue: IssueCertificate
    ) -> str:
        """Repair, renew or redeploy one service's certificate. Return an error message or ""."""
        deployer = self._build(params)
        if deployer.store.list_version_names():
            if _is_redeploy_requested(self._directory / params.label / SERVICE_ERROR_FILE):
                deployer.delete_deployment_record()
            deployer.repair_live_certificate(self._roots)
            deployer.resume_interrupted_deployment()
        undeployed = deployer.find_undeployed_certificate(
            CertificateCriteria(self._roots, (), RENEW_AT, self._crl_file), wall_clock_s()
        )
        if undeployed is not None:
            result = deployer.redeploy(undeployed)
        elif self._is_renewal_due(deployer.store.load_live_certificate(), wall_clock_s()):
            issued = issue(params.label, deployer.store.prepare_csr(reuse_s=PENDING_REUSE_S))
            result = deployer.install_and_deploy(
                issued.leaf, issued.issuing, *self._roots, cross=issued.cross
            )
            deployer.store.prune_old_versions()
        else:
            return ""
        return result.detail if result.state in RETRYABLE_STATES else ""

    def _is_renewal_due(self, live: LiveCertificate | None, now: UnixSeconds) -> bool:
        if live is None or is_serial_revoked(self._crl_file, int(live.serial, 16)):
            return True
        if live.has_older_intermediate_than(self._load_node_certificate()):
            return True
        pins, expected = (
            live.trusted_root_fingerprints(),
            tuple(map(compute_sha256_fingerprint, self._roots)),
        )
        # During a CA rollover, a service must trust both roots and chain to the active one.
        if pins[:1] != expected[:1] or set(pins) != set(expected):
            return True
        return now - live.not_before >= (live.not_after - live.not_before) * RENEW_AT

    def _update_service_error_file(self, label: str, message: str) -> None:
        """Write or remove the service's error file, which `certmesh cert list` displays."""
        error_file = self._directory / label / SERVICE_ERROR_FILE
        with contextlib.suppress(OSError):
            if message:
                log(EventName.CERTIFICATE_RENEWAL_FAILED, host=label, detail=message)
                replace_file_without_fsync(error_file, message.encode())
            else:
                error_file.unlink(missing_ok=True)


class ServiceHooks(HookSet):
    """The deployment steps for one service: copy its files, then run its command."""

    def __init__(
        self,
        paths: Paths,
        settings: Settings,
        waiter: HookWaiter,
        meter: MetricsRecorder,
        params: ServiceCertificateConfig,
    ) -> None:
        super().__init__(paths, settings, waiter, meter)
        self._service = params

    @override
    def run(
        self, stage: Stage, event: str, environment: Mapping[str, str], *, retry: bool = True
    ) -> list[HookRun]:
        """Copy the files to the service's directory, then run its command."""
        if stage == "deploy" and self._service.place:
            try:
                copy_cert_files_to_service_directory(
                    Path(environment["CERTMESH_LIVE_DIR"]), self._service
                )
            except (OSError, LookupError) as error:
                message = (
                    f"cannot copy the files for {self._service.owner or 'the service'}: {error}"
                )
                if isinstance(error, OSError) and error.errno == errno.EROFS:
                    message += (
                        f"; systemctl edit certmesh: [Service] ReadWritePaths={self._service.place}"
                    )
                name, serial = f"files of {self._service.label}", environment["CERTMESH_SERIAL"]
                return [HookRun(wall_clock_s(), name, event, 1, 0.0, output=message, serial=serial)]
        return super().run(stage, event, environment, retry=retry)

    @override
    def _list_hook_commands(self, stage: Stage, event: str | None) -> list[HookCommand]:
        if stage != "deploy" or not self._service.command:
            return []
        hook = HookSettings(
            name=self._service.label, command=self._service.command, user=self._service.run_as
        )
        return [build_hook_command(hook, self._reload_settings().node)]


def copy_cert_files_to_service_directory(live: Path, params: ServiceCertificateConfig) -> None:
    """Copy the live files to the service's directory, readable only by their owner.

    The service's user may control the directory and its parents, so that user's symlinks are never
    followed and existing files are never written to.

    Raises:
        OSError: The directory does not exist, or this process may not change file ownership.
        LookupError: The owner does not exist.
    """
    entry = pwd.getpwnam(params.owner) if params.owner else None
    directory_fd = open_directory_safely(Path(params.place))
    try:
        for name in COPIED_FILES:
            temp_name = f".{name}.new"
            with contextlib.suppress(FileNotFoundError):
                os.unlink(temp_name, dir_fd=directory_fd)
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
            with os.fdopen(
                os.open(temp_name, flags, OWNER_ONLY, dir_fd=directory_fd), "wb"
            ) as file:
                file.write((live / name).read_bytes())
                if entry is not None:
                    os.fchown(file.fileno(), entry.pw_uid, entry.pw_gid)
                file.flush()
                os.fsync(file.fileno())
            os.rename(temp_name, name, src_dir_fd=directory_fd, dst_dir_fd=directory_fd)
    finally:
        os.close(directory_fd)


def build_service_cert_manager(
    paths: Paths,
    settings: Settings,
    membership: Membership,
    waiter: HookWaiter,
    meter: MetricsRecorder,
) -> ServiceCertManager:
    directory = paths.certificates / membership.host / SERVICES_DIR
    # The configured probes apply only to the node's own certificate.
    policy = msgspec.structs.replace(settings.renewal, probe=())

    def build_deployer(params: ServiceCertificateConfig) -> CertificateDeployer:
        return CertificateDeployer(
            store=CertificateStore(directory, params.label, policy.keep_versions),
            hooks=ServiceHooks(paths, settings, waiter, meter, params),
            prober=TLSPortProber(waiter),
            policy=policy,
            server_name=params.label,
        )

    return ServiceCertManager(
        directory,
        load_trusted_roots(membership),
        paths.trust / "crl.pem",
        build_deployer,
        CertificateStore(paths.certificates, membership.host).load_live_certificate,
    )


def _is_redeploy_requested(error_file: Path) -> bool:
    """Return whether `certmesh cert add` is waiting for a result (it empties the error file)."""
    try:
        return error_file.stat().st_size == 0
    except OSError:
        return False


@contextlib.contextmanager
def _try_lock_directory(directory: Path) -> Iterator[bool]:
    """Try to lock the services directory without blocking, and yield whether it succeeded."""
    lock = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        yield False
    else:
        yield True
    finally:
        os.close(lock)
