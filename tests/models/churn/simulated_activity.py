"""Simulated activity of workers, operators and unauthenticated clients in the churn test."""

import secrets
from dataclasses import dataclass
from functools import partial
from hashlib import sha256

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.twofactor.totp import TOTP

from broker.common.clock import wall_clock_s
from broker.wire.base import Ack, Reply, Request
from broker.wire.cluster.backup import BackupView, TakeBackup
from broker.wire.cluster.failover import StepDown, StepDownAnswer
from broker.wire.hosts.approval import ApprovalView, DecideApproval
from broker.wire.hosts.enrollment import (
    CACertificatesAndCRLsReply,
    CRLInstalled,
    GetCACertificatesAndCRLs,
    InstallCRL,
    IssuedCertificateChain,
    JoinAnswer,
    PollPendingJoinRequest,
)
from broker.wire.hosts.renewal import RenewalAnswer, RenewWithLease, StartRekey
from broker.wire.hosts.roster import RevokeMember
from broker.wire.ids import Service
from broker.wire.people.tokens import AuthenticateAPIToken, CreateToken, RevokeToken, TokenView
from broker.wire.processes.work import (
    ApprovalResult,
    CompleteWork,
    GenerateKeyAndCSR,
    InstallResult,
    Lease,
    LeaseWork,
    LeaseWorkReply,
    NotificationResult,
    RekeyResult,
    RenewMember,
    RenewOwnCertificate,
    RequestApproval,
    RunHooks,
    RunHooksResult,
    SendNotification,
    WorkFailed,
    WorkItem,
    WorkResult,
)
from tests.models.churn.members import SimulatedMembers
from tests.support.mesh.backup_helpers import run_backups_in_process
from tests.support.mesh.deferred_replies import wait_for_deferred_reply
from tests.support.mesh.in_process_broker import (
    get_issued_certificate,
    make_csr,
    make_join_request,
    peer_from_certificate,
)
from tests.support.mesh.in_process_mesh import InProcessNode
from workers.shared.certificates.pem import encode_crl_pem

JOBS_MAX = 100
"""More jobs than are ever pending at once, so reaching it means a worker never finishes."""


