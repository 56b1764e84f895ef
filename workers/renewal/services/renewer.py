"""Keeps one service certificate current: its names, its renewal, its copies and its CRL.

`CertificateDeployer` does the deployment, as for the host certificate. The outcome of everything
here goes into the service's status file, which `certmesh cert` and the node's report both read.
"""

import contextlib
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path

from msgspec.structs import replace

from broker.common import errors, path_checks
from broker.common.certfiles.x509_fields import PARSE_ERRORS
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.deploy.service import (
    COMMAND_LOCK_FILE,
    SavedService,
    ServiceStatus,
    read_status,
)
from broker.common.proxy.usability import verdicts
from broker.common.runtime import locks
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.wire.certificates.deployments import (
    DeploymentReport,
    DeploymentState,
)
from broker.wire.certificates.local_names import AnnouncedName
from workers.renewal import outcomes
from workers.renewal.deployment import machine
from workers.renewal.deployment.probe_policy import CHECK_INTERVAL_MS, get_next_check_ms
from workers.renewal.deployment.records import DeploymentHealth, DeploymentRecord
from workers.renewal.services import helper_client, reports, setup, shared_reloads
from workers.renewal.services.context import NodeContext
from workers.renewal.services.hooks import ServiceHooks
from workers.renewal.services.issuance import REFUSALS
from workers.renewal.services.site_tracker import SiteTracker
from workers.renewal.services.supplier import IssueCertificate, Request
from workers.renewal.services.task import RecurringTask
from workers.shared.certificates.crl_lookup import CRL_FILE, is_serial_revoked

RENEWAL_CHECK_MS = 600_000
"""How often the stored files are checked for damage, if nothing else is due."""
RENEWAL_PAUSE_S = 30
"""The least time between renewals, in case a new certificate is already due."""
TRUST_CHECK_MS = 3_600_000
"""A fallback. A change of the node's CA or CRL file is noticed at once."""
APPROVAL_POLL_MS = 2_000
APPROVAL_FAST_POLLS = 300
"""While names await approval, ask this often this many times, and then at `backoff_min`."""
HOLD_MS = 60_000
EARLY_FRACTION = 0.98
"""A certificate that is this far on the way to its renewal joins another's, to share the reload."""
RESTART = "restart the service so that it loads the new files, or give it a reload command"
OLD_CRL = "it lacks the current CRL, so it may admit revoked clients"
NO_CRL = "it may admit revoked clients, because it gets no CRL until it has a new certificate"


