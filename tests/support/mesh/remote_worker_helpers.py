"""Raw ZeroMQ clients for the remote worker port, and helpers that inspect the broker's state."""

import secrets
from typing import Any, cast

import zmq

from broker.common.runtime import sockets
from broker.common.runtime.sockets import connect_tcp
from broker.common.runtime.zmq_curve_keys import CurveKeyPair
from broker.common.units import Millis
from broker.server.subsystems import Subsystems
from broker.wire.base import Request
from broker.wire.codec import WIRE_VERSION, decode_reply_envelope, encode
from broker.wire.ids import Service
from broker.wire.messages import RequestEnvelope
from broker.wire.processes.liveness import RegisterWorker
from broker.wire.processes.work import GenerateKeyAndCSR
from tests.support.mesh.threaded_broker import LOOPBACK, ThreadedBroker
from tests.support.polling import FOREVER_MS, PATIENCE_MS, eventually

ZmqContext = zmq.Context["zmq.Socket[bytes]"]


def connect_curve_dealer_socket(
    broker: ThreadedBroker, context: ZmqContext, pair: CurveKeyPair, identity: bytes
) -> zmq.Socket[bytes]:
    """Return a DEALER socket that is connecting to the broker with this CURVE key pair."""
    port, server_key = broker.wait_for_remote_worker_port()
    dealer = sockets.create_remote_dealer(context, pair, server_key, identity)
    connect_tcp(dealer, LOOPBACK, port)
    return dealer


def send_request(dealer: zmq.Socket[bytes], request: Request) -> bytes:
    """Wait until the socket is connected, send a request, and return the request ID."""
    eventually(lambda: dealer.poll(0, zmq.POLLOUT))
    request_id = secrets.token_bytes(16)
    dealer.send_multipart(encode(RequestEnvelope(request_id, 5000, cast("Any", request))))
    return request_id


def send_and_receive_reply(dealer: zmq.Socket[bytes], request: Request) -> object:
    request_id = send_request(dealer, request)
    assert dealer.poll(PATIENCE_MS), "no answer"
    answer = decode_reply_envelope(dealer.recv_multipart())
    assert answer.request_id == request_id
    return answer.reply


def make_register_worker_request(
    service: Service = Service.REMOTE_RENEWAL, instance: str = "remote-renewal-0"
) -> RegisterWorker:
    return RegisterWorker(service, instance, "boot", 1, WIRE_VERSION)


def grant_work_lease(broker: ThreadedBroker, identity: bytes, key: object = "item") -> int:
    """Grant a work lease directly to a worker and return the lease ID."""

    def grant_in_broker_thread(subsystems: Subsystems) -> int:
        now_ms = Millis(max(w.seen_ms for w in subsystems.processes.workers.list_all_workers()))
        lease = subsystems.processes.leases.grant_lease(
            key, GenerateKeyAndCSR("nas"), identity, now_ms=now_ms, ttl_ms=FOREVER_MS
        )
        return lease.lease_id

    return broker.call_in_broker_thread(grant_in_broker_thread)


def get_only_worker_identity(broker: ThreadedBroker) -> bytes:
    """Return the routing identity of the only registered worker."""
    (identity,) = broker.call_in_broker_thread(
        lambda subsystems: [w.identity for w in subsystems.processes.workers.list_all_workers()]
    )
    return identity


def count_work_leases(broker: ThreadedBroker) -> int:
    return broker.call_in_broker_thread(lambda subsystems: len(subsystems.processes.leases))
