"""Renews this host's SSH certificate, and checks that sshd serves it and enforces revocations.

The worker reads only the public host key. It asks the CA every hour and whenever something changes
on the host, and the CA answers with the current certificate unless a new one is due.
"""

import contextlib
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from broker.common import errors, path_checks
from broker.common.certfiles.ssh import (
    SSHCertificateInfo,
    SSHPublicKey,
    parse_certificate,
    parse_public_key,
)
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.host import openssh, openssh_config, sshd, sshd_usage
from broker.common.host.openssh import SSHServer, SSHSetup, SSHStatus
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.units import DAY_S, UnixSeconds, compute_backoff_ms, compute_due_time
from broker.wire.people.ssh import SSHHostCertificate, SSHHostKeyBody, SSHTrustView
from broker.wire.people.ssh_trust import (
    ALLOW_MAX,
    UNCHECKED,
    AllowedRole,
    SSHAnchors,
    SSHHostReport,
)
from workers.renewal.deployment import driver, machine
from workers.renewal.deployment.records import (
    DeploymentHealth,
    DeploymentProgress,
    DeploymentRecord,
    DeploymentRules,
)
from workers.renewal.deployment.ssh_target import SSHTarget
from workers.renewal.outcomes import DETAIL_LENGTH_MAX
from workers.shared.loop import WorkerContext
from workers.shared.push_renewal.report import append_hint
from workers.shared.ssh_krls import update_krls

CHECK_INTERVAL_MS = 3_600_000
RETRY_MS_MIN = 2_000
RETRY_MS_MAX = 600_000
OVERDUE_AT = 0.7
"""After this fraction of a certificate's lifetime, not reaching the CA counts as a failure."""

RequestCertificate = Callable[[SSHHostKeyBody], SSHHostCertificate]


