"""Canned console API responses for a small example mesh with several problems.

The host atlas is the primary and nas its standby. A hook fails on pi, usb has been offline since
yesterday, and a tablet is waiting for approval.
"""

from collections.abc import Mapping

import msgspec

from broker.common.display.health import describe_deployment
from broker.common.settings.hooks import RELOAD_EVENTS
from broker.common.units import UnixSeconds
from broker.server.monitoring.health.deployments import describe_host
from broker.wire.authority.ca import KeySlotView
from broker.wire.authority.policy import Policy, PolicyView
from broker.wire.authority.rollover import RolloverView
from broker.wire.certificates.deployments import DeploymentsView
from broker.wire.certificates.guests import GuestsView
from broker.wire.cluster.audit import (
    AuditLogEntry,
    AuditVerificationResult,
    AuditView,
    ComplianceRuleResult,
    ComplianceView,
)
from broker.wire.cluster.backup import BackupListEntry, BackupListView
from broker.wire.cluster.failover import MergeConflictListView
from broker.wire.cluster.failover_probes import DiscoveredMDNSService, PeerProbeResult, PeersView
from broker.wire.cluster.signed_statements import KeyHolderRoleReport
from broker.wire.console_api import CertificateView, HookListEntry, HookRun, HookRunsView, HooksView
from broker.wire.hosts.approval import ApprovalListView, JoinApprovalRequest
from broker.wire.hosts.enrollment import InviteListView, InviteView
from broker.wire.hosts.roster import MemberCertificateEntry, MembersView, MemberView
from broker.wire.ids import Role
from broker.wire.monitoring.notifications import (
    Notification,
    NotificationOutboxEntry,
    NotificationsView,
)
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.node import TakeoverOutlook, WorkersView, WorkerView
from broker.wire.people.tokens import TokensView, TokenView
from broker.wire.processes.remote_workers import RemoteWorkersView, RemoteWorkerView
from broker.wire.processes.watchdog import SupervisedProcessEntry
from tests.support.cli.guests import GUESTS, GUESTS_SUMMARY, PRINTER_VIEW
from tests.support.cli.sample_views import (
    DAY_S,
    NOW,
    PIN,
    authority,
    member,
    node,
    sample_conflict_review,
    sample_primary_entry,
    sample_standby_list,
    service,
    standby,
    status,
    with_succession,
)

HOUR_S = 3600
PI_ID = "a7" * 16
WORDS = ("copper", "lantern", "orbit", "seven")
HOOK_OUTPUT = 'nginx: [emerg] cannot load certificate "/etc/nginx/mesh.pem"'
FAILING = "hook nginx exit 1"
SERVICES = ("approval", "console", "failover", "gateway-0", "heartbeat", "renewal-0", "renewal-1")


def before(seconds: int) -> UnixSeconds:
    """Return the time `seconds` before `NOW`."""
    return UnixSeconds(NOW - seconds)


def get_time_after_now(seconds: int) -> UnixSeconds:
    """Return the time `seconds` after `NOW`."""
    return UnixSeconds(NOW + seconds)


ATLAS = member("atlas", role="primary", last_seen_at=NOW)
PI = member(
    "pi",
    days=12,
    delivery="failed",
    served="failed",
    served_detail=FAILING,
    served_at=before(3 * HOUR_S),
    served_serial="0b11e0aa",
    survives_until=get_time_after_now(9 * DAY_S),
    joined_at=before(200 * DAY_S),
    sans=("pi.home.internal", "127.0.0.1"),
    member_id=PI_ID,
)
USB = member("usb", days=18, state="away", last_seen_at=before(26 * HOUR_S))
MEMBERS = (ATLAS, member("nas", role="standby", days=21), PI, USB)
SUCCESSION = (sample_primary_entry(), standby("nas"))


def build_console_responses() -> Mapping[str, msgspec.Struct]:
    """Return the console's responses by path. A path without a query matches any query."""
    return (
        _build_mesh_status_responses()
        | _build_access_control_responses()
        | _build_local_node_responses()
        | _build_audit_history_responses()
    )


