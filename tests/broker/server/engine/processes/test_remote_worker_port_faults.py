"""The remote worker port under garbage input, floods, network loss and restarts."""

import contextlib
import ctypes
import socket
import struct
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import pytest
import zmq

from broker.client import BrokerClient
from broker.client.remote import RemoteEndpoint
from broker.common.errors import DeadlineError, LeaseLostError, MeshError, UnavailableError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.sockets import REMOTE_FRAME_BYTES_MAX
from broker.common.runtime.zmq_curve_keys import (
    decode_hex_curve_key,
    get_curve_key_directory,
    load_server_key_pair,
)
from broker.server.engine.core.dispatch import IncomingMessage
from broker.server.engine.core.loop import BrokerLoop
from broker.server.periodic import PeriodicTasks
from broker.server.subcommands.destroy import destroy_mesh
from broker.wire.base import Ack
from broker.wire.cluster.backup import DestroyParams
from broker.wire.codec import encode
from broker.wire.ids import Service
from broker.wire.messages import RequestEnvelope
from broker.wire.node import GetNode, ListWorkers, NodeView, WorkersView
from broker.wire.processes.liveness import WorkerRegistered
from broker.wire.processes.work import ExtendLease, LeaseWork
from tests.support.mesh.in_process_broker import InProcessBroker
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
from tests.support.polling import FOREVER_MS, PATIENCE_MS, eventually
from tests.support.ports import reserve_ports
from tests.support.workers.worker_loop_helpers import get_logged_event_fields

SO_ATTACH_FILTER = 26
BPF_RET = 6


@pytest.fixture
def broker(home: Path) -> Iterator[ThreadedBroker]:
    """A broker whose remote port is open."""
    with ThreadedBroker(home) as running_broker:
        running_broker.wait_for_remote_worker_port()
        yield running_broker


@pytest.fixture
def context() -> Iterator[ZmqContext]:
    """A ZeroMQ context. Leaking one of its sockets hangs the test."""
    with zmq.Context() as zmq_context:
        yield zmq_context


def test_garbage_is_ignored_and_oversized_frame_drops_connection(
    broker: ThreadedBroker, context: ZmqContext
) -> None:
    pair = broker.authorize_worker_key()
    with connect_curve_dealer_socket(broker, context, pair, b"noise") as dealer:
        eventually(lambda: dealer.poll(0, zmq.POLLOUT))
        for frames in ([b""], [b"\x02"], [b"\x02", b"x"], [b"a"] * 9, [b"\xff" * 9, b"\x80"]):
            dealer.send_multipart(frames)
        assert isinstance(
            send_and_receive_reply(dealer, make_register_worker_request()), WorkerRegistered
        )
        assert broker.broker is not None
        dispatcher = broker.broker.dispatcher
        before = dispatcher.invalid_messages
        dealer.send(b"x" * (REMOTE_FRAME_BYTES_MAX + 1))
        with broker.create_remote_worker_client(pair, "remote-renewal-1") as client:
            client.ask(GetNode(), NodeView)
        assert dispatcher.invalid_messages == before  # the frame was never buffered or parsed


def test_non_zeromq_traffic_does_not_affect_workers(broker: ThreadedBroker) -> None:
    """The stray traffic imitates a port scanner, a browser and a partial ZMTP greeting."""
    port, _ = broker.wait_for_remote_worker_port()
    greeting = b"\xff\0\0\0\0\0\0\0\1\x7f\x03\x01CURVE" + bytes(15)
    held = []
    for content in (b"GET / HTTP/1.1\r\n\r\n", bytes(500), greeting, greeting + bytes(100)):
        connection = socket.create_connection((LOOPBACK, port))
        connection.sendall(content)
        held.append(connection)
    with broker.create_remote_worker_client(broker.authorize_worker_key()) as client:
        client.ask(GetNode(), NodeView)
    for connection in held:
        connection.close()


@pytest.mark.long
def test_silent_remote_worker_loses_its_leases(home: Path) -> None:
    with (
        ThreadedBroker(home, broker={"worker_dead_after": "200ms"}) as broker,
        broker.create_remote_worker_client(broker.authorize_worker_key()) as client,
    ):
        client.introduce()
        grant_work_lease(broker, get_only_worker_identity(broker))
        client.ask(GetNode(), NodeView)  # the silence must begin after the lease was granted
        eventually(lambda: broker.workers() == {"nas/remote-renewal-0": "dead"})
        assert count_work_leases(broker) == 0
        assert (
            broker.call_in_broker_thread(
                lambda subsystems: subsystems.processes.workers.list_unresponsive_local_workers()
            )
            == ()
        )


