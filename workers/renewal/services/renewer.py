"""Keeps one service certificate current: its names, its renewal, its copies and its CRL.

`CertificateDeployer` does the deployment, as for the host certificate. The outcome of everything
here goes into the service's status file, which `certmesh cert` and the node's report both read.
"""

import contextlib
import socket
from collections.abc import Callable, Iterator
from enum import Enum, auto
from pathlib import Path

import msgspec
from cryptography import x509
from msgspec.structs import replace

from broker import errors
from broker.certfiles.key_types import get_key_type
from broker.certfiles.x509_fields import PARSE_ERRORS, compute_sha256_fingerprint
from broker.clock import boottime_ms, wall_clock_s
from broker.deploy.service import STATUS_FILE, ServiceCertificateConfig, ServiceStatus, read_status
from broker.host.addresses import is_local_address
from broker.runtime.files import ensure_private_directory, replace_file_without_fsync
from broker.runtime.log_events import EventName
from broker.runtime.logs import log
from broker.settings.probe_target import parse_tls_probe_target
from broker.settings.sections import RenewalSettings
from broker.units import compute_backoff_ms, compute_due_time
from broker.wire.deployments import (
    STORED_MAX,
    DeploymentReport,
    DeploymentState,
    DeploymentStep,
    StoredCertificate,
)
from broker.wire.enrollment import IssuedCertificateChain
from broker.wire.guests import RenewServiceBody
from workers.renewal import logic, probe
from workers.renewal.certificate_deployer import CertificateDeployer
from workers.renewal.probe_policy import CHECK_INTERVAL_MS, ProbePolicy, get_next_check_ms
from workers.renewal.reusable_certificate import CertificateDeploymentRequirements
from workers.renewal.services import helper_client
from workers.renewal.services.context import NodeContext
from workers.renewal.services.crl_verifier import CRLVerifier
from workers.renewal.services.hooks import ServiceHooks, list_units
from workers.shared.certificates.crl_lookup import CRL_FILE, RevokedSerials, is_serial_revoked
from workers.shared.certificates.store import CertificateStore
from workers.shared.certificates.versions import LiveCertificate
from workers.shared.push_renewal.report import format_error_with_hint

RENEWAL_CHECK_MS = 600_000
"""How often the stored files are checked for damage, if nothing else is due."""
RENEWAL_PAUSE_S = 30
"""The least time between renewals, in case a new certificate is already due."""
TRUST_CHECK_MS = 3_600_000
"""A fallback. A change of the node's CA or CRL file is noticed at once."""
APPROVAL_POLL_MS, APPROVAL_FAST_POLLS = 2_000, 300
"""While names await approval, ask this often this many times, and then at `backoff_min`."""
NO_CRL = "it may admit revoked clients, because it gets no CRL until it has a new certificate"

REFUSALS = (
    errors.ApprovalDeniedError,
    errors.ConflictError,
    errors.NameNotAllowedError,
    errors.PolicyRefusedError,
)
"""Answers after which asking for the same names again is pointless."""

IssueCertificate = Callable[[str, RenewServiceBody], IssuedCertificateChain]
"""Takes a service label and a request, and returns the certificate that the CA issues."""


class _Request(Enum):
    """The command that is waiting for the next attempt."""

    NONE = auto()
    ADD = auto()
    RENEW = auto()


class _State(Enum):
    """What a service's certificate needs."""

    CURRENT = auto()
    """Nothing, until it is due."""
    UNGRANTED = auto()
    """The CA has to grant the names before there can be a first certificate."""
    DUE = auto()
    """It is missing, old, revoked or from another CA, or `cert renew` asks for a new one."""
    UNDEPLOYED = auto()
    """It is good, but its deployment has failed or `cert add` asks for another."""


class _Fault(msgspec.Struct, frozen=True):
    """Something that needs attention, and the state that it puts the service in."""

    state: DeploymentState
    step: DeploymentStep
    text: str
    is_down: bool = False
    fails_crl_test: bool = False


