"""Standby tasks: fetch the journal and the CA key, and submit split-brain entries.

After a split brain, a former primary submits its unreplicated journal entries to the current
primary. All data is passed on unchanged. Only the broker can decide whether a page continues its
journal, whether a key is valid, and when all such entries are merged.
"""

from functools import partial

from broker.common.clock import boottime_ms
from broker.common.errors import MalformedMessageError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.wire.base import Ack
from broker.wire.cluster import replication
from broker.wire.node import NodeEndpoint, NodeView
from broker.wire.routes import mesh_routes
from workers.roster_sync import peer_calls, polling
from workers.roster_sync.bundle import LOG_TOPIC, BundleSyncTask
from workers.shared.loop import InterruptibleWait, IterationResult, WorkerContext
from workers.shared.peers.parallel_calls import PeerSessionProtocol
from workers.shared.peers.route_calls import call_route


class StandbySyncTasks:
    """Runs the sync tasks of a standby, or of a member that is becoming one."""

    def __init__(self, peers: peer_calls.PeerCaller, bundle: BundleSyncTask) -> None:
        self._peers = peers
        self._bundle = bundle
        self._poll_state = polling.ReplicationPollState()

    def run(
        self,
        ctx: WorkerContext,
        node: NodeView,
        plan: replication.RosterSyncPlan,
        source: NodeEndpoint,
    ) -> IterationResult:
        """Fetch the CA key or journal from `source`, or submit entries to it, as `plan` says.

        No other node is contacted.

        Raises:
            PeerCallError: The source did not respond, returned an error, or sent data that the
                broker rejected.
            CallInterruptedError: A new iteration is needed, or the process is shutting down.
        """
        self._peers.close_connections_except((source,))
        match plan.errand:
            case "accept":
                return self._receive_ca_key(ctx, node, plan, source)
            case "return":
                return self._submit_unreplicated_entries(ctx, plan, source)
            case _:
                return self._replicate_journal(ctx, node, plan, source)

    def reset_poll_state(self) -> None:
        """Reset polling after a failure: fetch the trust bundle next, and use a short poll."""
        self._poll_state = polling.ReplicationPollState()

    def _replicate_journal(
        self,
        ctx: WorkerContext,
        node: NodeView,
        plan: replication.RosterSyncPlan,
        source: NodeEndpoint,
    ) -> IterationResult:
        """Fetch and install the next journal entries, long-polling if there are none yet."""
        started_ms = boottime_ms()
        bundle_error = (
            self._try_sync_trust_bundle(ctx, node, source)
            if self._poll_state.should_fetch_bundle
            else ""
        )
        body = replication.JournalLongPollBody(plan.locator, self._poll_state.wait_ms)
        timeout_ms = self._poll_state.wait_ms + peer_calls.SHORT_TIMEOUT_MS
        run = partial(_fetch_journal_page, source, body, timeout_ms / 1000)
        page = self._peers.call(InterruptibleWait(ctx), source, run, timeout_ms)
        try:
            polling.check_journal_page_size(page)
        except MalformedMessageError as error:
            raise peer_calls.PeerCallError(
                source.host, polling.describe_sync_error(error)
            ) from None
        install = replication.InstallJournalPage(source.host, page, plan.locator[0].hash)
        installed = peer_calls.submit_peer_data_to_broker(
            ctx, source, install, replication.JournalPageApplied
        )
        _log_applied_journal_page(source, installed)
        self._poll_state, next_ms = self._poll_state.advance(installed, boottime_ms() - started_ms)
        return IterationResult(
            next_in_ms=next_ms,
            error=bundle_error,
            state=polling.format_replication_state(source.host, installed),
        )

    def _try_sync_trust_bundle(
        self, ctx: WorkerContext, node: NodeView, source: NodeEndpoint
    ) -> str:
        """Sync the trust bundle and return an error message or "".

        Journal entries are fetched either way.

        Raises:
            PeerCallError: The source is unreachable, so fetching entries would fail too.
        """
        try:
            self._bundle.sync_trust_bundle_from_peer(ctx, node, source)
        except peer_calls.PeerCallError as error:
            if error.is_unreachable:
                raise
            self._peers.log_failure(LOG_TOPIC, error)
            return str(error)
        return ""

    def _receive_ca_key(
        self,
        ctx: WorkerContext,
        node: NodeView,
        plan: replication.RosterSyncPlan,
        source: NodeEndpoint,
    ) -> IterationResult:
        """Fetch the CA key, and report readiness once the broker has verified and stored it.

        The bundle is synced first, because this node is still an ordinary member.
        """
        self._try_sync_trust_bundle(ctx, node, source)
        body = replication.FetchCAKeyBody(plan.public_key, plan.pin, plan.proof, plan.holder_key)
        run = partial(_fetch_ca_key, source, body)
        package = self._peers.call(ctx, source, run)
        peer_calls.submit_peer_data_to_broker(
            ctx, source, replication.InstallCAKey(source.host, package), Ack
        )
        log(EventName.STANDBY_KEY_RECEIVED, source=source.host, term=package.term)
        if plan.pin:
            return IterationResult(
                next_in_ms=0, state=f"received the key of CA {plan.pin[:16]} from {source.host}"
            )
        self._peers.call(ctx, source, partial(_report_standby_ready, source))
        log(EventName.STANDBY_READY, source=source.host)
        # The roster update arrives shortly and wakes the loop. Polling now would be too early.
        return IterationResult(
            next_in_ms=polling.POLL_INTERVAL_MS_MIN, state=f"received the CA key from {source.host}"
        )

    def _submit_unreplicated_entries(
        self, ctx: WorkerContext, plan: replication.RosterSyncPlan, source: NodeEndpoint
    ) -> IterationResult:
        """Submit unreplicated journal entries to the primary.

        The broker tracks when none are left.
        """
        run = partial(
            _post_unreplicated_entries,
            source,
            replication.MergeUnreplicatedEntriesBody(plan.orphans, plan.proof),
        )
        answer = self._peers.call(ctx, source, run, peer_calls.LONG_TIMEOUT_MS)
        ctx.ask(
            replication.MarkEntriesMerged(plan.orphans), Ack, timeout_ms=peer_calls.LONG_TIMEOUT_MS
        )
        log(
            EventName.MERGE_ADOPTED,
            level="warning" if answer.conflicts else "info",
            source=source.host,
            adopted=answer.adopted,
            known=answer.known,
            conflicts=answer.conflicts,
        )
        return IterationResult(next_in_ms=0, state=f"submitted orphaned rows to {source.host}")