def _build_mesh_status_responses() -> dict[str, msgspec.Struct]:
    view = status(
        members=MEMBERS,
        member_count=len(MEMBERS),
        standbys=SUCCESSION,
        approvals_pending=1,
        guests=GUESTS_SUMMARY,
        devices=GUESTS_SUMMARY,
        takeover=with_succession(TakeoverOutlook("automatic", "atlas", "shared"), *SUCCESSION),
        problems=[
            describe_deployment(ProblemCode.MEMBER_NOT_DEPLOYED, describe_host(one, NOW))
            for one in MEMBERS
            if one.delivery == "failed"
        ],
    )
    held = (
        MemberCertificateEntry(
            "4c11e0aa", before(DAY_S), get_time_after_now(12 * DAY_S), "active", "ab" * 32
        ),
        MemberCertificateEntry(
            "0b11e0aa", before(21 * DAY_S), get_time_after_now(9 * DAY_S), "superseded", "cd" * 32
        ),
    )
    rules = (
        ComplianceRuleResult("policy", "ok", "as the profile my-team has it"),
        ComplianceRuleResult("standby", "ok", "nas would take over"),
        ComplianceRuleResult("backup", "warn", "the newest is 9 d old", "certmesh backup create"),
    )
    seen = (
        PeerProbeResult("atlas", "192.0.2.1", _make_role_report("atlas", "primary")),
        PeerProbeResult("nas", "192.0.2.2", _make_role_report("nas", "standby")),
    )
    hint = DiscoveredMDNSService(
        "certmesh-ca-atlas", ("192.0.2.1",), 7643, "primary", PIN[:16], "3"
    )
    return {
        "/v1/status": view,
        "/v1/deployments": DeploymentsView((service("wiki", "nas"), service("mqtt", "pi"))),
        "/v1/members": MembersView(MEMBERS, total=len(MEMBERS)),
        "/v1/members/pi": MemberView(PI, held),
        "/v1/guests": GuestsView(GUESTS, len(GUESTS)),
        "/v1/guests/printer": PRINTER_VIEW,
        "/v1/standbys": sample_standby_list(*SUCCESSION, reviews=1),
        "/v1/reviews": MergeConflictListView((sample_conflict_review(),), total=1),
        "/v1/peers": PeersView(seen, (hint,)),
        "/v1/compliance": ComplianceView("home", "my-team", rules),
    }


def _make_role_report(host: str, role: Role) -> KeyHolderRoleReport:
    return KeyHolderRoleReport(
        host=host,
        role=role,
        serving=role == "primary",
        term=3,
        highest_term=3,
        version_term=3,
        sequence=41,
        hash="ab" * 32,
        promotable=True,
    )


def _build_access_control_responses() -> dict[str, msgspec.Struct]:
    tablet = JoinApprovalRequest(
        approval_id="a1b2c3d4e5f6a7b8",
        host="tablet",
        sans=("tablet.home.internal",),
        source="192.0.2.9",
        method="totp",
        key_fingerprint="ab" * 32,
        words=WORDS,
        requested_at=before(20),
        expires_at=get_time_after_now(100),
        state="pending",
    )
    tickets = (
        InviteView("5ad0" * 16, "printer", (), get_time_after_now(9 * 60), "open"),
        InviteView("77c1" * 16, "pi", (), before(200 * DAY_S), "used"),
    )
    grafana = TokenView(
        "ab" * 32,
        "grafana",
        ("read",),
        get_time_after_now(20 * DAY_S),
        before(DAY_S),
        "ann",
        "active",
    )
    worker = RemoteWorkerView("c1", "nas", "a1", "bound", "ab" * 32, before(DAY_S), "ann")
    return {
        "/v1/approvals": ApprovalListView((tablet,)),
        "/v1/invites": InviteListView(tickets),
        "/v1/tokens": TokensView((grafana,)),
        "/v1/remote-workers": RemoteWorkersView((worker,)),
    }


