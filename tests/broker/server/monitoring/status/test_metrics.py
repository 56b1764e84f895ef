"""Each broker metric changes when the event that it measures occurs."""

from pathlib import Path

import pytest

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import StorageError
from broker.server.engine.core.storage_health import record_storage_failure
from broker.server.monitoring.status import metrics as gauges
from broker.server.monitoring.status.logic.counts import COUNT_TTL_MS
from broker.server.periodic import PeriodicTasks
from broker.wire.authority.ca import CAInfoView, LockAuthority
from broker.wire.base import ErrorReply
from broker.wire.certificates.deployments import DeploymentReport
from broker.wire.certificates.guests import GuestCertificateIssued, IssueGuestCertificate
from broker.wire.cluster.audit import AuditVerificationResult, VerifyAudit
from broker.wire.hosts.enrollment import EnrollmentView, JoinAnswer, SetTOTPEnrollmentOpen
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.monitoring.metrics import GetMetrics, Metric, MetricSample, MetricsView
from broker.wire.processes.liveness import WorkerHeartbeat, WorkerHeartbeatReply
from broker.wire.processes.watchdog import (
    OverdueProcessesView,
    ReportProcesses,
    SupervisedProcessEntry,
)
from tests.support.mesh.backup_helpers import take_backup
from tests.support.mesh.cross_signing_helpers import (
    cross_sign_with_external_root,
    install_cross_certificates,
)
from tests.support.mesh.deferred_replies import wait_for_deferred_reply
from tests.support.mesh.failover_helpers import (
    MakeMesh,
    install_expiring_crl,
    stop_primary_and_await_failover,
)
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr, make_join_request
from tests.support.mesh.in_process_mesh import PLACEHOLDER_PEER, InProcessMesh, InProcessNode
from tests.support.mesh.notification_helpers import mesh_with_notifications
from tests.support.mesh.ssh_helpers import make_ssh_public_key, sign_user
from tests.support.mesh.totp import current_totp_code
from tests.support.metrics_helpers import (
    Samples,
    asserts_metrics_change,
    get_metric_value,
    scrape_metrics,
)
from tests.support.pki.external_roots import make_external_root

Pair = tuple[Samples, Samples]


@asserts_metrics_change(
    Metric.ISSUED_TOTAL,
    Metric.JOINS_TOTAL,
    Metric.MEMBERS,
    Metric.AUDIT_EVENTS_TOTAL,
    Metric.BROKER_REQUESTS_TOTAL,
    Metric.CERTIFICATE_NOT_AFTER_TIMESTAMP_SECONDS,
    Metric.CERTIFICATE_NOT_BEFORE_TIMESTAMP_SECONDS,
    Metric.CERTIFICATE_RENEWAL_TIMESTAMP_SECONDS,
    Metric.RENEWAL_LAST_SUCCESS_TIMESTAMP_SECONDS,
)
def test_join_updates_issuance_and_member_metrics(make_mesh: MakeMesh) -> Pair:
    mesh = make_mesh()
    before = scrape_metrics(mesh["atlas"].broker)
    mesh.run(COUNT_TTL_MS)
    mesh.join("birch", 2)
    return before, scrape_metrics(mesh["atlas"].broker)


@asserts_metrics_change(
    Metric.MEMBER_LAST_SEEN_TIMESTAMP_SECONDS,
    Metric.MEMBER_CLOCK_SKEW_SECONDS,
    Metric.CERTIFICATE_SERVED_MATCH,
    Metric.REVOCATION_ENFORCING_MEMBERS,
    Metric.BUNDLE_AGE_SECONDS,
)
def test_heartbeat_updates_member_presence_metrics(make_mesh: MakeMesh) -> Pair:
    mesh = make_mesh("birch")
    before = scrape_metrics(mesh["atlas"].broker)
    mesh.run(COUNT_TTL_MS + 2_000)
    return before, scrape_metrics(mesh["atlas"].broker)


@asserts_metrics_change(
    Metric.GUESTS,
    Metric.GUEST_NOT_AFTER_TIMESTAMP_SECONDS,
    Metric.GUEST_NOT_BEFORE_TIMESTAMP_SECONDS,
)
def test_guest_certificate_updates_guest_metrics(make_mesh: MakeMesh) -> Pair:
    broker = make_mesh()["atlas"].broker
    before = scrape_metrics(broker)
    names = ("tv.home.arpa",)
    request = IssueGuestCertificate("tv", make_csr("tv"), names, None, 0, "csr", "ann")
    broker.ask(Service.CONSOLE, request, GuestCertificateIssued)
    return before, scrape_metrics(broker)


