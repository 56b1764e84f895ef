"""Sends the primary an older trust bundle or CRL that proves revocations it has lost."""

from functools import partial

from broker.wire.base import Ack
from broker.wire.node import NodeEndpoint
from broker.wire.revocation import reports as revocation_reports
from broker.wire.routes import mesh_routes
from workers.roster_sync.peer_calls import LONG_TIMEOUT_MS, PeerCaller, PeerCallError
from workers.shared.loop import WorkerContext
from workers.shared.peers.parallel_calls import PeerSessionProtocol
from workers.shared.peers.route_calls import call_route

LOG_TOPIC = "revocation report"


def send_revocation_proof(
    peers: PeerCaller,
    ctx: WorkerContext,
    primary: NodeEndpoint,
    proof: revocation_reports.RevocationProof,
) -> None:
    """Send the primary one signed trust bundle or CRL that lists revocations it has lost.

    A failure is only logged, because the broker offers the proof again.

    Raises:
        CallInterruptedError: The process is shutting down.
    """
    try:
        answer = peers.call(
            ctx, primary, partial(_post_revocation_proof, primary, proof), LONG_TIMEOUT_MS
        )
    except PeerCallError as error:
        peers.log_failure(LOG_TOPIC, error)
        return
    peers.log_recovery(LOG_TOPIC, primary.host)
    ctx.ask(revocation_reports.MarkRevocationsReported(proof, answer), Ack)


def _post_revocation_proof(
    primary: NodeEndpoint, proof: revocation_reports.RevocationProof, session: PeerSessionProtocol
) -> revocation_reports.RevocationsAdopted:
    timeout_s = LONG_TIMEOUT_MS / 1000
    return call_route(
        session,
        primary,
        mesh_routes.REPORT_REVOCATIONS,
        proof,
        timeout_s=timeout_s,
    )
