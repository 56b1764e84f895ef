"""Sample data for the dashboard: audit rows, approvals, processes, failover and hooks."""

import functools
from collections.abc import Mapping
from datetime import UTC, datetime

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from msgspec.structs import replace

from broker.common.units import UnixSeconds
from broker.wire.authority.policy import Policy, PolicyView
from broker.wire.cluster.audit import AuditLogEntry, AuditVerificationResult
from broker.wire.cluster.backup import BackupListEntry, BackupListView
from broker.wire.cluster.failover import LatestDrillResult, MergeConflictListView, StandbyListView
from broker.wire.console_api import HookRun
from broker.wire.hosts.approval import WITHIN_POLICY_NOTE, JoinApprovalRequest
from broker.wire.hosts.enrollment import CreateInvite, InviteView
from broker.wire.monitoring.metrics import MetricSample, MetricsView
from broker.wire.monitoring.notifications import (
    Notification,
    NotificationOutboxEntry,
    NotificationsView,
)
from broker.wire.node import WorkersView, WorkerView
from broker.wire.people.ssh import SSHCertificateEntry
from broker.wire.people.ssh_trust import SSHHostReport
from broker.wire.people.tokens import TokenView
from broker.wire.processes.watchdog import PendingProcessRestart, SupervisedProcessEntry
from tests.support.cli.sample_views import (
    DAY_S,
    MESH_ID,
    NOW,
    PIN,
    endpoint,
    sample_conflict_review,
    sample_primary_entry,
    sample_standby_list,
    standby,
)

HOUR_S = 3600
TERM = 3
RENEWED = ("mail", "backup", "nas", "camera-door", "thermostat", "wiki", "printer")
POLICY = Policy(names=("*.home.internal", "*.local"), networks=("192.168.0.0/16",))
WORDS = ("copper", "lantern", "orbit", "seven")
HOOKS = """
[[hook]]
name = "nginx"
command = ["/usr/bin/systemctl", "reload", "nginx"]
event = ["renewed", "issued"]
user = "root"

[[hook]]
name = "mail"
command = ["/usr/local/bin/restart-mail"]
"""
RUNS = (
    HookRun(UnixSeconds(NOW - 2 * DAY_S), "mail", "renewed", 0, 1.2, output="dovecot: reloaded"),
    HookRun(UnixSeconds(NOW - 960), "nginx", "renewed", 0, 0.1),
    HookRun(
        *(UnixSeconds(NOW - 950), "mail", "renewed", 1, 0.4),
        output="doveconf: Fatal: ssl_key: Can't open file /etc/mail/key.pem: Permission denied",
    ),
)


def make_sample_worker_log(worker: str) -> bytes:
    """Return a worker log that contains a failure and a crash."""
    trace = "Traceback (most recent call last):\n  ...\nOSError: [Errno 24] Too many open files"
    lines: tuple[tuple[str, str, str, Mapping[str, object]], ...] = (
        ("11:58:02", "info", "process.started", {"service": worker}),
        ("11:58:02", "info", "process.ready", {}),
        ("12:03:41", "warning", "round.failed", {"detail": "nas did not answer within 5 s"}),
        ("12:03:52", "error", "process.crashed", {"traceback": trace}),
        ("12:03:53", "info", "process.started", {"service": worker}),
    )
    base = {"node": "atlas", "worker": worker, "pid": 4105}
    return msgspec.json.Encoder().encode_lines(
        {"ts": f"2026-11-23T{at}.114Z", "level": level, "event": event, **base, **fields}
        for at, level, event, fields in lines
    )


def make_audit_row(
    sequence: int, ago_s: int, event: str, actor: str, fields: Mapping[str, object]
) -> AuditLogEntry:
    """Return an audit log row in the current term."""
    at, digest = UnixSeconds(NOW - ago_s), f"{sequence:064x}"
    host = bytes.fromhex(str(fields.get("member_id", ""))).rstrip(b"\0").decode()
    return AuditLogEntry(sequence, TERM, at, actor, event, dict(fields), digest, about=host)


def make_renewal_audit_event(number: int) -> tuple[str, str, Mapping[str, object]]:
    """Return (event, actor, fields) for the renewal of one of the sample hosts."""
    host = RENEWED[number % len(RENEWED)]
    return "certificate.renewed", f"renewal-{1 + number % 2}", {"member_id": make_member_id(host)}


