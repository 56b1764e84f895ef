"""The roster sync loop, which fetches trust bundles, journal entries and CRLs from peers.

Each iteration gets a plan from the broker and runs the sync task that it names.

The broker verifies all data against the pinned root and never accepts an older version. This worker
trusts nothing that it fetches. Failures are logged and the loop continues.
"""

from collections.abc import Callable

from msgspec.structs import replace

from broker.common.errors import MeshError, StorageError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.base import Event
from broker.wire.cluster.replication import GetRosterSyncPlan, RosterSyncPlan
from broker.wire.events import BundleChanged, CertificateChanged, RoleChanged, RosterSyncRequested
from broker.wire.ids import Service
from broker.wire.node import Membership, NodeView
from workers.roster_sync import polling
from workers.roster_sync.bundle import BundleSyncTask
from workers.roster_sync.crl import CRLSyncTask
from workers.roster_sync.key_share_transfer import KeyShareTransferTask
from workers.roster_sync.peer_calls import CallInterruptedError, PeerCaller, PeerCallError
from workers.roster_sync.post_restore import PostRestoreBundleFetchTask
from workers.roster_sync.revocation_report import send_revocation_proof
from workers.roster_sync.standby import StandbySyncTasks
from workers.shared.loop import IterationResult, WorkerContext
from workers.shared.peers.parallel_calls import PeerSessionProtocol

STORAGE_RETRY_MS = 5_000


class RosterSyncLoop:
    """The roster sync worker's loop."""

    service = Service.ROSTER_SYNC
    wake_events: tuple[type[Event], ...] = (
        BundleChanged,
        RoleChanged,
        CertificateChanged,
        RosterSyncRequested,
    )

    def __init__(
        self, settings: Settings, open_session: Callable[[Paths, Membership], PeerSessionProtocol]
    ) -> None:
        self.period_ms = settings.sync.every.ms
        self._peers = PeerCaller(open_session)
        self._bundle = BundleSyncTask(self._peers)
        self._standby = StandbySyncTasks(self._peers, self._bundle)
        self._crls = CRLSyncTask(self._peers)
        self._unlock = KeyShareTransferTask(self._peers)
        self._post_restore = PostRestoreBundleFetchTask()
        self._failures = 0

    def run_iteration(self, ctx: WorkerContext) -> IterationResult:
        """Run the planned sync task, then check the CRLs."""
        result = self._fetch_and_run_sync_plan(ctx)
        if ctx.settings.ssh.enabled:
            from workers.shared.ssh_krls import update_krls_if_permitted  # noqa: PLC0415 (SSH is off by default)

            update_krls_if_permitted(ctx)
        self._crls.run(ctx)
        return self._crls.reschedule_for_crl_retry(
            self._unlock.reschedule_for_key_share_retry(result)
        )

    def _fetch_and_run_sync_plan(self, ctx: WorkerContext) -> IterationResult:
        """Transfer any key shares, then get the sync plan from the broker and run it."""
        node = ctx.node()
        if node.mesh is None:
            return IterationResult(state="no mesh")
        self._unlock.run(ctx, node)
        plan = ctx.ask(GetRosterSyncPlan(), RosterSyncPlan)
        try:
            if plan.report is not None and plan.source is not None:
                send_revocation_proof(self._peers, ctx, plan.source, plan.report)
            result = self._run_planned_sync_task(ctx, node, plan)
        except PeerCallError as error:
            self._peers.log_failure(plan.errand, error)
            return self._make_failure_result(
                str(error), self._count_failure_and_get_retry_delay(plan.errand)
            )
        except StorageError as error:
            # Do not back off, because servers lack the revocations until this succeeds.
            return self._make_failure_result(error.detail, STORAGE_RETRY_MS)
        except CallInterruptedError:
            return IterationResult(
                next_in_ms=0, error=ctx.status.last_error, state=ctx.status.state
            )
        if plan.retry_report and result.next_in_ms is None:
            return replace(result, next_in_ms=polling.MEMBER_BACKOFF_MS)
        return result

    def _run_planned_sync_task(
        self, ctx: WorkerContext, node: NodeView, plan: RosterSyncPlan
    ) -> IterationResult:
        if plan.errand == "none":
            return IterationResult(state=f"idle: {plan.reason}" if plan.reason else "idle")
        if plan.errand == "collect":
            return self._post_restore.run(ctx)
        if plan.errand == "bundle":
            result = self._bundle.run(ctx, node, plan.source)
            if result.error:
                # The fallback key holder may lag behind the primary, so retry.
                return replace(
                    result, next_in_ms=self._count_failure_and_get_retry_delay(plan.errand)
                )
            self._failures = 0
            return result
        return self._run_standby_sync_task(ctx, node, plan)

    def _run_standby_sync_task(
        self, ctx: WorkerContext, node: NodeView, plan: RosterSyncPlan
    ) -> IterationResult:
        """Run a standby task. Both peer and local broker failures are retried soon."""
        if plan.source is None or not polling.is_other_node_with_address(plan.source, node.host):
            raise PeerCallError("primary", "the primary's address is not known")
        try:
            result = self._standby.run(ctx, node, plan, plan.source)
        except MeshError as error:
            if ctx.stopping():
                raise
            return self._make_failure_result(
                error.detail,
                max(self._count_failure_and_get_retry_delay("rows"), error.retry_after_ms),
            )
        self._peers.log_recovery(plan.errand, plan.source.host)
        self._failures = 0
        return result

    def _count_failure_and_get_retry_delay(self, task: str) -> int:
        self._failures += 1
        if task == "bundle":
            return polling.compute_member_retry_delay_ms(self._failures, self.period_ms)
        self._standby.reset_poll_state()
        return polling.compute_standby_retry_delay_ms(self._failures)

    def _make_failure_result(self, detail: str, retry_in_ms: int) -> IterationResult:
        return IterationResult(next_in_ms=retry_in_ms, error=detail, state=polling.NOT_IN_SYNC)
