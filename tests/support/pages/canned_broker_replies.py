"""Canned broker replies for a small mesh, used in dashboard tests and screenshots.

The replies use the real message classes and a fixed time, so screenshots are reproducible.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, override

from msgspec.structs import replace

from broker.common import folding
from broker.common.display.health import describe_deployment
from broker.common.errors import NotFoundError
from broker.common.units import UnixSeconds
from broker.server.monitoring.health.deployments import describe_host
from broker.server.rules.policy.rules import apply_policy_patch, list_changed_policy_fields
from broker.wire.authority.ca import GetCAInfo
from broker.wire.authority.policy import (
    GetPolicy,
    Policy,
    PolicyView,
    PolicyViolationEntry,
    SetPolicy,
)
from broker.wire.base import Ack, Reply, Request
from broker.wire.certificates.acme import ACMEEndpointsView, GetACMEEndpoints
from broker.wire.certificates.deployments import Deployment, DeploymentsView, ListDeployments
from broker.wire.certificates.guests import GetGuest, GuestsView, GuestView, ListGuests
from broker.wire.certificates.inventory import (
    CertificateListEntry,
    CertificateRevocation,
    CertificatesView,
    ListCertificates,
    RevokeCertificate,
)
from broker.wire.certificates.service_page import (
    GetService,
    GetSiteTrust,
    ServiceAlert,
    ServiceView,
    SiteProtection,
    SiteTrust,
)
from broker.wire.cluster.audit import AuditLogEntry, AuditView, ListAudit, VerifyAudit
from broker.wire.cluster.backup import ListBackups
from broker.wire.cluster.failover import (
    CloseMergeConflictReview,
    ListMergeConflictReviews,
    ListStandbys,
    NominateStandby,
    StandbyListEntry,
    StandbyListView,
)
from broker.wire.hosts.approval import (
    ApprovalListView,
    ApprovalView,
    DecideApproval,
    JoinApprovalRequest,
    ListApprovals,
)
from broker.wire.hosts.enrollment import (
    CACertificatesAndCRLsReply,
    CreateInvite,
    EnrollmentView,
    GetCACertificatesAndCRLs,
    InviteListView,
    InviteView,
    ListInvites,
    RevokeInvite,
    SetTOTPEnrollmentOpen,
)
from broker.wire.hosts.renewal import HookTestReply, StartHookTest
from broker.wire.hosts.replacement import ReplacementStep
from broker.wire.hosts.roster import (
    GetMember,
    GetRevocationPropagation,
    ListMembers,
    MembersView,
    MemberView,
    RevocationAnswer,
    RevokeMember,
)
from broker.wire.ids import Role
from broker.wire.monitoring.checklist import ChecklistView, FirstStep, GetChecklist
from broker.wire.monitoring.metrics import GetMetrics
from broker.wire.monitoring.notifications import (
    ListNotifications,
    NotificationsView,
    SendTestNotification,
)
from broker.wire.node import GetStatus, ListWorkers, MemberListEntry, StatusView, TakeoverOutlook
from broker.wire.people.access import (
    AccessKind,
    DisplayNames,
    GetDisplayNames,
    GetLabelHistory,
    LabelHistory,
    ListOwners,
    OwnedAccess,
    OwnersView,
)
from broker.wire.people.dashboard import DashboardGrants, ListDashboardGrants
from broker.wire.people.login import ListPeople, PeopleView
from broker.wire.people.sites import ListSites, SitesView
from broker.wire.people.ssh import ListSSHCertificates, SSHCertificateEntry, SSHCertificatesView
from broker.wire.people.tokens import ListTokens, TokensView
from broker.wire.processes.watchdog import PendingProcessRestart, RestartProcess
from broker.wire.revocation.enforcement import (
    AccessView,
    EnforcementReport,
    GetRevocationReport,
    ListAccess,
    Reach,
    RevocationReport,
)
from tests.support.cli.guests import GUESTS, GUESTS_SUMMARY, PRINTER_VIEW
from tests.support.cli.sample_views import (
    DAY_S,
    NOW,
    authority,
    member,
    node,
    sample_outage_view,
    sample_primary_entry,
    sample_standby_list,
    standby,
    status,
    with_succession,
)
from tests.support.pages import sample_views as views
from tests.support.pages.sample_views import make_audit_row, make_member_id

HOURS = 3600
PAST_ROWS = 1828
OWNED = (
    OwnedAccess(AccessKind.DEVICE, "phone", "ann", expires_at=UnixSeconds(NOW + 12 * DAY_S)),
    OwnedAccess(AccessKind.HOST, "laptop", "ann"),
    OwnedAccess(AccessKind.SSH_USER, "ann", "ann", "roles: admins"),
    OwnedAccess(AccessKind.DEVICE, "tablet"),
)
ENFORCEMENT = EnforcementReport(
    Reach(9, ("pi-4",), ("laptop",)), Reach(2), Reach(1, ignoring=("proxy",)), Reach(2)
)
SERVICES = (
    Deployment(
        "mail",
        "service",
        "postfix",
        "served",
        not_after=UnixSeconds(NOW + 20 * DAY_S),
        place="/etc/postfix/tls",
        probes=("smtp://localhost:25",),
    ),
    Deployment("mail", "ssh", "ssh", "served", not_after=UnixSeconds(NOW + 17 * DAY_S)),
)


def make_member_expiring_in(host: str, days: float, **changed: object) -> MemberListEntry:
    """Return a member whose 30-day certificate expires in `days`."""
    end = UnixSeconds(int(NOW + days * DAY_S))
    times: dict[str, object] = {
        "member_id": make_member_id(host),
        "serial": make_member_id(host),
        "served_serial": make_member_id(host),
        "not_before": UnixSeconds(end - 30 * DAY_S),
        "not_after": end,
        "renew_at": UnixSeconds(end - 10 * DAY_S),
        "survives_until": end,
        "serving_until": end,
        "last_seen_at": UnixSeconds(NOW - 4),
        "joined_at": UnixSeconds(NOW - 90 * DAY_S),
        "sans": (f"{host}.home.internal",),
    }
    return replace(member(host), **(times | changed))


def make_certificate_entry(one: MemberListEntry) -> CertificateListEntry:
    """Return the inventory entry of a member's latest certificate."""
    return CertificateListEntry(
        one.serial, "member", one.host, one.sans, one.not_before, one.not_after, "node", "active"
    )


