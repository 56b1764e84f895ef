"""Look for a running CA before this node takes the role by a restore or a reclaim. No I/O.

The search asks for the public mesh information, which every release serves even while its CA key is
locked. It finds a CA in two ways:

- One of the machines that it looks for answers, and has not been stopped.
- Another host has heard from a primary since the operator's command began. That covers a machine
  that this node cannot reach.

A host that heard from the primary just before the command proves nothing either way, so it is
asked again until it hears from the primary or misses it.
"""

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from broker.common.units import Millis
from broker.wire.base import Body
from broker.wire.hosts.enrollment import PublicMeshInfoReply
from broker.wire.ids import Hex, Host, Text
from broker.wire.node import NodeEndpoint

ATTEMPTS = 3
RETRY_MS = 5_000
WAIT_MS = 22_000
"""A member notices a dead primary within two heartbeats, which take 20 seconds by default."""
ADDRESSES_MAX = 32
WITNESSES_MAX = 64


class LiveCA(Body, frozen=True):
    """`host` has answered at `address`, or `witness` has heard from it."""

    host: Host
    address: Text = ""
    witness: Text = ""

    def describe(self) -> str:
        if self.witness:
            return f"{self.witness} has heard from {self.host}"
        return f"{self.host} has answered at {self.address}"


class _Inquiry(msgspec.Struct):
    endpoint: NodeEndpoint
    failures: int = 0
    asked_ms: Millis | None = None

    def is_due(self, now_ms: Millis) -> bool:
        return self.asked_ms is None or now_ms - self.asked_ms >= RETRY_MS


class LiveCASearch(msgspec.Struct):
    """Progress and result of one search.

    Attributes:
        since_ms: When the operator's command began, on this node's boot-time clock.
        found: The evidence of a running CA. Later silence does not take it back. A machine's own
            answer replaces a witness's, because it gives the address at which to poll it.
        pins: The root fingerprints of the hosts that have answered.
    """

    since_ms: int
    found: LiveCA | None = None
    pins: set[Hex] = msgspec.field(default_factory=set)
    _machines: dict[str, NodeEndpoint] = msgspec.field(default_factory=dict)
    _addresses: dict[NodeEndpoint, _Inquiry] = msgspec.field(default_factory=dict)
    _witnesses: dict[str, _Inquiry] = msgspec.field(default_factory=dict)
    _deadline_ms: int | None = None
    _is_overdue: bool = False

    @property
    def machines(self) -> tuple[NodeEndpoint, ...]:
        return tuple(self._machines.values())

    @property
    def is_done(self) -> bool:
        return self.found is not None or not (self._witnesses or self._list_open_addresses())

    def look_for(self, machine: NodeEndpoint) -> None:
        """Add a machine, or more addresses of one. Each address gets a call of its own."""
        self._machines.setdefault(machine.host, machine)
        for address in machine.addresses if machine.enroll_port else ():
            endpoint = replace(machine, addresses=(address,))
            if len(self._addresses) < ADDRESSES_MAX:
                self._addresses.setdefault(endpoint, _Inquiry(endpoint))

    def add_witnesses(self, hosts: Iterable[NodeEndpoint]) -> None:
        for endpoint in hosts:
            if endpoint.host not in self._machines and len(self._witnesses) < WITNESSES_MAX:
                self._witnesses[endpoint.host] = _Inquiry(endpoint)

    def pick_due(self, now_ms: Millis) -> tuple[NodeEndpoint, ...]:
        """Return the endpoints to ask now, and record the time of the attempt."""
        if self._deadline_ms is None:
            self._deadline_ms = now_ms + WAIT_MS
        self._is_overdue = now_ms >= self._deadline_ms
        if self.found is not None:
            return ()
        inquiries = (*self._list_open_addresses(), *self._witnesses.values())
        due = [one for one in inquiries if self._is_overdue or one.is_due(now_ms)]
        for inquiry in due:
            inquiry.asked_ms = now_ms
        return tuple(inquiry.endpoint for inquiry in due)

    def record_answer(
        self, endpoint: NodeEndpoint, info: PublicMeshInfoReply | None, now_ms: Millis
    ) -> None:
        """Record the answer of a host whose name TLS has verified, or None for its silence."""
        if info is not None:
            self.pins.add(info.pin)
            if info.primary is not None and info.primary.host in self._machines:
                self.look_for(info.primary)
        if (inquiry := self._addresses.get(endpoint)) is None:
            self._record_witness(endpoint.host, info, now_ms)
        elif info is None or info.is_stopped:
            inquiry.failures += 1
        elif self.found is None or self.found.witness:
            self.found = LiveCA(endpoint.host, endpoint.addresses[0])

    def _record_witness(self, host: str, info: PublicMeshInfoReply | None, now_ms: Millis) -> None:
        contact = None if info is None else info.primary_contact
        if contact is not None and contact.was_heard_within(now_ms - self.since_ms):
            self.found = self.found or LiveCA(contact.host, witness=host)
        if contact is None or contact.is_lost or self._is_overdue:
            self._witnesses.pop(host, None)

    def _list_open_addresses(self) -> list[_Inquiry]:
        attempts = 1 if self._is_overdue else ATTEMPTS
        return [inquiry for inquiry in self._addresses.values() if inquiry.failures < attempts]
