"""Build broker requests from HTTP requests, for routes that only copy fields."""

from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import Any

from msgspec.structs import asdict

from broker.wire.base import Request
from workers.shared.httpserver.routes import BuildRequest, HTTPRequest


def make_broker_request_builder(
    request_type: type[Request],
    *,
    path: Mapping[str, str] = MappingProxyType({}),
    constants: Mapping[str, object] = MappingProxyType({}),
    utf8: Collection[str] = (),
) -> BuildRequest:
    """Return a function that builds a `request_type` from an HTTP request.

    Fields are filled by name from the route's body struct, the path parameters and `constants`,
    with later sources taking precedence. `operator`, `own_guests_only` and `by_token_or_session`
    are set last and always come from the authenticated caller, so a client cannot supply them. The
    query string is never read, because it may contain undeclared parameters. Every body field must
    exist in `request_type`.

    Args:
        request_type: The broker request to build.
        path: The request field for each path parameter that has a different name.
        constants: Values that the route itself determines.
        utf8: Fields that are text in the body but bytes in the request, such as passphrases.
    """
    has_operator = "operator" in request_type.__struct_fields__

    def build_broker_request(request: HTTPRequest) -> Request:
        fields: dict[str, Any] = {} if request.body is None else asdict(request.body)
        fields |= {name: fields[name].encode() for name in utf8}
        fields |= {path.get(name, name): value for name, value in request.parameters.items()}
        fields |= constants
        if has_operator:
            fields["operator"] = request.caller.operator
        if "own_guests_only" in request_type.__struct_fields__:
            fields["own_guests_only"] = request.caller.lacks_admin_scope
        if "by_token_or_session" in request_type.__struct_fields__:
            fields["by_token_or_session"] = request.caller.is_token_or_session
        return request_type(**fields)

    return build_broker_request
