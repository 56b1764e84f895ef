"""Tests for storing and fetching the key shares that unlock a node's CA key.

They use real mutual TLS and a stub broker.
"""

from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import pytest

from broker.common.errors import MalformedMessageError, NotAMemberError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.common.units import UnixSeconds
from broker.wire.authority.key_slots import (
    AddKeySlot,
    FetchKeyShare,
    GetKeyShareTransferPlan,
    KeyShareReply,
    KeyShareRequestBody,
    KeyShareTransferPlan,
    RemoveKeySlot,
    ReportKeyShareTransfer,
    StoreKeyShare,
    StoreKeyShareBody,
    UnlockWithTOTP,
)
from broker.wire.base import Ack, Reply, Request
from broker.wire.cluster.replication import GetRosterSyncPlan, RosterSyncPlan
from broker.wire.hosts.roster import AuthenticatedPeer
from broker.wire.ids import Service
from broker.wire.node import GetNode
from tests.support.stub_broker import StubBroker
from tests.support.workers.fake_node import FakeNode, RecordedRequest
from tests.support.workers.small_ca import SmallCA
from tests.support.workers.worker_loop_helpers import (
    FakeStopSignal,
    endpoint,
    install_certificate_and_membership,
    make_enrolled_node_view,
    open_peer_session,
    open_worker_context,
)
from workers.console.routes import BROKER_ROUTES
from workers.gateway.routes import MESH_ROUTES
from workers.roster_sync.loop import RosterSyncLoop
from workers.shared.httpserver import routes as route
from workers.shared.loop import WorkerContext

KEEP, ASK = ("POST", "/v1/unlock/keep"), ("POST", "/v1/unlock/ask")
SLOT = "ab" * 8
KEY_SHARE = bytes(range(224, 256))
"""A key share that is not valid text, to check that it is carried as bytes."""


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    return SmallCA()


@pytest.fixture
def key_share_peer(ca: SmallCA) -> Iterator[FakeNode]:
    """A fake mTLS server for node-p, the peer that stores key shares."""
    table: dict[tuple[str, str], Callable[[RecordedRequest], Any]] = {
        KEEP: lambda _: Ack(),
        ASK: lambda _: KeyShareReply(KEY_SHARE, SLOT),
    }
    with FakeNode(ca, table, host="node-p", mutual=True) as node:
        yield node


@pytest.fixture
def queued_unlock_plans() -> list[KeyShareTransferPlan]:
    """The queue of `KeyShareTransferPlan` replies that the stub broker sends."""
    return []


@pytest.fixture
def stub_broker(
    paths: Paths, ca: SmallCA, queued_unlock_plans: list[KeyShareTransferPlan]
) -> Iterator[StubBroker]:
    """A stub broker for node-b, a standby whose CA key is locked."""
    install_certificate_and_membership(paths, ca)
    answers: dict[type[Request], Callable[[Any], Reply | None]] = {
        GetNode: lambda _: make_enrolled_node_view(role="standby", ca="locked"),
        GetRosterSyncPlan: lambda _: RosterSyncPlan("none", reason="no primary is known"),
        GetKeyShareTransferPlan: lambda _: (
            queued_unlock_plans.pop(0) if queued_unlock_plans else KeyShareTransferPlan("none")
        ),
        ReportKeyShareTransfer: lambda _: Ack(),
    }
    with StubBroker(paths, answers) as stub:
        yield stub


@pytest.fixture
def stop_signal() -> FakeStopSignal:
    """The worker context's stop signal."""
    return FakeStopSignal()


@pytest.fixture
def worker_context(
    stub_broker: StubBroker, paths: Paths, settings: Settings, stop_signal: FakeStopSignal
) -> Iterator[WorkerContext]:
    """The worker context that the loop runs in."""
    assert stub_broker.boot_id
    with open_worker_context(paths, settings, Service.ROSTER_SYNC, stop_signal) as found:
        yield found


