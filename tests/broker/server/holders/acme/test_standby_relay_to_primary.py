"""A standby's ACME server relays requests to the primary, or waits until one is elected."""

import asyncio
from typing import Any, cast

import pytest
from msgspec.structs import replace

from broker.common.errors import (
    CSRRejectedError,
    MeshError,
    NotAMemberError,
    NotPrimaryError,
    WithheldError,
)
from broker.server.holders.acme.ca_hostname import renew_own_cert_if_missing_ca_name
from broker.wire.base import Request
from broker.wire.certificates.acme import (
    ACMEAccount,
    ACMEOrderView,
    CreateGuestEABCredentials,
    GuestEABCredentials,
    HandleRelayedACMERequest,
    PlaceACMEOrder,
    RelayedACMEReply,
)
from broker.wire.ids import Service
from broker.wire.node import MeshView, NodeEndpoint, NodeView
from tests.support.acme.client import (
    generate_account_key,
    make_account_signer,
    make_new_account_request,
)
from tests.support.mesh.in_process_mesh import InProcessMesh
from tests.support.stub_broker import make_unenrolled_node_view
from workers.acme.primary_client import PrimaryClient

WEB = "web.home.arpa"
ATLAS = NodeEndpoint("atlas", ("127.0.0.1",), 7642, 7643, "atlas.home.internal")
MESH = MeshView("ab", "home", "home.internal", "cd", 1, ATLAS)
ORDER_REQUEST = PlaceACMEOrder(make_account_signer(generate_account_key()), (WEB,), "")


def test_primary_accepts_relayed_acme_requests_only_from_ca_key_holders(
    mesh: InProcessMesh,
) -> None:
    atlas, birch, cedar = (mesh[name] for name in ("atlas", "birch", "cedar"))
    invited = atlas.ask(
        Service.CONSOLE, CreateGuestEABCredentials("proxy", (WEB,), "ann"), GuestEABCredentials
    )
    key = generate_account_key()
    new_account = make_new_account_request(key, invited.kid, invited.key)
    with pytest.raises(NotPrimaryError):
        birch.ask(Service.ACME, new_account, ACMEAccount)
    made = atlas.ask(
        Service.GATEWAY,
        HandleRelayedACMERequest(peer=birch.peer, question=new_account),
        RelayedACMEReply,
    ).answer
    assert isinstance(made, ACMEAccount)
    request = PlaceACMEOrder(make_account_signer(key), (WEB,), "10.0.0.9")
    placed = atlas.ask(
        Service.GATEWAY,
        HandleRelayedACMERequest(peer=birch.peer, question=request),
        RelayedACMEReply,
    ).answer
    assert isinstance(placed, ACMEOrderView)
    with pytest.raises(NotAMemberError):
        atlas.ask(
            Service.GATEWAY,
            HandleRelayedACMERequest(peer=cedar.peer, question=request),
            RelayedACMEReply,
        )


class FakeBroker:
    """A fake broker client that returns the given replies in order, repeating the last."""

    def __init__(self, node: NodeView, *answers: object) -> None:
        self.node = node
        self.answers = list(answers)
        self.asked = 0

    async def ask(self, request: Request, _kind: type, **_more: Any) -> Any:
        """Return or raise the next answer."""
        if type(request).__name__ == "GetNode":
            return self.node
        self.asked += 1
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if isinstance(answer, MeshError):
            raise answer
        return answer


class FakeRelay:
    """A fake relay that records which primary each request was sent to."""

    def __init__(self, answer: object) -> None:
        self.answer = answer
        self.to: list[str] = []

    async def call(self, primary: NodeEndpoint, *_arguments: object) -> object:
        """Return or raise the answer."""
        self.to.append(primary.host)
        if isinstance(self.answer, MeshError):
            raise self.answer
        return RelayedACMEReply(cast("Any", self.answer))


def send_order_via_primary_client(
    broker: FakeBroker, relay: FakeRelay, hold_ms: int = 5_000
) -> ACMEOrderView:
    """Send one request through `PrimaryClient`, as the ACME server does."""
    client = PrimaryClient(broker, relay, hold_ms)  # type: ignore[arg-type]  # the fakes implement only the methods used
    return asyncio.run(client.request(ORDER_REQUEST, ACMEOrderView))


VIEW = ACMEOrderView(None, ("a",))
NO_PRIMARY = NotPrimaryError("no primary elected")


@pytest.mark.long
def test_request_is_retried_until_primary_is_available() -> None:
    """ACME clients give up on a 503 but tolerate a short delay."""
    broker = FakeBroker(
        make_unenrolled_node_view("atlas", role="primary", mesh=MESH), NO_PRIMARY, NO_PRIMARY, VIEW
    )
    assert send_order_via_primary_client(broker, FakeRelay(VIEW)) == VIEW
    assert broker.asked == 3


def test_standby_relays_request_to_primary_and_does_not_retry_rejection() -> None:
    node = make_unenrolled_node_view("birch", role="standby", mesh=MESH)
    relay = FakeRelay(VIEW)
    assert send_order_via_primary_client(FakeBroker(node, NO_PRIMARY), relay) == VIEW
    assert relay.to == ["atlas"]
    relay = FakeRelay(CSRRejectedError("no"))
    with pytest.raises(CSRRejectedError):
        send_order_via_primary_client(FakeBroker(node, NO_PRIMARY), relay)
    assert relay.to == ["atlas"]


def test_request_fails_with_the_last_error_if_no_primary_appears_in_time() -> None:
    node = make_unenrolled_node_view("birch", role="standby", mesh=MESH)
    with pytest.raises(MeshError, match="no primary elected"):
        send_order_via_primary_client(
            FakeBroker(node, NO_PRIMARY), FakeRelay(NO_PRIMARY), hold_ms=300
        )


def test_node_without_ca_key_rejects_request_immediately() -> None:
    node = make_unenrolled_node_view("cedar", role="member", mesh=MESH)
    with pytest.raises(WithheldError, match="does not hold the CA key"):
        send_order_via_primary_client(FakeBroker(node, NO_PRIMARY), FakeRelay(VIEW))


def test_ca_hostname_check_is_deferred_while_standby_ledger_is_empty(
    mesh: InProcessMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker = mesh["birch"].broker
    acme = broker.subsystems.acme
    monkeypatch.setattr(acme, "ca_hostname_checked", False)
    monkeypatch.setattr(type(acme.node), "get_mesh_row", lambda _self: None)
    listening = replace(acme.settings, listen=replace(acme.settings.listen, acme="127.0.0.1:0"))
    monkeypatch.setattr(acme, "settings", listening)
    renew_own_cert_if_missing_ca_name(acme, broker.dispatcher.start_request_batch())
    assert not acme.ca_hostname_checked