@pytest.mark.long
def test_remote_port_in_use_is_retried_while_local_clients_are_served(home: Path) -> None:
    port = reserve_ports(1)
    squatter = socket.create_server((LOOPBACK, port))
    with squatter, ThreadedBroker(home, listen={"workers": f"{LOOPBACK}:{port}"}) as broker:
        with broker.create_local_client(Service.CONSOLE) as local:
            local.ask(GetNode(), NodeView)
        error = eventually(
            lambda: broker.call_in_broker_thread(
                lambda subsystems: subsystems.processes.remote_port.error
            )
        )
        assert str(port) in error
        assert (
            broker.call_in_broker_thread(lambda subsystems: subsystems.processes.remote_port.port)
            == 0
        )
        squatter.close()
        assert broker.wait_for_remote_worker_port()[0] == port
        assert (
            broker.call_in_broker_thread(lambda subsystems: subsystems.processes.remote_port.error)
            == ""
        )
        with broker.create_remote_worker_client(broker.authorize_worker_key()) as client:
            client.ask(GetNode(), NodeView)


@pytest.mark.long
def test_corrupt_server_key_keeps_remote_port_closed_until_removed(home: Path) -> None:
    (home / "curve").mkdir(mode=0o700)
    file = home / "curve" / "server.key"
    file.write_text("nonsense")
    file.chmod(0o600)
    with ThreadedBroker(home) as broker:
        error = eventually(
            lambda: broker.call_in_broker_thread(
                lambda subsystems: subsystems.processes.remote_port.error
            )
        )
        assert "damaged" in error
        file.unlink()
        assert (
            broker.wait_for_remote_worker_port()[1]
            == decode_hex_curve_key(broker.wait_for_remote_worker_port()[1]).hex()
        )


@pytest.mark.parametrize("setting", ["localhost:7644", "eth0:7644", "atlas.home.arpa:7644"])
def test_host_name_in_listen_setting_is_not_resolved(home: Path, setting: str) -> None:
    """A DNS lookup could block the broker loop for seconds."""
    with ThreadedBroker(home, listen={"workers": setting}) as broker:
        error = eventually(
            lambda: broker.call_in_broker_thread(
                lambda subsystems: subsystems.processes.remote_port.error
            )
        )
        assert "does not contain an IP address" in error


@pytest.mark.long
def test_worker_reconnects_after_broker_restart_and_old_lease_is_lost(home: Path) -> None:
    with ThreadedBroker(home) as broker:
        pair = broker.authorize_worker_key()
        with broker.create_remote_worker_client(pair) as client:
            client.introduce()
            key, lease_id = (
                broker.wait_for_remote_worker_port()[1],
                grant_work_lease(broker, get_only_worker_identity(broker)),
            )
            assert client.ask(ExtendLease(lease_id, 60_000), Ack) == Ack()
            broker.stop()
            eventually(lambda: not client.keep_registered())
            with pytest.raises(UnavailableError):
                client.ask(GetNode(), NodeView, timeout_ms=300)
            broker.start()
            assert client.ask(GetNode(), NodeView, timeout_ms=8000).host == "atlas"
            with pytest.raises(LeaseLostError):
                client.ask(ExtendLease(lease_id, 60_000), Ack)
            assert (
                broker.wait_for_remote_worker_port()[1]
                == key
                == load_server_key_pair(broker.broker.paths).public
            )  # type: ignore[union-attr]  # started


@pytest.mark.long
def test_worker_limit_applies_per_host(
    broker: ThreadedBroker,
) -> None:
    pairs = [broker.authorize_worker_key(f"host-{n}") for n in range(8)]
    clients: list[BrokerClient] = []
    try:
        clients.extend(
            broker.create_remote_worker_client(pairs[0], f"remote-renewal-{number}")
            for number in range(66)
        )
        clients.extend(broker.create_remote_worker_client(pair) for pair in pairs[1:])
        refused: list[MeshError] = []
        for client in clients:
            try:
                client.ask(GetNode(), NodeView)
            except MeshError as error:
                refused.append(error)
        assert [error.code.value for error in refused] == ["busy", "busy"]
        assert len(broker.workers()) == 64 + 7
    finally:
        for client in clients:
            client.close()