@pytest.fixture
def roster_sync_loop(settings: Settings) -> RosterSyncLoop:
    return RosterSyncLoop(settings, open_peer_session)


def test_key_share_is_sent_to_the_peer_and_reported_to_the_broker(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    key_share_peer: FakeNode,
    queued_unlock_plans: list[KeyShareTransferPlan],
) -> None:
    queued_unlock_plans.append(
        KeyShareTransferPlan("give", SLOT, key_share_peer.endpoint(), KEY_SHARE)
    )
    roster_sync_loop.run_iteration(worker_context)
    (request,) = key_share_peer.received
    assert msgspec.json.decode(request.body, type=StoreKeyShareBody) == StoreKeyShareBody(
        SLOT, KEY_SHARE
    )
    assert request.peer is not None, "the request must use a client certificate"
    assert stub_broker.received_requests(ReportKeyShareTransfer) == [
        ReportKeyShareTransfer(SLOT, "node-p")
    ]


def test_fetched_key_share_is_passed_to_the_broker_unchanged(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    key_share_peer: FakeNode,
    queued_unlock_plans: list[KeyShareTransferPlan],
) -> None:
    queued_unlock_plans.append(KeyShareTransferPlan("ask", SLOT, key_share_peer.endpoint()))
    roster_sync_loop.run_iteration(worker_context)
    (request,) = key_share_peer.received
    assert msgspec.json.decode(request.body, type=KeyShareRequestBody) == KeyShareRequestBody(SLOT)
    assert stub_broker.received_requests(ReportKeyShareTransfer) == [
        ReportKeyShareTransfer(SLOT, "node-p", KEY_SHARE)
    ]


def test_rejected_key_share_fetch_is_reported_and_sync_continues(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    key_share_peer: FakeNode,
    queued_unlock_plans: list[KeyShareTransferPlan],
) -> None:

    def raise_not_a_member(_: RecordedRequest) -> None:
        raise NotAMemberError("node-b is not a key holder of this mesh")

    key_share_peer.table[ASK] = raise_not_a_member
    queued_unlock_plans.append(KeyShareTransferPlan("ask", SLOT, key_share_peer.endpoint()))
    outcome = roster_sync_loop.run_iteration(worker_context)
    (noted,) = stub_broker.received_requests(ReportKeyShareTransfer)
    assert (noted.half, "not a key holder" in noted.problem) == (b"", True)
    assert stub_broker.received_requests(GetRosterSyncPlan)
    assert outcome.error == ""


def test_unreachable_key_share_peer_is_retried_after_the_planned_delay(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    queued_unlock_plans: list[KeyShareTransferPlan],
) -> None:
    away = endpoint("node-p", port=1)
    queued_unlock_plans += [
        KeyShareTransferPlan("ask", SLOT, away),
        KeyShareTransferPlan("none", retry_in_ms=5_000),
    ]
    outcome = roster_sync_loop.run_iteration(worker_context)
    (noted,) = stub_broker.received_requests(ReportKeyShareTransfer)
    assert noted.problem
    assert outcome.next_in_ms == 5_000
    assert roster_sync_loop.run_iteration(worker_context).next_in_ms is None, (
        "the retry delay must not persist"
    )


def test_several_key_share_transfers_run_in_one_iteration(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    key_share_peer: FakeNode,
    queued_unlock_plans: list[KeyShareTransferPlan],
) -> None:
    queued_unlock_plans += [KeyShareTransferPlan("ask", SLOT, key_share_peer.endpoint())] * 2
    roster_sync_loop.run_iteration(worker_context)
    assert len(stub_broker.received_requests(ReportKeyShareTransfer)) == 2


