"""Request retry test cases, one per write request type, and the mesh they start from.

Each case runs on a copy of the prepared mesh. A request that depends on in-memory broker state,
such as a work lease, obtains it first from the same broker process.
"""

import base64
import hashlib
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.twofactor.totp import TOTP

from broker.common.clock import wall_clock_s
from broker.server.cluster.failover import twin_state
from broker.wire.authority.ca import CAInfoView, GetCAInfo, LockAuthority, UnlockAuthority
from broker.wire.authority.key_slots import AddKeySlot, RemoveKeySlot
from broker.wire.authority.policy import PolicyPatch, SetPolicy
from broker.wire.authority.rollover import AbortRollover, FinishRollover, StartRollover
from broker.wire.base import Request
from broker.wire.certificates.deployments import DeploymentReport
from broker.wire.certificates.guests import (
    AuthorizeServiceCertificate,
    ChangeGuestNames,
    ChangeGuestProbes,
    IssueGuestCertificate,
    IssueServiceCertificate,
    RevokeGuest,
)
from broker.wire.certificates.inventory import RevokeCertificate
from broker.wire.certificates.service_page import RequestServiceRenewal
from broker.wire.cluster.backup import TakeBackup
from broker.wire.cluster.backup_copies import SetBackupCopies
from broker.wire.cluster.failover import NominateStandby, RemoveStandby
from broker.wire.hosts.approval import ApprovalListView, DecideApproval, ListApprovals
from broker.wire.hosts.enrollment import (
    CreateInvite,
    FinishTOTPRotation,
    InviteView,
    JoinAnswer,
    JoinMeshRequest,
    PollPendingJoinRequest,
    RevokeInvite,
    RevokeInviteWithMembers,
    SetTOTPEnrollmentOpen,
    StartTOTPRotation,
    TOTPRotationView,
)
from broker.wire.hosts.renewal import (
    RenewCallerCertificate,
    RenewWithLease,
    ReportInstalledCertificate,
    ReportOwnCertificate,
)
from broker.wire.hosts.roster import (
    AuthenticatedPeer,
    ChangeMemberDomains,
    ChangeMemberSANs,
    LeaveMesh,
    ReinstateMember,
    RenameMember,
    RequestMemberRenewal,
    RevokeMember,
)
from broker.wire.ids import Service
from broker.wire.monitoring.reporters import SetReporters
from broker.wire.people.access import SetOwner
from broker.wire.people.dashboard import GrantDashboardAccess, WithdrawDashboardAccess
from broker.wire.people.end_access import EndAccess
from broker.wire.people.lost_lists import RestoreLists
from broker.wire.people.sites import ChangeSites, StartSiteList
from broker.wire.people.ssh import RevokeSSHCA, RevokeSSHUser, SignSSHUserKey
from broker.wire.people.tokens import CreateToken, RevokeToken
from broker.wire.processes.remote_workers import (
    AuthorizeRemoteWorker,
    RegisterRemoteWorkerKey,
    RevokeRemoteWorker,
)
from broker.wire.processes.work import (
    CompleteWork,
    LeaseWork,
    LeaseWorkReply,
    RenewMember,
    WorkFailed,
)
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
    get_issued_certificate,
    make_csr,
    make_join_request,
    peer_from_certificate,
)
from tests.support.mesh.ssh_helpers import make_ssh_public_key
from tests.system.faults.standalone_broker import PASSPHRASE, BrokerHome

Ask = Callable[[Service, Request], Any]
"""Sends a request to the running broker and returns the reply."""
OPERATOR = "root"
LEASES_MAX = 5
OPEN_INVITE = hashlib.sha256(b"open").hexdigest()
ALWAYS_DUE_SETTINGS = {
    "policy": {"leaf_lifetime": "1h", "renew_at": 0.00001},
    "renewal": {"attempt_every": "0s", "jitter": 0.0},
}
"""Settings that make certificates due for renewal as soon as they are issued."""
KEY = "5c" * 32
USED_TICKET = "ticket for rue"


@dataclass
class PreparedMesh:
    """The mesh that every retry case starts from.

    Its members are the hosts oak, elm (a remote worker), fir (nominated as standby) and ash
    (revoked).
    """

    home: BrokerHome
    peers: dict[str, AuthenticatedPeer]
    ticket_id: str

    def peer(self, host: str) -> AuthenticatedPeer:
        """Return the member's identity as the gateway reports it."""
        return self.peers[host]