def make_member_id(host: str) -> str:
    return host.encode().hex().ljust(32, "0")[:32]


def make_older_audit_rows(rows: int) -> list[AuditLogEntry]:
    """Return older audit log rows: hourly renewals that span two terms."""
    second = 700
    ages = {sequence: 3 * DAY_S + (rows - sequence) * HOUR_S for sequence in range(1, rows + 1)}
    audit_rows = [
        replace(
            make_audit_row(sequence, age_s, *make_renewal_audit_event(sequence)),
            term=1 + (sequence >= second),
        )
        for sequence, age_s in ages.items()
    ]
    audit_rows[0] = replace(
        audit_rows[0], event="mesh.created", fields={"name": "home"}, actor="init"
    )
    cause = {"host": "nas", "cause": "atlas was silent for 34 s", "evidence": "seen by 9 members"}
    audit_rows[second - 1] = replace(
        audit_rows[second - 1], event="failover.promoted", fields=cause
    )
    return audit_rows


def make_pending_approval(
    host: str = "kitchen", identity: str = "a1b2c3d4e5f6a7b8"
) -> JoinApprovalRequest:
    """Return a join request that is waiting for approval."""
    return JoinApprovalRequest(
        approval_id=identity,
        host=host,
        sans=(f"{host}.home.internal", "192.168.1.57"),
        source="192.168.1.57",
        method="totp",
        key_fingerprint="9f3a41c207deb8aa" * 4,
        words=WORDS,
        requested_at=UnixSeconds(NOW - 6 * 60),
        expires_at=UnixSeconds(NOW + 23 * HOUR_S),
        state="pending",
        note=WITHIN_POLICY_NOTE,
    )


def make_decided_approvals() -> list[JoinApprovalRequest]:
    """Return one approved and one denied join request."""
    times = {"requested_at": UnixSeconds(NOW - 9 * DAY_S), "words": ()}
    return [
        replace(make_pending_approval("proxy", "b1"), state="issued", operator="ann", **times),
        replace(
            make_pending_approval("raspberry", "b2"),
            state="denied",
            operator="ann",
            reason="nobody here knows it",
            **times,
        ),
    ]


def workers(*restarts: PendingProcessRestart) -> WorkersView:
    """Return a node's process list, in which one worker's heartbeat is late."""
    loops = ("approval", "console", "failover", "gateway", "heartbeat", "renewal-1", "renewal-2")
    return WorkersView(
        workers=tuple(
            _make_sample_worker_view(name, index)
            for index, name in enumerate((*loops, "roster-sync"))
        ),
        broker_pid=4100,
        broker_uptime_ms=9 * DAY_S * 1000,
        broker=SupervisedProcessEntry("broker", 4100, "RUNNING", 0, 0, 9 * DAY_S * 1000),
        restarts=restarts,
    )


def _make_sample_worker_view(name: str, index: int) -> WorkerView:
    is_late = name == "heartbeat"
    return WorkerView(
        instance=name,
        service=name.removesuffix("-1").removesuffix("-2"),
        pid=4101 + index,
        liveness="suspect" if is_late else "ready",
        supervisor="RUNNING",
        restarts=int(is_late),
        state="ready",
        last_success_at=UnixSeconds(NOW - 40 - index),
        last_error="nas did not answer within 5 s" if is_late else "",
        next_run_ms=1000 * (20 + 300 * index),
        silent_ms=19_000 if is_late else 2000,
        uptime_ms=9 * DAY_S * 1000,
    )


def make_queue_metrics_view() -> MetricsView:
    """Return queue depth metrics with two renewals due."""
    waiting = {"renewal": 2, "approval": 0}
    return MetricsView(
        tuple(MetricSample("BROKER_QUEUE_DEPTH", (name,), count) for name, count in waiting.items())
    )


def make_standbys_view() -> StandbyListView:
    """Return the primary, its standby and the latest drill results."""
    survives = "this mesh would survive the loss of its primary: nas takes over within 45 s"
    drills = (
        LatestDrillResult("primary-loss", "pass", survives, UnixSeconds(NOW - DAY_S), "ann"),
        LatestDrillResult(
            "restore", "fail", "the drill failed: 1 failure", UnixSeconds(NOW - 9 * DAY_S)
        ),
    )
    return sample_standby_list(sample_primary_entry(), standby("nas"), reviews=1, drills=drills)


