"""Deploys a certificate: install it, run the hooks, probe the ports, and roll back on failure.

A certificate that failed to deploy stays on disk and is retried before a new one is requested. A
deployment that was interrupted by a kill or shutdown is completed at the next start. To detect
this, `delivery.json` records the last completed deployment. If it does not name the live
certificate, that certificate's hooks still have to run.
"""

import contextlib
import fcntl
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from broker.clock import boottime_ms, wall_clock_s
from broker.errors import CSRRejectedError, MalformedMessageError, MeshError, NotFoundError
from broker.runtime.files import ensure_private_directory, replace_file_without_fsync
from broker.runtime.log_events import EventName
from broker.runtime.logs import log
from broker.runtime.settings import RenewalSettings
from broker.units import UnixSeconds
from broker.wire.console_api import HookRun
from broker.wire.ids import ServedState
from broker.wire.json_files import decode_json
from broker.wire.renewal import ReportOwnCertificate
from broker.wire.work import DryRunHookResult, InstallResult
from workers.renewal.hookset import HookSet, build_hook_environment
from workers.renewal.logic import (
    DETAIL_LENGTH_MAX,
    DeploymentRecord,
    HookEvent,
    ProbeResult,
    can_roll_back_to,
    choose_issued_or_renewed_hook_event,
    decide_deployment_outcome,
    describe_hook_failure,
    format_deployment_status_message,
)
from workers.renewal.probe import TLSPortProber
from workers.renewal.reusable_certificate import (
    CertificateDeploymentRequirements,
    find_newer_undeployed_certificate,
    is_certificate_reusable,
)
from workers.shared.certificates.leaf_validation import parse_certificate
from workers.shared.certificates.store import CertificateStore, RepairResult
from workers.shared.certificates.versions import LiveCertificate
from workers.shared.peers.threaded_calls import WorkerShuttingDownError

RETRYABLE_STATES: frozenset[ServedState] = frozenset({"failed", "stale"})
"""Deployment states that a retry may fix."""

ROLLBACK_MARGIN_ATTEMPTS = 2
"""Roll back only if the old certificate lasts for this many more attempts.

One retry is needed before it expires, and that retry may be late.
"""

ROOTS_MAX = 4
"""Maximum number of roots in a report. A node trusts at most two."""