@dataclass(frozen=True)
class RetryCase:
    """One request type to test. `ready` sends any setup requests and returns the request."""

    service: Service
    ready: Callable[[PreparedMesh, Ask], Request]
    remembered: bool = True
    """Whether the reply is stored with the journal entries.

    If not, a retry may be rejected as a duplicate.
    """
    row_first: bool = False
    """Whether the journal entry precedes the file, so a crash can leave an entry with no effect."""


def create_mesh_for_retry_cases(directory: Path) -> PreparedMesh:
    """Create the mesh that all cases start from in `directory`."""
    home = BrokerHome.at(directory)
    broker = InProcessBroker.create_with_new_mesh(directory, approval=True, **ALWAYS_DUE_SETTINGS)
    peers = {host: _enroll_member(broker, host) for host in ("oak", "elm", "fir", "ash", "yew")}

    for request in (
        CreateInvite(OPEN_INVITE, "open", (), 3600, OPERATOR),
        CreateInvite("ef" * 32, "web-*", (), 3600, OPERATOR, uses=2),
        CreateInvite(hashlib.sha256(b"door").hexdigest(), "door", (), 3600, OPERATOR),
        RevokeMember("ash", "lost", OPERATOR),
        NominateStandby("fir", OPERATOR),
        AuthorizeRemoteWorker("elm", OPERATOR),
        CreateToken("ab" * 32, "reader", ("read",), 3600, OPERATOR),
        _guest_certificate_request("tv"),
        AuthorizeServiceCertificate("wiki", ("wiki.home.arpa",), None, "oak", OPERATOR),
    ):
        broker.dispatch_request_batch(
            [(broker.register_worker(Service.CONSOLE), request, secrets.token_bytes(16))]
        )
    _create_pending_join_approval(broker, "pine", b"ticket")
    ticket_id = _create_pending_join_approval(broker, "rue", USED_TICKET.encode())
    listed = broker.ask(Service.CONSOLE, ListApprovals(), ApprovalListView)
    (rue,) = [line for line in listed.approvals if line.host == "rue"]
    approval = DecideApproval(rue.approval_id, approve=True, operator=OPERATOR)
    broker.dispatch_request_batch(
        [(broker.register_worker(Service.CONSOLE), approval, secrets.token_bytes(16))]
    )
    # The real broker listens elsewhere, and has no worker that could call this one's address.
    record = twin_state.TwinRecord(broker.subsystems.node.membership.member_id)
    twin_state.write_record(broker.paths, record)
    broker.ledger.close()
    return PreparedMesh(home, peers, ticket_id)


def _enroll_member(broker: InProcessBroker, host: str) -> AuthenticatedPeer:
    secret = secrets.token_urlsafe(16)
    invite = CreateInvite(hashlib.sha256(secret.encode()).hexdigest(), host, (), 3600, OPERATOR)
    broker.ask(Service.CONSOLE, invite, InviteView)
    request = make_join_request(host, make_csr(host), invite_secret=secret)
    return peer_from_certificate(
        get_issued_certificate(broker.ask(Service.GATEWAY, request, JoinAnswer)), host
    )


def _guest_certificate_request(label: str) -> IssueGuestCertificate:
    names = (f"{label}.home.internal",)
    return IssueGuestCertificate(label, make_csr(label), names, None, 0, "csr", OPERATOR)


def _create_pending_join_approval(broker: InProcessBroker, host: str, ticket: bytes) -> str:
    secret = broker.subsystems.authority.keys.totp_secret
    request = make_join_request(
        host,
        make_csr(host),
        totp_code=_generate_totp_code(secret, steps=int(host == "rue")),
        ticket_hash=hashlib.sha256(ticket).hexdigest(),
        source="127.0.0.8",
    )
    return broker.ask(Service.GATEWAY, request, JoinAnswer).ticket_id


def _make_console_retry_case(
    make_request: Callable[[PreparedMesh], Request], *, remembered: bool = True
) -> RetryCase:
    return RetryCase(Service.CONSOLE, lambda stage, _ask: make_request(stage), remembered)


def _make_gateway_retry_case(make_request: Callable[[PreparedMesh], Request]) -> RetryCase:
    return RetryCase(Service.GATEWAY, lambda stage, _ask: make_request(stage))


