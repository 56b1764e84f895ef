"""Remote renewal loop: find the primary, register this machine's key, and renew due members.

An operator must create a remote worker grant for this machine on the CA. Until then the worker
waits and reports that state. It follows the primary after a failover, and retries with backoff
while the primary is unreachable. It runs the same push renewal as the CA's local workers. Members
authorize it by the signed renewal delegation (mandate) that comes with each work lease.
"""

import contextlib
from collections.abc import Callable
from functools import partial

import msgspec

from broker.client import BrokerClient
from broker.client.remote import RemoteEndpoint
from broker.common.errors import KeyRejectedError, MeshError, NotPrimaryError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.common.runtime.zmq_curve_keys import CurveKeyPair, load_worker_key_pair
from broker.common.settings.sections import Settings
from broker.wire.base import Event
from broker.wire.events import RoleChanged
from broker.wire.ids import Service
from broker.wire.node import Membership, NodeEndpoint
from broker.wire.processes.remote_workers import (
    RegisterRemoteWorkerKeyBody,
    RemoteWorkerConnectionInfo,
)
from broker.wire.processes.work import LeaseWork, LeaseWorkReply
from broker.wire.routes import mesh_routes
from workers.remote_renewal import primary_choice
from workers.remote_renewal.curve_key import replace_rejected_curve_key
from workers.remote_renewal.remote_context import RemoteWorkerContext
from workers.shared.log_dedup import LogDeduplicator
from workers.shared.loop import IterationResult, WorkerContext, get_process_instance_name
from workers.shared.membership import load_membership
from workers.shared.peers import threaded_calls
from workers.shared.peers.parallel_calls import PeerSessionProtocol
from workers.shared.peers.route_calls import call_route
from workers.shared.peers.session_factory import make_peer_session_factory
from workers.shared.push_renewal.report import RenewalStats
from workers.shared.push_renewal.runner import PushRenewalRunner

REGISTER_TIMEOUT_MS = 3_000
NOT_PRIMARY_RETRY_MS = 1_000
REJECTION_LOG_KEY = "refusal"

OpenSession = Callable[[Paths, Membership, str], PeerSessionProtocol]
"""Opens a peer session.

The last argument is the required member identity, or "" to check the name only.
"""

Connect = Callable[[RemoteEndpoint, WorkerContext], BrokerClient]


class PrimaryConnection(msgspec.Struct, frozen=True):
    """An open connection to the primary's broker, and the push renewal runner that uses it."""

    primary_term: primary_choice.PrimaryTerm
    membership: Membership
    client: BrokerClient
    remote_ctx: RemoteWorkerContext
    runner: PushRenewalRunner

    def close(self) -> None:
        """Unregister from the primary, which releases all leases, and close the connections."""
        self.client.goodbye("stopping")
        self.runner.close()
        self.client.close()