@pytest.mark.long
def test_number_of_key_share_transfers_per_iteration_is_limited(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    key_share_peer: FakeNode,
    queued_unlock_plans: list[KeyShareTransferPlan],
) -> None:
    queued_unlock_plans += [KeyShareTransferPlan("ask", SLOT, key_share_peer.endpoint())] * 100
    outcome = roster_sync_loop.run_iteration(worker_context)
    assert len(stub_broker.received_requests(ReportKeyShareTransfer)) < 20
    assert outcome.next_in_ms == 0


def test_member_without_the_ca_key_does_not_ask_for_key_share_transfers(
    roster_sync_loop: RosterSyncLoop, worker_context: WorkerContext, stub_broker: StubBroker
) -> None:
    stub_broker.answers[GetNode] = lambda _: make_enrolled_node_view()
    roster_sync_loop.run_iteration(worker_context)
    assert stub_broker.received_requests(GetKeyShareTransferPlan) == []


def test_key_share_of_the_wrong_length_is_reported_as_a_problem(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    key_share_peer: FakeNode,
    queued_unlock_plans: list[KeyShareTransferPlan],
) -> None:
    key_share_peer.table[ASK] = lambda _: KeyShareReply(KEY_SHARE[:-1], SLOT)
    queued_unlock_plans.append(KeyShareTransferPlan("ask", SLOT, key_share_peer.endpoint()))
    roster_sync_loop.run_iteration(worker_context)
    (noted,) = stub_broker.received_requests(ReportKeyShareTransfer)
    assert (noted.half, bool(noted.problem)) == (b"", True)


# HTTP routes.


def _build_broker_request(
    routes: tuple[route.Route, ...], method: str, path: str, raw: bytes
) -> tuple[route.Route, Request]:
    peer = AuthenticatedPeer("4c11", "atlas", "cd" * 32, UnixSeconds(9))
    found, parameters = route.RouteTable(routes).find_route(method, path)
    assert found.body is not None
    assert found.build_request is not None
    caller = route.Caller(source="local", peer=peer, operator="ann")
    body = route.decode_json_body(raw, found.body)
    return found, found.build_request(route.HTTPRequest(caller, parameters, body=body))


def test_key_share_routes_identify_the_calling_node_by_its_client_certificate() -> None:
    body = msgspec.json.encode(StoreKeyShareBody(SLOT, KEY_SHARE))
    _, keep = _build_broker_request(MESH_ROUTES, *KEEP, body)
    assert isinstance(keep, StoreKeyShare)
    assert (keep.peer.host, keep.slot_id, keep.half) == ("atlas", SLOT, KEY_SHARE)
    _, give = _build_broker_request(
        MESH_ROUTES, *ASK, msgspec.json.encode(KeyShareRequestBody(SLOT))
    )
    assert isinstance(give, FetchKeyShare)
    assert (give.peer.host, give.slot_id) == ("atlas", SLOT)
    with pytest.raises(MalformedMessageError):
        _build_broker_request(
            MESH_ROUTES, *KEEP, msgspec.json.encode({"slot_id": SLOT, "half": "AAAA"})
        )


def test_routes_for_ca_key_unlock_methods_record_the_operator_and_are_local_only() -> None:
    raw = b'{"slot_kind": "peer", "passphrase": "p", "peer": "nas"}'
    posted, add = _build_broker_request(BROKER_ROUTES, "POST", "/v1/ca/slots", raw)
    assert add == AddKeySlot("peer", b"p", "ann", b"", "nas")
    deleted, gone = _build_broker_request(
        BROKER_ROUTES, "DELETE", f"/v1/ca/slots/{SLOT}", b'{"passphrase": "p"}'
    )
    assert gone == RemoveKeySlot(SLOT, b"p", "ann")
    unlocked, code = _build_broker_request(
        BROKER_ROUTES, "POST", "/v1/ca/unlock-code", b'{"code": "123456"}'
    )
    assert code == UnlockWithTOTP("123456", "ann")
    assert {each.scope for each in (posted, deleted, unlocked)} == {"uid"}
