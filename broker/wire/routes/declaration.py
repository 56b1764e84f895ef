"""The declaration of a route between nodes, and how its body becomes a broker request.

The gateway supplies `CALLER_FIELDS` and the path parameters. A body never does: a declaration whose
body has such a field is rejected on import.
"""

from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, urlencode

import msgspec

from broker.wire.base import Body, Reply, Request

CALLER_FIELDS = ("peer", "source")
"""The caller's verified certificate and its address, which the gateway takes from the transport."""
JSON = "application/json"
OCTET_STREAM = "application/octet-stream"
SIGNING_TIMEOUT_MS = 10_000


class NodeRoute[B: Body | None, R: Reply](msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """One method and path of the enrollment port or the mesh port.

    Attributes:
        summary: One sentence for the API reference.
        request: The broker request, which usually inherits its fields from `body`. None if the
            gateway answers with a function of its own.
        body_field: The request field that holds the whole body, if the request does not inherit.
        path_fields: The request field for each path parameter.
        fixed: Values that the route determines, whatever the body says.
        query: The summary of each integer query parameter.
        body_bytes: Accept bodies up to this size even if the configured limit is lower.
        timeout_ms: How long the gateway waits for the broker.
        statuses: The statuses of a successful response.
        media: The content type of those responses.
    """

    method: str
    path: str
    summary: str
    reply: type[R]
    body: type[B] | None = None
    request: type[Request] | None = None
    body_field: str = ""
    path_fields: Mapping[str, str] = {}
    fixed: Mapping[str, object] = {}
    query: Mapping[str, str] = {}
    body_bytes: int = 0
    timeout_ms: int = 5_000
    statuses: tuple[int, ...] = (200,)
    media: str = JSON

    def __post_init__(self) -> None:
        names = getattr(self.body, "__struct_fields__", ())
        filled = {self.body_field, *names}
        if taken := filled & {*CALLER_FIELDS, *self.path_fields.values()}:
            raise TypeError(f"the body of {self.path} must not set {', '.join(sorted(taken))}")

    def format_path(self, **values: object) -> str:
        """Return the path with these path and query parameters filled in."""
        segments = {name: quote(str(value), safe="") for name, value in values.items()}
        path = self.path.format_map(segments)
        query = {name: values[name] for name in self.query if name in values}
        return f"{path}?{urlencode(query)}" if query else path

    def build_request(
        self, body: Body | None, parameters: Mapping[str, str], caller: Mapping[str, object]
    ) -> Request:
        """Return the request for a body, a path's parameters and the values of `CALLER_FIELDS`."""
        assert self.request is not None, f"{self.path} declares no broker request"
        fields: dict[str, object] = {}
        if self.body_field:
            fields[self.body_field] = body
        elif body is not None:
            fields |= msgspec.structs.asdict(body)
        fields |= self.fixed
        fields |= {field: parameters[name] for name, field in self.path_fields.items()}
        fields |= {name: caller[name] for name in caller if name in self.request.__struct_fields__}
        return self.request(**fields)


AnyNodeRoute = NodeRoute[Any, Any]


def list_routes(namespace: Mapping[str, object]) -> tuple[AnyNodeRoute, ...]:
    """Return the routes among a module's variables, in the order of the source."""
    return tuple(value for value in namespace.values() if isinstance(value, NodeRoute))
