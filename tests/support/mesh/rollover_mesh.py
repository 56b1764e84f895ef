"""An in-process mesh for CA rollover tests, with automatic renewal and simulated mutual TLS."""

import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Any, override

from msgspec.structs import replace

from broker.client.protocol import error_from_fault
from broker.common.clock import wall_clock_s
from broker.common.errors import MeshError, NotAMemberError, PeerUnreachableError
from broker.server.authority.signing import trust
from broker.server.authority.signing.trust import get_root_fingerprints
from broker.server.engine.core.dispatch import OutgoingReply
from broker.server.rules.pki.authority import compute_sha256_fingerprint, der_to_pem
from broker.wire.authority.rollover import (
    AbortRollover,
    FinishRollover,
    GetRollover,
    RolloverView,
    StartRollover,
)
from broker.wire.base import Ack, ErrorReply, Reply, Request
from broker.wire.hosts.enrollment import (
    IssuedCertificateChain,
)
from broker.wire.hosts.renewal import (
    RenewalAnswer,
    RenewCallerCertificate,
    RenewWithLease,
    ReportOwnCertificate,
)
from broker.wire.hosts.roster import (
    GetTrustBundle,
    InstallTrustBundle,
    TrustBundleInstalled,
    TrustBundleReply,
)
from broker.wire.ids import Service
from broker.wire.messages import AnyReply
from broker.wire.node import NodeEndpoint
from broker.wire.processes.work import (
    CompleteWork,
    InstallResult,
    LeaseWork,
    LeaseWorkReply,
    RenewOwnCertificate,
    RunHooks,
    RunHooksResult,
)
from broker.wire.reasons import Reason
from tests.support.mesh.in_process_broker import PASSPHRASE, make_csr, peer_from_certificate
from tests.support.mesh.in_process_mesh import (
    FakeClock,
    InProcessMesh,
    InProcessNode,
    install_fake_clock,
)
from tests.support.polling import eventually


def exception_from_error_reply(fault: ErrorReply) -> MeshError:
    """Convert an error reply to the matching `MeshError`."""
    return error_from_fault(fault)


def get_issuing_root_fingerprint(node: InProcessNode) -> str:
    """Return the fingerprint of the root CA that the node's certificate chains to."""
    return node.broker.subsystems.node.own_certificate.roots[0]


