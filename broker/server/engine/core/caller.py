"""The sender of a request, and the marker that a handler returns to defer its reply."""

from typing import NamedTuple, Protocol

import zmq

from broker.common.units import Millis, UnixSeconds
from broker.server.engine.core.logic.remote_grant import RemoteWorkerGrant
from broker.wire.base import Request
from broker.wire.ids import Service


class Moment(Protocol):
    """A reading of both clocks: a `Caller`, or a `Tick` if there is no request."""

    @property
    def now_ms(self) -> Millis: ...

    @property
    def now(self) -> UnixSeconds: ...


class Tick(NamedTuple):
    """The time at which the periodic tasks run."""

    now_ms: Millis
    now: UnixSeconds


class ForwardedFrom(NamedTuple):
    """The standby that forwarded a request, and what the audit log records about the request."""

    host: str
    primary: str
    request: type[Request]
    operator: str


class Caller(NamedTuple):
    """The origin and arrival time of one request.

    This is a tuple because one is created per request, at a third of the cost of a frozen
    dataclass.

    Attributes:
        identity: Identifies the caller in the broker's tables. It differs from `route` if the
            connection is authenticated by `key` or `address`.
        service: None until the caller has sent READY.
        route: The ZeroMQ routing ID on `socket`.
        key: For a remote caller, the CURVE public key that its connection authenticated with.
        grant: The grant that is currently bound to `key`.
        address: For a local caller, the peer credentials reported by the Linux kernel.
        forwarded: Set if a standby forwarded the request from its own console.
        may_change: The request is an operator's, and what it journals is a change to the mesh.
    """

    identity: bytes
    socket: zmq.Socket[bytes]
    service: Service | None
    request_id: bytes
    ttl_ms: int
    now_ms: Millis
    now: UnixSeconds
    route: bytes
    key: str = ""
    grant: RemoteWorkerGrant | None = None
    address: str = ""
    forwarded: ForwardedFrom | None = None
    may_change: bool = False


class DeferredReply:
    """Marker that a handler returns when it has no reply to send now.

    A later reply is sent through `CoreState.resolve_deferred_reply`.
    """


DEFERRED = DeferredReply()