@pytest.mark.long
def test_remote_request_flood_does_not_starve_local_clients(
    broker: ThreadedBroker, context: ZmqContext
) -> None:
    """Remote requests are read last, a few at a time."""
    with connect_curve_dealer_socket(
        broker, context, broker.authorize_worker_key(), b"flood"
    ) as dealer:
        send_and_receive_reply(dealer, make_register_worker_request())
        frames = encode(RequestEnvelope(bytes(16), 5000, LeaseWork()))
        with broker.create_local_client(Service.CONSOLE) as local:
            local.introduce()
            for _ in range(30):
                with contextlib.suppress(zmq.Again):
                    for _ in range(200):
                        dealer.send_multipart(frames, zmq.NOBLOCK)
                assert local.ask(GetNode(), NodeView, timeout_ms=PATIENCE_MS).host == "atlas"


@pytest.mark.long
@pytest.mark.parametrize("limit", ["BACKLOG_MAX", "BACKLOG_BYTES_MAX"])
def test_excess_backlog_closes_the_port_for_a_while(
    broker: ThreadedBroker, context: ZmqContext, caplog: pytest.LogCaptureFixture, limit: str
) -> None:
    caplog.set_level("INFO", "certmesh")
    pair = broker.authorize_worker_key()
    with (
        pytest.MonkeyPatch.context() as patch,
        connect_curve_dealer_socket(broker, context, pair, b"flood") as dealer,
    ):
        patch.setattr(f"broker.server.engine.processes.remote_socket.{limit}", 0)
        patch.setattr("broker.server.engine.processes.remote_socket.FLOOD_BACKOFF_MS", 200)
        send_request(dealer, GetNode())
        eventually(lambda: get_logged_event_fields(caplog, EventName.LISTENER_DELAYED))
    with broker.create_remote_worker_client(pair) as client:
        client.ask(GetNode(), NodeView, timeout_ms=PATIENCE_MS)


