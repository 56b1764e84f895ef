"""Helpers that authorize remote renewal workers at an in-process broker and act as them."""

import secrets
from typing import Any, cast

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from broker.client.protocol import error_from_fault
from broker.server.engine.core.dispatch import IncomingMessage
from broker.wire.base import ErrorReply, Reply, Request
from broker.wire.cluster.signed_statements import CSROwnershipProof
from broker.wire.codec import WIRE_VERSION, encode
from broker.wire.hosts.renewal import RenewWithLease
from broker.wire.hosts.renewal_proofs import build_rekey_proof_statement
from broker.wire.ids import Service
from broker.wire.messages import RequestEnvelope
from broker.wire.processes.liveness import RegisterWorker, WorkerRegistered
from broker.wire.processes.remote_workers import (
    AuthorizeRemoteWorker,
    RegisterRemoteWorkerKey,
    RemoteWorkerConnectionInfo,
    RemoteWorkerView,
    RevokeRemoteWorker,
)
from broker.wire.processes.work import Lease, LeaseWork, LeaseWorkReply, RenewMember
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode

KEY, OTHER_KEY = "aa" * 32, "bb" * 32
SERVER_KEY = "cc" * 32
PORT = 7644
ALWAYS_DUE_SETTINGS = {
    "policy": {"leaf_lifetime": "1h", "renew_at": 0.00001},
    "renewal": {"jitter": 0.0, "backoff_min": "1h", "backoff_max": "2h"},
}
"""Settings that make certificates due for renewal as soon as they are issued."""


def mark_remote_port_open(broker: InProcessBroker) -> None:
    """Record the remote worker port as open without binding a socket."""
    port = broker.subsystems.processes.remote_port
    port.listen, port.port, port.server_key = f"127.0.0.1:{PORT}", PORT, SERVER_KEY


def send_request_as_curve_client[R: Reply](
    broker: InProcessBroker, key: str, request: Request, kind: type[R], route: bytes = b"r"
) -> R:
    """Send a request as the CURVE client with public key `key`, raising any error reply."""
    frames = encode(RequestEnvelope(secrets.token_bytes(16), 5000, cast("Any", request)))
    batch = broker.dispatcher.start_request_batch()
    entry = broker.dispatcher.dispatch(
        batch, IncomingMessage(cast("Any", None), route, frames, key)
    )
    assert entry is not None
    broker.events.extend(broker.dispatcher.finish(batch, [entry]))
    if isinstance(entry.reply, ErrorReply):
        raise error_from_fault(entry.reply)
    assert isinstance(entry.reply, kind), entry.reply
    return entry.reply


def register_remote_worker(
    broker: InProcessBroker, key: str = KEY, instance: str = "remote-renewal-0"
) -> bytes:
    """Register a remote worker; return its routing identity."""
    route = secrets.token_hex(4).encode()
    ready = RegisterWorker(Service.REMOTE_RENEWAL, instance, "boot", 1, WIRE_VERSION)
    send_request_as_curve_client(broker, key, ready, WorkerRegistered, route)
    return route


def authorize_remote_worker(
    node: InProcessNode, host: str, operator: str = "ann"
) -> RemoteWorkerView:
    """Create a remote worker grant for `host` through the admin API."""
    return node.ask(Service.CONSOLE, AuthorizeRemoteWorker(host, operator), RemoteWorkerView)


def revoke_remote_worker(node: InProcessNode, host: str, operator: str = "ann") -> RemoteWorkerView:
    """Revoke the remote worker grant of `host` through the admin API."""
    return node.ask(Service.CONSOLE, RevokeRemoteWorker(host, operator), RemoteWorkerView)


def bind_worker_key(
    mesh: InProcessMesh, host: str, key: str = KEY, at: str = "atlas"
) -> RemoteWorkerConnectionInfo:
    """Bind a CURVE public key to the remote worker grant of `host`, as if over mutual TLS."""
    return mesh[at].receive(
        RegisterRemoteWorkerKey(peer=mesh[host].peer, public_key=key), RemoteWorkerConnectionInfo
    )


def lease_renewal_as_remote_worker(
    broker: InProcessBroker, route: bytes, key: str = KEY
) -> tuple[Lease, RenewMember]:
    """Lease a member renewal as a remote worker and return the lease and its work item."""
    lease = send_request_as_curve_client(
        broker, key, LeaseWork(local=False), LeaseWorkReply, route
    ).lease
    assert lease is not None
    assert isinstance(lease.item, RenewMember)
    return lease, lease.item


def renewal_with_key_proof(
    mesh: InProcessMesh, lease: Lease, item: RenewMember, by: str = ""
) -> RenewWithLease:
    """Build a renewal request whose CSR is signed with the member's current key.

    If `by` is given, that host's key signs the proof instead.
    """
    csr, atlas = make_csr(item.host), mesh["atlas"].broker
    stored = atlas.ledger.certificate(item.serial)
    assert stored is not None
    leaf, key = stored[1].certificate, mesh.keys[by or item.host]
    membership = atlas.subsystems.node.membership
    assert membership is not None
    statement = build_rekey_proof_statement(membership.mesh_id, leaf, csr)
    proof = CSROwnershipProof(leaf, key.sign(statement, ec.ECDSA(hashes.SHA256())))
    return RenewWithLease(lease.lease_id, csr, proof)