class SSHHostMaintainer:
    """Keeps this host's SSH certificate and key revocation lists in `openssh.LIVE_DIR` current.

    Attributes:
        report: The latest result, for the heartbeat.
    """

    def __init__(self, ctx: WorkerContext, request: RequestCertificate) -> None:
        self._ctx = ctx
        self._request = request
        self._checked: tuple[object, ...] = ()
        self._next_check_ms = 0
        self._failures = 0
        self._result = UNCHECKED
        self._needs_retry = False
        self._sshd: sshd.Daemon | None = None
        self._confirmed_load_ns = 0
        self._deployment = DeploymentRecord()
        self._deployment_hint = ""
        self._run_id = ""
        self.report = UNCHECKED

    def maintain(self, tls_serial: str) -> None:
        """Repair the KRLs, and check the certificate if that is due. Failures go into the report.

        A new `tls_serial` triggers a check, because the host's names may have changed.
        """
        setup = None
        try:
            setup = openssh.require_ssh_setup_for_node(self._ctx.paths.home)
            view = update_krls(self._ctx, setup)
        except errors.ConflictError as error:
            failed = _make_failed_ssh_host_report(error, UNCHECKED)
            self._update_and_save_ssh_host_report(
                setup, replace(failed, uses_user_ca="no", uses_user_krl="no")
            )
            return
        except (errors.NotFoundError, errors.StorageError) as error:
            # The lists on disk may be older than those that were last reported.
            unknown = replace(self.report, krl_term=0, krl_sequence=0, uses_user_krl="unknown")
            self._update_and_save_ssh_host_report(
                setup, _make_failed_ssh_host_report(error, unknown)
            )
            return
        if self._get_values_that_trigger_recheck(setup, view, tls_serial) != self._checked:
            self._next_check_ms = self._failures = 0
        if boottime_ms() >= self._next_check_ms:
            self._check(setup, view)
            self._checked = self._get_values_that_trigger_recheck(setup, view, tls_serial)
        anchors = view.trust.anchors
        report = replace(
            self._result,
            outdated=anchors.authorities != () and not _is_up_to_date(setup, anchors),
            krl_term=view.term,
            krl_sequence=view.bundle_sequence,
        )
        report = _mark_stale(report) if report.outdated else replace(report, verdict=report.state)
        self._update_and_save_ssh_host_report(setup, self._add_usage(setup, report))

    def _add_usage(self, setup: SSHSetup, report: SSHHostReport) -> SSHHostReport:
        """Add whether sshd uses our user CA and KRL. This runs no program, so it is never stale."""
        if setup.server is None or not _accepts_users(setup):
            return report
        loaded_ns = sshd.get_load_time_ns(setup.server.pid_file)
        usage = sshd_usage.check(setup.server, self._sshd, self._confirmed_load_ns)
        self._confirmed_load_ns = loaded_ns if usage.user_krl == "yes" else 0
        report = replace(report, uses_user_ca=usage.user_ca, uses_user_krl=usage.user_krl)
        is_ignored = "no" in {usage.user_ca, usage.user_krl}
        if not setup.is_complete or not usage.problem or (report.detail and not is_ignored):
            return report
        state = "stale" if is_ignored and report.state != "failed" else report.state
        return _mark_stale(_add_fault(replace(report, state=state), usage.problem, str(usage.hint)))

    def _get_values_that_trigger_recheck(
        self, setup: SSHSetup, view: SSHTrustView, serial: str
    ) -> tuple[object, ...]:
        """Return a snapshot of the state whose change triggers an SSH certificate check."""
        key = setup.server and openssh.read_file(Path(setup.server.host_key))
        loaded_ns = setup.server and sshd.get_load_time_ns(setup.server.pid_file)
        is_revoked = any(s.serial == self._result.serial for s in view.trust.hosts.serials)
        authority = (view.pin, bool(view.trust.anchors.authorities))
        certificate = openssh.read_file(openssh.HOST_CERTIFICATE)
        return (setup.run_id, key, loaded_ns, certificate, is_revoked, authority, serial)

    def _update_and_save_ssh_host_report(
        self, setup: SSHSetup | None, report: SSHHostReport
    ) -> None:
        if report.detail and report.detail != self.report.detail:
            log(EventName.CERTIFICATE_RENEWAL_FAILED, host="ssh", detail=report.detail)
        self.report = report
        if setup is not None:
            trusts = tuple(authority.pin for authority in setup.anchors.authorities)
            pairs = tuple(
                AllowedRole(name, role) for name, roles in setup.allow.items() for role in roles
            )
            self.report = replace(
                report,
                trusts=trusts,
                accepts_users=_accepts_users(setup),
                allow=pairs if 0 < len(pairs) <= ALLOW_MAX else None,
            )
            with contextlib.suppress(OSError):
                openssh.save_ssh_status(SSHStatus(setup.run_id, self.report))

    def _check(self, setup: SSHSetup, view: SSHTrustView) -> None:
        self._needs_retry = False
        try:
            self._find_sshd(setup.server)
            if setup.server is not None and setup.server.host_key:
                self._result = self._renew_and_deploy_ssh_host_certificate(
                    setup, setup.server, view
                )
            else:
                if not view.trust.anchors.authorities:
                    self._request(SSHHostKeyBody(""))
                self._result = SSHHostReport("installed")
        except errors.MeshError as error:
            self._result = _make_failed_ssh_host_report(error, self._result)
        except OSError as error:
            failure = errors.StorageError(
                f"cannot write {openssh.HOST_CERTIFICATE}: {error.strerror}"
            )
            self._result = _make_failed_ssh_host_report(failure, self._result)
        self._needs_retry |= setup.server is not None and self._sshd is None
        self._failures = self._failures + 1 if self._needs_retry or self._result.detail else 0
        retry_ms = compute_backoff_ms(self._failures, RETRY_MS_MIN, RETRY_MS_MAX)
        self._next_check_ms = boottime_ms() + (retry_ms if self._failures else CHECK_INTERVAL_MS)

    def _find_sshd(self, server: SSHServer | None) -> None:
        self._ctx.send_heartbeat(4 * openssh.TOOL_TIMEOUT_S * 1000)
        self._sshd = None
        with contextlib.suppress(errors.MeshError):
            self._sshd = sshd.find(server.pid_file) if server is not None else None

    def _renew_and_deploy_ssh_host_certificate(
        self, setup: SSHSetup, server: SSHServer, view: SSHTrustView
    ) -> SSHHostReport:
        if not (text := _read_text(Path(server.host_key))):
            raise errors.NotFoundError(
                f"cannot read {server.host_key}", hint="as root: ssh-keygen -A"
            )
        key = parse_public_key(text, server.host_key)
        previous = _read_text(openssh.HOST_CERTIFICATE)
        try:
            answer = self._request(SSHHostKeyBody(key.line, proofs=server.proofs))
        except errors.MeshError as error:
            if isinstance(
                error, errors.ConflictError
            ) or not _is_certificate_usable_during_ca_outage(previous, key, view):
                raise
            answer = SSHHostCertificate(previous)
            self._needs_retry = True
        issued = parse_certificate(answer.certificate)
        if issued is None or issued.key_hash != key.key_hash:
            raise errors.MalformedMessageError(
                "the CA's answer is not a certificate for this host key"
            )
        if setup.run_id != self._run_id or not _is_good_for_a_day(previous, key, view):
            self._run_id = setup.run_id
            self._deployment = DeploymentRecord()
        is_paused = machine.is_paused(self._deployment, issued.serial, wall_clock_s())
        if not is_paused and openssh.write_if_changed(
            openssh.HOST_CERTIFICATE, f"{answer.certificate}\n".encode()
        ):
            log(EventName.CERTIFICATE_RENEWED, host="ssh", serial=issued.serial)
        not_after = UnixSeconds(min(issued.not_after, 1 << 40))  # "forever" exceeds the wire limit
        if not setup.anchors.authorities or not _exists(openssh.SERVER_DROP_IN, setup):
            # `certmesh ssh enable` is waiting for the certificate, or was interrupted.
            return SSHHostReport("installed", "", issued.serial, not_after=not_after)
        result = self._deploy(server, answer.certificate, previous)
        if result.state == "served" and answer.needs_confirmation:
            self._request(SSHHostKeyBody(key.line, issued.serial, server.proofs))
        report = SSHHostReport(result.state, "", issued.serial, not_after=not_after)
        return _add_fault(report, result.detail, self._deployment_hint) if result.detail else report

    def _deploy(self, server: SSHServer, certificate: str, previous: str) -> DeploymentHealth:
        """Have sshd serve the installed certificate."""
        self._ctx.send_heartbeat(5 * openssh.TOOL_TIMEOUT_S * 1000)
        target = SSHTarget(server, self._sshd, certificate, previous, self._wait)
        is_paused = machine.is_paused(self._deployment, target.serial, wall_clock_s())
        if is_paused and not target.is_served():
            return self._deployment.health
        try:
            # Nothing is saved, because each check starts by asking sshd what it serves.
            state = machine.begin(self._deployment, DeploymentProgress(serial=target.serial))
            state = driver.run(
                target, _note_expiry(state, previous), DeploymentRules(), save=lambda _: None
            )
        finally:
            if target.was_reloaded:
                self._find_sshd(server)
        self._deployment = state if target.was_reloaded else machine.reset_retries(state)
        self._deployment_hint = target.hint
        return state.health

    def _wait(self, wait_ms: int) -> None:
        self._ctx.wait(wait_ms)
        self._ctx.send_heartbeat(4 * openssh.TOOL_TIMEOUT_S * 1000)


