"""Admin API endpoints, each declared once on the broker request that it sends.

The console derives the route, its JSON body and its OpenAPI entry from the declaration, and the CLI
derives the HTTP request. Every field of the request is public, except for `CALLER_FIELDS` and those
that the endpoint fixes. Routes with a query string or their own `serve` function are not declared
here; they are `Route` objects in `workers/console`.
"""

import sys
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any, ForwardRef, Literal, get_args

import msgspec

from broker.wire.base import Body, RedactedRepr, Reply, Request
from broker.wire.ids import Scope

TIMEOUT_MS = 5_000
CALLER_FIELDS = ("operator", "own_guests_only", "by_token_or_session", "by_page")
"""Fields that the console fills in from the authenticated caller. No body contains them."""


class APIRequest[R: Reply](Request, frozen=True):
    """A broker request that the admin API exposes. `R` is the type of its reply."""


class Endpoint(msgspec.Struct, frozen=True, kw_only=True, dict=True, eq=False):
    """One method and path of the admin API. `endpoint` describes the attributes."""

    request: type[Request]
    method: str
    path: str
    summary: str
    scope: Scope | Literal["uid"]
    schema: str
    path_fields: Mapping[str, str]
    fixed: Mapping[str, object]
    body_types: Mapping[str, Any]
    timeout_ms: int
    idempotent: bool
    strict: bool

    @cached_property
    def reply(self) -> type[Reply]:
        return get_reply_type(self.request)

    @cached_property
    def body_fields(self) -> tuple[str, ...]:
        """The fields of the request that a client sends as JSON."""
        omitted = {*CALLER_FIELDS, *self.path_fields.values(), *self.fixed}
        return tuple(name for name in self.request.__struct_fields__ if name not in omitted)

    @cached_property
    def utf8(self) -> frozenset[str]:
        """The fields that are bytes in the request but text in the body, such as passphrases."""
        fields = msgspec.structs.fields(self.request) if self.body_types else ()
        return frozenset(
            field.name
            for field in fields
            if _is_based_on(field.type, bytes)
            and _is_based_on(self.body_types.get(field.name), str)
        )

    @cached_property
    def body(self) -> type[Body] | None:
        """The type of the JSON body, or None if there is none. It is redacted if the request is."""
        if not self.body_fields:
            return None
        assert self.method != "GET", f"{self.path} needs a Route with query parameters"
        first = next(other for other in ENDPOINTS if other.schema == self.schema)
        if first is not self:
            assert first.body_fields == self.body_fields, f"two schemas are named {self.schema}"
            return first.body
        fields = (f for f in msgspec.structs.fields(self.request) if f.name in self.body_fields)
        return msgspec.defstruct(  # type: ignore[return-value]  # it has these bases
            self.schema,
            [self._describe_body_field(field) for field in fields],
            bases=(RedactedRepr, Body) if issubclass(self.request, RedactedRepr) else (Body,),
            module=self.request.__module__,
            namespace={"__doc__": self.request.__doc__},
            kw_only=True,
            forbid_unknown_fields=self.strict,
        )

    def _describe_body_field(self, field: msgspec.structs.FieldInfo) -> tuple[str, Any, Any]:
        default = field.default
        if field.default_factory is not msgspec.NODEFAULT:
            default = msgspec.field(default_factory=field.default_factory)
        elif field.name in self.utf8 and not field.required:
            default = default.decode()
        return field.name, self.body_types.get(field.name, field.type), default

    def build_body(self, request: Request) -> Body | None:
        """Return the body that a client sends for `request`."""
        fields = {name: getattr(request, name) for name in self.body_fields}
        fields |= {name: fields[name].decode() for name in self.utf8}
        return None if self.body is None else self.body(**fields)

    def build_request(
        self, parameters: Mapping[str, str], body: Body | None, caller: Mapping[str, object]
    ) -> Request:
        """Return the request for a path's parameters, a body and the values of `CALLER_FIELDS`."""
        fields = {name: getattr(body, name) for name in self.body_fields}
        fields |= {name: fields[name].encode() for name in self.utf8}
        fields |= {field: parameters[name] for name, field in self.path_fields.items()}
        fields |= self.fixed
        names = self.request.__struct_fields__
        return self.request(**fields, **{n: caller[n] for n in CALLER_FIELDS if n in names})