def make_sample_members() -> tuple[MemberListEntry, ...]:
    """Return twelve members, including a primary, a standby, an offline and a stale one."""
    away = {"last_seen_at": UnixSeconds(NOW - 2 * DAY_S), "delivery": "away", "state": "away"}
    stale = {"served": "stale", "delivery": "stale", "served_serial": "7a02"}
    return (
        make_member_expiring_in("atlas", 29, role="primary", last_seen_at=NOW),
        make_member_expiring_in("nas", 21, role="standby"),
        make_member_expiring_in("pi-4", 10.4, **stale, served_detail='hook "nginx" exited with 1'),
        make_member_expiring_in("printer", 12.2),
        make_member_expiring_in("laptop", 26, **away),
        make_member_expiring_in("mail", 17),
        make_member_expiring_in("backup", 23),
        make_member_expiring_in("camera-door", 19.5),
        make_member_expiring_in("thermostat", 14),
        make_member_expiring_in("desk", 27.3),
        make_member_expiring_in("proxy", 24.4),
        make_member_expiring_in("wiki", 15.8),
    )


def sample_audit_log() -> list[AuditLogEntry]:
    """Return the audit log rows, oldest first."""
    stale = {"state": "stale", "detail": 'hook "nginx" exited with 1'}
    newest = (
        (48 * HOURS, "failover.promoted", "atlas", {"host": "atlas", "cause": "nas stepped down"}),
        (47 * HOURS, "standby.ready", "nas", {"host": "nas"}),
        (15 * HOURS, "certificate.renewed", "renewal-1", {"member_id": make_member_id("desk")}),
        (11 * HOURS, "invite.created", "ann", {"host": "proxy"}),
        (10 * HOURS, "member.joined", "gateway", {"host": "proxy"}),
        (10 * HOURS, "certificate.issued", "proxy", {"member_id": make_member_id("proxy")}),
        (7 * HOURS, "backup.created", "atlas", {"host": "atlas"}),
        (11_160, "certificate.renewed", "renewal-2", {"member_id": make_member_id("pi-4")}),
        (11_100, "certificate.served", "pi-4", {"member_id": make_member_id("pi-4"), **stale}),
        (3720, "member.revoked", "ann", {"host": "old-tablet", "reason": "lost on a train"}),
        (960, "certificate.renewed", "renewal-1", {"member_id": make_member_id("atlas")}),
        (360, "approval.pending", "gateway", {"host": "kitchen", "source": "192.168.1.57"}),
    )
    rows = views.make_older_audit_rows(PAST_ROWS)
    for ago_s, event, actor, fields in newest:
        rows.append(make_audit_row(len(rows) + 1, ago_s, event, actor, fields))
    return rows


