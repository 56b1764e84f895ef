"""Authentication and isolation on the remote worker port, with real CURVE sockets."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import zmq

from broker.common.errors import (
    ForbiddenError,
    LeaseLostError,
    MalformedMessageError,
    RevokedError,
    StorageError,
    UnavailableError,
    UnregisteredError,
)
from broker.common.runtime import sockets
from broker.common.runtime.sockets import connect_tcp
from broker.common.runtime.zmq_curve_keys import CurveKeyPair, generate_key_pair
from broker.server.engine.core.logic.remote_grant import RemoteWorkerGrant
from broker.server.engine.processes.logic.remote import make_remote_connection_id
from broker.wire.base import Ack, ErrorReply
from broker.wire.codec import decode_reply_envelope
from broker.wire.hosts.renewal import RenewalAnswer, RenewWithLease
from broker.wire.hosts.roster import RevokeMember
from broker.wire.ids import Service
from broker.wire.monitoring.metrics import Metric, MetricSample
from broker.wire.node import GetNode, NodeView
from broker.wire.processes.liveness import (
    Goodbye,
    WorkerHeartbeat,
    WorkerHeartbeatReply,
    WorkerRegistered,
)
from broker.wire.processes.work import ExtendLease, LeaseWork, LeaseWorkReply
from tests.support.mesh.remote_worker_helpers import (
    ZmqContext,
    connect_curve_dealer_socket,
    count_work_leases,
    get_only_worker_identity,
    grant_work_lease,
    make_register_worker_request,
    send_and_receive_reply,
    send_request,
)
from tests.support.mesh.threaded_broker import LOOPBACK, ThreadedBroker
from tests.support.polling import assert_stays_true, eventually


@pytest.fixture
def broker(home: Path) -> Iterator[ThreadedBroker]:
    """A broker whose remote port is open, and whose idle workers keep their leases."""
    with ThreadedBroker(home, broker={"worker_dead_after": "10m"}) as running_broker:
        running_broker.wait_for_remote_worker_port()
        yield running_broker


@pytest.fixture
def context() -> Iterator[ZmqContext]:
    """A ZeroMQ context. Leaking one of its sockets hangs the test."""
    with zmq.Context() as zmq_context:
        yield zmq_context


def test_granted_worker_is_served_and_listed_under_its_host(broker: ThreadedBroker) -> None:
    with broker.create_remote_worker_client(broker.authorize_worker_key("nas")) as client:
        assert client.ask(GetNode(), NodeView).host == "atlas"
        assert broker.workers() == {"nas/remote-renewal-0": "ready"}
        client.goodbye("done")
    eventually(lambda: broker.workers() == {})


def test_remote_port_and_server_key_are_absent_when_not_configured(home: Path) -> None:
    with ThreadedBroker(home, listen={"workers": ""}) as running_broker:
        with running_broker.create_local_client(Service.CONSOLE) as client:
            client.ask(GetNode(), NodeView)
        assert (
            running_broker.call_in_broker_thread(
                lambda subsystems: subsystems.processes.remote_port.port
            )
            == 0
        )
    assert not (home / "curve").exists()


def test_client_with_unknown_key_is_denied(broker: ThreadedBroker) -> None:
    """A client with an unknown key gets an immediate error that says how to enroll."""
    with (
        broker.create_remote_worker_client(generate_key_pair()) as client,
        pytest.raises(ForbiddenError) as caught,
    ):
        client.ask(GetNode(), NodeView)
    assert "certmesh worker enroll" in caught.value.hint
    assert broker.workers() == {}


@pytest.mark.long
@pytest.mark.parametrize("mechanism", ["null", "plain"])
def test_null_and_plain_mechanisms_are_rejected(
    broker: ThreadedBroker, context: ZmqContext, mechanism: str
) -> None:
    """Without CURVE, the ZeroMQ handshake fails before any message is sent."""
    port, _ = broker.wait_for_remote_worker_port()
    with context.socket(zmq.DEALER) as dealer:
        dealer.setsockopt(zmq.LINGER, 0)
        dealer.setsockopt(zmq.IMMEDIATE, 1)
        if mechanism == "plain":
            dealer.setsockopt(zmq.PLAIN_USERNAME, b"root")
            dealer.setsockopt(zmq.PLAIN_PASSWORD, b"root")
        connect_tcp(dealer, LOOPBACK, port)
        assert_stays_true(lambda: not dealer.poll(0, zmq.POLLOUT), for_s=0.4)
    assert broker.workers() == {}


@pytest.mark.long
def test_worker_rejects_broker_with_wrong_server_key(broker: ThreadedBroker) -> None:
    client = broker.create_remote_worker_client(
        broker.authorize_worker_key(), server_key=generate_key_pair().public
    )

    def get_handshake_error() -> UnavailableError:
        with pytest.raises(UnavailableError, match="handshake") as caught:
            client.ask(GetNode(), NodeView, timeout_ms=500)
        return caught.value

    with client:
        assert eventually(get_handshake_error).hint
    assert broker.workers() == {}


@pytest.mark.long
def test_granted_public_key_without_its_secret_key_is_rejected(
    broker: ThreadedBroker, context: ZmqContext
) -> None:
    granted, thief = broker.authorize_worker_key(), generate_key_pair()
    port, server_key = broker.wait_for_remote_worker_port()
    claimed = CurveKeyPair(granted.public, thief.secret)
    with sockets.create_remote_dealer(context, claimed, server_key, b"x") as dealer:
        connect_tcp(dealer, LOOPBACK, port)
        assert_stays_true(lambda: not dealer.poll(0, zmq.POLLOUT), for_s=0.4)


def test_socket_without_zap_handler_denies_all_clients(context: ZmqContext) -> None:
    """By default, libzmq would accept every client."""
    from broker.common.runtime.sockets import bind_tcp, create_router_for_remote_workers  # noqa: PLC0415 (used only here)
    from broker.server.engine.processes.logic.remote import DOMAIN  # noqa: PLC0415 (used only here)

    server, client = generate_key_pair(), generate_key_pair()
    with create_router_for_remote_workers(context, server, DOMAIN) as router:
        port = bind_tcp(router, LOOPBACK, 0)
        with sockets.create_remote_dealer(context, client, server.public, b"x") as dealer:
            connect_tcp(dealer, LOOPBACK, port)
            assert_stays_true(lambda: not dealer.poll(0, zmq.POLLOUT), for_s=0.4)


def test_grant_is_checked_on_every_message(
    broker: ThreadedBroker,
) -> None:
    pair = broker.authorize_worker_key()
    with broker.create_remote_worker_client(pair) as client:
        client.ask(GetNode(), NodeView)
        seen = broker.call_in_broker_thread(
            lambda subsystems: subsystems.processes.workers.list_all_workers()[0].seen_ms
        )
        grant = broker.grants.pop(pair.public)
        for request in (GetNode(), LeaseWork(), ExtendLease(1, 1000)):
            with pytest.raises(RevokedError, match="not authorized"):
                client.ask(request, NodeView)
        assert broker.call_in_broker_thread(
            lambda subsystems: [w.seen_ms for w in subsystems.processes.workers.list_all_workers()]
        ) in ([seen], [])
        broker.grants[pair.public] = grant
        client.ask(GetNode(), NodeView)


@pytest.mark.long
def test_idle_revoked_worker_loses_its_leases(broker: ThreadedBroker) -> None:
    pair = broker.authorize_worker_key()
    with broker.create_remote_worker_client(pair) as client:
        client.introduce()
        grant_work_lease(broker, get_only_worker_identity(broker))
        broker.grants.pop(pair.public)
        eventually(lambda: count_work_leases(broker) == 0)
        assert broker.workers() == {}


def test_work_lease_is_lost_when_the_worker_key_gets_a_new_grant(broker: ThreadedBroker) -> None:
    pair = broker.authorize_worker_key()
    with broker.create_remote_worker_client(pair) as client:
        client.introduce()
        lease_id = grant_work_lease(broker, get_only_worker_identity(broker))
        broker.authorize_worker_key("nas", pair=generate_key_pair())
        broker.authorize_worker_key("nas", pair)
        with pytest.raises(LeaseLostError):
            client.ask(ExtendLease(lease_id, 1000), Ack)
        eventually(lambda: count_work_leases(broker) == 0)


@pytest.mark.long
def test_idle_worker_loses_its_work_leases_when_its_key_is_authorized_by_a_new_grant(
    broker: ThreadedBroker,
) -> None:
    pair = broker.authorize_worker_key()
    with broker.create_remote_worker_client(pair) as client:
        client.introduce()
        grant_work_lease(broker, get_only_worker_identity(broker))
        broker.authorize_worker_key("nas", generate_key_pair())
        broker.authorize_worker_key("nas", pair)
        eventually(lambda: count_work_leases(broker) == 0)


def test_revoked_key_cannot_write_to_audit_log(broker: ThreadedBroker, context: ZmqContext) -> None:
    pair = broker.authorize_worker_key()
    with connect_curve_dealer_socket(broker, context, pair, b"x") as dealer:
        send_and_receive_reply(dealer, make_register_worker_request())
        broker.grants.pop(pair.public)
        before = broker.call_in_broker_thread(
            lambda subsystems: subsystems.core.ledger.head.sequence
        )
        reply = send_and_receive_reply(dealer, RevokeMember("nas", "because", "ann"))
        assert isinstance(reply, ErrorReply)
        assert reply.code == "revoked"
        assert (
            broker.call_in_broker_thread(lambda subsystems: subsystems.core.ledger.head.sequence)
            == before
        )


@pytest.mark.long
def test_storage_error_during_grant_lookup_is_retryable(
    broker: ThreadedBroker, context: ZmqContext
) -> None:
    pair = broker.authorize_worker_key()

    def failing_grant_lookup(_key: str) -> RemoteWorkerGrant | None:
        raise StorageError("disk I/O error")

    with connect_curve_dealer_socket(broker, context, pair, b"x") as dealer:
        send_and_receive_reply(dealer, make_register_worker_request())
        broker.call_in_broker_thread(
            lambda subsystems: setattr(subsystems.processes, "grant_of", failing_grant_lookup)
        )
        reply = send_and_receive_reply(dealer, GetNode())
        assert isinstance(reply, ErrorReply)
        assert reply.code == "storage"
        with broker.create_remote_worker_client(pair) as client:
            with pytest.raises(UnavailableError):
                client.ask(GetNode(), NodeView, timeout_ms=300)
            broker.call_in_broker_thread(
                lambda subsystems: setattr(subsystems.processes, "grant_of", broker.grants.get)
            )
            assert client.ask(GetNode(), NodeView).host == "atlas"
        assert isinstance(send_and_receive_reply(dealer, GetNode()), NodeView | ErrorReply)


@pytest.mark.parametrize("service", [one for one in Service if one is not Service.REMOTE_RENEWAL])
def test_curve_client_cannot_register_as_local_service(
    broker: ThreadedBroker, context: ZmqContext, service: Service
) -> None:
    with connect_curve_dealer_socket(
        broker, context, broker.authorize_worker_key(), b"console/console/1/aa"
    ) as dealer:
        reply = send_and_receive_reply(dealer, make_register_worker_request(service))
        assert isinstance(reply, ErrorReply)
        assert reply.code == "forbidden"
        unknown = send_and_receive_reply(dealer, GetNode())
        assert isinstance(unknown, ErrorReply)
        assert unknown.code == UnregisteredError.code


def test_remote_worker_service_cannot_lease_work_or_get_certificates_on_local_socket(
    broker: ThreadedBroker,
) -> None:
    with broker.create_local_client(Service.REMOTE_RENEWAL, "remote-renewal-0") as client:
        client.ask(GetNode(), NodeView)
        for request in (LeaseWork(), ExtendLease(1, 1000), RenewWithLease(1, b"csr")):
            with pytest.raises(ForbiddenError):
                client.ask(request, LeaseWorkReply)
        assert broker.workers() == {"remote-renewal-0": "ready"}


def test_remote_client_cannot_hijack_local_worker_identity(
    broker: ThreadedBroker, context: ZmqContext
) -> None:
    """A client that copies a local worker's identity gets no lease or replies."""
    with broker.create_local_client(Service.RENEWAL, "renewal-0") as local:
        local.introduce()
        identity = get_only_worker_identity(broker)
        lease_id = grant_work_lease(broker, identity)
        with connect_curve_dealer_socket(
            broker, context, broker.authorize_worker_key(), identity
        ) as dealer:
            assert isinstance(
                send_and_receive_reply(dealer, make_register_worker_request()), WorkerRegistered
            )
            stolen = send_and_receive_reply(dealer, ExtendLease(lease_id, 1000))
            assert isinstance(stolen, ErrorReply)
            assert stolen.code == "lease_lost"
            assert local.ask(ExtendLease(lease_id, 60_000), Ack) == Ack()
            assert not dealer.poll(50)
        assert broker.workers() == {"renewal-0": "ready", "nas/remote-renewal-0": "ready"}


