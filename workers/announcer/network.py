"""Runs a `Responder` on each of this host's links, and follows their addresses."""

import random
from collections.abc import Iterable, Sequence

from broker.common.host.addresses import list_all_addresses
from broker.common.mdns import sockets
from broker.common.mdns.messages import Address, Link
from broker.wire.certificates.local_names import AnnouncedName
from workers.announcer.names import WantedName
from workers.announcer.responder import Responder, Send


class Network:
    """The open links. `error` says why one could not be opened."""

    def __init__(self, interfaces: Sequence[str]) -> None:
        self._interfaces = interfaces
        self._responders: dict[Link, Responder] = {}
        self._wanted: Sequence[WantedName] = ()
        self.sockets: list[sockets.GroupSocket] = []
        self.error = ""

    def update(self, wanted: Sequence[WantedName], now_ms: int) -> None:
        """Switch to these names, and reopen each link whose addresses have changed."""
        self._wanted = wanted
        self.error = ""
        try:
            links = sockets.list_links(self._interfaces)
            own = list_all_addresses()
        except OSError as error:  # an interface has just gone, so keep the others for now
            self.error = f"cannot list the network interfaces: {error}"
            return
        self.close(keep=links)
        for link in links:
            if wanted and link not in self._responders:
                self._open(link)
        on_links = {one.ip for link in links for one in link.addresses}
        for link, responder in self._responders.items():
            responder.own = own
            names = {one.name: _choose_address(one, link, on_links) for one in wanted}
            self._send(link, responder.set_names(names, now_ms))
        if not wanted:
            self.close()

    def _open(self, link: Link) -> None:
        try:
            self.sockets += sockets.open_link(link)
        except OSError as error:
            self.error = f"cannot open the mDNS port on {link.name}: {error.strerror}"
        else:
            self._responders[link] = Responder(link, (), random.randrange)

    def close(self, keep: Sequence[Link] = ()) -> None:
        """Close links without a goodbye, so that clients keep what they have cached."""
        for one in self.sockets:
            if one.link not in keep:
                one.close()
        self.sockets = [one for one in self.sockets if one.link in keep]
        self._responders = {link: one for link, one in self._responders.items() if link in keep}

    def get_deadline_ms(self, latest_ms: int) -> int:
        deadlines = (one.get_deadline_ms() for one in self._responders.values())
        return min((latest_ms, *(one for one in deadlines if one is not None)))

    def advance(self, readable: Iterable[sockets.GroupSocket], now_ms: int) -> None:
        """Handle what has arrived, and only then what is due, which an objection may cancel."""
        for one in readable:
            for message, peer in one.receive():
                self._send(one.link, self._responders[one.link].receive(message, peer, now_ms))
        for link, responder in self._responders.items():
            self._send(link, responder.advance(now_ms))

    def _send(self, link: Link, sends: Iterable[Send]) -> None:
        for send in sends:
            for one in self.sockets:
                if one.link == link and send.version in {0, one.version}:
                    one.send(send.message, send.peer)

    def list_states(self) -> tuple[AnnouncedName, ...]:
        return tuple(map(self._describe, self._wanted))

    def _describe(self, wanted: WantedName) -> AnnouncedName:
        """A name counts as taken if it is on any link, and as announced only if it is on all."""
        service, name, _ = wanted
        claims = [one.claims[name] for one in self._responders.values() if name in one.claims]
        if lost := next((claim for claim in claims if claim.holder), None):
            return AnnouncedName(service, name, "taken", str(lost.holder), lost.is_stranger)
        if claims and all(claim.is_announced for claim in claims):
            return AnnouncedName(service, name, "announced", str(claims[0].address))
        return AnnouncedName(service, name, "probing")


def _choose_address(wanted: WantedName, link: Link, on_links: set[Address]) -> Address:
    """A service that is probed at one address of the LAN may listen nowhere else."""
    return wanted.probed if wanted.probed and wanted.probed in on_links else link.address
