"""Renews this node's service certificates. Each has its own key, SANs, owner and command.

`certmesh cert add` writes one file per service. One renewal process handles them, and a failure is
retried later without blocking the other services. That process also renews the node's own
certificate, so it never waits for a device to restart: it probes once per iteration instead.
"""

import contextlib
import fcntl
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
from cryptography import x509

from broker.certfiles.key_types import get_key_type
from broker.clock import boottime_ms, wall_clock_s
from broker.errors import MalformedMessageError, MeshError, StorageError
from broker.runtime.files import replace_file_without_fsync
from broker.runtime.log_events import EventName
from broker.runtime.logs import log
from broker.runtime.metrics import MetricsRecorder
from broker.runtime.paths import Paths
from broker.runtime.probe_target import choose_server_name
from broker.runtime.service_files import (
    SERVICES_DIR,
    TRUST_FILES,
    migrate_legacy_service_certs_directory,
)
from broker.runtime.settings import Settings
from broker.units import UnixSeconds
from broker.wire.enrollment import IssuedCertificateChain
from broker.wire.guests import SERVICE_ERROR_FILE, RenewServiceBody, ServiceCertificateConfig
from broker.wire.json_files import decode_json
from broker.wire.node import Membership
from workers.renewal.certificate_deployer import RETRYABLE_STATES, CertificateDeployer
from workers.renewal.hook import HookProcessWaiter
from workers.renewal.logic import PENDING_REUSE_S, describe_served_certificate_mismatch
from workers.renewal.probe import TLSPortProber
from workers.renewal.reusable_certificate import CertificateDeploymentRequirements
from workers.renewal.service_hooks import ServiceHooks
from workers.shared.certificates.crl_lookup import (
    CRL_FILE,
    get_crl_file_inode_and_mtime,
    is_serial_revoked,
)
from workers.shared.certificates.root import compute_sha256_fingerprint, load_trusted_roots
from workers.shared.certificates.store import CertificateStore
from workers.shared.certificates.versions import LiveCertificate
from workers.shared.push_renewal.report import format_error_with_hint

RENEW_AT = 2 / 3
CHECK_INTERVAL_MS = 60_000
CHECK_INTERVAL_MS_MAX = 3_600_000
ITERATION_MS_MAX = 5_000
"""After this long, the remaining services wait until the node's own work has been done."""

IssueCertificate = Callable[[str, RenewServiceBody], IssuedCertificateChain]
"""Takes a service label and a request, and returns the certificate that the CA issues."""


class _Retry(msgspec.Struct):
    """Backoff state for a service's renewal or CRL delivery: next attempt and last error."""

    due_ms: int = 0
    failures: int = 0
    error: str = ""

    def record(self, error: str) -> None:
        self.error, self.failures = error, self.failures + 1 if error else 0
        delay_ms = CHECK_INTERVAL_MS << min(max(0, self.failures - 1), 16)
        self.due_ms = boottime_ms() + min(delay_ms, CHECK_INTERVAL_MS_MAX)


class _Service(msgspec.Struct):
    """The renewal state of one service certificate, kept until its configuration file changes.

    Attributes:
        is_requested: `certmesh cert add` was run, and its configuration is not applied yet.
        trust_stats: Identifies the CA and CRL files that were last looked at.
    """

    config: ServiceCertificateConfig
    changed_ns: int
    hooks: ServiceHooks
    deployer: CertificateDeployer
    is_requested: bool
    renewal: _Retry = msgspec.field(default_factory=_Retry)
    trust: _Retry = msgspec.field(default_factory=_Retry)
    trust_stats: tuple[str, ...] = ()
    handled_ms: int = 0


