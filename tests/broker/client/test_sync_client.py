"""The synchronous `BrokerClient` when the broker restarts, hangs, or sends errors or garbage."""

import threading
from collections.abc import Callable, Iterator

import pytest
import zmq

from broker.client import BrokerClient
from broker.client.protocol import RESEND_INTERVAL_MS
from broker.common.clock import boottime_ms
from broker.common.errors import (
    CALockedError,
    DeadlineError,
    InternalError,
    MeshError,
    OversizedMessageError,
    UnavailableError,
    UnregisteredError,
    UnsupportedVersionError,
    map_error_codes_to_classes,
)
from broker.common.runtime.paths import Paths
from broker.common.runtime.sockets import format_ipc_endpoint
from broker.wire.base import Ack, ErrorReply, Reply
from broker.wire.cluster.audit import AuditView, ListAudit
from broker.wire.codec import MESSAGE_BYTES_MAX, WIRE_VERSION, encode
from broker.wire.ids import Service
from broker.wire.messages import ReplyEnvelope
from broker.wire.node import GetNode, GetStatus, NodeView
from broker.wire.processes.liveness import Goodbye, RegisterWorker, WorkerHeartbeat
from broker.wire.processes.work import CompleteWork, RekeyResult, ReleaseLease
from tests.support.polling import FOREVER_MS, PATIENCE_MS, eventually
from tests.support.stub_broker import StubBroker, make_unenrolled_node_view

RELEASE = ReleaseLease(lease_id=7)


@pytest.fixture
def stub_broker(paths: Paths) -> Iterator[StubBroker]:
    """A stub broker that accepts `ReleaseLease`."""
    with StubBroker(paths, {ReleaseLease: lambda _: Ack()}) as stub:
        yield stub


@pytest.fixture
def broker_client(paths: Paths) -> Iterator[BrokerClient]:
    """A broker client for a renewal worker."""
    with BrokerClient(paths, Service.RENEWAL, "renewal-0") as made:
        yield made


def _make_responder_ignoring_first_call(reply: Reply) -> Callable[[object], Reply | None]:
    """Return a responder that ignores the first request and answers later ones."""
    calls: list[object] = []

    def respond(request: object) -> Reply | None:
        calls.append(request)
        return reply if len(calls) > 1 else None

    return respond


def test_client_first_sends_a_ready_message_with_its_identity(
    stub_broker: StubBroker, broker_client: BrokerClient
) -> None:
    broker_client.ask(GetNode(), NodeView)

    ready = stub_broker.calls[0].request
    assert isinstance(ready, RegisterWorker)
    assert (ready.service, ready.instance) == (Service.RENEWAL, "renewal-0")
    assert ready.wire == WIRE_VERSION
    assert ready.boot_id == broker_client.boot_id
    assert stub_broker.channels[0] == "control"


def test_channels_share_identity_and_urgent_requests_use_control_channel(
    stub_broker: StubBroker, broker_client: BrokerClient
) -> None:
    broker_client.ask(GetNode(), NodeView)
    broker_client.ask(RELEASE, Ack)

    assert len(set(stub_broker.identities)) == 1
    service, instance, pid, nonce = stub_broker.identities[0].split(b"/")
    assert (service, instance) == (b"renewal", b"renewal-0")
    assert pid.isdigit()
    assert len(nonce) == 8
    lanes = {
        type(call.request): lane
        for call, lane in zip(stub_broker.calls, stub_broker.channels, strict=True)
    }
    assert lanes == {RegisterWorker: "control", GetNode: "control", ReleaseLease: "requests"}


@pytest.mark.long
def test_unanswered_request_is_resent_with_same_id(
    stub_broker: StubBroker, broker_client: BrokerClient
) -> None:
    stub_broker.answers[ReleaseLease] = _make_responder_ignoring_first_call(Ack())

    broker_client.ask(RELEASE, Ack)

    ids = [call.request_id for call in stub_broker.calls if call.request == RELEASE]
    assert len(ids) == 2
    assert len(set(ids)) == 1
    assert len(ids[0]) == 16


@pytest.mark.long
def test_resent_request_carries_remaining_ttl(
    stub_broker: StubBroker, broker_client: BrokerClient
) -> None:
    stub_broker.answers[ReleaseLease] = _make_responder_ignoring_first_call(Ack())

    broker_client.ask(RELEASE, Ack, timeout_ms=4000)

    first, second = [call.ttl_ms for call in stub_broker.calls if call.request == RELEASE]
    assert first <= 4000
    assert second <= first - RESEND_INTERVAL_MS


def test_identical_requests_get_distinct_ids(
    stub_broker: StubBroker, broker_client: BrokerClient
) -> None:
    broker_client.ask(RELEASE, Ack)
    broker_client.ask(RELEASE, Ack)
    ids = [call.request_id for call in stub_broker.calls if call.request == RELEASE]
    assert len(set(ids)) == 2