class RemoteRenewalLoop:
    """The remote renewal worker's loop."""

    service = Service.REMOTE_RENEWAL
    wake_events: tuple[type[Event], ...] = (RoleChanged,)
    period_ms = primary_choice.POLL_INTERVAL_MS_MAX

    def __init__(
        self,
        settings: Settings,
        paths: Paths,
        open_session: OpenSession | None = None,
        connect: Connect | None = None,
    ) -> None:
        self._policy = settings.renewal
        self._paths = paths
        self._open_session = open_session or make_peer_session_factory(
            settings.renewal.peer_timeout.seconds
        )
        self._connect = connect or connect_to_remote_broker
        self._log_dedup = LogDeduplicator()
        self._connection: PrimaryConnection | None = None

    def run_iteration(self, ctx: WorkerContext) -> IterationResult:
        """Renew members for the current primary until none is due."""
        membership = load_membership(self._paths)
        if membership is None:
            self._disconnect()
            return IterationResult(state=primary_choice.NO_MESH)
        node = ctx.node()
        primary_term = primary_choice.find_remote_primary(node)
        if self._connection is not None and (
            self._connection.primary_term,
            self._connection.membership,
        ) != (
            primary_term,
            membership,
        ):
            self._disconnect()
        if primary_term is None:
            return IterationResult(state=primary_choice.describe_why_worker_is_idle(node))
        try:
            return self._run_renewals_on_behalf_of_primary(ctx, membership, primary_term)
        except threaded_calls.WorkerShuttingDownError:
            return IterationResult()
        except MeshError as error:
            return self._disconnect_and_plan_retry(error, membership.host)

    def close(self) -> None:
        """Disconnect from the primary before the process exits."""
        self._disconnect()

    def _run_renewals_on_behalf_of_primary(
        self, ctx: WorkerContext, membership: Membership, primary_term: primary_choice.PrimaryTerm
    ) -> IterationResult:
        """Connect to the primary if necessary and process its due renewals."""
        if self._connection is None:
            self._connection = self._connect_to_primary(ctx, membership, primary_term)
            self._log_dedup.clear(REJECTION_LOG_KEY)
        next_ms = _renew_due_member_certificates(self._connection)
        return IterationResult(next_in_ms=next_ms, state=f"renewing for {primary_term[0].host}")

    def _disconnect_and_plan_retry(self, error: MeshError, host: str) -> IterationResult:
        """Disconnect after an error and decide when to retry.

        Raises:
            MeshError: The error may be transient. The loop runner retries with backoff.
        """
        was_connected = self._connection is not None
        self._disconnect()
        if isinstance(error, NotPrimaryError):
            return IterationResult(
                next_in_ms=NOT_PRIMARY_RETRY_MS, state=primary_choice.PRIMARY_INACTIVE
            )
        if not primary_choice.needs_operator_action(error):
            raise error
        if self._log_dedup.should_log(REJECTION_LOG_KEY, error.detail):
            log(EventName.WORKER_REFUSED, host=host, detail=error.detail, hint=error.hint)
        # A worker that was rejected while connected may already have a new grant, so register again
        # soon.
        next_ms = (
            primary_choice.POLL_INTERVAL_MS_MIN
            if was_connected
            else primary_choice.POLL_INTERVAL_MS_MAX
        )
        return IterationResult(
            next_in_ms=next_ms, state=primary_choice.describe_why_worker_is_blocked(error, host)
        )

    def _connect_to_primary(
        self, ctx: WorkerContext, membership: Membership, primary_term: primary_choice.PrimaryTerm
    ) -> PrimaryConnection:
        """Register this machine's CURVE key and connect to the primary's broker.

        Raises:
            MeshError: The primary rejected the key or is unreachable, or the key cannot be stored.
            WorkerShuttingDownError: The process is shutting down.
        """
        primary = primary_term[0]
        pair = load_worker_key_pair(self._paths)
        try:
            listener = self._register_curve_key(ctx, membership, primary, pair)
        except KeyRejectedError:
            pair = replace_rejected_curve_key(self._paths, pair.public)
            listener = self._register_curve_key(ctx, membership, primary, pair)
        endpoint = RemoteEndpoint(primary.addresses, listener.port, listener.server_key, pair)
        client = self._connect(endpoint, ctx)
        try:
            ctx.send_heartbeat(REGISTER_TIMEOUT_MS)
            client.introduce(timeout_ms=REGISTER_TIMEOUT_MS)
        except MeshError:
            client.close()
            raise
        remote_ctx = RemoteWorkerContext(ctx, client)
        open_peers = partial(self._open_session, self._paths, membership)
        runner = PushRenewalRunner(remote_ctx, remote_ctx, open_peers, self._policy)
        return PrimaryConnection(primary_term, membership, client, remote_ctx, runner)

    def _register_curve_key(
        self, ctx: WorkerContext, membership: Membership, primary: NodeEndpoint, pair: CurveKeyPair
    ) -> RemoteWorkerConnectionInfo:
        """Send the CURVE public key over mutual TLS; return the broker's port and server key."""
        timeout_ms = self._policy.peer_timeout.ms
        with contextlib.closing(self._open_session(self._paths, membership, "")) as session:
            call = partial(
                call_route,
                session,
                primary,
                mesh_routes.REGISTER_WORKER_KEY,
                RegisterRemoteWorkerKeyBody(pair.public),
                timeout_s=timeout_ms / 1000,
            )
            return threaded_calls.run_with_heartbeats(
                ctx, session, call, timeout_ms + threaded_calls.GRACE_MS
            )

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None


def connect_to_remote_broker(endpoint: RemoteEndpoint, ctx: WorkerContext) -> BrokerClient:
    """Create a CURVE client for the primary's broker."""
    service = Service.REMOTE_RENEWAL
    return BrokerClient(
        endpoint, service, get_process_instance_name(service), stopping=ctx.stopping
    )


def _renew_due_member_certificates(connection: PrimaryConnection) -> int:
    """Renew members until none is due or the process stops.

    Return the delay until the next poll.
    """
    stats = RenewalStats()
    try:
        while not connection.remote_ctx.stopping():
            answer = connection.remote_ctx.ask(LeaseWork(local=False), LeaseWorkReply)
            if answer.lease is None:
                next_ms = primary_choice.clamp_poll_interval_ms(answer.next_in_ms)
                connection.remote_ctx.send_heartbeat(next_ms)
                return next_ms
            connection.runner.run(answer.lease, stats)
    finally:
        stats.log_summary()
    return 0
