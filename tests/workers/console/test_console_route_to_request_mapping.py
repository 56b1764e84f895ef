"""Tests that console routes build well-typed broker requests.

`@endpoint` copies fields by name, which the type checker cannot verify.
"""

import re

import msgspec
import pytest

from tests.support.sample_messages import make_sample_message
from workers.console.endpoints import ENDPOINT_ROUTES
from workers.shared.httpserver.routes import Caller, HTTPRequest

BOUND_ROUTES = [pytest.param(route, id=f"{route.method} {route.path}") for route in ENDPOINT_ROUTES]


@pytest.mark.parametrize("route", BOUND_ROUTES)
def test_route_builds_well_typed_broker_request_naming_the_authenticated_operator(route) -> None:
    parameters = dict.fromkeys(re.findall(r"{(\w+)}", route.path), "ab" * 16)
    body = make_sample_message(route.body) if route.body else None
    caller, query = Caller("local", operator="ann"), {"operator": "mallory"}
    request = route.build_request(HTTPRequest(caller, parameters, query, body))
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(request), type=type(request)) == request
    assert getattr(request, "operator", "ann") == "ann"
