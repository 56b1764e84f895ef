"""Simulated members with no node of their own: they join, heartbeat, renew and leave."""

import hashlib
import secrets
from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from broker.common.clock import wall_clock_s
from broker.common.errors import MeshError
from broker.wire.base import Ack
from broker.wire.hosts.enrollment import (
    CreateInvite,
    InviteView,
    IssuedCertificateChain,
    JoinAnswer,
    RevokeInvite,
)
from broker.wire.hosts.renewal import (
    RenewalAnswer,
    RenewCallerCertificate,
    ReportInstalledCertificate,
)
from broker.wire.hosts.roster import (
    HeartbeatAnswer,
    LeaveMesh,
    MemberView,
    RecordHeartbeat,
    RenameMember,
    RevocationAnswer,
    RevokeMember,
)
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import (
    get_issued_certificate,
    make_csr,
    make_join_request,
    peer_from_certificate,
)
from tests.support.mesh.in_process_mesh import InProcessMesh

OVERDUE_S = 1200
"""A member with less validity left than this missed its push renewal and renews itself."""
LIVE_MEMBERS = 24
"""The number of live members at each snapshot."""


@dataclass
class SimulatedMembers:
    """The simulated members, oldest first, with counts of successful and rejected actions."""

    mesh: InProcessMesh
    live: OrderedDict[str, IssuedCertificateChain] = field(default_factory=OrderedDict)
    done: Counter[str] = field(default_factory=Counter)
    refused: Counter[str] = field(default_factory=Counter)
    number: int = 0
    csr: bytes = field(default_factory=lambda: make_csr("paper"))

    def attempt(self, name: str, act: Callable[[], object]) -> None:
        """Run an action and count its outcome. Only a `MeshError` is an acceptable failure."""
        try:
            act()
        except MeshError as error:
            self.refused[f"{name}: {error.code.value}"] += 1
        else:
            self.done[name] += 1

    def new_host_name(self) -> str:
        """Return an unused host name."""
        self.number += 1
        return f"m{self.number:05}"

    def join(self, host: str = "", *, rejoin: bool = False) -> None:
        """Enroll a host by invite."""
        host, secret = host or self.new_host_name(), secrets.token_urlsafe(8)
        digest = hashlib.sha256(secret.encode()).hexdigest()
        primary = self.mesh.primary()
        invite = CreateInvite(digest, host, (), 3600, "ann", rejoin=rejoin)
        primary.ask(Service.CONSOLE, invite, InviteView)
        request = make_join_request(
            host, make_csr(host), invite_secret=secret, source=self.random_source_address()
        )
        self.live[host] = get_issued_certificate(primary.ask(Service.GATEWAY, request, JoinAnswer))
        self.live.move_to_end(host)

    def random_source_address(self) -> str:
        """Return a random source address."""
        number = secrets.randbelow(1 << 16)
        return f"10.7.{number >> 8}.{number & 255}"

    def create_and_revoke_invite(self) -> None:
        """Create an invite and revoke it."""
        digest, console = secrets.token_hex(32), Service.CONSOLE
        primary = self.mesh.primary()
        invite = CreateInvite(digest, self.new_host_name(), (), 3600, "ann")
        made = primary.ask(console, invite, InviteView)
        primary.ask(console, RevokeInvite(made.invite_id, "ann"), Ack)

    def get_oldest_member_host_name(self) -> str:
        """Return the host name of the oldest member."""
        return next(iter(self.live))

    def revoke(self) -> None:
        """Revoke the oldest member."""
        host = self.get_oldest_member_host_name()
        request = RevokeMember(host, "churn", "ann")
        self._count_removal_during_backoff(host)
        self.mesh.primary().ask(Service.CONSOLE, request, RevocationAnswer)
        del self.live[host]

    def leave(self) -> None:
        """Make the oldest member leave the mesh."""
        host = self.get_oldest_member_host_name()
        request = LeaveMesh(peer_from_certificate(self.live[host], host))
        self._count_removal_during_backoff(host)
        self.mesh.primary().ask(Service.GATEWAY, request, Ack)
        del self.live[host]

    def _count_removal_during_backoff(self, host: str) -> None:
        """Count members that are removed while they have a renewal backoff entry."""
        subsystems = self.mesh.primary().broker.subsystems
        member = subsystems.core.ledger.member_by_host(host)
        if member is not None and ("member", member.member_id) in subsystems.renewal.backoff:
            self.done["removed during backoff"] += 1

    def rejoin(self) -> None:
        """Enroll the oldest member again under the same name, as after a disk loss."""
        self.join(self.get_oldest_member_host_name(), rejoin=True)

    def rename(self) -> None:
        """Rename the oldest member. Its certificate changes at the next renewal."""
        host, name = self.get_oldest_member_host_name(), self.new_host_name()
        self.mesh.primary().ask(Service.CONSOLE, RenameMember(host, name, "ann"), MemberView)
        self.live[name] = self.live.pop(host)

    def send_heartbeats(self) -> None:
        """Send a heartbeat from every member to every running key holder."""
        for node in self.mesh.nodes.values():
            if not node.down and node.role in {"primary", "standby"}:
                pin = node.broker.subsystems.node.require_key_holder_role().pin
                for host, issued in self.live.items():
                    beat = _make_heartbeat_request(issued, host, pin)
                    self.attempt("beat", partial(node.ask, Service.GATEWAY, beat, HeartbeatAnswer))

    def renew_overdue_certificates(self) -> None:
        """Make members whose renewal is overdue request it themselves."""
        for host, issued in list(self.live.items()):
            if issued.not_after - wall_clock_s() < OVERDUE_S:
                self.attempt("pull", partial(self._request_own_renewal, host, issued))

    def _request_own_renewal(self, host: str, issued: IssuedCertificateChain) -> None:
        primary = self.mesh.primary()
        request = RenewCallerCertificate(
            peer=peer_from_certificate(issued, host), csr=make_csr(host)
        )
        renewed = primary.ask(Service.GATEWAY, request, RenewalAnswer).issued
        self.live[host] = renewed
        report = ReportInstalledCertificate(
            renewed.serial, "served", "", peer=peer_from_certificate(renewed, host)
        )
        primary.ask(Service.GATEWAY, report, Ack)

    def renewed(self, host: str, issued: IssuedCertificateChain) -> None:
        """Record the certificate that a member received in a CA-initiated renewal."""
        if host in self.live:
            self.live[host] = issued


def _make_heartbeat_request(issued: IssuedCertificateChain, host: str, pin: str) -> RecordHeartbeat:
    return RecordHeartbeat(
        peer=peer_from_certificate(issued, host),
        pin=pin,
        served_serial=issued.serial,
        served_not_after=issued.not_after,
        served="served",
        endpoint=None,
        clock=wall_clock_s(),
        bundle_sequence=0,
        term=1,
    )