def _prepare_approval_decision(_stage: PreparedMesh, ask: Ask) -> Request:
    listed: ApprovalListView = ask(Service.CONSOLE, ListApprovals("pending"))
    return DecideApproval(listed.approvals[0].approval_id, approve=True, operator=OPERATOR)


def _prepare_ca_unlock_request(_stage: PreparedMesh, ask: Ask) -> Request:
    ask(Service.CONSOLE, LockAuthority(OPERATOR))
    return UnlockAuthority(PASSPHRASE.encode(), OPERATOR)


def _prepare_totp_confirmation(_stage: PreparedMesh, ask: Ask) -> Request:
    view: TOTPRotationView = ask(Service.CONSOLE, StartTOTPRotation(OPERATOR))
    secret = base64.b32decode(view.totp_key.replace(" ", ""))
    return FinishTOTPRotation(_generate_totp_code(secret), OPERATOR)


def _generate_totp_code(secret: bytes, steps: int = 0) -> str:
    totp = TOTP(secret, 6, hashes.SHA1(), 30)
    return totp.generate(wall_clock_s() + 30 * steps).decode()


def _lease_member_renewal(ask: Ask) -> tuple[int, str]:
    for _ in range(LEASES_MAX):
        answer: LeaseWorkReply = ask(Service.RENEWAL, LeaseWork(local=False))
        assert answer.lease is not None, answer
        if isinstance(answer.lease.item, RenewMember):
            return answer.lease.lease_id, answer.lease.item.host
    raise AssertionError("no member is due")


def _prepare_renewal_with_lease(_stage: PreparedMesh, ask: Ask) -> Request:
    """Obtain a work lease for a member's renewal, and return the request that renews it."""
    lease_id, host = _lease_member_renewal(ask)
    return RenewWithLease(lease_id, make_csr(host))


def _prepare_renewal_request(stage: PreparedMesh, ask: Ask) -> Request:
    """Every member of the mesh is due, so first give one a certificate that is not."""
    ask(Service.CONSOLE, SetPolicy(PolicyPatch(renew_at=0.5), OPERATOR))
    ask(Service.GATEWAY, RenewCallerCertificate(peer=stage.peer("oak"), csr=make_csr("oak")))
    return RequestMemberRenewal("oak", OPERATOR)


def _prepare_site_change(_stage: PreparedMesh, ask: Ask) -> Request:
    names = ("photos.local",)
    service = AuthorizeServiceCertificate(
        label="photos", host="atlas", names=names, operator=OPERATOR
    )
    ask(Service.CONSOLE, service)
    ask(Service.CONSOLE, StartSiteList(label="photos"))
    return ChangeSites("host:oak", allow=("photos",), operator=OPERATOR)


def _prepare_list_restore(stage: PreparedMesh, ask: Ask) -> Request:
    service = AuthorizeServiceCertificate("photos", ("photos.local",), None, "yew", OPERATOR)
    ask(Service.CONSOLE, service)
    ask(Service.GATEWAY, StartSiteList(("host:oak",), label="photos", peer=stage.peer("yew")))
    digest = hashlib.sha256(b"again").hexdigest()
    ask(Service.CONSOLE, CreateInvite(digest, "yew", (), 3600, OPERATOR, rejoin=True))
    join = make_join_request("yew", make_csr("yew"), invite_secret="again", ticket_hash="00" * 32)
    ask(Service.GATEWAY, join)
    ask(Service.CONSOLE, service)
    return RestoreLists(force=True, operator=OPERATOR)


def _prepare_service_renewal_request(_stage: PreparedMesh, ask: Ask) -> Request:
    services = (DeploymentReport("web", "unknown"),)
    ask(Service.RENEWAL, ReportOwnCertificate(False, "", 0, 0, "unknown", "", deployments=services))
    return RequestServiceRenewal("atlas", "web", OPERATOR)


def _prepare_work_completion(_stage: PreparedMesh, ask: Ask) -> Request:
    """Obtain a work lease for a member's renewal, and return the request that reports failure."""
    lease_id, _host = _lease_member_renewal(ask)
    return CompleteWork(lease_id, WorkFailed("no answer"))


