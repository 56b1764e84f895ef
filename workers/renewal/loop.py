"""Renewal loop: lease work items until none is left, and report each result to the broker.

By default each node runs two of these processes. On the primary they renew several members in
parallel (see `workers.shared.push_renewal.runner`). Local work, such as generating keys, installing
certificates and running hooks, is done one item at a time. Each result is submitted under its
lease. If the lease has expired, another worker has the item and the result is discarded.

The certificate code is imported on first use, because a worker that only waits for leases does not
need it (see `workers.renewal.certificate_monitor_lock`).
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from broker.common import errors, path_checks
from broker.common.clock import boottime_ms
from broker.common.proxy import site_records
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.base import Ack, Event
from broker.wire.events import CALockStateChanged, RoleChanged, WorkAvailable
from broker.wire.ids import Service
from broker.wire.node import Membership
from broker.wire.processes import work as wire
from workers.renewal.certificate_monitor_lock import CertificateMonitorLock
from workers.renewal.outcomes import (
    POLL_INTERVAL_MS_MAX,
    QUIET_AFTER_MS,
    QUIET_POLL_INTERVAL_MS,
    RETRY_DELAY_MS,
    clamp_poll_interval_ms,
)
from workers.renewal.services.checked_sites import CheckedSites
from workers.shared.loop import IterationResult, WorkerContext
from workers.shared.membership import load_membership
from workers.shared.peers.threaded_calls import WorkerShuttingDownError
from workers.shared.push_renewal import report
from workers.shared.push_renewal.runner import PushRenewalRunner

if TYPE_CHECKING:
    from workers.renewal.job import LocalRenewalRunner
    from workers.renewal.services.site_watch import SiteWatch

NON_OWNER_DELAY_MS = 20
EARLY_MS = 1000
"""A poll that is due this soon happens now, which saves a wakeup."""
COMPLETE_TRIES = 10
COMPLETE_RETRY_MS = 2_000
TRANSIENT_ERRORS = (
    errors.BusyError,
    errors.NotPrimaryError,
    errors.ThrottledError,
    errors.RenewalInProgressError,
)
"""Short-lived errors. The item is requeued, and this does not count as a failure."""

JobFactory = Callable[[WorkerContext, Membership], "LocalRenewalRunner"]


class RenewalLoop:
    """The renewal worker's loop. Tests pass `build` to replace the `LocalRenewalRunner`."""

    service = Service.RENEWAL
    wake_events: tuple[type[Event], ...] = (WorkAvailable, RoleChanged, CALockStateChanged)

    def __init__(self, settings: Settings, paths: Paths, build: JobFactory | None = None) -> None:
        self.period_ms = min(settings.renewal.check_every.ms, POLL_INTERVAL_MS_MAX)
        self._paths = paths
        self._check_every_ms = settings.renewal.check_every.ms
        self._build = build or _load_local_renewal_runner
        self._owner_lock = CertificateMonitorLock(paths.certificates)
        self._sites: SiteWatch | None = None
        self._checked = CheckedSites(paths, settings)
        self._polled_ms = self._work_due_ms = 0
        self._membership: Membership | None = None
        self._job: LocalRenewalRunner | None = None
        self._push_runner: PushRenewalRunner | None = None

    def run_iteration(self, ctx: WorkerContext) -> IterationResult:
        """Process all available work and schedule the next iteration."""
        if ctx.settings.ssh.enabled and self._owner_lock.try_acquire_or_keep_lock():
            from workers.shared.ssh_krls import update_krls_if_permitted  # noqa: PLC0415 (SSH is off by default)

            # A damaged KRL blocks logins, so repair it before anything else can fail. Errors are
            # reported by `update_krls_and_renew_ssh_certificate`, which tries again.
            with suppress(errors.MeshError, OSError):
                update_krls_if_permitted(ctx)
        try:
            membership = self._reload_membership_file()
            if membership is None:
                return IterationResult(state="waiting to join a mesh")
            next_in_ms = self._maintain_certificates(ctx, membership)
        except WorkerShuttingDownError:
            # Interrupted work is completed at the next start.
            return IterationResult(state="stopping")
        except OSError as error:
            raise errors.StorageError(f"cannot write to local storage: {error}") from None
        # A member keeps only one worker, and the watchdog may be about to stop the lock's owner.
        is_spare = not self._owner_lock.try_acquire_or_keep_lock() and ctx.node().role != "member"
        return IterationResult(
            clamp_poll_interval_ms(next_in_ms, self._check_every_ms, is_spare=is_spare)
        )

    def _maintain_certificates(self, ctx: WorkerContext, membership: Membership) -> int:
        """Give each kind of certificate its turn, and return the delay until the next iteration.

        An error with one's files is raised only after the others have had theirs.
        """
        failures: list[Exception] = []

        def attempt(turn: Callable[[], int | None]) -> int | None:
            try:
                return turn()
            except (OSError, errors.StorageError, errors.MalformedMessageError) as error:
                failures.append(error)
                return None

        delays_ms = [attempt(partial(self._renew_hosts, ctx, membership))]
        if self._job is not None and self._owner_lock.try_acquire_or_keep_lock():
            if ctx.settings.ssh.enabled:
                attempt(self._job.update_krls_and_renew_ssh_certificate)
            # These only start threads, and a revoking command may be waiting for them.
            delays_ms.append(attempt(partial(self._watch_sites, ctx)))
            delays_ms.append(attempt(self._job.check_ports))
            delays_ms.append(attempt(self._job.maintain_services))
        if failures:
            raise failures[0]
        return min(delay_ms for delay_ms in delays_ms if delay_ms is not None)

    def _watch_sites(self, ctx: WorkerContext) -> int | None:
        self._checked.refresh()
        if self._sites is None:
            if not (self._checked.labels or path_checks.exists(site_records.DIRECTORY)):
                return None
            from workers.renewal.services import site_watch  # noqa: PLC0415 (most hosts have no sites)

            self._sites = site_watch.SiteWatch(self._checked, self._paths)
        return self._sites.run(ctx)

    def _renew_hosts(self, ctx: WorkerContext, membership: Membership) -> int:
        """Check the host certificate and do the leased work. Return when to ask for more."""
        must_poll = self._is_poll_due(ctx)
        if self._job is not None or self._owner_lock.should_check_certificate(ctx):
            job = self._get_local_renewal_runner(ctx, membership)
            must_poll |= job.repair_and_report_certificates(first=False, if_changed=not must_poll)
        if not self._owner_lock.is_held:
            # Let the lock owner take this node's own items first: it already has a connection.
            ctx.wait(NON_OWNER_DELAY_MS)
        if must_poll:
            self._work_due_ms = 0  # in case the poll fails
            next_in_ms = self._process_work_items(ctx, membership)
            self._polled_ms = boottime_ms()
            self._work_due_ms = self._polled_ms + min(next_in_ms, self._check_every_ms)
        else:
            next_in_ms = self._work_due_ms - boottime_ms()
        return next_in_ms

    def _is_poll_due(self, ctx: WorkerContext) -> bool:
        """Return whether to ask the broker for work. A quiet node skips most of these requests."""
        now_ms = boottime_ms()
        return (
            not self._owner_lock.is_held
            or now_ms - ctx.woken_ms < QUIET_AFTER_MS
            or now_ms >= min(self._work_due_ms, self._polled_ms + QUIET_POLL_INTERVAL_MS) - EARLY_MS
        )

    def _reload_membership_file(self) -> Membership | None:
        """Reload `membership.json`, and discard the cached renewal runners if it changed."""
        membership = load_membership(self._paths)
        if membership != self._membership:
            if self._job is not None:
                self._job.close()
            if self._push_runner is not None:
                self._push_runner.close()
            self._job = self._push_runner = None
            self._membership = membership
        return membership

    def _get_local_renewal_runner(
        self, ctx: WorkerContext, membership: Membership
    ) -> LocalRenewalRunner:
        """Return the `LocalRenewalRunner` for this membership, creating it on first use."""
        if self._job is None:
            self._job = self._build(ctx, membership)
            self._job.is_monitor = self._owner_lock.try_acquire_or_keep_lock
            self._job.repair_and_report_certificates(first=True)
        return self._job

    def _process_work_items(self, ctx: WorkerContext, membership: Membership) -> int:
        """Process items until none is left or the process stops. Return the next poll delay."""
        stats = report.RenewalStats()
        try:
            while not ctx.stopping():
                answer = ctx.ask(wire.LeaseWork(), wire.LeaseWorkReply)
                if answer.lease is None:
                    return answer.next_in_ms
                # The item may exist because the trusted roots changed during this iteration.
                membership = self._reload_membership_file() or membership
                job = self._get_local_runner_or_release_lease(ctx, membership, answer.lease)
                if isinstance(answer.lease.item, wire.RenewMember):
                    self._get_push_renewal_runner(ctx, job).run(answer.lease, stats)
                    continue
                result = self._run_work_item_and_submit_result(ctx, job, answer.lease)
                if isinstance(answer.lease.item, wire.RenewOwnCertificate) and isinstance(
                    result, wire.WorkFailed
                ):
                    break
        finally:
            stats.log_summary()
        return RETRY_DELAY_MS

    def _get_local_runner_or_release_lease(
        self, ctx: WorkerContext, membership: Membership, lease: wire.Lease
    ) -> LocalRenewalRunner:
        """Return the `LocalRenewalRunner`. If it cannot be created, release the work lease."""
        try:
            return self._get_local_renewal_runner(ctx, membership)
        except WorkerShuttingDownError, OSError:
            ctx.ask(wire.ReleaseLease(lease.lease_id), Ack)
            raise

    def _get_push_renewal_runner(
        self, ctx: WorkerContext, job: LocalRenewalRunner
    ) -> PushRenewalRunner:
        """Return the runner that renews other members, creating it on first use.

        Only a primary needs it.
        """
        if self._push_runner is None:
            open_peers = partial(job.open_peers, ctx.paths, job.membership)
            self._push_runner = PushRenewalRunner(ctx, ctx, open_peers, ctx.settings.renewal)
        return self._push_runner

    def _run_work_item_and_submit_result(
        self, ctx: WorkerContext, job: LocalRenewalRunner, lease: wire.Lease
    ) -> wire.WorkResult | None:
        """Run one item and complete its lease. Return None if the lease was released or lost."""
        try:
            result = self._run_work_item(ctx, job, lease)
            _submit_work_result_with_retries(ctx, lease, result)
        except WorkerShuttingDownError:
            ctx.ask(wire.ReleaseLease(lease.lease_id), Ack)
            return None
        except errors.LeaseLostError as error:
            log(EventName.CERTIFICATE_RENEWAL_SKIPPED, host=lease.item.host, detail=error.detail)
            return None
        return result

    def _run_work_item(
        self, ctx: WorkerContext, job: LocalRenewalRunner, lease: wire.Lease
    ) -> wire.WorkResult:
        try:
            if ctx.stopping():
                raise WorkerShuttingDownError
            job.lease_renewer.start(lease, job.compute_required_lease_duration_ms(lease))
            result = job.run(lease)
        except errors.LeaseLostError:
            raise
        except TRANSIENT_ERRORS as error:
            result = wire.WorkFailed(report.format_error_with_hint(error), queued=True)
        except errors.MeshError as error:
            result = wire.WorkFailed(report.format_error_with_hint(error))
        except OSError as error:
            result = wire.WorkFailed(
                report.format_error_with_hint(
                    errors.StorageError(f"cannot write to local storage: {error}")
                )
            )
        finally:
            job.lease_renewer.stop()
        report.log_renewal_result(lease.item.host, result)
        return result


def _load_local_renewal_runner(ctx: WorkerContext, membership: Membership) -> LocalRenewalRunner:
    from workers.renewal.job import build_local_renewal_runner  # noqa: PLC0415 (costs 8 MB; see the module docstring)

    return build_local_renewal_runner(ctx, membership)


def _submit_work_result_with_retries(
    ctx: WorkerContext, lease: wire.Lease, result: wire.WorkResult
) -> None:
    """Submit the result, retrying until the broker accepts it or the lease expires.

    A full disk can make the broker reject it temporarily, and the result must not be lost.
    """
    for _ in range(COMPLETE_TRIES):
        try:
            ctx.ask(wire.CompleteWork(lease.lease_id, result), Ack)
        except errors.LeaseLostError:
            raise
        except errors.MeshError as error:
            if not error.retryable or ctx.stopping():
                raise
            ctx.wait(max(error.retry_after_ms, COMPLETE_RETRY_MS))
        else:
            return
    ctx.ask(wire.CompleteWork(lease.lease_id, result), Ack)
