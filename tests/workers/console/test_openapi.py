"""Tests that the OpenAPI documents are valid and match the route tables."""

import inspect
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import workers.console
import workers.gateway
from contrib.generate.openapi_files import DOCS, apis_by_file_name, generate_openapi_documents
from workers.shared.httpserver.openapi import DOCUMENT_PATH
from workers.shared.httpserver.routes import (
    IntQueryParameter,
    Route,
    StrQueryParameter,
    parse_query,
)

Json = dict[str, Any]
ROUTES = [
    pytest.param(route, id=f"{name} {route.method} {route.path}")
    for name, (_info, routes) in apis_by_file_name().items()
    for route in routes
]


def test_committed_openapi_documents_are_up_to_date() -> None:
    """Regenerate them with `python -m contrib.generate.openapi_files`."""
    assert {
        name: (DOCS / name).read_bytes() for name in generate_openapi_documents()
    } == generate_openapi_documents()


@pytest.mark.parametrize("name", list(apis_by_file_name()))
def test_openapi_references_resolve_and_operation_ids_are_unique(name: str) -> None:
    text = generate_openapi_documents()[name].decode()
    content = json.loads(text)
    assert content["openapi"].startswith("3.1.")
    for reference in set(re.findall(r'"\$ref": "#/([^"]+)"', text)):
        node = content
        for step in reference.split("/"):
            node = node[step]
    names = [operation["operationId"] for operation in iter_openapi_operations(content)]
    assert len(names) == len(set(names))


def iter_openapi_operations(content: Json) -> Iterator[Json]:
    """Yield every operation of a document."""
    for item in content["paths"].values():
        yield from item.values()


@pytest.mark.parametrize("route", ROUTES)
def test_route_has_a_summary_a_handler_and_valid_query_defaults(route: Route) -> None:
    assert route.summary.endswith(".")
    assert route.serve is not None or route.build_request is not None
    for parameter in route.query:
        assert parameter.summary.endswith(".")
        if isinstance(parameter, IntQueryParameter) and parameter.default is not None:
            parameter.check(str(parameter.default))


def test_every_query_parameter_read_by_the_code_is_declared() -> None:
    declared = {
        parameter.name
        for _info, routes in apis_by_file_name().values()
        for route in routes
        for parameter in route.query
    }
    used: set[str] = set()
    for package in (workers.console, workers.gateway):
        for path in sorted(package.__path__):
            used |= _query_parameters_read_in(path)
    assert used <= declared


def _query_parameters_read_in(folder: str) -> set[str]:
    calls = re.compile(r'\.(?:number\(|query\.get\(|query\[)\s*"([a-z_]+)"')
    return {name for file in Path(folder).glob("*.py") for name in calls.findall(file.read_text())}


def test_parse_query_applies_defaults_and_names_invalid_parameters() -> None:
    declared = (
        IntQueryParameter(name="limit", summary="x.", default=7, highest=9),
        StrQueryParameter(name="state", summary="x.", choices=("open", "used")),
    )
    assert parse_query(declared, {}) == {"limit": "7"}
    assert parse_query(declared, {"limit": "9", "new": "x"}) == {"limit": "9", "new": "x"}
    assert parse_query(declared, {"state": ""})["state"] == ""
    for wrong in ({"limit": "10"}, {"limit": "-1"}, {"limit": "x"}, {"state": "gone"}):
        with pytest.raises(Exception, match=f"query parameter {next(iter(wrong))}"):
            parse_query(declared, wrong)


def test_only_health_routes_are_public_and_default_scope_is_local_user() -> None:
    content = {
        route.path: route
        for route in apis_by_file_name()["openapi.json"][1]
        if route.method == "GET"
    }
    public = {path for path, route in content.items() if route.scope == "none"}
    assert public == {"/healthz", "/readyz"}
    assert content[DOCUMENT_PATH].scope == "any"
    assert inspect.signature(Route).parameters["scope"].default == "uid"


LOCAL_ONLY_ROUTES = {
    ("POST", "/v1/ca/unlock"),
    ("POST", "/v1/ca/reissue"),
    ("POST", "/v1/ca/root-key"),
    ("POST", "/v1/ca/root-key/decline"),
    ("POST", "/v1/ca/renew"),
    ("GET", "/v1/tokens"),
    ("POST", "/v1/tokens"),
    ("DELETE", "/v1/tokens/{name}"),
    ("POST", "/v1/enrollment/totp/rotate"),
    ("POST", "/v1/ca/slots"),
    ("POST", "/v1/backups"),
    ("POST", "/v1/backups/copies"),
    ("GET", "/v1/reporters"),
    ("POST", "/v1/reporters"),
    ("POST", "/v1/ca/rollover"),
}
"""Routes that carry a secret or change who holds one."""


def test_routes_that_handle_secrets_are_restricted_to_the_local_user() -> None:
    routes = apis_by_file_name()["openapi.json"][1]
    scopes = {(route.method, route.path): route.scope for route in routes}
    assert {scopes[key] for key in LOCAL_ONLY_ROUTES} == {"uid"}


NON_IDEMPOTENT_ROUTES = {
    ("POST", "/v1/deployments/wake"),
    ("POST", "/v1/ca/slots"),
    ("POST", "/v1/ca/recovery-kit"),
    ("POST", "/v1/ca/reclaim"),
    ("POST", "/v1/ca/root-key/passphrase"),
    ("POST", "/v1/backups"),
    ("POST", "/v1/enrollment/totp/rotate"),
    ("POST", "/v1/dashboard/open"),
    ("POST", "/v1/hooks/test"),
    ("POST", "/v1/links"),
    ("POST", "/v1/links/{id}/close"),
    ("POST", "/v1/settings/shared"),
    ("POST", "/v1/settings/reload"),
}


def test_only_idempotent_post_routes_document_an_idempotency_key() -> None:
    """The broker does not cache the replies of background jobs, so a retry runs the job again."""
    _info, routes = apis_by_file_name()["openapi.json"]
    assert {
        (route.method, route.path) for route in routes if not route.idempotent
    } == NON_IDEMPOTENT_ROUTES
    content = json.loads(generate_openapi_documents()["openapi.json"])
    for path, item in content["paths"].items():
        if "post" in item:
            named = {parameter["name"] for parameter in item["post"]["parameters"]}
            assert ("Idempotency-Key" in named) == (("POST", path) not in NON_IDEMPOTENT_ROUTES)