@dataclass
class SampleMesh:
    """The state of a fake mesh, which dashboard actions modify."""

    members: tuple[MemberListEntry, ...] = field(default_factory=make_sample_members)
    approvals: list[JoinApprovalRequest] = field(
        default_factory=lambda: [views.make_pending_approval(), *views.make_decided_approvals()]
    )
    rows: list[AuditLogEntry] = field(default_factory=sample_audit_log)
    invites: list[InviteView] = field(default_factory=list)
    guest_view: GuestView = PRINTER_VIEW
    site_networks: tuple[str, ...] | None = None
    services: tuple[Deployment, ...] = SERVICES
    ssh: tuple[SSHCertificateEntry, ...] = field(default_factory=views.make_ssh_certificates)
    alerts: NotificationsView = field(default_factory=views.make_alerts)
    is_open: bool = True
    checklist: dict[FirstStep, bool] = field(default_factory=dict)
    restarts: list[PendingProcessRestart] = field(default_factory=list)
    policy: Policy = views.POLICY
    holders: tuple[StandbyListEntry, ...] = (sample_primary_entry(), standby("nas"))
    root: bytes = field(default_factory=views.make_ca_certificate)

    def get_request_handlers(self) -> Mapping[type[Request], Callable[[Any], Reply]]:
        """Return a handler for each broker request that the dashboard sends."""
        return {
            GetStatus: self._make_status_view,
            ListMembers: self._list_members,
            GetMember: self._get_member,
            GetRevocationPropagation: lambda request: self._make_revocation_reply(request.host),
            ListGuests: lambda request: GuestsView(
                tuple(g for g in GUESTS if folding.matches(request.search, g.label, *g.names)),
                len(GUESTS),
            ),
            ListOwners: lambda _request: OwnersView(OWNED, len(OWNED)),
            GetDisplayNames: lambda _request: DisplayNames({}),
            GetLabelHistory: lambda _request: LabelHistory(has_other_owner=False),
            GetRevocationReport: lambda _request: RevocationReport(ENFORCEMENT),
            ListAccess: lambda _request: AccessView(()),
            GetChecklist: lambda _request: ChecklistView(self.checklist),
            ListDashboardGrants: lambda _request: DashboardGrants(()),
            ListSites: lambda _request: SitesView(),
            GetSiteTrust: lambda _request: SiteTrust(is_public=False),
            GetService: self._get_service,
            ListPeople: lambda _request: PeopleView(None, (), ()),
            GetGuest: lambda _request: self.guest_view,
            ListCertificates: self._list_certificates,
            ListDeployments: self._list_deployments,
            RevokeCertificate: lambda _request: CertificateRevocation(self.list_inventory()[0]),
            ListSSHCertificates: lambda _request: SSHCertificatesView(self.ssh),
            ListNotifications: lambda _request: self.alerts,
            SendTestNotification: lambda _request: self.alerts,
            ListBackups: lambda _request: views.backups(),
            NominateStandby: lambda _request: Ack(),
            RevokeMember: self._revoke_member,
            ListAudit: self._list_audit_rows,
            VerifyAudit: lambda _request: views.make_audit_verification_result(len(self.rows)),
            ListApprovals: lambda _request: ApprovalListView(tuple(self.approvals)),
            DecideApproval: self._approve_or_deny_join_request,
            GetCAInfo: lambda _request: authority(),
            GetCACertificatesAndCRLs: lambda _request: CACertificatesAndCRLsReply(
                self.root, views.make_ca_certificate("internal"), b"", 0
            ),
            GetPolicy: lambda _request: views.policy(self.policy),
            SetPolicy: self._set_policy,
            ListWorkers: lambda _request: views.workers(*self.restarts),
            RestartProcess: self._record_process_restart_request,
            StartHookTest: lambda _request: HookTestReply(0, 120, timed_out=False),
            GetMetrics: lambda _request: views.make_queue_metrics_view(),
            ListStandbys: lambda _request: views.make_standbys_view(),
            GetACMEEndpoints: lambda _request: ACMEEndpointsView(
                "ca.home.internal", 7646, invited=True, named=True, holders=(), root="", mesh="home"
            ),
            ListMergeConflictReviews: lambda _request: views.reviews(),
            CloseMergeConflictReview: lambda _request: Ack(),
            ListTokens: lambda _request: TokensView((views.token(),)),
            ListInvites: lambda _request: InviteListView(tuple(self.invites)),
            CreateInvite: self._create_invite,
            RevokeInvite: lambda _request: Ack(),
            SetTOTPEnrollmentOpen: self._set_enrollment_open,
        }

    def write(self, event: str, actor: str, **fields: object) -> AuditLogEntry:
        """Append a journal row with the current time."""
        self.rows.append(make_audit_row(len(self.rows) + 1, 0, event, actor, fields))
        return self.rows[-1]

    def _make_status_view(self, request: GetStatus) -> StatusView:
        active = [one for one in self.members if one.state != "revoked"]
        expiry = min(one.not_after for one in active if one.not_after is not None)
        stale = [describe_host(one, NOW) for one in active if one.delivery == "stale"]
        problems = (
            *(describe_deployment("member.not_deployed", entry) for entry in stale),
            *(describe_deployment("service.failed", e) for e in self.services if e.problem),
        )
        return status(
            node=node(sequence=len(self.rows)),
            enrollment_open=self.is_open,
            approvals_pending=sum(one.state == "pending" for one in self.approvals),
            guests=GUESTS_SUMMARY,
            members=self.members[: request.limit],
            member_count=len(active),
            survives_until=expiry,
            own=self.members[0],
            features=("ssh",),
            standbys=self.holders,
            takeover=with_succession(TakeoverOutlook("automatic"), *self.holders),
            outage=sample_outage_view(weakest="pi-4", survives_until=expiry),
            problems=problems,
            deployments=tuple(
                e
                for e in self._list_deployments(ListDeployments(limit=500)).deployments
                if e.problem
            ),
        )

    def _list_deployments(self, request: ListDeployments) -> DeploymentsView:
        hosts = [describe_host(one, NOW) for one in self.members if one.state != "revoked"]
        entries = sorted((*hosts, *self.services), key=lambda entry: entry.host)
        names = sorted(e.host for e in hosts if request.host in {"", e.host})
        later = [name for name in names if name > request.after]
        page = later[: request.limit]
        next_after = page[-1] if later != page else ""
        return DeploymentsView(tuple(e for e in entries if e.host in page), next_after)

    def _get_service(self, request: GetService) -> ServiceView:
        entry = next(e for e in self.services if (e.host, e.name) == (request.host, request.label))
        line = ReplacementStep("host", f"certmesh cert add {entry.name} --to {entry.place}")
        site = SiteProtection("mail.home.internal:25", "verified", "refuses revoked clients")
        alert = ServiceAlert(UnixSeconds(NOW - DAY_S), "its reload failed", is_fault=True)
        if self.site_networks is not None:
            return ServiceView(entry, line, (), (alert,), networks=self.site_networks)
        return ServiceView(entry, line, (site,), (alert,))

    def _list_members(self, request: ListMembers) -> MembersView:
        active = [one for one in self.members if one.state != "revoked"]
        known = sorted(active, key=lambda one: one.not_after or 0)
        return MembersView(tuple(known[: request.limit]), total=len(known))

    def list_inventory(self) -> list[CertificateListEntry]:
        """Return the certificates of the members and guests, earliest expiry first."""
        entries = [
            *(make_certificate_entry(one) for one in self.members if one.state != "revoked"),
            *(
                CertificateListEntry(
                    g.guest_id,
                    "guest",
                    g.label,
                    g.names,
                    g.created_at,
                    g.not_after,
                    "manual",
                    "active",
                )
                for g in GUESTS
            ),
        ]
        return sorted(entries, key=lambda entry: entry.not_after)

    def _list_certificates(self, request: ListCertificates) -> CertificatesView:
        entries = [e for e in self.list_inventory() if request.holder_kind in {"", e.kind}]
        start = int(request.after or 0)
        end = start + request.limit
        return CertificatesView(
            tuple(entries[start:end]), len(entries), str(end) if end < len(entries) else ""
        )

    def _get_member(self, request: GetMember) -> MemberView:
        for one in self.members:
            if one.host == request.host:
                return MemberView(one, ())
        raise NotFoundError(f"no member is called {request.host}")

    def _revoke_member(self, request: RevokeMember) -> RevocationAnswer:
        self.members = tuple(
            replace(one, state="revoked") if one.host == request.host else one
            for one in self.members
        )
        self.write("member.revoked", request.operator, host=request.host, reason=request.reason)
        return self._make_revocation_reply(request.host)

    def _make_revocation_reply(self, host: str) -> RevocationAnswer:
        return RevocationAnswer(
            host, make_member_id(host), (), len(self.rows), enforced_by=9, members=11
        )

    def _list_audit_rows(self, request: ListAudit) -> AuditView:
        start = len(self.rows) - request.limit if request.after < 0 else request.after
        page = self.rows[max(0, start) : max(0, start) + request.limit]
        return AuditView(tuple(page), len(self.rows))

    def _approve_or_deny_join_request(self, request: DecideApproval) -> ApprovalView:
        index = [one.approval_id for one in self.approvals].index(request.approval_id)
        state = "approved" if request.approve else "denied"
        self.approvals[index] = replace(
            self.approvals[index], state=state, operator=request.operator, reason=request.reason
        )
        return ApprovalView(self.approvals[index])

    def _create_invite(self, request: CreateInvite) -> InviteView:
        self.invites.append(views.invite(request))
        return self.invites[-1]

    def _record_process_restart_request(self, request: RestartProcess) -> Ack:
        self.restarts.append(PendingProcessRestart(request.process, 4100, request.operator))
        return Ack()

    def _set_policy(self, request: SetPolicy) -> PolicyView:
        """Apply the policy change. If it allows no networks, host `nas` violates it."""
        wanted = apply_policy_patch(self.policy, request.patch)
        changed = list_changed_policy_fields(self.policy, wanted)
        if not request.dry_run:
            self.policy = wanted
        outside = (
            ()
            if wanted.networks
            else (PolicyViolationEntry("nas", make_member_id("nas"), ("192.168.1.20",)),)
        )
        view = views.policy(wanted)
        return replace(view, changed=changed, outside=outside, outside_total=len(outside))

    def _set_enrollment_open(self, request: SetTOTPEnrollmentOpen) -> EnrollmentView:
        self.is_open = request.open
        return EnrollmentView(self.is_open, approval=True)


