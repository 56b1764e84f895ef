"""Installs an X.509 certificate, takes it through the deployment `pipeline`, and keeps a record.

The host certificate and every service certificate go through this code. They differ only in their
hooks and their `ProbePolicy`.

A certificate that failed to deploy stays on disk and is retried before a new one is requested. A
deployment that was interrupted by a kill or shutdown is completed at the next start. To detect
this, `delivery.json` records the last completed deployment. If it does not name the live
certificate, that certificate's hooks still have to run.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from broker.clock import boottime_ms, wall_clock_s
from broker.errors import CSRRejectedError, MalformedMessageError, NotFoundError
from broker.runtime import locks
from broker.runtime.files import ensure_private_directory, replace_file_without_fsync
from broker.runtime.log_events import EventName
from broker.runtime.logs import log
from broker.settings.sections import RenewalSettings
from broker.units import UnixSeconds
from broker.wire.console_api import HookRun
from broker.wire.deployments import DeploymentStep
from broker.wire.ids import ServedState
from broker.wire.json_files import decode_json
from broker.wire.renewal import ReportOwnCertificate
from broker.wire.work import DryRunHookResult, InstallResult
from workers.renewal import logic, pipeline, reusable_certificate
from workers.renewal.client_paths import ClientPaths
from workers.renewal.hookset import HookSet, build_hook_environment
from workers.renewal.probe import WAIT_MS, TLSPortProber
from workers.renewal.probe_policy import ProbePolicy, get_next_check_ms
from workers.renewal.tls_target import TLSTarget
from workers.shared.certificates.leaf_validation import parse_certificate
from workers.shared.certificates.store import CertificateStore, RepairResult
from workers.shared.certificates.versions import LiveCertificate

ROLLBACK_MARGIN_ATTEMPTS = 2
"""Roll back only if the old certificate lasts for this many more attempts.