@pytest.mark.long
def test_in_flight_request_is_resent_promptly_after_broker_restart(
    stub_broker: StubBroker, broker_client: BrokerClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.client.protocol.RESEND_INTERVAL_MS", FOREVER_MS)
    broker_client.ask(RELEASE, Ack, timeout_ms=PATIENCE_MS)
    stub_broker.answers[ReleaseLease] = lambda _: None
    before = len(stub_broker.calls)

    def restart_broker_mid_request() -> None:
        eventually(lambda: len(stub_broker.calls) > before)
        stub_broker.stop()
        stub_broker.answers[ReleaseLease] = lambda _: Ack()
        threading.Event().wait(0.2)
        stub_broker.start()

    dying = threading.Thread(target=restart_broker_mid_request)
    dying.start()
    broker_client.ask(RELEASE, Ack, timeout_ms=PATIENCE_MS)
    dying.join()

    later = stub_broker.calls[before:]
    assert [type(call.request) for call in later] == [ReleaseLease, RegisterWorker, ReleaseLease]
    assert later[0].request_id == later[2].request_id


@pytest.mark.long
def test_request_is_sent_on_reconnect_without_waiting_for_resend_interval(
    stub_broker: StubBroker, broker_client: BrokerClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.client.protocol.RESEND_INTERVAL_MS", FOREVER_MS)
    broker_client.ask(RELEASE, Ack)
    stub_broker.stop()
    threading.Timer(0.2, stub_broker.start).start()

    assert broker_client.ask(RELEASE, Ack, timeout_ms=PATIENCE_MS) == Ack()


def test_not_registered_error_makes_client_register_and_resend(
    stub_broker: StubBroker, broker_client: BrokerClient
) -> None:
    broker_client.ask(RELEASE, Ack)
    stub_broker.clear_registrations()
    before = len(stub_broker.calls)

    broker_client.ask(RELEASE, Ack)

    later = stub_broker.calls[before:]
    assert [type(call.request) for call in later] == [ReleaseLease, RegisterWorker, ReleaseLease]
    assert later[0].request_id == later[2].request_id


def test_heartbeat_registers_again_after_broker_drops_registration(
    stub_broker: StubBroker, broker_client: BrokerClient
) -> None:
    broker_client.introduce()
    stub_broker.clear_registrations()

    broker_client.beat(WorkerHeartbeat(progress=1, within_ms=1000))

    def is_registered_again() -> bool:
        broker_client.collect()
        broker_client.keep_registered()
        return len(stub_broker.registered_workers) == 1

    eventually(is_registered_again)


def test_late_reply_is_not_matched_to_next_request(
    paths: Paths, broker_client: BrokerClient
) -> None:
    seen: list[int] = []

    def reply_except_to_first_request(request: ListAudit) -> AuditView | None:
        seen.append(request.limit)
        return None if request.limit == 1 else AuditView(rows=(), head_sequence=request.limit)

    with StubBroker(paths, {ListAudit: reply_except_to_first_request}) as broker:
        broker_client.ask(ListAudit(after=0, limit=3), AuditView)  # connects and registers
        with pytest.raises(DeadlineError):
            broker_client.ask(ListAudit(after=0, limit=1), AuditView, timeout_ms=200)
        eventually(lambda: 1 in seen)
        late = broker.calls[-1]
        broker.answer_later(late, AuditView(rows=(), head_sequence=1))

        assert broker_client.ask(ListAudit(after=0, limit=2), AuditView).head_sequence == 2


@pytest.mark.long
def test_request_without_broker_raises_unavailable_at_timeout(broker_client: BrokerClient) -> None:
    began_ms = boottime_ms()
    with pytest.raises(UnavailableError) as raised:
        broker_client.ask(GetNode(), NodeView, timeout_ms=300)
    assert boottime_ms() - began_ms >= 300
    assert "certmesh up" in raised.value.hint


@pytest.mark.long
def test_request_to_hung_broker_raises_deadline_error(
    stub_broker: StubBroker, broker_client: BrokerClient
) -> None:
    """The request may have taken effect, so the error differs from `UnavailableError`."""
    broker_client.ask(RELEASE, Ack)
    stub_broker.silent = True
    began_ms = boottime_ms()
    with pytest.raises(DeadlineError):
        broker_client.ask(RELEASE, Ack, timeout_ms=300)
    assert boottime_ms() - began_ms >= 300


@pytest.mark.long
def test_stop_signal_interrupts_long_request(paths: Paths) -> None:
    with BrokerClient(paths, Service.RENEWAL, "renewal-0", stopping=lambda: True) as link:
        for _ in range(2):
            with pytest.raises(UnavailableError):
                link.ask(GetNode(), NodeView, timeout_ms=FOREVER_MS)


@pytest.mark.parametrize(
    "kind",
    [kind for kind in map_error_codes_to_classes().values() if kind is not UnregisteredError],
    ids=lambda kind: kind.__name__,
)
def test_error_reply_is_raised_as_matching_exception_class(
    stub_broker: StubBroker, broker_client: BrokerClient, kind: type[MeshError]
) -> None:

    def raise_error(_: object) -> Reply:
        raise kind("because", hint="do this", retry_after_ms=7)

    stub_broker.answers[ReleaseLease] = raise_error
    with pytest.raises(kind) as raised:
        broker_client.ask(RELEASE, Ack)
    assert raised.value.detail == "because"
    assert raised.value.hint == "do this"
    assert raised.value.retry_after_ms == 7


def test_unknown_error_code_raises_internal_error_with_detail(
    stub_broker: StubBroker, broker_client: BrokerClient
) -> None:
    stub_broker.answers[ReleaseLease] = lambda _: ErrorReply(
        code="from_the_future", detail="because"
    )
    with pytest.raises(InternalError, match="because"):
        broker_client.ask(RELEASE, Ack)


def test_reply_of_wrong_type_raises_internal_error(
    stub_broker: StubBroker, broker_client: BrokerClient
) -> None:
    stub_broker.answers[ReleaseLease] = lambda _: make_unenrolled_node_view()
    with pytest.raises(InternalError, match="expected Ack, got NodeView"):
        broker_client.ask(RELEASE, Ack)


@pytest.mark.long
def test_rejected_registration_raises_and_is_retried_later(
    stub_broker: StubBroker, broker_client: BrokerClient
) -> None:

    def raise_unsupported_version(_: object) -> Reply:
        raise UnsupportedVersionError("wire version 1, this side speaks 2")

    stub_broker.answers[RegisterWorker] = raise_unsupported_version
    with pytest.raises(UnsupportedVersionError):
        broker_client.ask(GetNode(), NodeView)
    del stub_broker.answers[RegisterWorker]
    eventually(lambda: _request_succeeds(broker_client))


def _request_succeeds(link: BrokerClient) -> bool:
    try:
        link.ask(GetNode(), NodeView)
    except UnsupportedVersionError:
        return False
    return True


def test_oversized_request_is_rejected_before_sending(
    stub_broker: StubBroker, broker_client: BrokerClient
) -> None:
    huge = CompleteWork(lease_id=1, result=RekeyResult(csr=b"x" * MESSAGE_BYTES_MAX))
    with pytest.raises(OversizedMessageError):
        broker_client.ask(huge, Ack)
    assert not stub_broker.received_requests(CompleteWork)


def test_malformed_messages_from_broker_are_dropped(paths: Paths) -> None:
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        router.linger = 0
        router.bind(format_ipc_endpoint(paths.control_socket))
        with BrokerClient(paths, Service.RENEWAL, "renewal-0", context=context) as link:
            assert not link.keep_registered()
            eventually(lambda: link.keep_registered() or router.poll(0))
            identity, *_ = router.recv_multipart()
            for frames in ([b""], [b"\x01", b"\xff\xff"], [b"\x09", b""], [b"a", b"b", b"c"]):
                router.send_multipart([identity, *frames])
            router.send_multipart(
                [identity, *encode(ReplyEnvelope(request_id=b"i" * 16, reply=Ack()))]
            )
            answers = eventually(link.collect)
            assert [answer.reply for answer in answers] == [Ack()]


def test_reply_to_nonblocking_post_is_returned_later_by_collect_method(
    stub_broker: StubBroker, broker_client: BrokerClient
) -> None:
    """The watchdog must not block on the broker that it monitors."""
    # Not connected yet: nothing is sent, nothing is queued.
    assert broker_client.post(GetNode()) is None
    broker_client.introduce()

    request_id = broker_client.post(GetNode())

    answers = eventually(broker_client.collect)
    assert [answer.request_id for answer in answers] == [request_id]
    assert len(stub_broker.received_requests(GetNode)) == 1


def test_goodbye_is_delivered_before_client_closes(stub_broker: StubBroker, paths: Paths) -> None:
    with BrokerClient(paths, Service.RENEWAL, "renewal-0") as link:
        link.introduce()
        link.goodbye("stopping")
    eventually(lambda: stub_broker.received_requests(Goodbye) == [Goodbye(reason="stopping")])


def test_two_clients_in_one_process_have_distinct_identities(
    stub_broker: StubBroker, paths: Paths, broker_client: BrokerClient
) -> None:
    with BrokerClient(paths, Service.RENEWAL, "renewal-0") as second:
        assert broker_client.ask(RELEASE, Ack) == second.ask(RELEASE, Ack) == Ack()
    assert len(set(stub_broker.identities)) == 2


def test_error_reply_is_not_retried(stub_broker: StubBroker, broker_client: BrokerClient) -> None:

    def raise_ca_locked(_: object) -> Reply:
        raise CALockedError("the key is sealed")

    stub_broker.answers[GetStatus] = raise_ca_locked
    with pytest.raises(CALockedError):
        broker_client.ask(GetStatus(), NodeView)
    assert len(stub_broker.received_requests(GetStatus)) == 1


def test_closing_says_goodbye(stub_broker: StubBroker, paths: Paths) -> None:
    with BrokerClient(paths, Service.CONSOLE, "my-script") as client:
        client.ask(RELEASE, Ack)
    eventually(lambda: len(stub_broker.received_requests(Goodbye)) == 1)
    client.close()
