"""Tests that console routes build well-typed broker requests.

`bind` copies fields by name, which the type checker cannot verify.
"""

import re

import msgspec
import pytest

from contrib.generate.openapi_files import apis_by_file_name
from tests.support.sample_messages import make_sample_message
from workers.console.request_builder import make_broker_request_builder
from workers.shared.httpserver.routes import Caller, HTTPRequest

BOUND_ROUTES = [
    pytest.param(route, id=f"{route.method} {route.path}")
    for route in apis_by_file_name()["openapi.json"][1]
    if getattr(route.build_request, "__module__", "") == make_broker_request_builder.__module__
]


@pytest.mark.parametrize("route", BOUND_ROUTES)
def test_route_builds_well_typed_broker_request_naming_the_authenticated_operator(route) -> None:
    parameters = dict.fromkeys(re.findall(r"{(\w+)}", route.path), "ab" * 16)
    body = make_sample_message(route.body) if route.body else None
    caller, query = Caller("local", operator="ann"), {"operator": "mallory"}
    request = route.build_request(HTTPRequest(caller, parameters, query, body))
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(request), type=type(request)) == request
    assert getattr(request, "operator", "ann") == "ann"