def _build_local_node_responses() -> dict[str, msgspec.Struct]:
    processes = tuple(
        WorkerView(
            instance=instance,
            service=instance.partition("-")[0],
            pid=4100 + number,
            liveness="ready",
            supervisor="RUNNING",
            restarts=0,
            state="idle",
            last_success_at=before(4 + number),
            last_error="",
            next_run_ms=6000,
            silent_ms=500,
            uptime_ms=30 * HOUR_S * 1000,
        )
        for number, instance in enumerate(SERVICES)
    )
    broker = SupervisedProcessEntry("broker", 4099, "RUNNING", 1, 0, 2 * HOUR_S * 1000, "signal 9")
    certificate = CertificateView(
        host="atlas",
        present=True,
        serial="4c11e0aa",
        not_before=before(DAY_S),
        not_after=get_time_after_now(29 * DAY_S),
        renew_at=get_time_after_now(19 * DAY_S),
        served="served",
        served_serial="4c11e0aa",
        sans=("atlas.home.internal", "127.0.0.1"),
        last_error="",
        files={"cert": "certs/live/cert.pem", "key": "certs/live/key.pem"},
    )
    hook = HookListEntry("nginx", ("systemctl", "reload", "nginx"), RELOAD_EVENTS, 30_000, "", 2)
    run = HookRun(
        before(3 * HOUR_S), "nginx", "deploy", 1, 0.2, output=HOOK_OUTPUT, serial="4c11e0"
    )
    slots = (
        KeySlotView("ab" * 8, "passphrase", before(90 * DAY_S)),
        KeySlotView("cd" * 8, "peer", before(80 * DAY_S), "nas"),
    )
    ca = msgspec.structs.replace(authority(), slots=slots)
    return {
        "/v1/node": node(),
        "/v1/workers": WorkersView(processes, 4099, 2 * HOUR_S * 1000, broker),
        "/v1/certificate": certificate,
        "/v1/hooks": HooksView((hook,)),
        "/v1/hooks/runs": HookRunsView((run,)),
        "/v1/ca": ca,
        "/v1/ca/slots": ca,
        "/v1/ca/policy": PolicyView(
            Policy(names=("*.internal",), networks=("10.0.0.0/8",)), ("*.internal",), (), 3
        ),
        "/v1/ca/rollover": RolloverView(
            "trusting", PIN, "0b" * 32, before(DAY_S), 3, 4, (), ("usb",), ()
        ),
    }


def _build_audit_history_responses() -> dict[str, msgspec.Struct]:
    rows = (
        _make_audit_entry(39, 26 * HOUR_S, "ann", "member.joined", host="pi", method="invite"),
        _make_audit_entry(
            40, 3 * HOUR_S, "pi", "certificate.renewed", member_id=PI_ID, serial="4c11e0aa"
        ),
        _make_audit_entry(41, 20, "gateway", "approval.pending", host="tablet", source="192.0.2.9"),
    )
    summary = f"pi serves an old certificate: {FAILING}"
    notice = Notification(
        "07" * 16, "hook.failed", "warning", before(3 * HOUR_S), "home", "atlas", "pi", summary
    )
    kept = BackupListEntry(
        "home-41.cmbackup", "backups/home-41.cmbackup", 90_112, before(9 * DAY_S), 3, 41, "ab" * 32
    )
    return {
        "/v1/audit": AuditView(rows, 41),
        "/v1/audit/verify": AuditVerificationResult(
            rows=41, head_hash="ab" * 32, first_bad=None, detail=""
        ),
        "/v1/notices": NotificationsView(
            (NotificationOutboxEntry(notice, "sent", 1, ()),), ("ntfy",)
        ),
        "/v1/backups": BackupListView((kept,), "backups", 7 * DAY_S, get_time_after_now(DAY_S)),
    }


def _make_audit_entry(
    sequence: int, ago_s: int, actor: str, event: str, **fields: object
) -> AuditLogEntry:
    about = "pi" if fields.get("member_id") == PI_ID else ""
    return AuditLogEntry(sequence, 3, before(ago_s), actor, event, fields, "ab" * 32, about=about)
