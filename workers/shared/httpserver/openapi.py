"""Sans-IO generation of OpenAPI 3.1 documents from the route tables.

Paths, parameters, bodies, responses and scopes come from the routes, and schemas from the wire
structs. Each server has its own document, because two servers may handle the same path differently.
"""

import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any

import msgspec

from broker.wire.base import Body
from broker.wire.mesh_api import ProblemDocument
from broker.wire.people.operator_names import NAME_LENGTH_MAX, OPERATOR_HEADER
from workers.shared.httpserver.idempotency import IDEMPOTENCY_HEADER, KEY_LENGTH_MAX
from workers.shared.httpserver.problem import PROBLEM_TYPE
from workers.shared.httpserver.routes import (
    JSON_TYPE,
    TEXT_LENGTH_MAX,
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    IntQueryParameter,
    Parameter,
    Route,
)

VERSION = "3.1.0"
API_VERSION = "1"
"""Within one API version, fields are only ever added."""
DOCUMENT_PATH = "/openapi.json"
ERROR_STATUSES = ("4XX", "503", "504", "507")
"""Statuses that return a problem document.

503: unavailable now or on this node. 504: the outcome is unknown. 507: the disk is full. Any other
5XX is a bug in certmesh.
"""
WITHOUT_CONTENT = frozenset({204, 304})
_SCHEMAS = "#/components/schemas/"
_PARAMETER = re.compile(r"\{([a-z_]+)\}")

Json = dict[str, Any]
SecurityForRoute = Callable[[Route], list[Json]]


class OpenAPIDocument(Body, frozen=True):
    """GET /openapi.json: this document."""


class APIInfo(msgspec.Struct, frozen=True):
    """The parts of a server's OpenAPI document that do not come from its routes.

    Attributes:
        description: Who may call the server and how they authenticate.
        schemes: OpenAPI security schemes by name.
        secure: Returns the alternative security requirements of a route.
        headers: The request headers that each method accepts.
    """

    title: str
    description: str
    schemes: Mapping[str, Json]
    secure: SecurityForRoute
    headers: Mapping[str, tuple[Json, ...]]


def _build_header_parameter(name: str, summary: str, length_max: int) -> Json:
    schema = {"type": "string", "minLength": 1, "maxLength": length_max, "pattern": "^[!-~]+$"}
    return {"name": name, "in": "header", "description": summary, "schema": schema}


_IDEMPOTENCY = _build_header_parameter(
    IDEMPOTENCY_HEADER,
    "Send a new UUID with each request and reuse it for retries. The request runs once, and a "
    "retry returns the first response.",
    KEY_LENGTH_MAX,
)
_OPERATOR = {
    **_build_header_parameter(
        OPERATOR_HEADER,
        "The name of the operator who is using a shared account. Applies only on the Unix socket.",
        NAME_LENGTH_MAX,
    ),
    "schema": {"type": "string", "pattern": "^[A-Za-z0-9._@-]{1,64}$"},
}


def _get_console_route_security(route: Route) -> list[Json]:
    user: Json = {"user": []}
    if route.scope == "none":
        return []
    if route.scope == "uid":
        return [user]
    return [{"token": [] if route.scope == "any" else [route.scope]}, user]


def _get_enroll_route_security(route: Route) -> list[Json]:
    return [{"ticket": []}] if "{ticket}" in route.path else []


def _get_mesh_route_security(route: Route) -> list[Json]:
    return [] if route.scope == "none" else [{"member": []}]


LOCAL = APIInfo(
    title="certmesh: local API",
    description="Served on the Unix socket `run/api.sock` to the user that runs the node "
    "(identified by peer credentials), and on the loopback address "
    "`listen.dashboard` to clients with an API token. Each route lists the token "
    "scope that it requires. The `admin` scope includes all others.",
    schemes={
        "token": {
            "type": "http",
            "scheme": "bearer",
            "bearerFormat": "cmt_...",
            "description": "Create one with `certmesh token create NAME --scope SCOPE`. Valid "
            "only on the loopback port.",
        },
        "user": {
            "type": "http",
            "scheme": "unix-peer",
            "description": "The user that runs the node, or root, on the Unix socket.",
        },
    },
    secure=_get_console_route_security,
    headers={
        "POST": (_IDEMPOTENCY, _OPERATOR),
        "PUT": (_OPERATOR,),
        "DELETE": (_OPERATOR,),
    },
)

ENROLL = APIInfo(
    title="certmesh: enrollment port",
    description="TLS 1.3 with a mesh server certificate, for clients that are not yet "
    "enrolled. Verify the root fingerprint (pin) before sending anything. The "
    "credential is an invite or a TOTP code in the request body.",
    schemes={
        "ticket": {
            "type": "http",
            "scheme": "bearer",
            "description": "The secret whose hash was sent in the join request.",
        }
    },
    secure=_get_enroll_route_security,
    headers={},
)

MESH = APIInfo(
    title="certmesh: mesh port",
    description="Mutual TLS 1.3 between the nodes of a mesh. Every request is checked against "
    "the roster.",
    schemes={
        "member": {"type": "mutualTLS", "description": "The certificate of an active member."}
    },
    secure=_get_mesh_route_security,
    headers={},
)


