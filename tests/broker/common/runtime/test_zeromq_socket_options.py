"""ZeroMQ socket options and the behavior that they provide."""

from collections.abc import Iterator

import pytest
import zmq

from broker.common.runtime import sockets
from broker.common.runtime.paths import Paths
from tests.support.polling import assert_stays_true, eventually


@pytest.fixture
def context() -> Iterator[zmq.Context[zmq.Socket[bytes]]]:
    """A ZeroMQ context. Leaking one of its sockets hangs the test."""
    with zmq.Context() as zmq_context:
        yield zmq_context


def _connect_dealer_socket(
    context: zmq.Context[zmq.Socket[bytes]], paths: Paths, name: bytes
) -> zmq.Socket[bytes]:
    return sockets.connect_dealer(context, paths.requests_socket, name)


def test_sockets_have_bounded_linger(context: zmq.Context[zmq.Socket[bytes]], paths: Paths) -> None:
    """The default linger would block process exit forever when the broker is down."""
    opened = [
        _connect_dealer_socket(context, paths, b"a"),
        sockets.connect_event_subscriber(context, paths.events_socket, (b"roster-moved",)),
        sockets.bind_event_publisher(context, paths.events_socket),
        sockets.bind_request_router(context, paths.requests_socket),
        sockets.bind_control_router(context, paths.control_socket),
    ]
    lingers = [socket.getsockopt(zmq.LINGER) for socket in opened]
    for socket in opened:
        socket.close()
    assert lingers == [0, 0, 0, 100, 100]


def test_broker_drops_a_silent_client_within_seconds(context, paths: Paths) -> None:
    with sockets.bind_control_router(context, paths.control_socket) as router:
        assert 0 < router.getsockopt(zmq.HANDSHAKE_IVL) <= 5000


def test_dealer_queues_nothing_while_broker_is_down(
    context: zmq.Context[zmq.Socket[bytes]], paths: Paths
) -> None:
    """The next broker must not execute a request that its caller has abandoned."""
    with _connect_dealer_socket(context, paths, b"a") as dealer:
        with pytest.raises(zmq.Again):
            dealer.send(b"late", zmq.NOBLOCK)
        with sockets.bind_request_router(context, paths.requests_socket) as router:
            eventually(lambda: dealer.poll(0, zmq.POLLOUT))
            dealer.send(b"fresh")
            assert router.poll(20_000)
            assert router.recv_multipart() == [b"a", b"fresh"]


def test_second_socket_cannot_take_over_identity_in_use(
    context: zmq.Context[zmq.Socket[bytes]], paths: Paths
) -> None:
    """Authorization is tied to the identity that sent READY."""
    with (
        sockets.bind_request_router(context, paths.requests_socket) as router,
        _connect_dealer_socket(context, paths, b"renewal") as first,
    ):
        eventually(lambda: first.poll(0, zmq.POLLOUT))
        first.send(b"hello")
        assert router.poll(20_000)
        router.recv_multipart()
        with _connect_dealer_socket(context, paths, b"renewal") as second:
            eventually(lambda: second.poll(0, zmq.POLLOUT))
            second.send(b"I am renewal")
            assert_stays_true(lambda: not router.poll(0), for_s=0.2)
            router.send_multipart([b"renewal", b"secret"])
            assert first.poll(20_000)
            assert not second.poll(100)


def test_oversized_frame_never_reaches_broker(
    context: zmq.Context[zmq.Socket[bytes]], paths: Paths
) -> None:
    """An oversized frame closes only its own connection and is never buffered."""
    with (
        sockets.bind_request_router(context, paths.requests_socket) as router,
        _connect_dealer_socket(context, paths, b"big") as big,
        _connect_dealer_socket(context, paths, b"small") as small,
    ):
        for dealer in (big, small):
            eventually(lambda dealer=dealer: dealer.poll(0, zmq.POLLOUT))  # type: ignore[misc]  # bound now
        big.send(b"x" * (sockets.FRAME_BYTES_MAX + 1))
        small.send(b"hello")
        assert router.poll(20_000)
        assert router.recv_multipart() == [b"small", b"hello"]
        assert_stays_true(lambda: not router.poll(0), for_s=0.1)


def test_reply_to_unknown_identity_raises_ehostunreach(
    context: zmq.Context[zmq.Socket[bytes]], paths: Paths
) -> None:
    with (
        sockets.bind_request_router(context, paths.requests_socket) as router,
        pytest.raises(zmq.ZMQError) as raised,
    ):
        router.send_multipart([b"nobody", b"hello"])
    assert raised.value.errno == zmq.EHOSTUNREACH