def _log_applied_journal_page(
    source: NodeEndpoint, installed: replication.JournalPageApplied
) -> None:
    if installed.orphaned:
        log(
            EventName.ROSTER_FORKED,
            level="warning",
            source=source.host,
            orphaned=installed.orphaned,
            sequence=installed.sequence,
        )
    elif installed.rows:
        log(
            EventName.ROSTER_SYNCED,
            level="debug",
            source=source.host,
            sequence=installed.sequence,
            rows=installed.rows,
            behind=installed.behind,
        )


def _fetch_journal_page(
    source: NodeEndpoint,
    body: replication.JournalLongPollBody,
    timeout_s: float,
    session: PeerSessionProtocol,
) -> bytes:
    return session.fetch(source, mesh_routes.READ_JOURNAL.path, body, timeout_s=timeout_s)


def _fetch_ca_key(
    source: NodeEndpoint, body: replication.FetchCAKeyBody, session: PeerSessionProtocol
) -> replication.EncryptedCAKeyPackage:
    return call_route(session, source, mesh_routes.FETCH_CA_KEY, body)


def _report_standby_ready(source: NodeEndpoint, session: PeerSessionProtocol) -> Ack:
    return call_route(session, source, mesh_routes.STANDBY_READY, None)


def _post_unreplicated_entries(
    source: NodeEndpoint,
    body: replication.MergeUnreplicatedEntriesBody,
    session: PeerSessionProtocol,
) -> replication.MergeUnreplicatedEntriesReply:
    return call_route(
        session,
        source,
        mesh_routes.MERGE_ENTRIES,
        body,
        timeout_s=peer_calls.LONG_TIMEOUT_MS / 1000,
    )