One retry is needed before it expires, and that retry may be late.
"""

RECORD_FILE = "delivery.json"

SLOW_CHECK_MS = 2_000
"""A port check that takes this long has probably run into a timeout."""

ROOTS_MAX = 4
"""Maximum number of roots in a report. A node trusts at most two."""


class CertificateInUse(NamedTuple):
    """The certificate that a service has loaded. Its files may no longer be in the store."""

    serial: str
    not_after: UnixSeconds


class _PortCheck(msgspec.Struct):
    """One probe of each port. A port that is silent has until `deadline_ms` to come back."""

    live: LiveCertificate
    record: logic.DeploymentRecord
    deadline_ms: int
    started_ms: int
    ended_ms: int = 0
    probes: Sequence[logic.ProbeResult] = ()


class CertificateDeployer(msgspec.Struct):
    """Deploys the certificates of one host or service.

    Attributes:
        policy: The `[renewal]` settings, with the probes of this certificate.
        server_name: The SNI name for probes. If empty, they take all of a client's paths.
    """

    store: CertificateStore
    hooks: HookSet
    prober: TLSPortProber
    policy: RenewalSettings
    server_name: str
    probing: ProbePolicy = ProbePolicy()
    was_check_slow: bool = False
    _check_ahead: _PortCheck | None = None
    _logged_damage: str = ""
    _checked_ms: int | None = None
    _restart_deadline_ms: int | None = None
    _paths: tuple[ClientPaths, ...] = ()

    @property
    def awaits_restart(self) -> bool:
        """Whether a port has just gone silent, so that `check_ports` should run again soon."""
        return self._restart_deadline_ms is not None

    def install_and_deploy(
        self, leaf: bytes, issuing: bytes, *roots: bytes, cross: bytes = b""
    ) -> InstallResult:
        """Install and deploy a certificate for the pending key, and return the result.

        Raises:
            MeshError: The certificate was not installed, and nothing changed.
        """
        before = self.store.load_live_certificate()
        event = logic.choose_issued_or_renewed_hook_event(before)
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
        self, criteria: reusable_certificate.CertificateDeploymentRequirements, now: UnixSeconds
    ) -> LiveCertificate | None:
        """Return a certificate on disk that still has to be deployed, if there is one.

        This is either a version newer than the live one, or the live one if
        its hooks or probes failed. The live one is not returned when the operator requested a new
        certificate (`criteria.max_age_s`).
        """
        pending, record = (
            reusable_certificate.find_newer_undeployed(self.store, criteria, now),
            self.read_live_cert_deployment_record(),
        )
        if pending is not None or criteria.max_age_s or record is None or not record.needs_retry:
            return pending
        live = self.store.load_live_certificate()
        return (
            live
            if live is not None
            and reusable_certificate.is_certificate_reusable(live, criteria, now)
            else None
        )

    def redeploy(self, certificate: LiveCertificate) -> InstallResult:
        """Deploy a previously installed certificate again. Raises the same errors as `install`."""
        before = self.store.load_live_certificate()
        is_live = before is not None and before.version == certificate.version
        first = is_live and not self.store.get_previous_version_name()
        event: logic.HookEvent = "issued" if first else "renewed"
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

    def resume_interrupted_deployment(self) -> None:
        """Finish an interrupted deployment, whose hooks may not have run."""
        live = self.store.load_live_certificate()
        if live is None or self.read_live_cert_deployment_record() is not None:
            return
        with self._try_lock_deployment() as acquired:
            if acquired and self.read_live_cert_deployment_record() is None:
                previous = self.store.get_previous_version_name()
                event: logic.HookEvent = "renewed" if previous else "issued"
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

    def check_ports(self, *, wait: bool = False) -> None:
        """Probe the ports again if that is due, so that the recorded state stays true.

        This also concludes a deployment whose ports were still within their time to switch.

        A service whose port has gone silent may only be restarting, and gets that time as well. A
        later call decides, so that the other certificates are not held up, unless `wait` is set.
        """
        check, self._check_ahead = self._check_ahead, None
        if check is None or not check.probes or boottime_ms() - check.ended_ms > WAIT_MS:
            check = self._plan_port_check()
        self._restart_deadline_ms = None
        if check is None:
            return
        live, record, probes = check.live, check.record, check.probes or self._run_port_check(check)
        is_down = not all(probe.served_serial for probe in probes)
        if is_down and record.is_working and not self.probing.is_device:
            if wait:
                probes = self._probe(live, wait=True)
            elif check.ended_ms < check.deadline_ms:
                self._restart_deadline_ms = check.deadline_ms
                return
        self._checked_ms = boottime_ms()
        if self._read_deployment_record() != record:
            return  # another worker has deployed a certificate in the meantime
        if not record.is_probing:
            self._record_port_check(live, record, probes)
        elif all(probe.served for probe in probes) or (
            abs(wall_clock_s() - record.at) * 1000 >= self.probing.slow_wait_ms
        ):
            target = self._make_target(live, "renewed", record.roll_back_to)
            seen = pipeline.Observation((), probes)
            self._conclude(target, record, seen, self.probing.slow_wait_ms)

    def plan_probes_ahead(self) -> Callable[[], object] | None:
        """Return the probes of the next `check_ports`, if it is due, for `probe.run_together`."""
        check = self._check_ahead = self._plan_port_check()
        return partial(self._run_port_check, check) if check else None

    def _plan_port_check(self) -> _PortCheck | None:
        record = self._read_deployment_record() if self.policy.probe else None
        if record is None or not (self.awaits_restart or self._is_port_check_due(record)):
            return None
        live = self.store.load_live_certificate()
        if live is None or live.serial != record.serial:
            return None  # a deployment is in progress
        deadline_ms = self._restart_deadline_ms or self.prober.start_deadline_ms()
        return _PortCheck(live, record, deadline_ms, boottime_ms())

    def _run_port_check(self, check: _PortCheck) -> Sequence[logic.ProbeResult]:
        check.probes, check.ended_ms = self._probe(check.live, wait=False), boottime_ms()
        self.was_check_slow = check.ended_ms - check.started_ms >= SLOW_CHECK_MS
        return check.probes

    def _is_port_check_due(self, record: logic.DeploymentRecord) -> bool:
        interval_ms = self.probing.get_check_interval_ms(record, wall_clock_s(), boottime_ms())
        if interval_ms is None:
            return False
        checked_ms = self._checked_ms
        return checked_ms is None or boottime_ms() >= get_next_check_ms(checked_ms, interval_ms)

    def _record_port_check(
        self,
        live: LiveCertificate,
        record: logic.DeploymentRecord,
        probes: Sequence[logic.ProbeResult],
    ) -> None:
        state, detail = self.probing.judge_port_check(record, probes)
        if (state, detail) == (record.state, record.detail):
            return
        is_partial = logic.is_partly_served(probes)
        is_working = all(probe.served for probe in probes)
        in_use = live if is_working or is_partial else self._find_certificate_in_use(record)
        step: DeploymentStep = "probe" if detail and not is_working else ""
        record = _build_record(live, in_use, state, detail, step)
        self._write_deployment_record(
            msgspec.structs.replace(
                record, is_partial=is_partial, is_unverified=logic.is_unverified(probes)
            )
        )
        if step:
            log(EventName.CERTIFICATE_SERVED_MISMATCH, host=live.host, detail=detail)

    def _probe(self, live: LiveCertificate, *, wait: bool) -> list[logic.ProbeResult]:
        targets = self.policy.probe
        if self.server_name:
            probe = self.prober.probe if wait else self.prober.probe_each_target_once
            return list(probe(targets, live.serial, self.server_name))
        self._paths = self._paths or tuple(
            ClientPaths(self.prober, target, self.store.directory) for target in targets
        )
        deadline_ms = self.prober.start_deadline_ms() if wait else None
        return [paths.probe(live.serial, live.sans, deadline_ms) for paths in self._paths]

    def describe_state(self) -> logic.DeploymentRecord | None:
        """Return the record of the last deployment, with the certificate that is in use."""
        record = self._read_deployment_record()
        if record is None or record.in_use_until is not None:
            return record
        in_use = self._find_certificate_in_use(record)
        return msgspec.structs.replace(
            record,
            in_use=in_use.serial if in_use else "",
            in_use_until=in_use.not_after if in_use else None,
        )

    def _find_certificate_in_use(
        self, record: logic.DeploymentRecord | None
    ) -> CertificateInUse | None:
        """Return the certificate that the service last loaded, according to `record`."""
        if record is None:
            return None
        if record.in_use_until is not None:
            return CertificateInUse(record.in_use, record.in_use_until)
        if record.step or record.is_probing:
            return None
        # An earlier release wrote the record.
        versions = map(self.store.version, reversed(self.store.list_version_names()))
        version = next((v for v in versions if v and v.serial == record.serial), None)
        return CertificateInUse(version.serial, version.not_after) if version else None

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

    def run_hooks_for_event(self, event: str) -> list[HookRun]:
        """Run the hooks for a node event, and return the runs that failed."""
        environment = build_hook_environment(self.store, self.store.load_live_certificate())
        return logic.select_failed(self.hooks.run("deploy", event, environment))

    def dry_run_hook(self, name: str) -> DryRunHookResult:
        """Run one hook with CERTMESH_DRY_RUN=1 and return its result.

        Raises:
            NotFoundError: No hook has that name.
        """
        command = self.hooks.find_hook(name)
        if command is None:
            raise NotFoundError(f"this host has no hook named {name}", hint="certmesh hook list")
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

    def _run_pre_hooks(self, event: logic.HookEvent, before: LiveCertificate | None) -> None:
        self.hooks.clear_finished_hook_attempts()
        runs = self.hooks.run("pre", event, build_hook_environment(self.store, before))
        failures = logic.select_failed(runs)
        if failures:
            raise CSRRejectedError(
                f"certificate not installed: {logic.describe_hook_failures(failures)}",
                hint="fix or remove the hook in hooks.d/pre",
            )

    def _run_deploy_hooks_and_probes(
        self, live: LiveCertificate, event: logic.HookEvent, previous: str
    ) -> InstallResult:
        """Run the hooks and probes for the live certificate, and roll back if they fail."""
        target, earlier = self._make_target(live, event, previous), self._read_deployment_record()
        started_ms, is_slow = boottime_ms(), bool(self.probing.slow_wait_ms)
        seen = pipeline.activate(target, wait=not is_slow)
        is_slow = is_slow and not self.hooks.is_reload_skipped
        self._checked_ms = boottime_ms()
        if is_slow and not all(probe.served for probe in seen.probes):
            in_use = self._find_certificate_in_use(earlier)
            record = _build_record(live, in_use, "installed", "", "")
            record = msgspec.structs.replace(record, is_probing=True, roll_back_to=previous)
            self._write_deployment_record(record)
        else:
            record = self._conclude(target, earlier, seen, boottime_ms() - started_ms)
        return InstallResult(live.serial, record.state, record.detail, target.hook_ms)

    def _make_target(
        self, live: LiveCertificate, event: logic.HookEvent, previous: str
    ) -> TLSTarget:
        forget_record = partial(self._deployment_record_path.unlink, missing_ok=True)
        probe = partial(self._probe, live)
        return TLSTarget(self.store, self.hooks, live, event, previous, probe, forget_record)

    def _conclude(
        self,
        target: TLSTarget,
        earlier: logic.DeploymentRecord | None,
        seen: pipeline.Observation,
        took_ms: int,
    ) -> logic.DeploymentRecord:
        """Finish the pipeline, and record the result in place of the `earlier` one."""
        live, previous = target.live, self.store.version(target.previous)
        probes = [  # the previous certificate is not unrelated, even if it has other names
            msgspec.structs.replace(probe, foreign_identity="")
            if previous is not None and probe.served_serial == previous.serial
            else probe
            for probe in seen.probes
        ]
        attempts_ms = ROLLBACK_MARGIN_ATTEMPTS * (self.policy.attempt_every.ms + took_ms)
        may_roll_back = self.policy.rollback and logic.can_roll_back_to(
            previous, attempts_ms, wall_clock_s()
        )
        was_served = earlier is not None and (earlier.is_working or earlier.is_partial)
        result = pipeline.conclude(
            target,
            seen._replace(probes=probes),
            self.probing,
            previous.serial if previous is not None and may_roll_back else "",
            was_served=was_served and not self.hooks.is_reload_skipped,
        )
        is_partial = logic.is_partly_served(probes)
        has_failed = result.state in logic.RETRYABLE_STATES and not is_partial
        in_use = self._find_certificate_in_use(earlier) if has_failed else live
        record = _build_record(target.live, in_use, result.state, result.detail, result.step)
        record = msgspec.structs.replace(
            record,
            is_final=result.is_final,
            is_partial=is_partial,
            is_unverified=logic.is_unverified(probes),
        )
        self._write_deployment_record(record)
        if result.is_mismatch:
            log(EventName.CERTIFICATE_SERVED_MISMATCH, host=live.host, detail=result.detail)
        return record

    def _load_last_deployed_certificate(
        self,
    ) -> tuple[LiveCertificate | None, logic.DeploymentRecord | None]:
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

    def read_live_cert_deployment_record(self) -> logic.DeploymentRecord | None:
        """Return the live certificate's deployment record, or None if it is unfinished."""
        live, last = self.store.load_live_certificate(), self._read_deployment_record()
        return (
            last if live is not None and last is not None and last.serial == live.serial else None
        )

    def _read_deployment_record(self) -> logic.DeploymentRecord | None:
        try:
            with open(f"{self.store.directory}/{RECORD_FILE}", "rb", buffering=0) as file:  # noqa: PTH123 (runs often, and Path is slow)
                return decode_json(file.read(), logic.DeploymentRecord)
        except (OSError, MalformedMessageError):
            return None

    def _write_deployment_record(self, record: logic.DeploymentRecord) -> None:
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
        return self.store.directory / RECORD_FILE

    @contextlib.contextmanager
    def _try_lock_deployment(self) -> Iterator[bool]:
        """Try to take the deployment lock without blocking, and yield whether it was acquired."""
        ensure_private_directory(self.store.directory.parent)
        ensure_private_directory(self.store.directory)
        with locks.lock_file(self.store.directory / ".settling", blocking=False) as acquired:
            yield acquired


def _build_record(
    live: LiveCertificate,
    in_use: LiveCertificate | CertificateInUse | None,
    state: ServedState,
    detail: str,
    step: DeploymentStep,
) -> logic.DeploymentRecord:
    serial, not_after = (in_use.serial, in_use.not_after) if in_use else ("", None)
    return logic.DeploymentRecord(
        live.serial, state, detail[: logic.DETAIL_LENGTH_MAX], 0, step, serial, not_after
    )