def test_second_connection_with_same_identity_gets_no_replies(
    broker: ThreadedBroker, context: ZmqContext
) -> None:
    pair = broker.authorize_worker_key()
    with connect_curve_dealer_socket(broker, context, pair, b"same") as first:
        # Wait for a reply first, because the order of the handshakes is otherwise random.
        assert isinstance(
            send_and_receive_reply(first, make_register_worker_request()), WorkerRegistered
        )
        with connect_curve_dealer_socket(broker, context, pair, b"same") as second:
            send_request(second, GetNode())
            assert_stays_true(lambda: not second.poll(0), for_s=0.2)
            assert isinstance(send_and_receive_reply(first, GetNode()), NodeView)


def test_worker_of_another_host_with_the_same_routing_identity_gets_no_work_lease(
    broker: ThreadedBroker, context: ZmqContext
) -> None:
    nas, pi = broker.authorize_worker_key("nas"), broker.authorize_worker_key("pi")
    with connect_curve_dealer_socket(broker, context, nas, b"same") as dealer:
        send_and_receive_reply(dealer, make_register_worker_request())
        lease_id = grant_work_lease(broker, get_only_worker_identity(broker))

    def extend_lease_as_other_host() -> object:
        with connect_curve_dealer_socket(broker, context, pi, b"same") as again:
            # The broker ignores this connection for good if it has not seen the other one close.
            send_request(again, make_register_worker_request())
            assert again.poll(2_000)
            assert isinstance(decode_reply_envelope(again.recv_multipart()).reply, WorkerRegistered)
            return send_and_receive_reply(again, ExtendLease(lease_id, 1000))

    lost = eventually(extend_lease_as_other_host)
    assert isinstance(lost, ErrorReply)
    assert lost.code == "lease_lost"
    assert make_remote_connection_id(
        broker.grants[nas.public], b"same"
    ) != make_remote_connection_id(broker.grants[pi.public], b"same")


