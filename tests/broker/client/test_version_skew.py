"""The broker client when the broker runs another certmesh version: errors, and exiting."""

from collections.abc import Iterator

import msgspec
import pytest
import zmq

from broker.client.channel import LocalConnector
from broker.client.client_core import OUTDATED_MS, ClientCore
from broker.client.protocol import unwrap_reply
from broker.client.sync_client import BrokerClient
from broker.common.clock import boottime_ms
from broker.common.errors import UnknownKindError, UnsupportedVersionError
from broker.common.runtime.paths import Paths
from broker.common.runtime.sockets import format_ipc_endpoint
from broker.common.units import Millis
from broker.wire.codec import VERSION_FRAME
from broker.wire.ids import Service
from broker.wire.messages import RequestEnvelope
from broker.wire.node import GetNode, NodeView
from tests.support.polling import eventually

FUTURE_VERSION = b"\x63"


@pytest.fixture
def fake_broker_sockets(paths: Paths) -> Iterator[tuple[zmq.Socket[bytes], zmq.Socket[bytes]]]:
    """The control and request sockets of a fake broker that the test drives manually."""
    with zmq.Context() as context:
        pair = (context.socket(zmq.ROUTER), context.socket(zmq.ROUTER))
        for socket, path in zip(pair, (paths.control_socket, paths.requests_socket), strict=True):
            socket.linger = 0
            socket.bind(format_ipc_endpoint(path))
        yield pair
        for socket in pair:
            socket.close()


def _answer_pending_call(socket: zmq.Socket[bytes], version: bytes, kind: str) -> bool:
    """Answer one pending call with this reply kind and wire version; False if none is pending."""
    if not socket.poll(0):
        return False
    identity, _, body = socket.recv_multipart()
    call = msgspec.msgpack.decode(body)
    reply = {"request_id": call["request_id"], "reply": {"kind": kind}}
    socket.send_multipart([identity, version, msgspec.msgpack.encode(reply)])
    return True


def _poll_for_rejection(core: ClientCore) -> bool:
    core.keep_registered(boottime_ms())
    core.collect()
    return core.rejection is not None


def test_reply_with_other_wire_version_reports_unsupported_version(
    paths: Paths, fake_broker_sockets: tuple[zmq.Socket[bytes], zmq.Socket[bytes]]
) -> None:
    """The reply cannot be decoded, but it must not be reported as a timeout."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    core = ClientCore(context, LocalConnector(paths), Service.CONSOLE, "console-0")
    try:

        def is_rejected() -> bool:
            _answer_pending_call(fake_broker_sockets[0], FUTURE_VERSION, "fault")
            return _poll_for_rejection(core)

        eventually(is_rejected)
        assert isinstance(core.rejection, UnsupportedVersionError)
        assert "63" in core.rejection.detail
        now_ms = boottime_ms()
        assert not core.is_outdated(now_ms)
        assert core.is_outdated(Millis(now_ms + OUTDATED_MS))
    finally:
        core.close()
        context.term()


@pytest.mark.long
def test_version_mismatch_is_cleared_when_later_registration_succeeds(
    paths: Paths, fake_broker_sockets: tuple[zmq.Socket[bytes], zmq.Socket[bytes]]
) -> None:
    """During an upgrade, a compatible broker may come back before the worker exits."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    core = ClientCore(context, LocalConnector(paths), Service.CONSOLE, "console-0")
    try:

        def is_rejected() -> bool:
            _answer_pending_call(fake_broker_sockets[0], FUTURE_VERSION, "fault")
            return _poll_for_rejection(core)

        def is_registered() -> bool:
            _send_welcome_reply(fake_broker_sockets[0])
            _poll_for_rejection(core)
            return core.registered

        eventually(is_rejected)
        eventually(is_registered)
        assert not core.is_outdated(Millis(boottime_ms() + 10 * OUTDATED_MS))
    finally:
        core.close()
        context.term()


def _send_welcome_reply(socket: zmq.Socket[bytes]) -> None:
    if not socket.poll(0):
        return
    identity, _, body = socket.recv_multipart()
    request_id = msgspec.msgpack.decode(body, type=RequestEnvelope).request_id
    reply = {"kind": "welcome", "broker_boot_id": "b", "beat_every_ms": 100}
    frames = msgspec.msgpack.encode({"request_id": request_id, "reply": reply})
    socket.send_multipart([identity, VERSION_FRAME, frames])


def test_reply_of_unknown_kind_raises_unknown_kind_error(
    paths: Paths, fake_broker_sockets: tuple[zmq.Socket[bytes], zmq.Socket[bytes]]
) -> None:
    """Otherwise the request would be resent until it timed out."""
    with BrokerClient(paths, Service.CONSOLE, "console-0") as client:

        def is_registered() -> bool:
            _send_welcome_reply(fake_broker_sockets[0])
            client.collect()
            return client.keep_registered()

        eventually(is_registered)
        request_id = client.post(GetNode(), timeout_ms=60_000)
        eventually(lambda: _answer_pending_call(fake_broker_sockets[0], VERSION_FRAME, "weather"))
        (answer,) = eventually(client.collect)
        assert answer.request_id == request_id
        with pytest.raises(UnknownKindError, match="weather"):
            unwrap_reply(answer.reply, NodeView)