def reviews() -> MergeConflictListView:
    """Return one sample split-brain merge conflict that awaits operator review."""
    return MergeConflictListView((sample_conflict_review(),), 1)


def policy(rules: Policy) -> PolicyView:
    """Return the policy view for `rules`."""
    return PolicyView(rules, POLICY.names, POLICY.networks, 3)


def token() -> TokenView:
    """Return an active read-only API token."""
    end = UnixSeconds(NOW + 20 * DAY_S)
    return TokenView("ab" * 32, "grafana", ("read",), end, NOW, "ann", "active")


def make_audit_verification_result(rows: int) -> AuditVerificationResult:
    """Return a successful audit log verification result."""
    return AuditVerificationResult(rows, f"{rows:064x}", None, "", witnesses=11)


def invite(request: CreateInvite) -> InviteView:
    """Return the open invite that this request would create."""
    return InviteView(
        invite_id=request.secret_hash,
        host=request.host,
        sans=request.sans,
        expires_at=UnixSeconds(NOW + request.ttl_s),
        state="open",
        pin=PIN,
        mesh_id=MESH_ID,
        primary=endpoint(),
        rejoin=request.rejoin,
        uses=request.uses,
        networks=request.networks,
        approve=bool(request.approve),
    )


def backups() -> BackupListView:
    """Return one backup from last night."""
    name, at = "home-20261123.cmbackup", UnixSeconds(NOW - 7 * HOUR_S)
    backup = BackupListEntry(name, f"/backups/{name}", 48_000, at, TERM, 1_830, "ab" * 32)
    return BackupListView((backup,), "/backups", DAY_S, UnixSeconds(at + DAY_S))


@functools.cache
def make_ca_certificate(domain: str = "") -> bytes:
    """Return a self-signed certificate, with a name constraint if `domain` is given."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=home")
    at = datetime.fromtimestamp(NOW, UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, at, at)
    if domain:
        constraints = x509.NameConstraints([x509.DNSName(domain)], None)
        builder = builder.add_extension(constraints, critical=True)
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.DER)


def make_ssh_certificates() -> tuple[SSHCertificateEntry, ...]:
    """Return two hosts, of which one accepts users, and two users, of which one is revoked."""
    key, end = (
        "SHA256:" + "mVPwvezndPv/ARoIadVY98vAC0g+P/5633yTC4d/wXE",
        UnixSeconds(NOW + 17 * 86_400),
    )
    report = SSHHostReport("served", accepts_users=True, uses_user_ca="yes", uses_user_krl="yes")
    return (
        SSHCertificateEntry(
            "host", "mail", key, "a1", ("mail", "mail.home.internal"), end, "active", report
        ),
        SSHCertificateEntry(
            "host",
            "nas",
            key,
            "a2",
            ("nas", "nas.home.internal"),
            end,
            "active",
            SSHHostReport("served"),
        ),
        SSHCertificateEntry("user", "ann", key, "b1", ("admins", "backup"), end, "active"),
        SSHCertificateEntry("user", "old-intern", key, "b2", ("web",), end, "revoked"),
    )


def make_alerts(error: str = "") -> NotificationsView:
    """Return two alerts. With `error`, the newer one has not reached the webhook."""
    hook = Notification(
        "a1",
        "hook.failed",
        "error",
        UnixSeconds(NOW - 11_100),
        "home",
        "atlas",
        "pi-4",
        "A hook failed on pi-4",
        'hook "nginx" exited with 1',
        "on pi-4: certmesh hook log",
    )
    takeover = Notification(
        "a2",
        "failover.promoted",
        "warning",
        UnixSeconds(NOW - 172_800),
        "home",
        "atlas",
        "atlas",
        "atlas is now the primary",
    )
    newest = (
        NotificationOutboxEntry(hook, "waiting", 3, ("webhook",), error, (error,))
        if error
        else NotificationOutboxEntry(hook, "sent", 1, ())
    )
    return NotificationsView(
        (newest, NotificationOutboxEntry(takeover, "sent", 1, ())), ("ntfy", "webhook")
    )