class CertificateDeployer(msgspec.Struct):
    """Deploys the certificates of one host.

    Attributes:
        policy: The `[renewal]` settings.
        server_name: The SNI name for probes.
    """

    store: CertificateStore
    hooks: HookSet
    prober: TLSPortProber
    policy: RenewalSettings
    server_name: str
    _logged_damage: str = ""

    def install_and_deploy(
        self, leaf: bytes, issuing: bytes, *roots: bytes, cross: bytes = b""
    ) -> InstallResult:
        """Install and deploy a certificate for the pending key, and return the result.

        Raises:
            MeshError: The certificate was not installed, and nothing changed.
        """
        before = self.store.load_live_certificate()
        event = choose_issued_or_renewed_hook_event(before)
        self._run_pre_hooks(event, before)
        # Hold the lock so that a worker starting now does not treat this deployment as interrupted.
        with self._try_lock_deployment():
            installed = self.store.install(leaf, issuing, *roots, cross=cross)
            live = self.store.load_live_certificate()
            if live is None or live.serial != installed.serial:
                raise NotFoundError(
                    "a concurrent installation has already replaced this certificate"
                )
            log(EventName.CERTIFICATE_INSTALLED, host=live.host, serial=live.serial)
            return self._run_deploy_hooks_and_probes(live, event, installed.previous)

    def find_undeployed_certificate(
        self, criteria: CertificateDeploymentRequirements, now: UnixSeconds
    ) -> LiveCertificate | None:
        """Return a certificate on disk that still has to be deployed, if there is one.

        This is either a version newer than the live one (see `pending_version`), or the live one if
        its hooks or probes failed. The live one is not returned when the operator requested a new
        certificate (`criteria.max_age_s`).
        """
        pending, record = (
            find_newer_undeployed_certificate(self.store, criteria, now),
            self.read_live_cert_deployment_record(),
        )
        if (
            pending is not None
            or criteria.max_age_s
            or record is None
            or record.state not in RETRYABLE_STATES
        ):
            return pending
        live = self.store.load_live_certificate()
        return live if live is not None and is_certificate_reusable(live, criteria, now) else None

    def redeploy(self, certificate: LiveCertificate) -> InstallResult:
        """Deploy a previously installed certificate again. Raises the same errors as `install`."""
        before = self.store.load_live_certificate()
        is_live = before is not None and before.version == certificate.version
        first = is_live and not self.store.get_previous_version_name()
        event: HookEvent = "issued" if first else "renewed"
        self._run_pre_hooks(event, before)
        with self._try_lock_deployment():
            live = (
                certificate
                if is_live
                else self.store.reactivate_rolled_back_version(certificate.version)
            )
            log(EventName.CERTIFICATE_REDELIVERED, host=live.host, serial=live.serial)
            # A certificate that was already live is not rolled back. That decision was made on its
            # first deployment.
            return self._run_deploy_hooks_and_probes(
                live, event, "" if is_live or before is None else before.version
            )

    def delete_deployment_record(self) -> None:
        """Delete the deployment record, so that hooks run again after their settings changed."""
        self._deployment_record_path.unlink(missing_ok=True)

    def resume_interrupted_deployment(self) -> None:
        """Finish an interrupted deployment, whose hooks may not have run."""
        live = self.store.load_live_certificate()
        if live is None or self.read_live_cert_deployment_record() is not None:
            return
        with self._try_lock_deployment() as acquired:
            if acquired and self.read_live_cert_deployment_record() is None:
                previous = self.store.get_previous_version_name()
                event: HookEvent = "renewed" if previous else "issued"
                self._run_deploy_hooks_and_probes(live, event, previous)

    def repair_live_certificate(self, roots: Sequence[bytes]) -> bool:
        """Restore an intact version if the live certificate is damaged, and return whether it did.

        After a restore the hooks must run again, because services may have loaded the damaged
        files.

        Args:
            roots: The currently trusted roots, in DER.
        """
        try:
            repair = self.store.repair_live_version(
                [parse_certificate(der, "root certificate") for der in roots]
            )
            if repair is not None and repair.version:
                self.hooks.clear_finished_hook_attempts()
                self._deployment_record_path.unlink(missing_ok=True)
        except OSError as error:
            repair = RepairResult(f"repair failed: {error}", "")
        detail = repair.detail if repair is not None else ""
        if repair is not None and detail != self._logged_damage:
            log(
                EventName.CERTIFICATE_DAMAGED,
                host=self.store.host,
                detail=detail,
                version=repair.version,
            )
        self._logged_damage = detail
        return repair is not None and bool(repair.version)

    def reprobe_ports_serving_old_cert(self) -> None:
        """Probe again the ports that still served the old certificate after a deployment.

        If all of them now serve the new one, the state changes from `stale` to `served`.
        """
        live, record = self.store.load_live_certificate(), self.read_live_cert_deployment_record()
        if live is None or record is None or record.state != "stale":
            return
        probes = self.prober.probe_each_target_once(
            self.policy.probe, live.serial, self.server_name
        )
        if probes and all(probe.served for probe in probes):
            self._write_deployment_record(DeploymentRecord(live.serial, "served"))

    def record_delayed_probe_results(
        self, live: LiveCertificate, probes: Sequence[ProbeResult]
    ) -> DeploymentRecord:
        """Finish a deployment by recording the TLS probes that the caller ran after its hooks.

        Rolls back only if a port still serves the previous certificate.
        """
        previous = self.store.version(self.store.get_previous_version_name())
        probes = [  # the previous certificate is not unrelated, even if it has other names
            msgspec.structs.replace(probe, foreign_identity="")
            if previous is not None and probe.served_serial == previous.serial
            else probe
            for probe in probes
        ]
        may_roll_back = (
            self.policy.rollback
            and previous is not None
            and any(probe.served_serial == previous.serial for probe in probes)
            and can_roll_back_to(previous, self.policy.backoff_max.ms, wall_clock_s())
        )
        outcome = decide_deployment_outcome((), probes, may_roll_back=may_roll_back)
        restored, error_text = None, ""
        if outcome.roll_back and previous is not None:
            self.hooks.clear_finished_hook_attempts()
            restored, error_text = self._roll_back_to_previous_certificate(
                previous.version, live, "renewed", ()
            )
        detail = format_deployment_status_message(
            outcome, restored.serial if restored else "", error_text
        )
        record = DeploymentRecord((restored or live).serial, outcome.state, detail)
        self._write_deployment_record(record)
        if outcome.state == "stale":
            log(EventName.CERTIFICATE_SERVED_MISMATCH, host=live.host, detail=detail)
        return record

    def build_deployment_report(self) -> ReportOwnCertificate:
        """Build the report of this node's deployed certificate and its deployment state.

        A new certificate is reported only once its deployment has finished. While any worker is
        still running hooks or probes, the previous one is reported.
        """
        live, record = self._load_last_deployed_certificate()
        damage = self.store.describe_newest_version_damage()
        if live is None:
            return ReportOwnCertificate(
                present=False,
                serial="",
                not_before=UnixSeconds(0),
                not_after=UnixSeconds(0),
                state="unknown",
                detail="",
                damage=damage,
            )
        return ReportOwnCertificate(
            present=True,
            serial=live.serial,
            not_before=live.not_before,
            not_after=live.not_after,
            state=record.state if record else "installed",
            detail=record.detail if record else "",
            roots=live.trusted_root_fingerprints()[:ROOTS_MAX],
            issuing=live.read_issuing_certificate(),
            damage=damage,
        )

    def run_hooks_for_event(self, event: str) -> str:
        """Run the hooks for a node event. Return a description of the failures, or ""."""
        runs = self.hooks.run(
            "deploy", event, build_hook_environment(self.store, self.store.load_live_certificate())
        )
        return "; ".join(map(describe_hook_failure, _filter_failed_hook_runs(runs)))[
            :DETAIL_LENGTH_MAX
        ]

    def dry_run_hook(self, name: str) -> DryRunHookResult:
        """Run one hook with CERTMESH_DRY_RUN=1 and return its result.

        Raises:
            NotFoundError: No hook has that name.
        """
        command = self.hooks.find_hook(name)
        if command is None:
            raise NotFoundError(f"this node has no hook named {name}", hint="certmesh hook list")
        environment = build_hook_environment(
            self.store, self.store.load_live_certificate(), dry_run=True
        )
        run = self.hooks.run_single_hook(command, environment)
        return DryRunHookResult(run.exit, round(run.took_s * 1000), run.timed_out)

    def get_max_deployment_duration_ms(self) -> int:
        """Return the maximum total time for hooks and probes."""
        return self.hooks.get_max_total_run_time_ms() + self.prober.get_max_probe_duration_ms(
            self.policy.probe
        )

    def _run_pre_hooks(self, event: HookEvent, before: LiveCertificate | None) -> None:
        self.hooks.clear_finished_hook_attempts()
        runs = self.hooks.run("pre", event, build_hook_environment(self.store, before))
        failures = _filter_failed_hook_runs(runs)
        if failures:
            raise CSRRejectedError(
                f"certificate not installed: {'; '.join(map(describe_hook_failure, failures))}",
                hint="fix or remove the hook in hooks.d/pre",
            )

    def _run_deploy_hooks_and_probes(
        self, live: LiveCertificate, event: HookEvent, previous: str
    ) -> InstallResult:
        """Run the hooks and probes for the live certificate, and roll back if they fail."""
        started_ms = boottime_ms()
        runs = self.hooks.run("deploy", event, build_hook_environment(self.store, live))
        hook_ms = boottime_ms() - started_ms if runs else 0
        failures = _filter_failed_hook_runs(runs)
        probes = (
            () if failures else self.prober.probe(self.policy.probe, live.serial, self.server_name)
        )
        previous_certificate = self.store.version(previous)
        took_ms = boottime_ms() - started_ms
        attempts_ms = ROLLBACK_MARGIN_ATTEMPTS * (self.policy.attempt_every.ms + took_ms)
        may_roll_back = self.policy.rollback and can_roll_back_to(
            previous_certificate, attempts_ms, wall_clock_s()
        )
        outcome = decide_deployment_outcome(failures, probes, may_roll_back=may_roll_back)
        restored, error_text = None, ""
        if outcome.roll_back:
            restored, error_text = self._roll_back_to_previous_certificate(
                previous, live, event, failures
            )
        error_text = error_text or self._run_post_hooks(event, restored or live)
        detail = format_deployment_status_message(
            outcome, restored.serial if restored else "", error_text
        )
        state = "failed" if restored else outcome.state
        self._write_deployment_record(DeploymentRecord((restored or live).serial, state, detail))
        if outcome.state == "stale":
            log(EventName.CERTIFICATE_SERVED_MISMATCH, host=live.host, detail=detail)
        return InstallResult(serial=live.serial, state=state, detail=detail, hook_ms=hook_ms)

    def _roll_back_to_previous_certificate(
        self,
        previous: str,
        failed: LiveCertificate,
        event: HookEvent,
        earlier_failures: Sequence[HookRun],
    ) -> tuple[LiveCertificate | None, str]:
        """Restore the previous version and rerun its deploy hooks.

        Return the restored certificate (None if the rollback failed) and a description of any
        errors. Failures that are already in `earlier_failures` are not repeated in full.
        """
        try:
            restored = self.store.rollback(previous, instead_of=failed.version)
        except MeshError as error:
            return None, f"rollback failed: {error.detail}"
        log(EventName.CERTIFICATE_ROLLED_BACK, host=restored.host, serial=restored.serial)
        environment = build_hook_environment(self.store, restored)
        try:
            failures = _filter_failed_hook_runs(
                self.hooks.run("deploy", event, environment, retry=False)
            )
        except WorkerShuttingDownError:
            # The record may still describe the restored certificate's original deployment. Remove
            # it so that the hooks run again, because the service may have loaded the failed
            # certificate in the meantime.
            self._deployment_record_path.unlink(missing_ok=True)
            raise
        known = set(map(describe_hook_failure, earlier_failures))
        messages = dict.fromkeys(
            "the hook also fails with the previous certificate"
            if text in known
            else f"after the rollback, {text}"
            for text in map(describe_hook_failure, failures)
        )
        return restored, "; ".join(messages)

    def _run_post_hooks(self, event: HookEvent, live: LiveCertificate) -> str:
        # A failed post hook is reported but causes no rollback, because the certificate is
        # deployed.
        runs = self.hooks.run("post", event, build_hook_environment(self.store, live))
        return "; ".join(map(describe_hook_failure, _filter_failed_hook_runs(runs)))

    def _load_last_deployed_certificate(
        self,
    ) -> tuple[LiveCertificate | None, DeploymentRecord | None]:
        """Return the most recently deployed certificate and its record, if there is one."""
        live, last = self.store.load_live_certificate(), self._read_deployment_record()
        if live is None or last is None or last.serial == live.serial:
            return live, last
        previous_certificate = self.store.version(self.store.get_previous_version_name())
        if (
            previous_certificate is None
            or previous_certificate.serial != last.serial
            or previous_certificate.not_after < wall_clock_s()
        ):
            return live, None
        return previous_certificate, last

    def read_live_cert_deployment_record(self) -> DeploymentRecord | None:
        """Return the live certificate's deployment record, or None if it is unfinished."""
        live, last = self.store.load_live_certificate(), self._read_deployment_record()
        return (
            last if live is not None and last is not None and last.serial == live.serial else None
        )

    def _read_deployment_record(self) -> DeploymentRecord | None:
        try:
            return decode_json(self._deployment_record_path.read_bytes(), DeploymentRecord)
        except (OSError, MalformedMessageError):
            return None

    def _write_deployment_record(self, record: DeploymentRecord) -> None:
        live = self.store.load_live_certificate()
        if live is None or live.serial != record.serial:
            return  # this worker was suspended, and another one has deployed a certificate since
        record = msgspec.structs.replace(record, at=wall_clock_s())
        # No fsync: if a power failure loses the record, `resume_interrupted_deployment` runs the
        # hooks again.
        replace_file_without_fsync(self._deployment_record_path, msgspec.json.encode(record))
        self.hooks.clear_finished_hook_attempts()

    @property
    def _deployment_record_path(self) -> Path:
        return self.store.directory / "delivery.json"

    @contextlib.contextmanager
    def _try_lock_deployment(self) -> Iterator[bool]:
        """Try to take the deployment lock without blocking, and yield whether it was acquired."""
        ensure_private_directory(self.store.directory.parent)
        ensure_private_directory(self.store.directory)
        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
        descriptor = os.open(self.store.directory / ".settling", flags, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            yield False
        else:
            yield True
        finally:
            os.close(descriptor)


def _filter_failed_hook_runs(runs: Sequence[HookRun]) -> list[HookRun]:
    return [run for run in runs if run.failed]