def _note_expiry(state: DeploymentRecord, previous: str) -> DeploymentRecord:
    """Record when the certificate being replaced expires, which ends a pause."""
    info = parse_certificate(previous)
    if info is None or info.serial == state.progress.serial:
        return state
    health = replace(state.health, in_use=info.serial, in_use_until=UnixSeconds(info.not_after))
    return DeploymentRecord(health, replace(state.progress, before=health))


def _is_up_to_date(setup: SSHSetup, anchors: SSHAnchors) -> bool:
    """Return whether the SSH drop-in files exist and were written for the current `anchors`.

    If so, running `certmesh ssh enable` again would change nothing.
    """
    has_drop_in = setup.server is None or _exists(openssh.SERVER_DROP_IN, setup)
    has_files = has_drop_in and _exists(openssh.CLIENT_DROP_IN, setup)
    return setup.is_complete and has_files and anchors == setup.anchors


def _exists(drop_in: Path, setup: SSHSetup) -> bool:
    """Return whether a file exists. Where only root can see it, as on Red Hat, go by the setup."""
    changed_ns = openssh_config.get_change_time_ns(drop_in)
    return setup.is_complete if changed_ns is None else bool(changed_ns)


def _accepts_users(setup: SSHSetup) -> bool:
    """Return whether sshd may accept user certificates, also after an interrupted change."""
    return bool(setup.allow) or path_checks.exists(openssh.USER_CAS)


def _is_certificate_usable_during_ca_outage(
    certificate: str, key: SSHPublicKey, view: SSHTrustView
) -> bool:
    """Return whether the SSH certificate matches `key`, is not revoked and is not overdue.

    Such a certificate is good enough while the CA is unavailable.
    """
    if (info := _parse_if_usable(certificate, key, view)) is None:
        return False
    return wall_clock_s() < compute_due_time(info.not_before, info.not_after, OVERDUE_AT)


def _is_good_for_a_day(certificate: str, key: SSHPublicKey, view: SSHTrustView) -> bool:
    info = _parse_if_usable(certificate, key, view)
    return info is not None and info.not_after - wall_clock_s() > DAY_S


def _parse_if_usable(
    certificate: str, key: SSHPublicKey, view: SSHTrustView
) -> SSHCertificateInfo | None:
    info = parse_certificate(certificate)
    if info is None or info.key_hash != key.key_hash:
        return None
    return None if any(entry.serial == info.serial for entry in view.trust.hosts.serials) else info


def _make_failed_ssh_host_report(error: errors.MeshError, before: SSHHostReport) -> SSHHostReport:
    return _add_fault(replace(before, state="failed", verdict="failed"), error.detail, error.hint)


def _add_fault(report: SSHHostReport, cause: str, hint: str) -> SSHHostReport:
    return replace(
        report,
        detail=append_hint(cause, hint)[:DETAIL_LENGTH_MAX],
        cause=cause[:DETAIL_LENGTH_MAX] if hint else "",
        hint=hint[:DETAIL_LENGTH_MAX],
    )


def _mark_stale(report: SSHHostReport) -> SSHHostReport:
    return replace(report, verdict="failed" if report.state == "failed" else "stale")


def _read_text(path: Path) -> str:
    return openssh.read_file(path).decode(errors="replace").strip()