class _Task(msgspec.Struct):
    """When a recurring task is due, and the step and text of its last error."""

    due_ms: int = 0
    failures: int = 0
    step: DeploymentStep = ""
    error: str = ""
    hint: str = ""

    def succeed(self, next_in_ms: int) -> None:
        self.due_ms, self.failures = boottime_ms() + next_in_ms, 0

    def back_off(self, policy: RenewalSettings, left_s: int = 0) -> None:
        """Schedule a retry, sooner if the certificate has only `left_s` to go."""
        delay_ms = compute_backoff_ms(self.failures, policy.backoff_min.ms, policy.backoff_max.ms)
        if left_s > 0:
            delay_ms = min(delay_ms, max(policy.backoff_min.ms, left_s * 1000 // 4))
        self.due_ms, self.failures = boottime_ms() + delay_ms, self.failures + 1


class ServiceRenewer:
    """The renewal state of one service certificate, kept until its configuration changes.

    Attributes:
        handled_ms: When this service last had work to do.
        units: The systemd units that it reloads.
        is_withdrawn: See `ServiceStatus`.
        unsaved_report: The current report, if it could not be written to the status file.
    """

    def __init__(
        self, node: NodeContext, directory: Path, label: str, config: ServiceCertificateConfig
    ) -> None:
        self._node, self._directory, self._label, self._config = node, directory, label, config
        self._policy = replace(node.settings.renewal, probe=config.probes)
        self._config_file = directory / f"{label}.json"
        self._crl_file = node.paths.trust / CRL_FILE
        self._hooks = ServiceHooks(
            node.paths, node.settings, node.waiter, node.meter, config, node.reloads
        )
        self._crl_verifier = CRLVerifier(node, config, self._hooks)
        self.units = list_units(config)
        is_slow = config.probe_wait_ms > probe.WAIT_MS
        self._deployer = CertificateDeployer(
            CertificateStore(
                directory, label, self._policy.keep_versions, key_type=config.key, is_service=True
            ),
            self._hooks,
            probe.TLSPortProber(
                node.waiter,
                wait_ms=min(config.probe_wait_ms, probe.WAIT_MS),
                roots=node.roots,
                revoked_serials=RevokedSerials(self._crl_file),
            ),
            self._policy,
            "",
            ProbePolicy(
                is_strict=False,
                is_device=not (config.unit or config.container)
                and not all(map(_is_on_this_host, config.probes)),
                slow_wait_ms=config.probe_wait_ms if is_slow else 0,
            ),
        )
        self._status = read_status(directory, label)
        self.unsaved_report: DeploymentReport | None = None
        is_requested = self._status.request_id != config.request_id
        kind = _Request.RENEW if config.renew else _Request.ADD
        deploys = is_requested and (config.renew or not config.names_only)
        self._pending = kind if deploys else _Request.NONE
        self._refusal = "" if is_requested else self._status.refusal
        self.is_withdrawn = self._status.is_withdrawn and not is_requested
        self._wants_names = bool(config.names) and (is_requested or self._status.wants_names)
        self._names_error: errors.MeshError | None = None
        self._approval_polls = 0
        self._copies_stamp = self._status.copies_stamp
        self._renewal, self._trust, self._check = _Task(), _Task(), _Task()
        self._node_stats: tuple[str, ...] = ()
        self._renew_at = self.handled_ms = 0
        self._fraction = 0.0

    @property
    def is_waiting(self) -> bool:
        """Whether a command may be waiting for this service to make progress."""
        return self._status.is_probing or 0 < self._approval_polls < APPROVAL_FAST_POLLS

    @property
    def awaits_restart(self) -> bool:
        return self._deployer.awaits_restart

    @property
    def was_check_slow(self) -> bool:
        return self._deployer.was_check_slow

    def plan_probes_ahead(self) -> Callable[[], object] | None:
        """Return the routine probes that `maintain` is about to run. It reports any error."""
        with contextlib.suppress(errors.MeshError, OSError, *PARSE_ERRORS):
            if boottime_ms() >= self._check.due_ms and self._pending is _Request.NONE:
                return self._deployer.plan_probes_ahead()
        return None

    def copy_trust_files_ahead(self) -> None:
        """Copy changed CA and CRL files. `maintain` reloads for them, and reports any error."""
        with contextlib.suppress(errors.MeshError, OSError):
            if self._can_deliver_trust_files():
                self._hooks.copy_trust_files_ahead()

    def maintain(
        self, issue: IssueCertificate, trust_stats: tuple[str, ...], fraction: float
    ) -> bool:
        """Do what is due, and return whether the service's report has changed.

        `trust_stats` changes with the node's CA file, CRL and own certificate. `fraction` is the
        policy's `renew_at`.
        """
        if fraction != self._fraction:
            self._fraction, self._renewal.due_ms = fraction, 0
        if self._renew_at and wall_clock_s() >= self._renew_at:
            self._renewal.due_ms = self._renew_at = 0
        if trust_stats != self._node_stats:
            self._node_stats, self._trust.due_ms = trust_stats, 0
            if not self._renewal.failures:
                self._renewal.due_ms = 0  # the new CRL may list this service
        now_ms = boottime_ms()
        due_ms = min(self._renewal.due_ms, self._trust.due_ms, self._check.due_ms)
        if now_ms < due_ms and not self._crl_verifier.has_result:
            return False
        if not self._is_configured():
            return False  # removed while another service was being handled
        self.handled_ms = now_ms
        if now_ms >= self._check.due_ms and self._pending is _Request.NONE:
            self._check_deployment()
            if not self._is_configured():
                return False  # removed meanwhile, so its missing key must not be replaced
        if now_ms >= self._renewal.due_ms:
            self._attempt_renewal(issue)
        if now_ms >= self._trust.due_ms:
            self._deliver_trust_files()
        record = self._deployer.describe_state()
        with contextlib.suppress(errors.MeshError, OSError):  # the other tasks report these
            if not self._trust.error and self._crl_verifier.advance(
                self._deployer.store,
                is_served=record is not None and record.state == "served",
            ):
                self._trust.due_ms = 0
        return self._write_status(record)

    def _check_deployment(self) -> None:
        """Check the units, ports and copies, and deploy the live certificate again if needed."""
        deployer, before = self._deployer, self._deployer.describe_state()
        with self._record_errors(self._check, "copy"):
            if crash := self._hooks.recover_crashed_units():
                self._check.step, self._check.error = "reload", crash
            deployer.check_ports()
            record = deployer.describe_state()
            if record is None or before is None:
                return
            if record.needs_retry and not before.needs_retry:
                self._renewal.back_off(self._policy)
            elif before.needs_retry and not record.needs_retry:
                self._renewal.due_ms = 0
            if stopped := helper_client.describe_if_stopped(self._config.helper):
                self._check.step, self._check.error = "copy", stopped
                return
            if self._stamp_copies() == self._copies_stamp:
                return
            if (live := deployer.store.load_live_certificate()) is None:
                self._renewal.due_ms = 0
                return
            if record.state == "failed":
                self._renewal.due_ms = 0  # someone may have repaired the directory
            elif not self._hooks.are_copies_current(live.directory):
                deployer.redeploy(live)
                self._renewal.back_off(self._policy)
            self._copies_stamp = self._stamp_copies()

    def _stamp_copies(self) -> str:
        """Return a text that changes when the copies may have, or when a probe starts failing."""
        record = self._deployer.describe_state()
        is_broken = record is not None and record.step == "probe"
        return f"{self._hooks.stamp_copies()} {is_broken}" if self._config.place else ""

    def _attempt_renewal(self, issue: IssueCertificate) -> None:
        """Run `_renew`, record its error, and schedule the next attempt."""
        before, self._renew_at = self._deployer.describe_state(), 0
        request, self._pending = self._pending, _Request.NONE
        with self._record_errors(self._renewal, "issue"):
            self._renew(issue, request)
        live, record = self._deployer.store.load_live_certificate(), self._deployer.describe_state()
        if record != before:
            self._copies_stamp = self._stamp_copies()
        if self._awaits_approval():
            self._approval_polls += 1
            is_fast = self._approval_polls < APPROVAL_FAST_POLLS
            self._renewal.succeed(APPROVAL_POLL_MS if is_fast else self._policy.backoff_min.ms)
            return
        self._approval_polls = 0
        has_failed = self._renewal.error or self._wants_names
        if live is None or has_failed or (record and record.needs_retry):
            self._renewal.back_off(self._policy, live.not_after - wall_clock_s() if live else 0)
        else:
            self._renew_at = max(self._get_due_time(live), wall_clock_s() + RENEWAL_PAUSE_S)
            self._renewal.succeed(RENEWAL_CHECK_MS)

    def _renew(self, issue: IssueCertificate, request: _Request) -> None:
        """Repair the stored files, ask for changed names, and then renew or deploy as needed."""
        deployer = self._deployer
        if request is _Request.ADD:
            self._hooks.begin_cert_add()
            self._crl_verifier.begin_cert_add()
        deployer.repair_live_certificate(self._node.roots)
        if request is _Request.NONE:
            deployer.resume_interrupted_deployment()

        state, newest = self._assess(request)
        may_change = self._wants_names or (request is _Request.ADD and newest is not None)
        if may_change and (changed := self._request_changed_certificate(issue, newest)):
            self._deploy(changed)
        elif state is _State.UNDEPLOYED and newest is not None:
            deployer.redeploy(newest)
        elif state is _State.DUE:
            try:
                issued = self._request(issue)
            except errors.MeshError as error:
                if isinstance(error, errors.ApprovalDeniedError):  # of a client's default name
                    self._withdraw_if_new()
                # The rest of a new configuration applies even if the CA is unreachable.
                if request is _Request.ADD and newest is not None:
                    deployer.redeploy(newest)
                raise
            self._deploy(issued)

    def _assess(self, request: _Request) -> tuple[_State, LiveCertificate | None]:
        """Return the state, and the newest usable certificate."""
        max_age_s = logic.PENDING_REUSE_S if request is _Request.RENEW else 0
        criteria = CertificateDeploymentRequirements(
            self._node.roots, (), self._fraction, self._crl_file, max_age_s, any_name=True
        )
        if undeployed := self._deployer.find_undeployed_certificate(criteria, wall_clock_s()):
            is_idle = request is _Request.NONE and self._awaits_configuration(undeployed)
            return _State.CURRENT if is_idle else _State.UNDEPLOYED, undeployed
        live = self._deployer.store.load_live_certificate()
        if live is None and self._wants_names:
            return _State.UNGRANTED, None
        if request is _Request.RENEW or self._is_renewal_due(live):
            return _State.DUE, live
        return _State.UNDEPLOYED if request is _Request.ADD else _State.CURRENT, live

    def _awaits_configuration(self, certificate: LiveCertificate) -> bool:
        """Return whether a retry would only interrupt a service that has never used its files."""
        record = self._deployer.describe_state()
        if record is None or not (self._config.restart or self._config.container):
            return False
        is_unused = record.state == "stale" and not (record.in_use or record.is_final)
        return is_unused and record.serial == certificate.serial

    def _deploy(self, issued: IssuedCertificateChain) -> None:
        roots = self._node.roots
        self._deployer.install_and_deploy(issued.leaf, issued.issuing, *roots, cross=issued.cross)
        self._deployer.store.prune_old_versions()

    def _get_due_time(self, live: LiveCertificate) -> int:
        return compute_due_time(live.not_before, live.not_after, self._fraction)

    def _request_changed_certificate(
        self, issue: IssueCertificate, newest: LiveCertificate | None
    ) -> IssuedCertificateChain | None:
        """Ask for the requested names, and for a certificate unless `newest` already has them."""
        names = self._config.names if self._wants_names else ()
        same = newest.serial if newest and _matches_key_type_and_cn(newest, self._config) else ""
        issued, self._names_error = None, None
        try:
            issued = self._request(issue, same, names)
        except errors.RenewalNotDueError:
            pass
        except errors.MeshError as error:
            if self._config.names_only and isinstance(error, REFUSALS):
                self._refusal = format_error_with_hint(error)[: logic.DETAIL_LENGTH_MAX]
            elif newest is None or not set(names) <= set(newest.sans):
                self._names_error = error
                if isinstance(error, errors.ApprovalDeniedError | errors.NameNotAllowedError):
                    self._withdraw_if_new()
                if not isinstance(error, (*REFUSALS, errors.NotFoundError)):
                    return None
        self._wants_names = False
        return issued

    def _withdraw_if_new(self) -> None:
        """Give up, unless the service has had a certificate that it may still depend on."""
        has_link = self._deployer.store.live_symlink_path.is_symlink()
        self.is_withdrawn = not has_link and self._deployer.describe_state() is None

    def _request(
        self, issue: IssueCertificate, unless_names_match: str = "", names: tuple[str, ...] = ()
    ) -> IssuedCertificateChain:
        config = self._config
        csr = self._deployer.store.prepare_csr(reuse_s=logic.PENDING_REUSE_S)
        body = RenewServiceBody(csr, config.dns_common_name, unless_names_match, names, config.use)
        issued = issue(config.label, body)
        if not self._wants_names:
            self._names_error = None  # an earlier refusal is no longer news
        return issued

    def _is_renewal_due(self, live: LiveCertificate | None) -> bool:
        if live is None or is_serial_revoked(self._crl_file, int(live.serial, 16)):
            return True
        if live.has_older_intermediate_than(self._node.store.load_live_certificate()):
            return True
        if get_key_type(_load_leaf(live).public_key()) != self._config.key:
            return True
        pins = live.trusted_root_fingerprints()
        expected = tuple(map(compute_sha256_fingerprint, self._node.roots))
        # During a CA rollover, a service must trust both roots and chain to the active one.
        if pins[:1] != expected[:1] or set(pins) != set(expected):
            return True
        return wall_clock_s() >= self._get_due_time(live)

    def _deliver_trust_files(self) -> None:
        """Give the service a changed CRL or CA certificate."""
        with self._record_errors(self._trust, "copy"):
            event = self._hooks.find_pending_ca_or_crl_change_event()
            if event and self._can_deliver_trust_files():
                if failures := self._deployer.run_hooks_for_event(event):
                    self._trust.step = logic.find_failed_step(failures, ())
                    failure = logic.describe_hook_failures(failures)
                    self._trust.error = f"the service lacks the current CRL: {failure}"
                self._copies_stamp = self._stamp_copies()
        if self._trust.error:
            self._trust.back_off(self._policy)
        else:
            self._trust.succeed(TRUST_CHECK_MS)

    def _can_deliver_trust_files(self) -> bool:
        has_certificate = self._deployer.store.load_live_certificate() is not None
        return has_certificate or self._hooks.needs_only_copies()

    @contextlib.contextmanager
    def _record_errors(self, task: _Task, step: DeploymentStep) -> Iterator[None]:
        task.step, task.error, task.hint = step, "", ""
        try:
            yield
        except errors.MeshError as error:
            task.error, task.hint = (
                format_error_with_hint(error),
                error.hint[: logic.DETAIL_LENGTH_MAX],
            )
        except OSError as error:
            failure = errors.StorageError(f"cannot write to local storage: {error}")
            task.error = format_error_with_hint(failure)
        except PARSE_ERRORS as error:
            task.error = f"a file of {self._label} is malformed: {error}"

    def _awaits_approval(self) -> bool:
        return self._wants_names and isinstance(self._names_error, errors.ApprovalPendingError)

    def _is_configured(self) -> bool:
        return self._config_file.exists()

    def _write_status(self, record: logic.DeploymentRecord | None) -> bool:
        """Save the status if it has changed, and return whether the report has."""
        is_probing = record is not None and record.is_probing
        is_probing |= self._crl_verifier.is_testing_reload and not self._trust.error
        with contextlib.suppress(OSError):
            if self._trust.error and not self._hooks.find_pending_ca_or_crl_change_event():
                self._trust.error = ""  # a deployment has delivered them since
        needs_attention = record is not None and record.step == "probe" and not record.is_final
        is_urgent = needs_attention or is_probing or self.awaits_restart
        if self._check.due_ms <= self.handled_ms or is_urgent:
            interval_ms = 0 if is_urgent else CHECK_INTERVAL_MS
            self._check.due_ms = get_next_check_ms(self.handled_ms, interval_ms)
        status = ServiceStatus(
            self._build_report(),
            self._config.request_id,
            self._wants_names,
            self._awaits_approval(),
            is_probing,
            self._copies_stamp,
            self._renewal.hint or (self._names_error.hint if self._names_error else ""),
            isinstance(self._names_error, REFUSALS),
            self._refusal,
            self.is_withdrawn,
        )
        before, report = self._status, status.report
        if (status == before and self.unsaved_report is None) or not self._is_configured():
            return False
        if report.detail not in {"", before.report.detail} and not status.awaits_approval:
            log(EventName.CERTIFICATE_RENEWAL_FAILED, host=self._label, detail=report.detail)
        self._status, self.unsaved_report = status, report
        with contextlib.suppress(OSError):
            _save(self._directory, status)
            self.unsaved_report = None
        return report != before.report

    def _build_report(self) -> DeploymentReport:
        """Combine the last deployment with the errors of the other tasks."""
        config, record = self._config, self._deployer.describe_state()
        place = config.place or str(self._deployer.store.live_symlink_path)
        report = DeploymentReport(
            self._label,
            "unknown",
            place=place,
            probes=config.probes,
            setup=config.setup,
            changed_at=config.changed_at,
        )
        if record is not None:
            report = replace(
                self._add_stored_certificates(report, record.in_use),
                state=record.state,
                serial=record.in_use,
                not_after=record.in_use_until,
            )
        if self._trust.error:
            report = replace(report, state="failed")
        if not (faults := list(self._iter_faults(record))):
            return replace(report, verdict=report.state)
        first, detail = faults[0], "; ".join(f.text for f in faults)[: logic.DETAIL_LENGTH_MAX]
        return replace(
            report,
            verdict=first.state,
            step=first.step,
            detail=detail,
            is_down=first.is_down,
            fails_crl_test=first.fails_crl_test,
        )

    def _add_stored_certificates(self, report: DeploymentReport, in_use: str) -> DeploymentReport:
        store = self._deployer.store
        with contextlib.suppress(OSError):
            versions = filter(None, map(store.version, reversed(store.list_version_names())))
            stored = [
                StoredCertificate(v.serial, v.not_after) for v in versions if v.serial != in_use
            ]
            report = replace(report, stored=tuple(stored[:STORED_MAX]))
        live = store.load_live_certificate()
        return replace(report, is_client=live is not None and live.is_client)

    def _iter_faults(self, record: logic.DeploymentRecord | None) -> Iterator[_Fault]:
        """Yield what is wrong. The first fault decides the state of the service."""
        if self._trust.error and (record is None or record.state != "failed"):
            yield _Fault("failed", self._trust.step, self._trust.error)
        if record is not None and record.detail and not record.is_working:
            is_down, step = record.state == "installed", record.step or "reload"
            yield _Fault("waiting" if is_down else record.state, step, record.detail, is_down)
        hooks = self._hooks
        crl_fault = _Fault("failed", "reload", self._crl_verifier.fault, fails_crl_test=True)
        if record is None and crl_fault.text:
            yield crl_fault  # this matters more than the missing certificate
        if record is None and hooks.has_had_trust_files() and not self._can_deliver_trust_files():
            yield _Fault("waiting", "issue", NO_CRL)
        unissued: DeploymentState = "failed" if record else "waiting"
        # A working service that waits for more names has not failed at any step.
        awaits_more = record is not None and self._awaits_approval()
        names_error = format_error_with_hint(self._names_error) if self._names_error else ""
        if self._renewal.error or (names_error and not awaits_more):
            is_refused = self.is_withdrawn or isinstance(self._names_error, REFUSALS)
            yield _Fault(
                "failed" if is_refused else unissued, "issue", self._renewal.error or names_error
            )
        if self._check.error:
            yield _Fault("failed", self._check.step, self._check.error)
        if record is not None and crl_fault.text:
            yield crl_fault
        if awaits_more and not self._renewal.error:
            yield _Fault("waiting", "", names_error)


def report_corrupt_config(directory: Path, label: str, reason: str) -> None:
    """Mark a service as failed because its configuration cannot be read."""
    detail = (
        f"{directory / label}.json is corrupt; repeat certmesh cert add {label} with its options "
        f"({reason})"
    )[: logic.DETAIL_LENGTH_MAX]
    status = read_status(directory, label)
    report = replace(
        status.report, state="failed", verdict="failed", step="issue", detail=detail, is_down=False
    )
    log(EventName.CERTIFICATE_RENEWAL_FAILED, host=label, detail=detail)
    with contextlib.suppress(OSError):
        _save(directory, replace(status, report=report))


def _save(directory: Path, status: ServiceStatus) -> None:
    service_dir = ensure_private_directory(directory / status.report.label)
    replace_file_without_fsync(service_dir / STATUS_FILE, msgspec.json.encode(status))


def _is_on_this_host(target: str) -> bool:
    try:
        found = socket.getaddrinfo(parse_tls_probe_target(target).host, None)
    except (OSError, ValueError):
        return False
    return any(is_local_address(str(address[0])) for *_, address in found)


def _load_leaf(certificate: LiveCertificate) -> x509.Certificate:
    return x509.load_pem_x509_certificate(certificate.cert.read_bytes())


def _matches_key_type_and_cn(
    certificate: LiveCertificate, config: ServiceCertificateConfig
) -> bool:
    """Return whether a certificate's key type and common name match the service's settings."""
    leaf = _load_leaf(certificate)
    names = [name.value for name in leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)]
    allowed = certificate.sans if config.dns_common_name else (config.label,)
    return get_key_type(leaf.public_key()) == config.key and all(n in allowed for n in names)