@asserts_metrics_change(
    Metric.SSH_HOSTS_FAILING,
    Metric.SSH_NOT_AFTER_TIMESTAMP_SECONDS,
    Metric.SSH_NOT_BEFORE_TIMESTAMP_SECONDS,
)
def test_ssh_certificate_adds_the_ssh_metrics(make_mesh: MakeMesh) -> Pair:
    atlas = make_mesh()["atlas"]
    before = scrape_metrics(atlas.broker)
    sign_user(atlas, "alice", make_ssh_public_key())
    return before, scrape_metrics(atlas.broker)


@asserts_metrics_change(
    Metric.DEPLOYMENTS_FAILING,
    Metric.DEPLOYMENT_FAILING,
    Metric.DEPLOYMENT_NOT_AFTER_TIMESTAMP_SECONDS,
)
def test_failed_deployment_changes_the_deployment_metrics(make_mesh: MakeMesh) -> Pair:
    atlas = make_mesh()["atlas"]
    before, not_after = scrape_metrics(atlas.broker), wall_clock_s() + 3_600
    atlas.deployments = (DeploymentReport("wiki", "failed", "copy", "disk full", "01", not_after),)
    atlas.report_own_certificate()
    return before, scrape_metrics(atlas.broker)


@asserts_metrics_change(Metric.REVOKED_TOTAL, Metric.BUNDLE_SEQUENCE)
def test_revocation_updates_revoked_total_and_bundle_sequence(make_mesh: MakeMesh) -> Pair:
    mesh = make_mesh("birch", "cedar")
    mesh.run(2_000)
    before = scrape_metrics(mesh["atlas"].broker)
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("birch", "lost", "ann"), RevocationAnswer)
    mesh.run(2_000)
    return before, scrape_metrics(mesh["atlas"].broker)


@pytest.mark.long
@asserts_metrics_change(
    Metric.IS_PRIMARY,
    Metric.TERM,
    Metric.NODE_INFO,
    Metric.FAILOVERS_TOTAL,
    Metric.FAILOVER_LAST_DURATION_SECONDS,
)
def test_takeover_updates_role_and_failover_metrics(mesh: InProcessMesh) -> Pair:
    before = scrape_metrics(mesh["birch"].broker)
    stop_primary_and_await_failover(mesh)
    after = scrape_metrics(mesh["birch"].broker)
    silent_s = get_metric_value(after, Metric.FAILOVER_LAST_DURATION_SECONDS)
    assert silent_s is not None
    assert 6 <= silent_s <= 12
    return before, after


@asserts_metrics_change(Metric.CA_UNLOCKED, Metric.CA_NOT_AFTER_TIMESTAMP_SECONDS)
def test_becoming_key_holder_adds_ca_metrics(make_mesh: MakeMesh) -> Pair:
    mesh = make_mesh("birch")
    before = scrape_metrics(mesh["birch"].broker)
    mesh.nominate_standby("birch")
    return before, scrape_metrics(mesh["birch"].broker)


@asserts_metrics_change(Metric.CRL_NEXT_UPDATE_TIMESTAMP_SECONDS)
def test_member_reports_the_expiry_of_its_own_crl(home: Path) -> Pair:
    with mesh_with_notifications(home, "birch") as mesh:
        before = scrape_metrics(mesh["birch"].broker)
        until = install_expiring_crl(mesh, "birch", 86_400)
        after = scrape_metrics(mesh["birch"].broker)
    assert get_metric_value(after, Metric.CRL_NEXT_UPDATE_TIMESTAMP_SECONDS) == until
    return before, after


@pytest.mark.long
@asserts_metrics_change(Metric.CROSS_SIGNATURE_USABLE_UNTIL_TIMESTAMP_SECONDS)
def test_cross_signing_adds_its_expiry(home: Path, tmp_path: Path) -> Pair:
    root = make_external_root(tmp_path, "RSA, any length")
    with mesh_with_notifications(home) as mesh:
        broker = mesh["atlas"].broker
        before = scrape_metrics(broker)
        install_cross_certificates(broker, cross_sign_with_external_root(broker, root), root)
        return before, scrape_metrics(broker)


@asserts_metrics_change(Metric.REPLICA_LAG_EVENTS)
def test_offline_standby_increases_replica_lag(mesh: InProcessMesh) -> Pair:
    before = scrape_metrics(mesh["atlas"].broker)
    mesh["birch"].down = True
    mesh.join("dogwood", 4)
    return before, scrape_metrics(mesh["atlas"].broker)