def _prepare_add_key_slot(_stage: PreparedMesh, _ask: Ask) -> Request:
    return AddKeySlot("passphrase", PASSPHRASE.encode(), OPERATOR, b"another one, long enough")


def _prepare_remove_key_slot(_stage: PreparedMesh, ask: Ask) -> Request:
    view: CAInfoView = ask(Service.CONSOLE, GetCAInfo())
    (slot,) = [slot for slot in view.slots if slot.kind == "credential"]
    return RemoveKeySlot(slot.slot_id, PASSPHRASE.encode(), OPERATOR)


def _prepare_dashboard_withdrawal(_stage: PreparedMesh, ask: Ask) -> Request:
    ask(Service.CONSOLE, GrantDashboardAccess("bob", ("read",), make_csr("bob"), operator=OPERATOR))
    return WithdrawDashboardAccess("bob", operator=OPERATOR)


def _prepare_request_during_rollover(request: Request) -> Callable[[PreparedMesh, Ask], Request]:
    """Return a setup function that starts a CA rollover and then returns `request`."""

    def prepare_request(_stage: PreparedMesh, ask: Ask) -> Request:
        ask(Service.CONSOLE, StartRollover(PASSPHRASE.encode(), OPERATOR))
        return request

    return prepare_request


CASES: dict[type[Request], RetryCase] = {
    LockAuthority: _make_console_retry_case(lambda _: LockAuthority(OPERATOR)),
    UnlockAuthority: RetryCase(Service.CONSOLE, _prepare_ca_unlock_request, remembered=False),
    AddKeySlot: RetryCase(Service.CONSOLE, _prepare_add_key_slot, row_first=True),
    RemoveKeySlot: RetryCase(Service.CONSOLE, _prepare_remove_key_slot),
    CreateInvite: _make_console_retry_case(
        lambda _: CreateInvite("cd" * 32, "new", (), 3600, OPERATOR)
    ),
    RevokeInvite: _make_console_retry_case(lambda _: RevokeInvite(OPEN_INVITE, OPERATOR)),
    RevokeInviteWithMembers: _make_console_retry_case(
        lambda _: RevokeInviteWithMembers("ef" * 32, operator=OPERATOR)
    ),
    SetTOTPEnrollmentOpen: _make_console_retry_case(
        lambda _: SetTOTPEnrollmentOpen(open=False, operator=OPERATOR)
    ),
    FinishTOTPRotation: RetryCase(Service.CONSOLE, _prepare_totp_confirmation),
    SetPolicy: _make_console_retry_case(
        lambda _: SetPolicy(PolicyPatch(outage_budget_s=86_400), OPERATOR)
    ),
    DecideApproval: RetryCase(Service.CONSOLE, _prepare_approval_decision),
    RevokeMember: _make_console_retry_case(lambda _: RevokeMember("oak", "lost", OPERATOR)),
    ReinstateMember: _make_console_retry_case(lambda _: ReinstateMember("ash", OPERATOR)),
    RenameMember: _make_console_retry_case(lambda _: RenameMember("oak", "oaktree", OPERATOR)),
    ChangeMemberDomains: _make_console_retry_case(
        lambda _: ChangeMemberDomains("oak", ("local",), (), OPERATOR)
    ),
    ChangeSites: RetryCase(Service.CONSOLE, _prepare_site_change),
    RestoreLists: RetryCase(Service.CONSOLE, _prepare_list_restore),
    ChangeMemberSANs: _make_console_retry_case(
        lambda _: ChangeMemberSANs("oak", ("wiki.home.internal",), (), OPERATOR)
    ),
    RequestMemberRenewal: RetryCase(Service.CONSOLE, _prepare_renewal_request),
    RequestServiceRenewal: RetryCase(Service.CONSOLE, _prepare_service_renewal_request),
    NominateStandby: _make_console_retry_case(lambda _: NominateStandby("oak", OPERATOR)),
    RemoveStandby: _make_console_retry_case(lambda _: RemoveStandby("fir", OPERATOR)),
    CreateToken: _make_console_retry_case(
        lambda _: CreateToken("ef" * 32, "writer", ("admin",), 3600, OPERATOR)
    ),
    RevokeToken: _make_console_retry_case(lambda _: RevokeToken("reader", OPERATOR)),
    EndAccess: _make_console_retry_case(lambda _: EndAccess("reader", operator=OPERATOR)),
    GrantDashboardAccess: _make_console_retry_case(
        lambda _: GrantDashboardAccess("alice", ("read",), make_csr("alice"), operator=OPERATOR)
    ),
    WithdrawDashboardAccess: RetryCase(Service.CONSOLE, _prepare_dashboard_withdrawal),
    AuthorizeRemoteWorker: _make_console_retry_case(
        lambda _: AuthorizeRemoteWorker("oak", OPERATOR)
    ),
    RevokeRemoteWorker: _make_console_retry_case(lambda _: RevokeRemoteWorker("elm", OPERATOR)),
    IssueGuestCertificate: _make_console_retry_case(lambda _: _guest_certificate_request("fax")),
    ChangeGuestNames: _make_console_retry_case(
        lambda _: ChangeGuestNames("tv", ("radio.home.internal",), (), OPERATOR)
    ),
    AuthorizeServiceCertificate: _make_console_retry_case(
        lambda _: AuthorizeServiceCertificate("radio", ("radio.home.arpa",), None, "oak", OPERATOR)
    ),
    IssueServiceCertificate: _make_gateway_retry_case(
        lambda stage: IssueServiceCertificate(
            label="wiki", csr=make_csr("wiki"), peer=stage.peer("oak")
        )
    ),
    SignSSHUserKey: _make_console_retry_case(
        lambda _: SignSSHUserKey("ann", make_ssh_public_key(), ("admins",), 3600, OPERATOR)
    ),
    RevokeSSHCA: _make_console_retry_case(lambda _: RevokeSSHCA(True, "stolen", False, OPERATOR)),
    RevokeSSHUser: _make_console_retry_case(
        lambda _: RevokeSSHUser("", KEY, "lost", False, OPERATOR)
    ),
    SetOwner: _make_console_retry_case(lambda _: SetOwner(None, "tv", "anna", OPERATOR)),
    ChangeGuestProbes: _make_console_retry_case(
        lambda _: ChangeGuestProbes("tv", ("tcp://tv.home.arpa:443",), (), OPERATOR)
    ),
    RevokeGuest: _make_console_retry_case(lambda _: RevokeGuest("tv", "sold", OPERATOR)),
    RevokeCertificate: _make_console_retry_case(
        lambda _: RevokeCertificate("4" * 32, "lost", OPERATOR)
    ),
    SetReporters: _make_console_retry_case(lambda _: SetReporters("auto", OPERATOR)),
    SetBackupCopies: _make_console_retry_case(lambda _: SetBackupCopies("auto", (), OPERATOR)),
    TakeBackup: _make_console_retry_case(lambda _: TakeBackup(OPERATOR)),
    StartRollover: _make_console_retry_case(lambda _: StartRollover(PASSPHRASE.encode(), OPERATOR)),
    AbortRollover: RetryCase(
        Service.CONSOLE, _prepare_request_during_rollover(AbortRollover(OPERATOR))
    ),
    FinishRollover: RetryCase(
        Service.CONSOLE, _prepare_request_during_rollover(FinishRollover(OPERATOR))
    ),
    JoinMeshRequest: _make_gateway_retry_case(
        lambda _: make_join_request(
            "door", make_csr("door"), invite_secret="door", ticket_hash="00" * 32
        )
    ),
    PollPendingJoinRequest: _make_gateway_retry_case(
        lambda stage: PollPendingJoinRequest(stage.ticket_id, USED_TICKET)
    ),
    LeaveMesh: _make_gateway_retry_case(lambda stage: LeaveMesh(stage.peer("oak"))),
    RenewCallerCertificate: _make_gateway_retry_case(
        lambda stage: RenewCallerCertificate(peer=stage.peer("oak"), csr=make_csr("oak"))
    ),
    ReportInstalledCertificate: _make_gateway_retry_case(
        lambda stage: ReportInstalledCertificate(
            stage.peer("oak").serial, "served", "", peer=stage.peer("oak")
        )
    ),
    RegisterRemoteWorkerKey: _make_gateway_retry_case(
        lambda stage: RegisterRemoteWorkerKey(peer=stage.peer("elm"), public_key=KEY)
    ),
    RenewWithLease: RetryCase(Service.RENEWAL, _prepare_renewal_with_lease),
    CompleteWork: RetryCase(Service.RENEWAL, _prepare_work_completion),
}
