"""Request handlers: a request type, the function that handles it, and its access rule."""

from collections.abc import Callable
from inspect import signature
from types import ModuleType
from typing import Any, NamedTuple, get_args

from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller, DeferredReply
from broker.wire import api
from broker.wire.authority.key_slots import AddKeySlot, RemoveKeySlot
from broker.wire.base import Request
from broker.wire.cluster.failover import PromoteNode
from broker.wire.ids import Service
from broker.wire.messages import AnyReply

ALL_SERVICES = frozenset(Service)
"""All services. Even one with no other permissions may register, send heartbeats and deregister."""

_LOCAL_DECISIONS = (AddKeySlot, PromoteNode, RemoveKeySlot)
"""Decisions about this node alone, which nobody would repeat on another primary."""


class RequestHandler(NamedTuple):
    """Describes how one request type is handled.

    Attributes:
        request: The request type.
        state: The type of the subsystem state that `answer` takes.
        answer: Called with the subsystem's state, the batch, the caller and the request.
        by: The services that may send the request.
        remembered: Makes retries idempotent: the reply is committed together with the facts.
        always: Stores the reply even if no fact was written, because the effect may be in memory
            only.
        decision: The request changes mesh membership, trust or permissions. It needs an operator
            name if the policy requires operators.
        reads: The handler never writes or defers, so it can run while an earlier batch is
            committing.
        forward: Whether a standby may forward the request to the primary. By default, it may
            forward the console's decisions, except for those that carry a passphrase.
    """

    request: type[Request]
    state: type
    answer: Callable[[Any, Batch, Caller, Any], AnyReply | DeferredReply]
    by: Service | frozenset[Service]
    remembered: bool = False
    always: bool = False
    decision: bool = False
    reads: bool = False
    forward: bool | None = None

    @property
    def allowed_services(self) -> frozenset[Service]:
        """The services that may send the request."""
        return self.by if isinstance(self.by, frozenset) else frozenset({self.by})

    @property
    def may_change_mesh(self) -> bool:
        """Whether its journal records are changes, unlike the record of a backup or an unlock."""
        return (self.decision or self.is_forwardable) and self.request not in _LOCAL_DECISIONS

    @property
    def is_forwardable(self) -> bool:
        if self.forward is not None:
            return self.forward
        has_passphrase = "passphrase" in self.request.__struct_fields__
        return self.decision and Service.CONSOLE in self.allowed_services and not has_passphrase


_DECLARED: list[RequestHandler] = []


def handler[F: Callable[[Any, Batch, Caller, Any], AnyReply | DeferredReply]](
    *,
    by: Service | frozenset[Service],
    remembered: bool = False,
    always: bool = False,
    decision: bool = False,
    reads: bool = False,
    forward: bool | None = None,
) -> Callable[[F], F]:
    """Declare a function as the handler of a request. See `RequestHandler` for the arguments.

    The annotations of its first and last parameters select the subsystem and the request type.
    For an `APIRequest`, its return annotation must be the declared reply, `DeferredReply` or both.
    """

    def register_handler(function: F) -> F:
        state, _, _, request = (p.annotation for p in signature(function).parameters.values())
        if issubclass(request, api.APIRequest):
            _check_reply_type(function, request)
        flags = (remembered, always, decision, reads, forward)
        _DECLARED.append(RequestHandler(request, state, function, by, *flags))
        return function

    return register_handler


def _check_reply_type(function: Callable[..., object], request: type[Request]) -> None:
    returned = function.__annotations__["return"]
    declared = api.get_reply_type(request)
    if set(get_args(returned) or [returned]) - {declared, DeferredReply}:
        raise TypeError(
            f"{function.__name__} returns {returned}, but {request.__name__} declares {declared}"
        )


def find_declared_handler(request: type[Request]) -> RequestHandler | None:
    return next((entry for entry in _DECLARED if entry.request is request), None)


def collect_declared_handlers(*modules: ModuleType) -> dict[type[Request], RequestHandler]:
    """Return the handlers that these modules declare, by request type."""
    names = {module.__name__ for module in modules}
    declared = [entry for entry in _DECLARED if entry.answer.__module__ in names]
    handlers = {entry.request: entry for entry in declared}
    assert len(handlers) == len(declared), "a request type has more than one handler"
    return handlers


class BoundHandler(NamedTuple):
    """A handler together with the state of its subsystem."""

    handler: RequestHandler
    state: object

    def handle(self, batch: Batch, caller: Caller, request: Request) -> AnyReply | DeferredReply:
        return self.handler.answer(self.state, batch, caller, request)