@pytest.mark.long
@asserts_metrics_change(Metric.STANDBY_REACHABLE)
def test_firewalled_standby_changes_the_standby_reachable_metric(mesh: InProcessMesh) -> Pair:
    mesh.run(4_000)
    before = scrape_metrics(mesh["atlas"].broker)
    mesh.block_inbound_connections("birch")
    mesh.run(9_000)
    return before, scrape_metrics(mesh["atlas"].broker)


@asserts_metrics_change(Metric.STORAGE_OK)
def test_storage_failure_changes_the_storage_ok_metric(mesh: InProcessMesh) -> Pair:
    broker = mesh["atlas"].broker
    before = scrape_metrics(broker)
    record_storage_failure(broker.subsystems.core, StorageError("the disk is full"))
    return before, scrape_metrics(broker)


@asserts_metrics_change(Metric.APPROVALS_PENDING, Metric.BROKER_QUEUE_DEPTH, Metric.JOINS_TOTAL)
def test_pending_approval_updates_approval_and_queue_metrics(home: Path) -> Pair:
    broker = InProcessBroker.create_with_new_mesh(home, approval=True)
    broker.ask(Service.CONSOLE, SetTOTPEnrollmentOpen(open=True, operator="ann"), EnrollmentView)
    before = scrape_metrics(broker)
    request = make_join_request("nas", make_csr("nas"), totp_code=current_totp_code(broker))
    broker.ask(Service.GATEWAY, request, JoinAnswer)
    return before, scrape_metrics(broker)


@asserts_metrics_change(
    Metric.RENEWALS_TOTAL,
    Metric.RENEWAL_DURATION_SECONDS,
    Metric.MEMBERS_OMITTED,
    Metric.SURVIVES_UNTIL_TIMESTAMP_SECONDS,
)
def test_node_obtaining_its_first_certificate_updates_renewal_metrics(
    make_mesh: MakeMesh, home: Path
) -> Pair:
    clock = make_mesh().clock
    (home / "second").mkdir()
    broker = InProcessBroker.create_with_new_mesh(home / "second")
    atlas = InProcessNode("atlas", broker, PLACEHOLDER_PEER, PeriodicTasks(broker.subsystems))
    mesh = InProcessMesh(home / "second", clock, {"atlas": atlas})
    before = scrape_metrics(broker)
    mesh._issue_first_primary_certificate(atlas)
    return before, scrape_metrics(broker)


@asserts_metrics_change(Metric.BACKUP_LAST_SUCCESS_TIMESTAMP_SECONDS)
def test_backup_sets_last_success_timestamp(home: Path) -> Pair:
    broker = InProcessBroker.create_with_new_mesh(home)
    before = scrape_metrics(broker)
    take_backup(broker)
    return before, scrape_metrics(broker)


@asserts_metrics_change(Metric.AUDIT_CHAIN_OK)
def test_tampered_journal_row_changes_the_audit_chain_ok_metric(home: Path) -> Pair:
    broker = InProcessBroker.create_with_new_mesh(home)
    before = scrape_metrics(broker)
    broker.ledger._connection.execute("DROP TRIGGER journal_is_append_only")
    broker.ledger._connection.execute("UPDATE journal SET actor = 'nobody' WHERE sequence = 2")
    wait_for_deferred_reply(broker, VerifyAudit(), AuditVerificationResult)
    return before, scrape_metrics(broker)


@asserts_metrics_change(
    Metric.WORKER_UP,
    Metric.WORKER_RESTARTS_TOTAL,
    Metric.WORKER_LAST_SUCCESS_TIMESTAMP_SECONDS,
)
def test_worker_and_watchdog_reports_update_worker_metrics(home: Path) -> Pair:
    broker = InProcessBroker.create_with_new_mesh(home)
    before = scrape_metrics(broker)
    renewal = broker.register_worker(Service.RENEWAL, "renewal-1")
    broker.send(
        renewal,
        WorkerHeartbeat(progress=1, within_ms=0, last_success_at=wall_clock_s()),
        WorkerHeartbeatReply,
    )
    line = SupervisedProcessEntry(
        program="renewal-1", pid=7, state="RUNNING", restarts=2, exit_status=0
    )
    broker.ask(Service.WATCHDOG, ReportProcesses((line,)), OverdueProcessesView)
    after = scrape_metrics(broker)
    assert get_metric_value(after, Metric.WORKER_RESTARTS_TOTAL, worker="renewal-1") == 2
    return before, after