ENDPOINTS: list[Endpoint] = []
"""The endpoints of the modules imported so far. `wire.messages` imports them all."""


def endpoint[C: type[Request]](  # noqa: PLR0913 (one parameter per property of a route)
    route: str,
    summary: str,
    *,
    scope: Scope | Literal["uid"],
    schema: str = "",
    path: Mapping[str, str] | None = None,
    fixed: Mapping[str, object] | None = None,
    body_types: Mapping[str, Any] | None = None,
    timeout_ms: int = TIMEOUT_MS,
    idempotent: bool = True,
    strict: bool = False,
) -> Callable[[C], C]:
    """Return a decorator that exposes an `APIRequest` in the admin API. It can be stacked.

    Args:
        route: The method and path, such as `POST /v1/members/{host}/revoke`.
        summary: One sentence for the API reference.
        scope: The scope that a token or session needs, or `uid` to allow only the local user.
        schema: The body's name in the OpenAPI document. The default is the class name plus `Body`.
        path: The request field for each path parameter that has a different name.
        fixed: Values that the route determines, so that a client cannot choose them.
        body_types: Types that are stricter in the body than in the request. A `str` type for a
            `bytes` field makes it UTF-8 text instead of base64.
        timeout_ms: How long the console waits for the broker.
        idempotent: Whether a POST supports `Idempotency-Key`. Pass False if the broker does not
            store its reply.
        strict: Whether to refuse unknown fields in the body, such as a misspelled `keep`.
    """
    method, template = route.split()
    parameters = [part[1:-1] for part in template.split("/") if part.startswith("{")]

    def register(cls: C) -> C:
        declared = Endpoint(
            request=cls,
            method=method,
            path=template,
            summary=summary,
            scope=scope,
            schema=schema or f"{cls.__name__}Body",
            path_fields={name: (path or {}).get(name, name) for name in parameters},
            fixed=fixed or {},
            body_types=body_types or {},
            timeout_ms=timeout_ms,
            idempotent=idempotent,
            strict=strict,
        )
        # Stacked decorators run from the bottom up. Keep them in the order of the source.
        ENDPOINTS.insert(len(ENDPOINTS) - len(list_endpoints(cls)), declared)
        return cls

    return register


def list_endpoints(kind: type[Request]) -> list[Endpoint]:
    return [declared for declared in ENDPOINTS if declared.request is kind]


def get_endpoint(kind: type[Request], **fixed: object) -> Endpoint:
    """Return the first endpoint of a request type that fixes at least these values."""
    return next(found for found in list_endpoints(kind) if fixed.items() <= found.fixed.items())


def find_endpoint(request: Request) -> Endpoint:
    """Return the first endpoint of a request whose fixed values are those of `request`."""
    for declared in list_endpoints(type(request)):
        if all(getattr(request, name) == value for name, value in declared.fixed.items()):
            return declared
    raise TypeError(f"no endpoint accepts this {type(request).__name__}")


def get_reply_type(kind: type[Request]) -> type[Reply]:
    """Return the `R` of an `APIRequest[R]`. A quoted name is looked up in the request's module."""
    (reply,) = (arg for base in vars(kind)["__orig_bases__"] for arg in get_args(base))
    if isinstance(reply, ForwardRef):
        reply = getattr(sys.modules[kind.__module__], reply.__forward_arg__)
    assert issubclass(reply, Reply), f"{kind.__name__} must declare a broker reply"
    return reply  # type: ignore[no-any-return]  # checked above


def _is_based_on(annotation: Any, kind: type) -> bool:
    """Return whether `annotation` is `kind`, with or without `Annotated` constraints."""
    return getattr(annotation, "__origin__", annotation) is kind
