"""Stores a share of the CA unlock secret on a peer, and fetches it back at boot.

The broker decides what to transfer, and tries to unlock the CA with the fetched share. This worker
never stores a share.
"""

from functools import partial

from msgspec.structs import replace

from broker.wire.authority import key_slots as wire
from broker.wire.base import Ack
from broker.wire.node import NodeEndpoint, NodeView
from broker.wire.routes import mesh_routes
from workers.roster_sync.peer_calls import CallInterruptedError, PeerCaller, PeerCallError
from workers.shared.loop import IterationResult, WorkerContext
from workers.shared.peers.parallel_calls import PeerSessionProtocol
from workers.shared.peers.route_calls import call_route

LOG_TOPIC = "unlock"
TRANSFERS_MAX = 8
"""Maximum transfers per iteration. A node has only a few peer slots."""
PROBLEM_LENGTH_MAX = 512


class KeyShareTransferTask:
    """Stores shares of this node's CA unlock secret on other nodes, and fetches them back."""

    def __init__(self, peers: PeerCaller) -> None:
        self._peers = peers
        self._retry_in_ms: int | None = None

    def run(self, ctx: WorkerContext, node: NodeView) -> None:
        """Run the key share transfers that the broker plans, until none is left.

        Only key holders have key slots. A peer failure is reported to the broker, which schedules
        the retry. It does not block syncing.
        """
        self._retry_in_ms = None
        if node.ca == "absent":
            return
        for _ in range(TRANSFERS_MAX):
            plan = ctx.ask(wire.GetKeyShareTransferPlan(), wire.KeyShareTransferPlan)
            if plan.errand == "none" or plan.peer is None:
                self._retry_in_ms = plan.retry_in_ms or None
                return
            try:
                report = self._store_or_fetch_key_share(ctx, plan, plan.peer)
            except CallInterruptedError:
                return  # shutting down; the broker will plan the same transfer again
            ctx.ask(report, Ack)
        self._retry_in_ms = 0

    def reschedule_for_key_share_retry(self, result: IterationResult) -> IterationResult:
        """Move the next iteration earlier if a key share transfer is due before it."""
        if self._retry_in_ms is None:
            return result
        in_ms = self._retry_in_ms if result.next_in_ms is None else result.next_in_ms
        return replace(result, next_in_ms=min(in_ms, self._retry_in_ms))

    def _store_or_fetch_key_share(
        self, ctx: WorkerContext, plan: wire.KeyShareTransferPlan, peer: NodeEndpoint
    ) -> wire.ReportKeyShareTransfer:
        """Run one transfer and return the report for the broker."""
        try:
            share = b""
            if plan.errand == "give":
                body = wire.StoreKeyShareBody(plan.slot_id, plan.half)
                self._peers.call(ctx, peer, partial(_store_key_share_on_peer, peer, body))
            else:
                request = wire.KeyShareRequestBody(plan.slot_id)
                share = self._peers.call(
                    ctx, peer, partial(_fetch_key_share_from_peer, peer, request)
                ).half
        except PeerCallError as error:
            self._peers.log_failure(LOG_TOPIC, error)
            problem = error.reason[:PROBLEM_LENGTH_MAX]
            return wire.ReportKeyShareTransfer(plan.slot_id, peer.host, problem=problem)
        self._peers.log_recovery(LOG_TOPIC, peer.host)
        return wire.ReportKeyShareTransfer(plan.slot_id, peer.host, share)


def _store_key_share_on_peer(
    peer: NodeEndpoint, body: wire.StoreKeyShareBody, session: PeerSessionProtocol
) -> Ack:
    return call_route(session, peer, mesh_routes.STORE_KEY_SHARE, body)


def _fetch_key_share_from_peer(
    peer: NodeEndpoint, body: wire.KeyShareRequestBody, session: PeerSessionProtocol
) -> wire.KeyShareReply:
    return call_route(session, peer, mesh_routes.FETCH_KEY_SHARE, body)