@dataclass
class SampleMeshSeenByMember(SampleMesh):
    """The sample mesh as seen by a plain member, which knows only itself and the primary."""

    @override
    def _make_status_view(self, _request: GetStatus) -> StatusView:
        desk = node(host="desk", role="member", ca="absent")
        own = replace(make_member_expiring_in("desk", 27.3), last_seen_at=None)
        return status(node=desk, members=(own,), member_count=1, own=own, standbys=(), outage=None)


@dataclass
class SampleMeshSeenByStandby(SampleMesh):
    """The sample mesh as seen by its standby, before or after it becomes primary."""

    is_primary: bool = False

    @override
    def get_request_handlers(self) -> Mapping[type[Request], Callable[[Any], Reply]]:
        """Return the request handlers, with the standby's view of failover."""
        return {
            **super().get_request_handlers(),
            ListStandbys: lambda _request: self._make_standbys_view(),
        }

    @override
    def _make_status_view(self, request: GetStatus) -> StatusView:
        term = 4 if self.is_primary else 3
        role: Role = "primary" if self.is_primary else "standby"
        seen = node(host="nas", role=role, term=term, sequence=len(self.rows))
        return replace(super()._make_status_view(request), node=seen)

    def _make_standbys_view(self) -> StandbyListView:
        if self.is_primary:
            return sample_standby_list(
                sample_primary_entry("nas"), host="nas", primary="nas", term=4
            )
        powers = "following: another host is or may be the primary"
        return sample_standby_list(host="nas", phase="following", powers=powers)