class ServiceCertManager:
    """Renews and deploys the certificates of this node's services."""

    def __init__(
        self,
        paths: Paths,
        settings: Settings,
        membership: Membership,
        waiter: HookProcessWaiter,
        meter: MetricsRecorder,
    ) -> None:
        self._paths, self._settings, self._waiter, self._meter = paths, settings, waiter, meter
        self._host = membership.host
        self._directory = paths.certificates / SERVICES_DIR
        self._roots = load_trusted_roots(membership)
        self._crl_file = paths.trust / CRL_FILE
        self._node_store = CertificateStore(paths.certificates, membership.host)
        self._services: dict[str, _Service] = {}
        self._move = _Retry()

    def renew_due_certificates(self, issue: IssueCertificate) -> None:
        """Renew the certificates that are due, finish deployments and deliver a new CRL."""
        self._try_migrate_legacy_directory()
        labels = sorted(file.stem for file in self._directory.glob("*.json"))
        self._services = {label: s for label, s in self._services.items() if label in labels}
        if not labels:
            return
        labels.sort(key=lambda name: s.handled_ms if (s := self._services.get(name)) else 0)
        until_ms = boottime_ms() + ITERATION_MS_MAX
        with _try_lock_directory(self._directory) as acquired:
            for label in labels if acquired else ():
                if boottime_ms() < until_ms and (
                    service := self._load_service_config_if_changed(label)
                ):
                    self._maintain(service, issue)

    def _try_migrate_legacy_directory(self) -> None:
        if boottime_ms() >= self._move.due_ms:
            try:
                migrate_legacy_service_certs_directory(self._paths, self._host)
            except OSError as error:
                self._move.record(f"cannot move the service certificates: {error}")
                log(EventName.CERTIFICATE_RENEWAL_FAILED, host=self._host, detail=self._move.error)

    def _load_service_config_if_changed(self, label: str) -> _Service | None:
        """Return a service, reading its file if it has changed; None if that is impossible."""
        file, service = self._directory / f"{label}.json", self._services.get(label)
        changed_ns = self._get_service_config_mtime_ns(label)
        if service is not None and service.changed_ns == changed_ns:
            return service
        try:
            config = decode_json(file.read_bytes(), ServiceCertificateConfig)
            store = CertificateStore(
                self._directory,
                label,
                self._settings.renewal.keep_versions,
                key_type=config.key,
                is_service=True,
            )
        except FileNotFoundError:
            return None  # just removed by `certmesh cert remove`
        except (MeshError, OSError) as error:
            reason = error.detail if isinstance(error, MalformedMessageError) else error
            self._write_error_file(label, f"{file} is corrupt: {reason}")
            return None
        hooks = ServiceHooks(self._paths, self._settings, self._waiter, self._meter, config)
        # The probes in the settings apply only to the node's own certificate.
        policy = msgspec.structs.replace(self._settings.renewal, probe=())
        deployer = CertificateDeployer(store, hooks, TLSPortProber(self._waiter), policy, label)
        is_requested = self._read_error_file(label) == ""  # `cert add` empties it
        service = self._services[label] = _Service(
            config, changed_ns, hooks, deployer, is_requested
        )
        return service

    def _maintain(self, service: _Service, issue: IssueCertificate) -> None:
        label, now_ms = service.deployer.store.host, boottime_ms()
        stats = tuple(get_crl_file_inode_and_mtime(self._paths.trust / f) for f in TRUST_FILES)
        if stats != service.trust_stats:
            service.trust_stats, service.trust.due_ms = stats, 0
            if not service.renewal.error:
                service.renewal.due_ms = 0  # the new CRL may list this service
        if now_ms < min(service.renewal.due_ms, service.trust.due_ms):
            return
        service.handled_ms, is_waiting = now_ms, False
        if now_ms >= service.renewal.due_ms:
            error = _run_step_and_return_error_message(
                lambda: self._renew_and_confirm_deployment(service, issue)
            )
            is_waiting = error is None
            if error is not None:
                service.renewal.record(error)
        if now_ms >= service.trust.due_ms:
            service.trust.record(
                _run_step_and_return_error_message(
                    lambda: _deploy_changed_crl_or_ca_certificate(service)
                )
                or ""
            )
        # A newer `cert add` must not take this for its own result.
        if not is_waiting and service.changed_ns == self._get_service_config_mtime_ns(label):
            self._write_error_file(label, service.renewal.error or service.trust.error)

    def _renew_and_confirm_deployment(
        self, service: _Service, issue: IssueCertificate
    ) -> str | None:
        """Repair, renew or redeploy a service's certificate as needed, and check that it is served.

        Return an error message or "", or None while its probes may still succeed.
        """
        deployer, now = service.deployer, wall_clock_s()
        is_requested, service.is_requested = service.is_requested, False
        deployer.repair_live_certificate(self._roots)
        if not is_requested:
            deployer.resume_interrupted_deployment()
        criteria = CertificateDeploymentRequirements(
            self._roots, (), RENEW_AT, self._crl_file, any_name=True
        )
        undeployed = deployer.find_undeployed_certificate(criteria, now)
        newest = undeployed or deployer.store.load_live_certificate()
        issued = None
        if is_requested and newest is not None:
            # The rest of the new configuration applies even if the CA is unreachable.
            with contextlib.suppress(MeshError):
                same = (
                    newest.serial
                    if _matches_configured_key_type_and_cn(newest, service.config)
                    else ""
                )
                issued = _request_certificate(service, issue, unless_names_match=same)
            if issued is None and undeployed is None:
                deployer.delete_deployment_record()
                deployer.resume_interrupted_deployment()
        if issued is None and undeployed is not None:
            deployer.redeploy(undeployed)
        elif issued is not None or self._is_renewal_due(newest, service.config, now):
            issued = issued or _request_certificate(service, issue)
            deployer.install_and_deploy(
                issued.leaf, issued.issuing, *self._roots, cross=issued.cross
            )
            deployer.store.prune_old_versions()
        return _probe_unconfirmed_deployment(service)

    def _is_renewal_due(
        self, live: LiveCertificate | None, config: ServiceCertificateConfig, now: UnixSeconds
    ) -> bool:
        if live is None or is_serial_revoked(self._crl_file, int(live.serial, 16)):
            return True
        if live.has_older_intermediate_than(self._node_store.load_live_certificate()):
            return True
        if get_key_type(_load_leaf(live).public_key()) != config.key:
            return True
        pins, expected = (
            live.trusted_root_fingerprints(),
            tuple(map(compute_sha256_fingerprint, self._roots)),
        )
        # During a CA rollover, a service must trust both roots and chain to the active one.
        if pins[:1] != expected[:1] or set(pins) != set(expected):
            return True
        return now - live.not_before >= (live.not_after - live.not_before) * RENEW_AT

    def _get_service_config_mtime_ns(self, label: str) -> int:
        try:
            return (self._directory / f"{label}.json").stat().st_mtime_ns
        except OSError:
            return 0

    def _read_error_file(self, label: str) -> str | None:
        try:
            return (self._directory / label / SERVICE_ERROR_FILE).read_text("utf-8", "replace")
        except OSError:
            return None

    def _write_error_file(self, label: str, message: str) -> None:
        """Write or remove the service's error file, which `certmesh cert list` displays."""
        error_file = self._directory / label / SERVICE_ERROR_FILE
        with contextlib.suppress(OSError):
            if not message:
                error_file.unlink(missing_ok=True)
            elif message != self._read_error_file(label):
                replace_file_without_fsync(error_file, message.encode())
                log(EventName.CERTIFICATE_RENEWAL_FAILED, host=label, detail=message)