class ServiceRenewer:
    """The renewal state of one service certificate, kept until its configuration changes.

    Attributes:
        handled_ms: When this service last had work to do.
        units: The systemd units that it reloads.
        proxy: The proxy among them, whose reload other services' certificates may share.
        held_until_ms: How long a staged deployment waits for those of the others.
        unsaved_report: The current report, if it could not be written to the status file.
    """

    def __init__(self, node: NodeContext, directory: Path, label: str, saved: SavedService) -> None:
        config, request = saved
        self._command = request
        self._node = node
        self._directory = directory
        self._label = label
        self._config = config
        self._policy = node.settings.renewal
        self._config_file = directory / f"{label}.json"
        self._crl_file = node.paths.trust / CRL_FILE
        self._hooks = ServiceHooks(
            node.paths, node.settings, node.waiter, node.meter, config, node.reloads
        )
        self._sites = SiteTracker(node, config, self._hooks)
        self.units = shared_reloads.list_units(config)
        self.proxy = shared_reloads.find_proxy(config)
        self._deployer = setup.build_deployer(node, directory, label, config, self._hooks)
        self._state = DeploymentRecord()
        self._status = read_status(directory, label)
        self._unusable: reports.Fault | None = None
        self._is_untested = False
        self._is_usable = False
        self.unsaved_report: DeploymentReport | None = None
        is_requested = self._status.request_id != request.request_id
        kind = Request.RENEW if request.renew else Request.ADD
        deploys = is_requested and (request.renew or not request.names_only)
        self._pending = kind if deploys else Request.NONE
        self._supplier = setup.build_supplier(
            node, saved, self._deployer, self._hooks, self._status
        )
        self._revoked_serial = ""
        self._misses_revocations = False
        self._approval_polls = 0
        self._copies_stamp = self._status.copies_stamp
        self._renewal = RecurringTask()
        self._trust = RecurringTask()
        self._check = RecurringTask()
        self._node_stats: tuple[str, ...] = ()
        self._renew_at = self.handled_ms = 0
        self._fraction = 0.0
        self._asked_id = self._status.report.answered
        self._before_renewal: DeploymentRecord | None = None
        self._is_early = False
        self.held_until_ms = self._next_early_ms = 0
        self._hooks.is_reload_deferred = _refer_weakly(self._is_reload_deferred)
        self._hooks.is_served = _refer_weakly(self._is_served)

    @property
    def is_staged(self) -> bool:
        """Whether a certificate is copied, and `maintain` has yet to reload and probe."""
        return self._hooks.is_staged

    @property
    def is_withdrawn(self) -> bool:
        return self._supplier.is_withdrawn

    @property
    def is_waiting(self) -> bool:
        """Whether a command may be waiting for this service to make progress."""
        return self._status.is_probing or 0 < self._approval_polls < APPROVAL_FAST_POLLS

    @property
    def has_command(self) -> bool:
        """Whether a command has asked for something, and has no result yet."""
        return self._pending is not Request.NONE or self.is_waiting

    @property
    def awaits_restart(self) -> bool:
        return self._deployer.observer.awaits_restart

    @property
    def was_check_slow(self) -> bool:
        return self._deployer.observer.was_check_slow

    def plan_probes_ahead(self) -> Callable[[], object] | None:
        """Return the routine probes that `maintain` is about to run. It reports any error."""
        with contextlib.suppress(errors.MeshError, OSError, *PARSE_ERRORS):
            if self._pending is Request.NONE:
                return self._deployer.plan_probes_ahead()
        return None

    def copy_trust_files_ahead(self) -> None:
        """Copy changed CA and CRL files. `maintain` reloads for them, and reports any error."""
        with contextlib.suppress(errors.MeshError, OSError):
            if self._can_deliver_trust_files():
                self._hooks.copy_trust_files_ahead()

    def retry_renewal(self) -> None:
        """End the backoff of a failed request. A failed deployment keeps its own schedule."""
        if self._renewal.error:
            self._renewal.due_ms = self._renewal.failures = 0

    def request_renewal(self, request_id: str) -> None:
        """Do what `cert renew` does, and put `request_id` in the report that has the result."""
        self._asked_id = request_id
        self._renewal.due_ms = self._trust.due_ms = 0
        if self._pending is Request.NONE:
            self._pending = Request.RENEW

    def renew_if_nearly_due(self) -> bool:
        """Have the next turn look for a new certificate early. Return whether it will."""
        is_failing = self._renewal.failures or self._state.health.needs_retry
        if self.is_staged or is_failing or boottime_ms() < self._next_early_ms:
            return False
        self._next_early_ms = boottime_ms() + HOLD_MS
        self._is_early = True
        self._renewal.due_ms = 0
        return True

    def stage(self, issue: IssueCertificate, trust_stats: tuple[str, ...], fraction: float) -> bool:
        """Do a due renewal up to the reload, and leave the rest to `maintain`.

        Return whether that has staged a certificate for which no command has asked.
        """
        self._wake_tasks(trust_stats, fraction)
        if self._before_renewal or boottime_ms() < self._renewal.due_ms:
            return False
        # A retry goes alone, or a certificate that the proxy rejects would fail the others again.
        if self._deployer.state_file.read().health.needs_retry or not self._is_configured():
            return False
        is_routine = self._pending is Request.NONE
        self._hooks.may_stage = True
        try:
            self._begin_renewal(issue)
        finally:
            self._hooks.may_stage = False
        self.held_until_ms = boottime_ms() + HOLD_MS
        return is_routine and self.is_staged

    def maintain(
        self, issue: IssueCertificate, trust_stats: tuple[str, ...], fraction: float
    ) -> bool:
        """Do what is due, and return whether the service's report has changed.

        `trust_stats` changes with the node's CA file, CRL and own certificate. `fraction` is the
        policy's `renew_at`.
        """
        if self._before_renewal is None:
            self._wake_tasks(trust_stats, fraction)
        now_ms = boottime_ms()
        due_ms = min(self._renewal.due_ms, self._trust.due_ms, self._check.due_ms)
        has_new_verdict = self._read_verdict()
        has_news = self._sites.has_news or has_new_verdict or self._before_renewal is not None
        if now_ms < due_ms and not has_news:
            return False
        if not self._is_configured():
            return False  # removed while another service was being handled
        self.handled_ms = now_ms
        self._finish_renewal()
        if now_ms >= self._check.due_ms and self._pending is Request.NONE:
            self._check_deployment()
            if not self._is_configured():
                return False  # removed meanwhile, so its missing key must not be replaced
        if now_ms >= self._renewal.due_ms:
            self._begin_renewal(issue)
            self._finish_renewal()
        if (pause_ms := self._supplier.get_pause_ms_max()) is not None:
            self._renewal.due_ms = min(self._renewal.due_ms, boottime_ms() + pause_ms)
        if now_ms >= self._trust.due_ms:
            self._deliver_trust_files()
        record = self._deployer.describe_state()
        is_served = record is not None and record.state == "served"
        with contextlib.suppress(errors.MeshError, OSError):  # the other tasks report these
            if record is not None:
                self._hooks.container.advance(is_served=is_served)
            if not self._trust.error and self._sites.advance(
                self._deployer.store, is_served=is_served
            ):
                self._trust.due_ms = 0
        return self._write_status(record)

    def _read_verdict(self) -> bool:
        """Note whether root has found the site usable, and return whether that has changed.

        This only goes into the report, so it cannot fail or roll back a deployment.
        """
        before = (self._unusable, self._is_untested, self._is_usable)
        backend = self._config.backend
        verdict = verdicts.read(self._label, backend) if backend else None
        self._is_untested = bool(verdict and verdict.untested)
        self._is_usable = bool(verdict and not verdict.untested and not verdict.problem)
        self._unusable = None
        if verdict and verdict.is_unusable:
            self._unusable = reports.Fault(
                "waiting", "", verdict.problem, is_down=True, hint=verdict.step
            )
        return (self._unusable, self._is_untested, self._is_usable) != before

    def _wake_tasks(self, trust_stats: tuple[str, ...], fraction: float) -> None:
        if fraction != self._fraction:
            self._fraction = fraction
            self._renewal.due_ms = 0
        if self._renew_at and wall_clock_s() >= self._renew_at:
            self._renewal.due_ms = self._renew_at = 0
        if trust_stats != self._node_stats:
            self._node_stats = trust_stats
            self._trust.due_ms = 0
            is_retrying = self._state.health.needs_retry and not self._state.progress.strikes
            if not self._renewal.failures and not is_retrying:
                self._renewal.due_ms = 0  # the new CRL may list this service
        if self._state.progress.phase in {"reloading", "rolling_back"} and not self._renewal.error:
            self._renewal.due_ms = min(self._renewal.due_ms, self._check.due_ms)  # to resume it
        if not self._renewal.failures and self._is_reload_overdue():
            self._renewal.due_ms = 0
        if self._needs_extra_checks() and self._deployer.observer.is_due(self._state):
            self._check.due_ms = 0

    def _needs_extra_checks(self) -> bool:
        """Return whether a check may be due between the routine ones."""
        is_settled = self._state.progress.phase == "done" and not self._state.health.has_fault
        return not is_settled or self.awaits_restart or bool(self._config.probe_interval_ms)

    def _check_deployment(self) -> None:
        """Check the units, ports and copies, and deploy the live certificate again if needed."""
        deployer = self._deployer
        before = self._deployer.state_file.read()
        with self._check.record_errors(self._label, "copy"):
            deployer.check_ports()
            state = deployer.state_file.read()
            record = state.health
            if state.progress.is_pending:
                return
            if record.needs_retry and state.progress != before.progress:
                self._schedule_retry(state)
            elif before.health.needs_retry and not record.needs_retry:
                self._renewal.due_ms = 0
            may_start = state.progress.phase == "done" and not machine.has_given_up(state)
            if may_start and (crash := self._hooks.recover_crashed_units()):
                self._check.step = "reload"
                self._check.error = crash
            if not record.serial:
                return
            if stopped := helper_client.describe_if_stopped(self._config.helper):
                self._check.step = "copy"
                self._check.error = stopped
                return
            if self._stamp_copies() == self._copies_stamp:
                return
            if (live := deployer.store.load_live_certificate()) is None:
                self._renewal.due_ms = 0
                return
            if record.state == "failed" and record.needs_retry:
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

    def _begin_renewal(self, issue: IssueCertificate) -> None:
        """Run `_renew`, and record its error."""
        self._before_renewal = self._deployer.state_file.read()
        self._renew_at = 0
        request = self._pending
        self._pending = Request.NONE
        with self._renewal.record_errors(self._label, "issue"):
            self._renew(issue, request)

    def _finish_renewal(self) -> None:
        """Complete a staged deployment, and schedule the next attempt."""
        if (before := self._before_renewal) is None:
            return
        self._before_renewal = None
        if self.is_staged:
            self._hooks.is_staged = False
            # An error of the request stays, and the retry resumes a deployment that fails here.
            task = RecurringTask() if self._renewal.error else self._renewal
            with task.record_errors(self._label, "issue"):
                self._deployer.resume_interrupted_deployment()
        live = self._deployer.store.load_live_certificate()
        state = self._deployer.state_file.read()
        if state != before:
            self._copies_stamp = self._stamp_copies()
        if self._supplier.awaits_approval():
            self._approval_polls += 1
            is_fast = self._approval_polls < APPROVAL_FAST_POLLS
            self._renewal.succeed(APPROVAL_POLL_MS if is_fast else self._policy.backoff_min.ms)
            return
        self._approval_polls = 0
        has_failed = self._renewal.error or self._supplier.wants_names
        if live is None or has_failed:
            self._renewal.back_off(self._policy, live.not_after - wall_clock_s() if live else 0)
        elif state.health.needs_retry:
            self._schedule_retry(state)
        else:
            due_at = self._supplier.get_due_time(live, self._fraction)
            self._renew_at = max(due_at, wall_clock_s() + RENEWAL_PAUSE_S)
            self._renewal.succeed(RENEWAL_CHECK_MS)

    def _schedule_retry(self, state: DeploymentRecord) -> None:
        """Wake up for the machine's next retry, and to renew a certificate that falls due."""
        retry_at = None if state.progress.is_pending else state.progress.retry_at
        self._renew_at = max(retry_at, wall_clock_s() + 1) if retry_at else 0
        if machine.has_given_up(state):
            left_s = (state.progress.not_after or 0) - wall_clock_s()
            self._renewal.succeed(min(RENEWAL_CHECK_MS, max(RENEWAL_PAUSE_S, left_s // 4) * 1000))
        else:
            self._renewal.succeed(self._policy.backoff_max.ms)

    def _renew(self, issue: IssueCertificate, request: Request) -> None:
        """Repair the stored files, finish what was interrupted, and renew or deploy as needed."""
        deployer = self._deployer
        fraction = self._fraction * (EARLY_FRACTION if self._is_early else 1)
        self._is_early = False
        if request is Request.ADD:
            self._hooks.begin_cert_add()
            self._sites.begin_cert_add(self._command.reset_crl_test)
        deployer.repair_live_certificate(self._node.roots)
        if request is Request.NONE:
            deployer.resume_interrupted_deployment()
        if request is not Request.NONE or self._note_revocation():
            deployer.reset_retries()
        try:
            self._supplier.supply(issue, request, fraction)
        finally:  # also while the CA is away
            is_overdue = not self.is_staged and self._is_reload_overdue()
            if is_overdue and (live := deployer.store.load_live_certificate()):
                deployer.redeploy(live)

    def _is_reload_deferred(self) -> bool:
        is_asked = self._command.defers_reload and self._config.backend and not self._config.probes
        return bool(is_asked) and self._is_command_running()

    def _is_reload_overdue(self) -> bool:
        """Return whether the command that was to reload the proxy may not have done so."""
        return self._hooks.owes_reload and not self._is_reload_deferred()

    def _is_served(self) -> bool:
        live = self._deployer.store.load_live_certificate()
        return live is not None and self._deployer.observer.is_served(live)

    def _note_revocation(self) -> bool:
        """Return True, once, if we have given up on replacing a certificate that is now revoked."""
        state = self._deployer.state_file.read()
        serial = state.health.in_use
        if not machine.has_given_up(state) or serial in {"", self._revoked_serial}:
            return False
        if not is_serial_revoked(self._crl_file, int(serial, 16)):
            return False
        self._revoked_serial = serial
        return True

    def _deliver_trust_files(self) -> None:
        """Give the service a changed CRL or CA certificate."""
        with self._trust.record_errors(self._label, "copy"):
            event = self._hooks.find_pending_ca_or_crl_change_event()
            if event and self._can_deliver_trust_files():
                if failures := self._deployer.run_hooks_for_event(event):
                    self._trust.step = outcomes.find_failed_step(failures, ())
                    failure = outcomes.describe_hook_failures(failures)
                    self._trust.error = f"the service lacks the current CRL: {failure}"
                    self._misses_revocations = self._hooks.has_missed_revocations()
                self._copies_stamp = self._stamp_copies()
        if self._trust.error:
            self._trust.back_off(self._policy)
        else:
            self._trust.succeed(TRUST_CHECK_MS)

    def _can_deliver_trust_files(self) -> bool:
        has_certificate = self._deployer.store.load_live_certificate() is not None
        return has_certificate or self._hooks.needs_only_copies()

    def _is_configured(self) -> bool:
        return path_checks.exists(self._config_file)

    def _write_status(self, record: DeploymentHealth | None) -> bool:
        """Save the status if it has changed, and return whether the report has."""
        self._state = self._deployer.state_file.read()
        is_probing = self._state.progress.phase == "waiting"
        is_probing |= self._sites.is_testing_reload and not self._trust.error
        with contextlib.suppress(OSError):
            if self._trust.error and not self._hooks.find_pending_ca_or_crl_change_event():
                self._trust.error = ""  # a deployment has delivered them since
        is_urgent = self._sites.is_testing_reload and not self._trust.error
        if self._check.due_ms <= self.handled_ms or is_urgent:
            interval_ms = 0 if is_urgent else CHECK_INTERVAL_MS
            self._check.due_ms = get_next_check_ms(self.handled_ms, interval_ms)
        faults = list(self._iter_faults(record))
        report = reports.build(
            self._config,
            self._deployer.store,
            record,
            faults,
            lacks_crl=bool(self._trust.error),
            changed_at=self._command.changed_at,
        )
        if self._is_untested and report.verdict == "served":
            report = replace(report, verdict="installed", is_unverified=True)
        answered = self._status.report.answered if is_probing else self._asked_id
        status = ServiceStatus(
            replace(
                report,
                sites=self._sites.list_reports(),
                answered=answered,
                is_usable=self._is_usable,
            ),
            self._command.request_id,
            self._supplier.wants_names,
            self._supplier.awaits_approval(),
            is_probing,
            self._copies_stamp,
            self._renewal.hint
            or (self._supplier.names_error.hint if self._supplier.names_error else ""),
            isinstance(self._supplier.names_error, REFUSALS),
            self._supplier.refusal,
            self._supplier.is_withdrawn,
            machine.has_given_up(self._state),
            self._supplier.source_fault_at,
            announced=self._list_announced(),
            yielded=self._list_yielded(),
            is_ended=self._is_ended(),
            refusal_names=self._supplier.refusal_names,
            fault_names=self._list_fault_names(),
        )
        before = self._status
        report = status.report
        if (status == before and self.unsaved_report is None) or not self._is_configured():
            return False
        has_failed = any(not fault.is_down for fault in faults) and not status.awaits_approval
        if has_failed and report.detail != before.report.detail:
            log(EventName.CERTIFICATE_RENEWAL_FAILED, host=self._label, detail=report.detail)
        self._status = status
        self.unsaved_report = report
        with contextlib.suppress(OSError):
            reports.save(self._directory, status)
            self.unsaved_report = None
        has_other_names = (status.announced, status.yielded) != (before.announced, before.yielded)
        return report != before.report or has_other_names

    def _list_announced(self) -> tuple[str, ...]:
        return tuple(name for name in self._config.announced if self._serves(name))

    def _list_yielded(self) -> tuple[AnnouncedName, ...]:
        return tuple(one for one in self._config.yielded if self._serves(one.name))

    def _serves(self, name: str) -> bool:
        """Return whether clients need a name. A service that the CA has ended has none."""
        live = self._deployer.store.load_live_certificate()
        if live is None or live.is_client or self._is_ended():
            return False
        return name in live.sans

    def _list_fault_names(self) -> tuple[str, ...]:
        """Return the names of the error that `_iter_issuance_faults` reports."""
        if self._renewal.error:
            return self._renewal.names
        return self._supplier.names_error.names if self._supplier.names_error else ()

    def _is_ended(self) -> bool:
        live = self._deployer.store.load_live_certificate() if self._renewal.error else None
        return live is not None and is_serial_revoked(self._crl_file, int(live.serial, 16))

    def _iter_faults(self, record: DeploymentHealth | None) -> Iterator[reports.Fault]:
        """Yield what is wrong. The first fault decides the state of the service."""
        yield from self._iter_trust_faults(record)
        if record is None:
            yield from self._iter_crl_test_faults()  # they matter more than the missing certificate
            if self._hooks.has_had_trust_files() and not self._can_deliver_trust_files():
                yield reports.Fault("waiting", "issue", NO_CRL)
        else:
            yield from self._iter_deployment_faults(record)
        # A working service that waits for more names has not failed at any step.
        awaits_more = record is not None and self._supplier.awaits_approval()
        yield from self._iter_issuance_faults(record, awaits_more=awaits_more)
        if fault := self._supplier.find_fault():
            yield fault
        if self._check.error:
            yield reports.Fault(
                "failed", self._check.step, self._check.error, hint=self._check.hint
            )
        if record is not None:
            yield from self._iter_crl_test_faults()
        container = self._hooks.container
        if not container.successor and (outage := container.problem or self._sites.silence):
            yield reports.Fault("waiting", "reload", outage, is_down=True)
        error = self._supplier.names_error
        if error and awaits_more and not self._renewal.error:
            yield reports.Fault(
                "waiting", "", error.detail, approval_hint=error.hint, hint=error.hint
            )
        if record is not None and not awaits_more and self._is_abandoned():
            text = "the command that writes its site has not finished"
            hint = f"on its host, run: sudo {self._config.unfinished}"
            yield reports.Fault("waiting", "", text, hint=hint)
        if self._unusable and record is not None and record.state == "served":
            yield self._unusable

    def _is_abandoned(self) -> bool:
        """Return whether the command that had yet to write the service's site has exited."""
        return bool(self._config.unfinished) and not self._is_command_running()

    def _is_command_running(self) -> bool:
        with (
            contextlib.suppress(OSError),
            locks.lock_file(
                self._directory / self._label / COMMAND_LOCK_FILE, blocking=False
            ) as is_free,
        ):
            return not is_free
        return False

    def _iter_trust_faults(self, record: DeploymentHealth | None) -> Iterator[reports.Fault]:
        if not self._trust.error:
            return
        if record is None or record.state != "failed":
            yield reports.Fault(
                "failed", self._trust.step, self._trust.error, hint=self._trust.hint
            )
        elif self._misses_revocations:  # the record has the same cause
            yield reports.Fault("failed", self._trust.step, OLD_CRL)

    def _iter_deployment_faults(self, record: DeploymentHealth) -> Iterator[reports.Fault]:
        container = self._hooks.container
        if container.successor:  # the cause of whatever the probes see
            is_outdated = record.state in {"stale", "failed"}
            state: DeploymentState = record.state if is_outdated else "waiting"
            yield reports.Fault(
                state, "reload", container.problem, not is_outdated, successor=container.successor
            )
        elif record.needs_restart:
            yield reports.Fault("stale", "probe", record.detail, hint=RESTART, needs_restart=True)
        elif record.detail and not record.is_working:
            is_down = record.state == "installed"
            step = record.step or "reload"
            is_paused = machine.has_given_up(self._state)
            detail = reports.describe_failure(self._config, record, is_paused=is_paused)
            yield reports.Fault("waiting" if is_down else record.state, step, detail, is_down)

    def _iter_crl_test_faults(self) -> Iterator[reports.Fault]:
        if text := self._sites.fault:
            yield reports.Fault("failed", "reload", text, fails_crl_test=True)

    def _iter_issuance_faults(
        self, record: DeploymentHealth | None, *, awaits_more: bool
    ) -> Iterator[reports.Fault]:
        supplier = self._supplier
        is_refused = supplier.is_withdrawn or isinstance(supplier.names_error, REFUSALS)
        state: DeploymentState = "failed" if is_refused or record else "waiting"
        if self._renewal.error:
            yield reports.Fault(state, "issue", self._renewal.error, hint=self._renewal.hint)
        elif (error := supplier.names_error) and not awaits_more:
            approval_hint = error.hint if supplier.awaits_approval() else ""
            yield reports.Fault(
                state, "issue", error.detail, approval_hint=approval_hint, hint=error.hint
            )


def _refer_weakly(method: Callable[[], bool]) -> Callable[[], bool]:
    """Avoid a cycle, in which a replaced service would keep its share of a port's budget."""
    reference = weakref.WeakMethod(method)
    return lambda: bool((bound := reference()) and bound())