@dataclass
class SimulatedActivity:
    """Acts as the workers, operators and unauthenticated clients of an in-process mesh."""

    members: SimulatedMembers
    turn: int = 0

    def work(self, service: Service) -> None:
        """Complete all pending jobs of one worker service on every running node."""
        for node in self.members.mesh.nodes.values():
            if not node.down:
                self.members.attempt(
                    service.value, partial(self._complete_jobs_on_node, node, service)
                )

    def _complete_jobs_on_node(self, node: InProcessNode, service: Service) -> None:
        worker = node.broker.register_worker(service)
        for _ in range(JOBS_MAX):
            lease = node.broker.send(worker, LeaseWork(), LeaseWorkReply).lease
            if lease is None:
                return
            self.turn += 1
            result = self._simulate_job_result(node, worker, lease)
            # Use dispatch_batch(), because completing a job can also release replies to other
            # callers.
            done = CompleteWork(lease.lease_id, result)
            node.broker.dispatch_request_batch([(worker, done, secrets.token_bytes(16))])
        raise AssertionError(f"the {service} job queue on {node.host} never empties")

    def _simulate_job_result(self, node: InProcessNode, worker: bytes, lease: Lease) -> WorkResult:
        match lease.item:
            case RenewMember(host=host) if (
                host == self.members.get_oldest_member_host_name() or self.turn % 7 == 0
            ):
                return WorkFailed(f"no route to {host}")
            case RenewMember(host=host):
                return self._renew_with_work_lease(node, worker, lease.lease_id, host)
            case RenewOwnCertificate(via_broker=True):
                return self._renew_with_work_lease(node, worker, lease.lease_id, node.host)
            case RequestApproval():
                return ApprovalResult((True, False, None)[self.turn % 3], "ann", "churn")
            case item:
                return _make_local_job_result(item, node.host)

    def _renew_with_work_lease(
        self, node: InProcessNode, worker: bytes, lease_id: int, host: str
    ) -> InstallResult:
        request = RenewWithLease(lease_id, make_csr(host))
        issued = node.broker.send(worker, request, RenewalAnswer).issued
        self._record_installed_certificate(host, issued)
        return InstallResult(issued.serial, "installed", "", 0)

    def _record_installed_certificate(self, host: str, issued: IssuedCertificateChain) -> None:
        self.members.renewed(host, issued)
        node = self.members.mesh.nodes.get(host)
        if node is not None:
            node.peer = peer_from_certificate(issued, host)
            if not node.down:
                node.report_own_certificate()

    def enroll_with_totp(self) -> None:
        """Request enrollment with a TOTP code, which an operator approves, denies or ignores."""
        primary, host = self.members.mesh.primary(), self.members.new_host_name()
        subsystems = primary.broker.subsystems
        code = (
            TOTP(subsystems.authority.keys.totp_secret, 6, hashes.SHA1(), 30)
            .generate(wall_clock_s())
            .decode()
        )
        source = self.members.random_source_address()
        csr = make_csr(host)
        request = make_join_request(host, csr, totp_code=code, source=source)
        answer = primary.ask(Service.GATEWAY, request, JoinAnswer)
        self.turn += 1
        if not answer.ticket_id or self.turn % 3 == 0:
            return
        yes = self.turn % 3 == 1
        decided = DecideApproval(answer.ticket_id, yes, "ann", "churn")
        primary.ask(Service.CONSOLE, decided, ApprovalView)
        if yes:
            poll = PollPendingJoinRequest(answer.ticket_id, "ticket")
            again = primary.ask(Service.GATEWAY, poll, JoinAnswer)
            self.members.live[host] = get_issued_certificate(again)

    def send_invalid_requests(self) -> None:
        """Send invalid invites, revocations of unknown hosts, and forged tokens."""
        for _ in range(5):
            host, source = f"x{secrets.token_hex(4)}", self.members.random_source_address()
            wrong = secrets.token_urlsafe(8)
            bad = make_join_request(host, self.members.csr, invite_secret=wrong, source=source)
            order = RevokeMember(host, "typo", f"op-{secrets.token_hex(2)}")
            shown = AuthenticateAPIToken(secrets.token_hex(32), source)
            self._ask_primary_and_count_outcome("bad invite", Service.GATEWAY, bad)
            self._ask_primary_and_count_outcome("typo", Service.CONSOLE, order)
            self._ask_primary_and_count_outcome("forge", Service.CONSOLE, shown)

    def _ask_primary_and_count_outcome(self, name: str, service: Service, request: Request) -> None:
        primary = self.members.mesh.primary()
        self.members.attempt(name, partial(primary.ask, service, request, Reply))

    def token(self) -> None:
        """Create, use and revoke an API token."""
        primary, digest = self.members.mesh.primary(), sha256(secrets.token_bytes(8)).hexdigest()
        name = f"t-{secrets.token_hex(4)}"
        made = CreateToken(digest, name, ("read",), 3600, "ann")
        primary.ask(Service.CONSOLE, made, TokenView)
        primary.ask(Service.CONSOLE, AuthenticateAPIToken(digest, "127.0.0.1"), TokenView)
        primary.ask(Service.CONSOLE, RevokeToken(name, "ann"), Ack)

    def rekey(self) -> None:
        """Ask a member to renew with a new key.

        Every second renewal gets no response from the worker.
        """
        mesh = self.members.mesh
        target, primary = mesh["cedar"], mesh.primary()
        gateway = target.broker.register_worker(Service.GATEWAY)
        request = StartRekey(peer=primary.peer, term=primary.broker.subsystems.node.term)
        target.broker.dispatch_request_batch([(gateway, request, secrets.token_bytes(16))])
        self.turn += 1
        if self.turn % 2:
            self._complete_jobs_on_node(target, Service.RENEWAL)

    def copy_crls_to_member(self) -> None:
        """Copy the primary's CRLs to the member node."""
        mesh = self.members.mesh
        trust = mesh.primary().ask(
            Service.ROSTER_SYNC, GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply
        )
        if trust.crl:
            lists = b"".join(
                encode_crl_pem(der).encode() for der in (trust.crl, trust.root_crl) if der
            )
            source = mesh.primary().host
            mesh["cedar"].ask(Service.ROSTER_SYNC, InstallCRL(lists, source), CRLInstalled)

    def backup(self) -> None:
        """Take a backup on the primary."""
        broker = self.members.mesh.primary().broker
        run_backups_in_process(broker)
        wait_for_deferred_reply(broker, TakeBackup("ann"), BackupView)

    def step_down(self) -> None:
        """Make the primary step down."""
        self.members.mesh.primary().ask(Service.CONSOLE, StepDown("ann"), StepDownAnswer)


def _make_local_job_result(item: WorkItem, host: str) -> WorkResult:
    """Return the result for a job that involves no other node."""
    match item:
        case GenerateKeyAndCSR():
            return RekeyResult(make_csr(host))
        case RunHooks():
            return RunHooksResult()
        case SendNotification(waiting=waiting):
            return NotificationResult(waiting)
        case _:
            return WorkFailed("not simulated")
