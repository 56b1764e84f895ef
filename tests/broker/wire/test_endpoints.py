"""`@endpoint`: what a body may contain, and that both ends of the API agree on each request."""

import re
from pathlib import Path
from typing import Any

import msgspec
import pytest

import broker.cli
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.wire import api, messages
from broker.wire.authority.key_slots import AddKeySlot
from broker.wire.base import Ack, RedactedRepr
from broker.wire.cluster.failover import StepDown
from broker.wire.hosts.approval import DecideApproval
from broker.wire.hosts.roster import GetMember
from broker.wire.ids import Service
from broker.wire.monitoring.notifications import SendTestNotification
from tests.support.sample_messages import REQUESTS, make_sample_message

CALLER = {"operator": "ann", "own_guests_only": True, "by_token_or_session": True, "by_page": True}
WITH_BODY = [
    pytest.param(endpoint, id=f"{endpoint.method} {endpoint.path}")
    for endpoint in messages.ENDPOINTS
    if endpoint.body
]


def build_request(endpoint: api.Endpoint, fields: dict[str, Any]) -> Any:
    body = msgspec.json.decode(msgspec.json.encode(fields), type=endpoint.body)
    return endpoint.build_request(dict.fromkeys(endpoint.path_fields, "0a"), body, CALLER)


def make_sample_fields(endpoint: api.Endpoint) -> dict[str, Any]:
    fields = dict(msgspec.to_builtins(make_sample_message(endpoint.body)))
    return fields | {"code": "123456"} if "code" in fields else fields


@pytest.mark.parametrize("endpoint", WITH_BODY)
def test_client_cannot_set_a_field_that_the_server_fills_in(endpoint: api.Endpoint) -> None:
    reserved = {*api.CALLER_FIELDS, *endpoint.path_fields.values(), *endpoint.fixed}
    assert not reserved & set(endpoint.body.__struct_fields__)
    fields = make_sample_fields(endpoint)
    request = build_request(endpoint, fields)
    forged = fields | dict.fromkeys(reserved, "from the client")
    if endpoint.strict:
        with pytest.raises(msgspec.ValidationError):
            build_request(endpoint, forged)
    else:
        assert build_request(endpoint, forged) == request
    assert all(getattr(request, name, value) == value for name, value in CALLER.items())


@pytest.mark.parametrize("endpoint", WITH_BODY)
def test_console_rebuilds_the_request_that_the_cli_sends(endpoint: api.Endpoint) -> None:
    request = build_request(endpoint, make_sample_fields(endpoint))
    assert api.find_endpoint(request) is endpoint
    assert build_request(endpoint, msgspec.to_builtins(endpoint.build_body(request))) == request


@pytest.mark.parametrize("endpoint", WITH_BODY)
def test_body_is_redacted_if_its_request_is(endpoint: api.Endpoint) -> None:
    assert issubclass(endpoint.body, RedactedRepr) == issubclass(endpoint.request, RedactedRepr)


def test_passphrase_is_text_in_the_body_and_bytes_in_the_request() -> None:
    fields = {"slot_kind": "systemd", "passphrase": "grüße"}
    request = build_request(api.get_endpoint(AddKeySlot), fields)
    assert (request.passphrase, request.new) == ("grüße".encode(), b"")


def test_fixed_values_select_the_endpoint() -> None:
    requests = (
        DecideApproval("0a", approve=True),
        DecideApproval("0a", approve=False),
        SendTestNotification(),
        SendTestNotification(target="mail"),
    )
    endings = [api.find_endpoint(request).path.rpartition("/")[2] for request in requests]
    assert endings == ["approve", "deny", "test", "{target}"]
    with pytest.raises(TypeError):
        api.find_endpoint(StepDown(closing=True))


def test_every_api_request_has_an_endpoint_and_a_reply_type() -> None:
    kinds = {kind for kind in REQUESTS if issubclass(kind, api.APIRequest)}
    assert kinds == {endpoint.request for endpoint in messages.ENDPOINTS if endpoint.reply}


def test_handler_must_return_the_declared_reply() -> None:
    def get_member(_state: object, _batch: Batch, _caller: Caller, _request: GetMember) -> Ack:
        return Ack()

    with pytest.raises(TypeError, match="MemberView"):
        handler(by=Service.CONSOLE)(get_member)


def test_cli_has_no_url_of_a_declared_endpoint() -> None:
    # Some paths also have a hand-written route for another method, such as POST /v1/tokens.
    shared = {"/v1/tokens"}
    declared = {re.sub(r"{.*?}", "{}", endpoint.path) for endpoint in messages.ENDPOINTS} - shared
    written = {
        (path.name, re.sub(r"{.*?}", "{}", url))
        for path in Path(broker.cli.__file__).parent.rglob("*.py")
        for url in re.findall(r'"(/v1/[^"?]*)', path.read_text())
    }
    assert written, "the search is broken: some routes are still written by hand"
    assert {(file, url) for file, url in written if url in declared} == set(), "use api.call"