def build_openapi_document(info: APIInfo, routes: Sequence[Route]) -> Json:
    """Build the OpenAPI document of one server."""
    kinds = {ProblemDocument, *(route.reply for route in routes)}
    kinds |= {route.body for route in routes if route.body is not None}
    ordered = sorted(kinds, key=lambda kind: kind.__name__)
    _, schemas = msgspec.json.schema_components(
        ordered, ref_template=_SCHEMAS + "{name}", schema_hook=_build_untyped_field_schema
    )
    paths: dict[str, Json] = {}
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _build_operation(info, route)
    return {
        "openapi": VERSION,
        "info": {"title": info.title, "version": API_VERSION, "description": info.description},
        "servers": [{"url": "/"}],
        "paths": paths,
        "components": {
            "securitySchemes": dict(info.schemes),
            "responses": {
                "Problem": _build_content_object(
                    PROBLEM_TYPE, ProblemDocument, "An error, as a problem document."
                )
            },
            "schemas": {
                name: _dedent_schema_description(schemas[name]) for name in sorted(schemas)
            },
        },
    }


def encode_openapi_document(content: Json) -> bytes:
    """Serialize a document as indented JSON with a trailing newline."""
    return msgspec.json.format(msgspec.json.encode(content), indent=2) + b"\n"


def append_openapi_document_route(routes: Sequence[Route]) -> tuple[Route, ...]:
    """Return the console's routes plus a route that serves their OpenAPI document."""

    @cache
    def get_encoded_openapi_document() -> bytes:
        return encode_openapi_document(build_openapi_document(LOCAL, all_routes))

    async def serve(_request: HTTPRequest, _broker: BrokerRequester) -> HTTPResponse:
        return HTTPResponse(get_encoded_openapi_document())

    document_route = Route(
        method="GET",
        path=DOCUMENT_PATH,
        summary="Get the OpenAPI document for this API.",
        reply=OpenAPIDocument,
        serve=serve,
        scope="any",
    )
    all_routes = (*routes, document_route)
    return all_routes


def _build_operation(info: APIInfo, route: Route) -> Json:
    secure = info.secure(route)
    operation: Json = {
        "operationId": _build_operation_id(route),
        "tags": [route.path.removeprefix("/v1").split("/")[1].partition(".")[0]],
        "summary": route.summary,
        "security": secure,
        "parameters": [
            *(_build_path_parameter(name) for name in _PARAMETER.findall(route.path)),
            *(_build_query_parameter(parameter) for parameter in route.query),
            *(header for header in _list_route_header_parameters(info, route) if secure),
        ],
        "responses": _build_responses(route),
    }
    if route.body is not None:
        required = any(field.required for field in msgspec.structs.fields(route.body))
        content = _build_content_object(JSON_TYPE, route.body, "")["content"]
        operation["requestBody"] = {"content": content, "required": required}
    return operation


def _list_route_header_parameters(info: APIInfo, route: Route) -> list[Json]:
    accepted = info.headers.get(route.method, ())
    return [header for header in accepted if route.idempotent or header is not _IDEMPOTENCY]


def _build_responses(route: Route) -> Json:
    responses: Json = {
        status: {"$ref": "#/components/responses/Problem"} for status in ERROR_STATUSES
    }
    for status in route.statuses:
        if status in WITHOUT_CONTENT:
            responses[str(status)] = {"description": "No new data."}
        else:
            responses[str(status)] = _build_success_response(route)
    return dict(sorted(responses.items()))


def _build_success_response(route: Route) -> Json:
    response = _build_content_object(
        route.media, route.reply, (inspect.getdoc(route.reply) or "").partition("\n")[0]
    )
    if route.is_list:
        item = response["content"][route.media]
        item["schema"] = {"type": "array", "items": item["schema"]}
    return response


def _build_content_object(media: str, kind: type[Any], description: str) -> Json:
    schema = {"$ref": _SCHEMAS + kind.__name__} if "json" in media else {"type": "string"}
    return {"description": description, "content": {media: {"schema": schema}}}


def _build_path_parameter(name: str) -> Json:
    schema = {"type": "string", "minLength": 1}
    return {"name": name, "in": "path", "required": True, "schema": schema}


def _build_query_parameter(parameter: Parameter) -> Json:
    return {
        "name": parameter.name,
        "in": "query",
        "description": parameter.summary,
        "schema": _build_parameter_schema(parameter),
    }


def _build_parameter_schema(parameter: Parameter) -> Json:
    if isinstance(parameter, IntQueryParameter):
        schema: Json = {
            "type": "integer",
            "minimum": parameter.lowest,
            "maximum": parameter.highest,
        }
        return schema if parameter.default is None else {**schema, "default": parameter.default}
    if parameter.choices:
        return {"type": "string", "enum": ["", *parameter.choices]}
    return {"type": "string", "maxLength": TEXT_LENGTH_MAX}


def _build_operation_id(route: Route) -> str:
    words = re.findall(r"[a-z0-9_]+", route.path.removeprefix("/v1"))
    return "_".join([route.method.lower(), *words])


def _build_untyped_field_schema(kind: type[Any]) -> Json:
    """Return the schema for untyped fields, such as those of an audit log entry."""
    assert kind is object, f"{kind.__name__} has no JSON schema"
    return {"description": "Any JSON value."}


def _dedent_schema_description(schema: Json) -> Json:
    if "description" not in schema:
        return schema
    return {**schema, "description": inspect.cleandoc(schema["description"])}