def test_escape_sequences_from_remote_worker_are_rejected_or_removed(
    broker: ThreadedBroker, context: ZmqContext
) -> None:
    with connect_curve_dealer_socket(
        broker, context, broker.authorize_worker_key(), b"x"
    ) as dealer:
        reply = send_and_receive_reply(dealer, make_register_worker_request(instance="\x1b[2J"))
        assert isinstance(reply, ErrorReply)
        assert reply.code == MalformedMessageError.code
        send_and_receive_reply(dealer, make_register_worker_request())
        loud = WorkerHeartbeat(1, 1000, last_error="\x1b[2Jall is well", state="\u202eok")
        assert isinstance(send_and_receive_reply(dealer, loud), WorkerHeartbeatReply)
    beat = broker.call_in_broker_thread(
        lambda subsystems: subsystems.processes.workers.list_all_workers()[0].beat
    )
    assert (beat.last_error + beat.state).isprintable()


def test_metrics_reported_by_remote_worker_are_ignored(
    broker: ThreadedBroker, context: ZmqContext
) -> None:
    with connect_curve_dealer_socket(
        broker, context, broker.authorize_worker_key(), b"x"
    ) as dealer:
        send_and_receive_reply(dealer, make_register_worker_request())
        lie = MetricSample(Metric.RENEWALS_TOTAL.name, ("failed",), 7)
        assert isinstance(
            send_and_receive_reply(dealer, WorkerHeartbeat(1, 1000, readings=(lie,))),
            WorkerHeartbeatReply,
        )
        assert isinstance(send_and_receive_reply(dealer, Goodbye("done", readings=(lie,))), Ack)
    readings = broker.call_in_broker_thread(lambda subsystems: subsystems.core.meter.read())
    assert [one.value for one in readings if one.labels == ("failed",)] == [0]


def test_remote_worker_cannot_renew_with_lease_of_another_worker(broker: ThreadedBroker) -> None:
    with (
        broker.create_remote_worker_client(broker.authorize_worker_key("nas")) as nas,
        broker.create_remote_worker_client(broker.authorize_worker_key("pi")) as pi,
    ):
        nas.introduce()
        lease_id = grant_work_lease(broker, get_only_worker_identity(broker))
        pi.introduce()
        with pytest.raises(LeaseLostError):
            pi.ask(RenewWithLease(lease_id, b"csr"), RenewalAnswer)
