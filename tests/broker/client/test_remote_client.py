"""The remote broker client over CurveZMQ: connecting, authentication errors and timeouts."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import zmq

from broker.client import BrokerClient
from broker.client.client_core import ClientCore
from broker.client.remote import AUTH_RETRY_MS, RemoteChannel, RemoteEndpoint
from broker.common.clock import boottime_ms
from broker.common.errors import DeadlineError, ForbiddenError, UnavailableError
from broker.common.runtime.sockets import bind_tcp, create_router_for_remote_workers
from broker.common.runtime.zmq_curve_keys import generate_key_pair
from broker.server.subsystems import Subsystems
from broker.wire.ids import Service
from broker.wire.node import GetNode, NodeView
from broker.wire.processes.liveness import WorkerHeartbeat
from broker.wire.processes.work import LeaseWork
from tests.support.mesh.threaded_broker import LOOPBACK, ThreadedBroker
from tests.support.polling import FOREVER_MS, PATIENCE_S, eventually
from tests.support.ports import reserve_ports


@pytest.fixture
def broker(home: Path) -> Iterator[ThreadedBroker]:
    """A broker that listens for remote workers."""
    with ThreadedBroker(home) as made:
        made.wait_for_remote_worker_port()
        yield made


@pytest.fixture
def zmq_context() -> Iterator[zmq.Context[zmq.Socket[bytes]]]:
    """A ZeroMQ context; a leaked socket makes its teardown hang."""
    with zmq.Context() as made:
        yield made


def test_remote_client_uses_one_connection_for_control_and_request_channels(
    broker: ThreadedBroker,
) -> None:
    with broker.create_remote_worker_client(broker.authorize_worker_key()) as client:
        client.introduce()
        assert len(client.descriptors()) == 1
        assert client.post(GetNode()) is not None
        assert client.beat(WorkerHeartbeat(1, 1000))
        eventually(lambda: [a for a in client.collect() if isinstance(a.reply, NodeView)])


@pytest.mark.long
def test_unauthorized_worker_key_fails_immediately_and_works_once_authorized(
    broker: ThreadedBroker,
) -> None:
    """After an authentication failure libzmq stops reconnecting, so the client must retry."""
    pair = generate_key_pair()
    with broker.create_remote_worker_client(pair) as client:
        with pytest.raises(ForbiddenError):
            client.ask(GetNode(), NodeView, timeout_ms=FOREVER_MS)
        with pytest.raises(ForbiddenError):
            client.ask(GetNode(), NodeView, timeout_ms=FOREVER_MS)
        broker.authorize_worker_key("nas", pair)

        def is_admitted() -> bool:
            try:
                return client.ask(GetNode(), NodeView).host == "atlas"
            except ForbiddenError:
                return False

        eventually(is_admitted)


@pytest.mark.long
def test_rejected_client_rate_limits_handshakes(broker: ThreadedBroker) -> None:
    auth_attempts: list[str] = []

    def record_auth_attempt(key: str) -> None:
        auth_attempts.append(key)

    def install_auth_recorder(subsystems: Subsystems) -> None:
        subsystems.processes.grant_of = record_auth_attempt

    broker.call_in_broker_thread(install_auth_recorder)
    until_ms = boottime_ms() + 2 * AUTH_RETRY_MS
    with broker.create_remote_worker_client(generate_key_pair()) as client:
        while boottime_ms() < until_ms:
            with pytest.raises(ForbiddenError):
                client.ask(GetNode(), NodeView)
    assert 1 <= len(auth_attempts) <= 3


def test_client_tries_next_address_when_one_does_not_answer(
    broker: ThreadedBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.common.runtime.sockets.REMOTE_HANDSHAKE_MS", 200)
    port, server_key = broker.wait_for_remote_worker_port()
    endpoint = RemoteEndpoint(
        ("127.0.0.2", "not-an-address", LOOPBACK), port, server_key, broker.authorize_worker_key()
    )
    assert endpoint.ip_addresses == ("127.0.0.2", LOOPBACK)
    broker.call_in_broker_thread(lambda state: state)  # the broker listens only on 127.0.0.1
    with BrokerClient(endpoint, Service.REMOTE_RENEWAL, "remote-renewal-0") as client:
        assert client.ask(GetNode(), NodeView).host == "atlas"


def test_remote_endpoint_without_ip_address_is_rejected_with_hint() -> None:
    """Names are not resolved, because DNS can be slow and is not authenticated."""
    with pytest.raises(UnavailableError) as raised:
        RemoteEndpoint(("atlas.home.arpa",), 7644, generate_key_pair().public, generate_key_pair())
    assert "[node]" in raised.value.hint


@pytest.mark.long
def test_unreachable_remote_broker_raises_unavailable_at_timeout() -> None:
    endpoint = RemoteEndpoint(
        (LOOPBACK,), reserve_ports(1), generate_key_pair().public, generate_key_pair()
    )
    with BrokerClient(endpoint, Service.REMOTE_RENEWAL, "remote-renewal-0") as client:
        began_ms = boottime_ms()
        with pytest.raises(UnavailableError, match=LOOPBACK) as raised:
            client.ask(GetNode(), NodeView, timeout_ms=300)
        assert boottime_ms() - began_ms >= 300
        assert "[listen] workers" in raised.value.hint
        assert "certmesh up" not in raised.value.hint


@pytest.mark.long
def test_remote_client_closes_with_request_in_flight(broker: ThreadedBroker) -> None:
    dead = RemoteEndpoint(
        (LOOPBACK,), reserve_ports(1), generate_key_pair().public, generate_key_pair()
    )
    for endpoint in (
        dead,
        broker.endpoint(broker.authorize_worker_key()),
        broker.endpoint(generate_key_pair()),
    ):
        client = BrokerClient(endpoint, Service.REMOTE_RENEWAL, "remote-renewal-0")
        client.post(LeaseWork())
        client.keep_registered()
        closing = threading.Thread(target=client.close, daemon=True)
        closing.start()
        closing.join(PATIENCE_S)
        assert not closing.is_alive()


@pytest.mark.long
def test_stop_signal_interrupts_long_remote_request() -> None:
    endpoint = RemoteEndpoint(
        (LOOPBACK,), reserve_ports(1), generate_key_pair().public, generate_key_pair()
    )
    with (
        BrokerClient(
            endpoint, Service.REMOTE_RENEWAL, "remote-renewal-0", stopping=lambda: True
        ) as client,
        pytest.raises(UnavailableError),
    ):
        client.ask(GetNode(), NodeView, timeout_ms=FOREVER_MS)


@pytest.mark.long
def test_client_reconnects_with_new_identity_when_broker_stays_silent(
    zmq_context: zmq.Context[zmq.Socket[bytes]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The broker may still hold the old connection and would ignore a duplicate identity."""
    monkeypatch.setattr("broker.client.remote.REPLY_TIMEOUT_MS", 300)
    server, pair = generate_key_pair(), generate_key_pair()
    with create_router_for_remote_workers(zmq_context, server, b"nobody asks") as router:
        # Accept every client but answer nothing, like a broker whose loop is stuck.
        router.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 0)
        endpoint = RemoteEndpoint((LOOPBACK,), bind_tcp(router, LOOPBACK, 0), server.public, pair)
        seen = set()

        def has_reconnected() -> bool:
            while router.poll(0):
                seen.add(router.recv_multipart()[0])
            return len(seen) >= 2

        client = BrokerClient(
            endpoint, Service.REMOTE_RENEWAL, "remote-renewal-0", stopping=has_reconnected
        )
        with client, pytest.raises((UnavailableError, DeadlineError)):
            client.ask(GetNode(), NodeView, timeout_ms=20_000)
    assert len(seen) >= 2
    first = min(seen, key=len)
    assert all(name.startswith(first) for name in seen)


def test_remote_endpoint_repr_omits_secret_key(broker: ThreadedBroker) -> None:
    pair = broker.authorize_worker_key()
    endpoint = broker.endpoint(pair)
    assert pair.secret.hex() not in repr(endpoint)
    assert repr(pair.secret) not in repr(endpoint)
    made: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    core = ClientCore(made, endpoint, Service.REMOTE_RENEWAL, "remote-renewal-0")
    assert isinstance(core.control, RemoteChannel)
    assert core.control is core.requests
    core.close()
    core.close()
    made.term()