class TCPProxy:
    """A TCP proxy that can silently drop the traffic of its open connections."""

    def __init__(self, port: int) -> None:
        self._to = port
        self._server = socket.create_server((LOOPBACK, 0))
        self._sockets: list[socket.socket] = [self._server]
        self.port = int(self._server.getsockname()[1])
        threading.Thread(target=self._accept_connections, daemon=True).start()

    def blackhole_open_connections(self) -> None:
        """Drop all traffic on existing connections. New connections still work."""
        # A socket filter that accepts nothing also keeps the kernel from acknowledging packets.
        drop = ctypes.create_string_buffer(struct.pack("HBBI", BPF_RET, 0, 0, 0))
        program = struct.pack("HP", 1, ctypes.addressof(drop))
        for end in self._sockets[1:]:
            end.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)

    def close(self) -> None:
        for end in self._sockets:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()

    def _accept_connections(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, _ = self._server.accept()
                far = socket.create_connection((LOOPBACK, self._to))
                self._sockets += (near, far)
                for ways in ((near, far), (far, near)):
                    threading.Thread(target=self._forward_bytes, args=ways).start()

    @staticmethod
    def _forward_bytes(source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


@pytest.mark.long
def test_worker_reconnects_after_silent_connection_loss_and_keeps_lease(home: Path) -> None:
    with ThreadedBroker(home) as broker:
        port, server_key = broker.wait_for_remote_worker_port()
        proxy = TCPProxy(port)
        endpoint = RemoteEndpoint(
            (LOOPBACK,), proxy.port, server_key, broker.authorize_worker_key()
        )
        with BrokerClient(endpoint, Service.REMOTE_RENEWAL, "remote-renewal-0") as client:
            client.introduce()
            lease_id = grant_work_lease(broker, get_only_worker_identity(broker))
            proxy.blackhole_open_connections()
            with pytest.raises(DeadlineError):
                client.ask(GetNode(), NodeView, timeout_ms=200)
            assert client.ask(GetNode(), NodeView, timeout_ms=20_000).host == "atlas"
            assert client.ask(ExtendLease(lease_id, 60_000), Ack) == Ack()
        proxy.close()


class FloodedRemotePort:
    """A fake remote worker port that always has another message waiting."""

    sockets: tuple[()] = ()

    def __init__(self) -> None:
        self.taken = 0

    def tick(self, batch: object, now_ms: int) -> None:
        """Ignore the broker's periodic tick."""

    def handle_auth_requests(self, ready: object) -> None:
        """Ignore authentication requests."""

    def fill_backlog(self, ready: object) -> None:
        """Read nothing."""

    def receive(self) -> IncomingMessage:
        """Return another `LeaseWork` request and count it."""
        self.taken += 1
        frames = encode(RequestEnvelope(bytes(16), 5000, LeaseWork()))
        return IncomingMessage(cast("Any", None), b"x", frames, "ab" * 32)


def test_remote_requests_per_batch_are_limited(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.server.engine.core.loop.REMOTE_BATCH_MS_MAX", FOREVER_MS)
    broker, flood = InProcessBroker.create_with_new_mesh(home), FloodedRemotePort()
    loop = BrokerLoop(
        broker.dispatcher,
        PeriodicTasks(broker.subsystems),
        **cast("Any", dict.fromkeys(("control", "requests", "events"))),
    )
    loop._remote = cast("Any", flood)
    batch, outgoing = broker.dispatcher.start_request_batch(), []  # type: ignore[var-annotated]  # not looked at
    loop._dispatch_remote_worker_messages(cast("Any", flood), (), batch, outgoing)
    assert 0 < flood.taken <= 32


@pytest.mark.long
def test_connection_flood_closes_remote_port_but_not_broker(
    home: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Running out of file descriptors makes libzmq abort the process."""
    caplog.set_level("INFO", "certmesh")
    monkeypatch.setattr("broker.server.engine.processes.remote_socket.CONNECTIONS_MAX", 20)
    monkeypatch.setattr("broker.server.engine.processes.remote_socket.FLOOD_BACKOFF_MS", 500)
    with ThreadedBroker(home) as broker:
        port, _ = broker.wait_for_remote_worker_port()
        # The port closes at the first excess connection, and would refuse any more.
        connections = [socket.create_connection((LOOPBACK, port)) for _ in range(21)]
        logged = eventually(lambda: get_logged_event_fields(caplog, EventName.LISTENER_DELAYED))
        assert "connections" in logged[0]["reason"]
        with broker.create_local_client(Service.CONSOLE) as local:
            local.ask(GetNode(), NodeView)
        for connection in connections:
            connection.close()
        with broker.create_remote_worker_client(broker.authorize_worker_key()) as client:
            client.ask(GetNode(), NodeView, timeout_ms=8000)


def test_closed_connections_do_not_count_toward_limit(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.server.engine.processes.remote_socket.CONNECTIONS_MAX", 3)
    with ThreadedBroker(home) as broker:
        pair = broker.authorize_worker_key()
        for _ in range(12):
            with broker.create_remote_worker_client(pair) as client:
                client.ask(GetNode(), NodeView)
        assert (
            broker.call_in_broker_thread(lambda subsystems: subsystems.processes.remote_port.error)
            == ""
        )


def test_reply_to_disconnected_worker_is_dropped(
    broker: ThreadedBroker, context: ZmqContext
) -> None:
    with connect_curve_dealer_socket(
        broker, context, broker.authorize_worker_key(), b"gone"
    ) as dealer:
        send_and_receive_reply(dealer, make_register_worker_request())
        for _ in range(20):
            send_request(dealer, GetNode())
    with broker.create_remote_worker_client(broker.authorize_worker_key("pi")) as client:
        assert client.ask(GetNode(), NodeView).host == "atlas"


def test_destroy_removes_curve_server_key(home: Path) -> None:
    with ThreadedBroker(home) as broker:
        broker.wait_for_remote_worker_port()
    assert broker.broker is not None
    paths = broker.broker.paths
    assert list(get_curve_key_directory(paths).iterdir())
    destroy_mesh(paths, DestroyParams("home", "ann"))
    assert not get_curve_key_directory(paths).exists()


def test_remote_worker_is_listed_without_pid(
    broker: ThreadedBroker,
) -> None:
    with (
        broker.create_remote_worker_client(broker.authorize_worker_key()) as client,
        broker.create_local_client(Service.CONSOLE) as console,
    ):
        client.introduce()
        view = console.ask(ListWorkers(), WorkersView)
        (line,) = [one for one in view.workers if one.instance == "nas/remote-renewal-0"]
        assert (line.pid, line.supervisor, line.service) == (0, "", "remote-renewal")
