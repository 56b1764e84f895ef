"""Remember who was admitted on each connection, and find those who have lost access since. No I/O.

An address and a port name a connection only while it lasts. Root's replies therefore tie each entry
to its socket, and end the entries that have none. Nothing is evicted to make room.
"""

import sys
from collections.abc import Callable, Container
from typing import NamedTuple

import msgspec

from broker.common.disconnect import messages
from broker.wire.revocation.site_lists import ASKED_MAX

UPGRADED_MAX = messages.TARGETS_MAX
ORDINARY_MAX = UPGRADED_MAX * 2 // 3
"""The rest of the table is kept for upgraded connections."""


class Visit(NamedTuple):
    """A certificate, as the proxy's header has it, at a service's site."""

    service: str
    proxy: str
    certificate: str


class Connection(NamedTuple):
    """With HTTP/2, one connection can carry requests for several sites."""

    services: tuple[str, ...]
    proxy: str
    certificate: str
    inodes: tuple[int, ...] = ()

    def list_visits(self) -> list[Visit]:
        return [Visit(service, self.proxy, self.certificate) for service in self.services]


class Saved(msgspec.Struct, frozen=True):
    """The table as a file has it: each certificate once, with its clients."""

    clients: dict[str, list[tuple[str, tuple[str, ...], str, tuple[int, ...]]]] = {}
    unknown: dict[str, tuple[int, ...] | None] = {}


class ConnectionTable:
    """The connections that may still be open, by their value of `CLIENT_HEADER`.

    Attributes:
        new_count: The number of admissions since the last request to root whose socket is unknown.
        has_unsaved_upgrade: An upgraded connection has been added since `export`.
    """

    def __init__(self, saved: Saved) -> None:
        self._connections = {
            client: Connection(services, proxy, certificate, inodes)
            for certificate, clients in saved.clients.items()
            for client, services, proxy, inodes in clients
        }
        self._unknown = dict(saved.unknown)
        self._withdrawn: set[Visit] = set()
        self._asked: dict[str, Connection] = {}
        self.new_count = len(self._connections)
        self.has_unsaved_upgrade = False

    def add(self, client: str, visit: Visit, *, is_upgrade: bool) -> None:
        """Record an admission. The client may have reconnected, so its socket is unknown again."""
        known = self._connections.get(client)
        if known is None:
            has_room = len(self._connections) < (UPGRADED_MAX if is_upgrade else ORDINARY_MAX)
            if not (has_room and messages.CLIENT.fullmatch(client)):
                self.note_missed(visit.service)
                return
        services: tuple[str, ...] = (visit.service,)
        if known and known.certificate == visit.certificate:
            services = known.services + (() if visit.service in known.services else services)
        self._connections[client] = Connection(services, visit.proxy, sys.intern(visit.certificate))
        if known is None or known.inodes or known is self._asked.get(client):
            self.new_count += 1
        self.has_unsaved_upgrade |= is_upgrade

    def note_missed(self, service: str) -> None:
        """Take any connection that is open now, and not in the table, for one to this site."""
        if service in self._unknown or len(self._unknown) < ASKED_MAX:
            self._unknown[service] = None

    @property
    def needs_snapshot(self) -> bool:
        return None in self._unknown.values()

    def keep_only(self, services: Container[str]) -> None:
        """Forget the visits to other sites, which have been removed or opened to everyone."""
        for client, connection in list(self._connections.items()):
            kept = tuple(service for service in connection.services if service in services)
            if not kept:
                del self._connections[client]
            elif kept != connection.services:
                self._connections[client] = connection._replace(services=kept)
        self._withdrawn = {visit for visit in self._withdrawn if visit.service in services}
        self._unknown = {name: one for name, one in self._unknown.items() if name in services}

    def judge(self, is_withdrawn: Callable[[Visit], bool]) -> None:
        self._withdrawn = set(filter(is_withdrawn, self._collect_visits()))

    def list_services(self) -> set[str]:
        return {visit.service for visit in self._collect_visits()}

    def list_closing(self) -> set[str]:
        return {visit.service for visit in self._withdrawn}

    def list_missed(self) -> set[str]:
        """Return the services that may have a connection that is not in the table."""
        return set(self._unknown)

    def build_request(self) -> messages.Request:
        """Ask about every connection, and have those closed whose holder has lost access."""
        self._asked = dict(self._connections)
        self.new_count = 0
        return messages.Request(tuple(map(self._build_target, self._asked)), dict(self._unknown))

    def apply(self, request: messages.Request, reply: messages.Reply) -> None:
        """Take in the reply. It says nothing about a client that has been admitted meanwhile."""
        for target in request.targets:
            connection = self._connections.get(target.client)
            if connection is self._asked[target.client] and target.service not in reply.failures:
                if inodes := reply.connected.get(target.client):
                    self._connections[target.client] = connection._replace(inodes=inodes)
                else:
                    del self._connections[target.client]
        for service, inodes in reply.unknown.items():
            if self._unknown.get(service, ()) == request.unknown.get(service):
                self._unknown[service] = inodes
        self._unknown = {name: one for name, one in self._unknown.items() if one != ()}
        self._asked = {}
        self._withdrawn &= self._collect_visits()

    def export(self) -> Saved:
        saved = Saved(unknown=dict(self._unknown))
        for client, (services, proxy, certificate, inodes) in self._connections.items():
            saved.clients.setdefault(certificate, []).append((client, services, proxy, inodes))
        self.has_unsaved_upgrade = False
        return saved

    def _collect_visits(self) -> set[Visit]:
        return {visit for one in self._connections.values() for visit in one.list_visits()}

    def _build_target(self, client: str) -> messages.Target:
        connection = self._connections[client]
        lost = [visit.service for visit in connection.list_visits() if visit in self._withdrawn]
        service = (lost or connection.services)[0]
        return messages.Target(service, client, connection.inodes, should_close=bool(lost))