class RolloverMesh(InProcessMesh):
    """A mesh whose running nodes renew automatically and report which roots they trust.

    Hosts in `idle` do not renew.
    """

    step_ms = 1_000

    idle: set[str]
    hook_events: list[tuple[str, str]]
    issued: dict[str, IssuedCertificateChain]
    request_id: bytes

    @classmethod
    def begin(cls, home: Path, clock: FakeClock, *hosts: str, **sections: Any) -> RolloverMesh:
        """Create a mesh of `atlas` and `hosts`."""
        mesh = cls.open(home, clock, *hosts, renewal={"attempt_every": "10s"}, **sections)
        assert isinstance(mesh, RolloverMesh)
        mesh.idle, mesh.hook_events, mesh.issued = set(), [], {}
        for node in mesh.nodes.values():
            mesh.report_trusted_roots(node, (mesh.pin,))
        clock.advance(2_000)
        return mesh

    @property
    def pin(self) -> str:
        """The fingerprint of the primary's active root certificate."""
        mesh = self.primary().broker.ledger.mesh()
        assert mesh is not None
        return mesh.pin

    @override
    def step_all_nodes(self) -> None:
        """Run every node once, then renew the certificates that are due."""
        super().step_all_nodes()
        for node in self.nodes.values():
            if not node.down and node.host not in self.idle:
                self.renew(node)

    @override
    def _send_request_to_peer[R: Reply](
        self, node: InProcessNode, target: NodeEndpoint, request: Request, kind: type[R]
    ) -> R:
        """Deliver a request only if each side trusts the other's root, as in mutual TLS."""
        if self.can_reach(node.host, target.host):
            other = self[target.host]
            pairs = ((node, other), (other, node))
            if not all(self.trusts_issuer_of(one, two) for one, two in pairs):
                raise PeerUnreachableError(
                    f"{target.host} is not trusted", reason=Reason.PEER_IDENTITY_MISMATCH
                )
        return super()._send_request_to_peer(node, target, request, kind)

    @override
    def _fetch_trust_bundle(self, node: InProcessNode, source: NodeEndpoint) -> None:
        try:
            super()._fetch_trust_bundle(node, source)
        except PeerUnreachableError as error:
            if error.reason != Reason.PEER_IDENTITY_MISMATCH or not self.fetch_handover_bundle(
                node, source.host
            ):
                raise
        except NotAMemberError:
            # Like the real worker, a standby still fetches journal rows, which let it rejoin.
            if node.role != "standby":
                raise

    def trusts_issuer_of(self, node: InProcessNode, other: InProcessNode) -> bool:
        """Return whether `node` trusts the root that issued the certificate of `other`."""
        roots = other.broker.subsystems.node.own_certificate.roots
        return not roots or roots[0] in self.get_trusted_root_fingerprints(node)

    def renew(self, node: InProcessNode) -> bool:
        """Simulate one iteration of the node's renewal worker and return whether it renewed."""
        identity = node.broker.register_worker(Service.RENEWAL, "renewal-1")
        lease = node.broker.send(identity, LeaseWork(), LeaseWorkReply).lease
        if lease is not None and isinstance(lease.item, RunHooks):
            self.hook_events.append((node.host, lease.item.event))
            node.broker.send(identity, CompleteWork(lease.lease_id, RunHooksResult()), Ack)
        if lease is None or not isinstance(lease.item, RenewOwnCertificate):
            return False
        csr = make_csr(node.host)
        try:
            if lease.item.via_broker:
                renewal = RenewWithLease(lease.lease_id, csr)
                issued = node.broker.send(identity, renewal, RenewalAnswer).issued
            else:
                assert lease.item.primary is not None
                request = RenewCallerCertificate(peer=node.peer, csr=csr)
                issued = self._send_request_to_peer(
                    node, lease.item.primary, request, RenewalAnswer
                ).issued
        except MeshError:
            return False
        self.install_and_report_certificate(node, issued)
        done = CompleteWork(lease.lease_id, InstallResult(issued.serial, "installed", "", 0))
        node.broker.send(identity, done, Ack)
        return True

    def install_and_report_certificate(
        self, node: InProcessNode, issued: IssuedCertificateChain
    ) -> None:
        """Install a certificate and report a chain file with all of the node's trusted roots."""
        node.peer, self.issued[node.host] = peer_from_certificate(issued, node.host), issued
        live = node.broker.paths.certificates / node.host / "live"
        live.mkdir(parents=True, exist_ok=True)  # a restored node has no certificate yet
        (live / "cert.pem").write_text(der_to_pem(issued.leaf))
        issuer_pin = compute_sha256_fingerprint(issued.root)
        rest = tuple(pin for pin in self.get_trusted_root_fingerprints(node) if pin != issuer_pin)
        self.report_trusted_roots(node, (issuer_pin, *rest))

    def report_trusted_roots(
        self, node: InProcessNode, roots: tuple[str, ...], issuing: bytes = b""
    ) -> None:
        """Report the node's installed certificate and its chain file's roots to its broker."""
        serial, not_after = node.peer.serial, node.peer.not_after
        issuing = self.issued[node.host].issuing if node.host in self.issued else issuing
        note = ReportOwnCertificate(
            True, serial, wall_clock_s(), not_after, "installed", "", roots, issuing=issuing
        )
        node.ask(Service.RENEWAL, replace(note, deployments=node.deployments), Ack)

    def get_trusted_root_fingerprints(self, node: InProcessNode) -> tuple[str, ...]:
        """Return the fingerprints of the trusted roots in the node's membership file."""
        membership = node.broker.subsystems.node.membership
        assert membership is not None
        return get_root_fingerprints(trust.read_from_membership(membership))

    def restart_node(self, node: InProcessNode, roots: tuple[str, ...] | None = None) -> None:
        """Restart a node from disk and report the roots in its chain file again."""
        chain_roots = node.broker.subsystems.node.own_certificate.roots if roots is None else roots
        node.restart()
        self.report_trusted_roots(node, chain_roots)

    # Operator actions

    def start(
        self,
        passphrase: str = PASSPHRASE,
        names: tuple[str, ...] = (),
        networks: tuple[str, ...] = (),
    ) -> RolloverView:
        """Start a rollover at the primary and wait for the answer."""
        node = self.primary()
        identity = node.broker.register_worker(Service.CONSOLE)
        request = StartRollover(passphrase.encode(), "ann", names, networks, without_kit=True)
        self.request_id = secrets.token_bytes(16)
        entries = node.broker.dispatch_request_batch([(identity, request, self.request_id)])
        answers: list[AnyReply] = [entry.reply for entry in entries]
        if not answers:
            eventually(lambda: self._collect_deferred_replies(node, answers))
        (answer,) = answers
        if isinstance(answer, ErrorReply):
            raise exception_from_error_reply(answer)
        assert isinstance(answer, RolloverView)
        return answer

    def _collect_deferred_replies(self, node: InProcessNode, answers: list[AnyReply]) -> bool:
        subsystems = node.broker.subsystems
        for callback, outcome in subsystems.core.background.pop_completed_jobs():
            batch = node.broker.dispatcher.start_request_batch()
            callback(batch, outcome)
            outgoing: list[OutgoingReply] = []
            node.broker.events.extend(node.broker.dispatcher.finish(batch, outgoing))
            answers.extend(entry.reply for entry in outgoing)
        return bool(answers)

    def finish(self, *, dry_run: bool = False, force: bool = False) -> RolloverView:
        """Finish the rollover at the primary."""
        request = FinishRollover("ann", dry_run=dry_run, force=force)
        return self.primary().ask(Service.CONSOLE, request, RolloverView)

    def abort_rollover(self) -> RolloverView:
        """Abort the rollover at the primary."""
        return self.primary().ask(Service.CONSOLE, AbortRollover("ann"), RolloverView)

    def status(self, host: str = "") -> RolloverView:
        """Return the rollover status of `host`, by default the primary."""
        node = self[host] if host else self.primary()
        return node.ask(Service.CONSOLE, GetRollover(), RolloverView)

    def fetch_handover_bundle(self, node: InProcessNode, source: str) -> bool:
        """Install the new CA's trust bundle on a node that missed the CA rollover.

        The node fetches it from `source`, whose certificate it can no longer verify. Return whether
        the node's bundle changed.
        """
        answer = self[source].receive(GetTrustBundle(handover=True), TrustBundleReply)
        if not answer.bundle:
            return False
        request = InstallTrustBundle(answer.bundle, source)
        return node.ask(Service.ROSTER_SYNC, request, TrustBundleInstalled).changed


def run_mesh_with_standby(home: Path) -> Iterator[RolloverMesh]:
    """Primary atlas, standby borea, member pi."""
    with install_fake_clock() as clock:
        mesh = RolloverMesh.begin(home, clock, "borea", "pi")
        mesh.nominate_standby("borea")
        yield mesh