@asserts_metrics_change(Metric.BROKER_LOOP_BUSY_MAX_SECONDS)
def test_loop_busy_max_metric_reports_the_longest_event_loop_iteration(home: Path) -> Pair:
    broker = InProcessBroker.create_with_new_mesh(home)
    before = scrape_metrics(broker)
    for took_ms in (40, 3):
        broker.subsystems.core.record_loop_iteration_time(took_ms)
    after = scrape_metrics(broker)
    assert get_metric_value(after, Metric.BROKER_LOOP_BUSY_MAX_SECONDS) == 0.04
    return before, after


def test_ca_unlocked_metric_is_zero_rather_than_absent_when_ca_is_locked(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    broker.ask(Service.CONSOLE, LockAuthority("ann"), CAInfoView)
    assert get_metric_value(scrape_metrics(broker), Metric.CA_UNLOCKED) == 0


def test_rejected_join_is_counted_by_credential_type(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    worker = broker.register_worker(Service.GATEWAY)
    request = make_join_request("nas", make_csr("nas"), invite_secret="guessed")
    broker.dispatch_request_batch([(worker, request, b"r" * 16)])
    numbers = scrape_metrics(broker)
    assert get_metric_value(numbers, Metric.JOINS_TOTAL, method="invite", result="refused") == 1
    assert get_metric_value(numbers, Metric.JOINS_TOTAL, method="totp", result="refused") == 0


def test_join_in_a_rolled_back_transaction_is_not_counted(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker = InProcessBroker.create_with_new_mesh(home, approval=True)
    broker.ask(Service.CONSOLE, SetTOTPEnrollmentOpen(open=True, operator="ann"), EnrollmentView)
    worker = broker.register_worker(Service.GATEWAY)
    request = make_join_request("nas", make_csr("nas"), totp_code=current_totp_code(broker))

    def fail_commit() -> None:
        raise StorageError("the disk is full")

    with monkeypatch.context() as full:
        full.setattr(broker.ledger, "commit", fail_commit)
        (entry,) = broker.dispatch_request_batch([(worker, request, b"j" * 16)])
    assert isinstance(entry.reply, ErrorReply)
    assert (
        get_metric_value(
            scrape_metrics(broker), Metric.JOINS_TOTAL, method="totp", result="pending"
        )
        == 0
    )


def test_unknown_or_malformed_worker_samples_are_ignored(home: Path) -> None:
    """A worker from another release may use other metrics, labels or buckets."""
    broker = InProcessBroker.create_with_new_mesh(home)
    worker = broker.register_worker(Service.RENEWAL)
    strange = (
        MetricSample("NEXT_YEARS_TOTAL", (), 1),
        MetricSample("ISSUED_TOTAL", ("one", "too", "many"), 1),
        MetricSample("IS_PRIMARY", (), 0),
        MetricSample("RENEWAL_DURATION_SECONDS", (), 1.0, (1, 2)),
    )
    before = scrape_metrics(broker)
    broker.send(
        worker, WorkerHeartbeat(progress=1, within_ms=0, readings=strange), WorkerHeartbeatReply
    )
    after = scrape_metrics(broker)
    for name in ("ISSUED_TOTAL", "IS_PRIMARY", "RENEWAL_DURATION_SECONDS"):
        assert get_metric_value(after, Metric[name]) == get_metric_value(before, Metric[name])


def test_member_count_metric_is_absent_until_the_whole_roster_has_been_counted(
    make_mesh: MakeMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = make_mesh("birch", "cedar")
    atlas = mesh["atlas"]
    monkeypatch.setattr(gauges, "PAGE_SIZE", 1)
    assert (
        get_metric_value(scrape_metrics(atlas.broker), Metric.MEMBERS, role="member", state="new")
        is None
    )
    for _ in range(4):
        gauges.count_next_page_of_members(
            atlas.broker.subsystems.status, boottime_ms(), wall_clock_s()
        )
    assert (
        get_metric_value(scrape_metrics(atlas.broker), Metric.MEMBERS, role="member", state="new")
        == 2
    )


def test_per_host_metrics_omit_hosts_beyond_the_limit_and_report_how_many(
    make_mesh: MakeMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = make_mesh("birch", "cedar")
    monkeypatch.setattr(gauges, "HOSTS_MAX", 2)
    view = mesh["atlas"].ask(Service.CONSOLE, GetMetrics(), MetricsView)
    assert len(view.hosts) == 2
    assert get_metric_value(scrape_metrics(mesh["atlas"].broker), Metric.MEMBERS_OMITTED) == 1