def _request_certificate(
    service: _Service, issue: IssueCertificate, unless_names_match: str = ""
) -> IssuedCertificateChain:
    csr = service.deployer.store.prepare_csr(reuse_s=PENDING_REUSE_S)
    body = RenewServiceBody(csr, service.config.dns_common_name, unless_names_match)
    return issue(service.config.label, body)


def _load_leaf(certificate: LiveCertificate) -> x509.Certificate:
    return x509.load_pem_x509_certificate(certificate.cert.read_bytes())


def _matches_configured_key_type_and_cn(
    certificate: LiveCertificate, config: ServiceCertificateConfig
) -> bool:
    """Return whether a certificate's key type and common name match the service's settings."""
    leaf = _load_leaf(certificate)
    names = [name.value for name in leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)]
    allowed = certificate.sans if config.dns_common_name else (config.label,)
    return get_key_type(leaf.public_key()) == config.key and all(n in allowed for n in names)


def _probe_unconfirmed_deployment(service: _Service) -> str | None:
    """Probe once whether a service serves its newly installed certificate.

    Return an error message, "" on success, or None to keep waiting.

    A device that does not answer keeps the new certificate, because it may only be switched off.
    """
    deployer, config = service.deployer, service.config
    live = deployer.store.load_live_certificate()
    record = deployer.read_live_cert_deployment_record()
    if live is None or record is None:
        return ""
    if record.state != "installed" or not config.probes:
        return record.detail if record.state in RETRYABLE_STATES else ""
    probes = [
        probe
        for target in config.probes
        for probe in deployer.prober.probe_each_target_once(
            (target,), live.serial, choose_server_name(target, live.sans)
        )
    ]
    mismatches = [probe for probe in probes if not probe.served]
    if mismatches and abs(wall_clock_s() - record.at) * 1000 < config.probe_wait_ms:
        return None
    if mismatches and not any(probe.served_serial for probe in mismatches):
        silent = "; ".join(map(describe_served_certificate_mismatch, mismatches))
        return f"{silent}; the new certificate is kept and will be checked again"
    return deployer.record_delayed_probe_results(live, probes).detail


def _deploy_changed_crl_or_ca_certificate(service: _Service) -> str:
    """Give a service the changed CRL or CA certificate; return an error message or ""."""
    event = service.hooks.find_pending_ca_or_crl_change_event()
    if not event or service.deployer.store.load_live_certificate() is None:
        return ""
    failure = service.deployer.run_hooks_for_event(event)
    return f"the service lacks the current CRL: {failure}" if failure else ""


def _run_step_and_return_error_message(step: Callable[[], str | None]) -> str | None:
    try:
        return step()
    except MeshError as error:
        return format_error_with_hint(error)
    except OSError as error:
        return format_error_with_hint(StorageError(f"cannot write to local storage: {error}"))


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
