"""Failover between in-process brokers that share one ledger on a real PostgreSQL server."""

from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from cryptography.x509 import ocsp
from msgspec.structs import replace

from broker.common.errors import NotPrimaryError, StorageError, UnavailableError
from broker.server.authority.changes.rollover_readiness import list_standbys_without_next_ca_key
from broker.server.ledger.backend import LOCAL
from broker.wire.authority.ca import CAInfoView, LockAuthority
from broker.wire.cluster.failover import (
    ListStandbys,
    PromoteNode,
    PromotionAnswer,
    StandbyListView,
    StepDown,
    StepDownAnswer,
)
from broker.wire.cluster.replication import GetRosterSyncPlan, RosterSyncPlan
from broker.wire.hosts.enrollment import (
    CACertificatesAndCRLsReply,
    EnrollmentView,
    GetCACertificatesAndCRLs,
    SetTOTPEnrollmentOpen,
)
from broker.wire.hosts.roster import (
    GetHeartbeatPlan,
    GetTrustBundle,
    HeartbeatPlan,
    InstallTrustBundle,
    TrustBundleInstalled,
    TrustBundleReply,
)
from broker.wire.ids import Service
from broker.wire.monitoring.metrics import Metric
from broker.wire.node import GetNode, NodeView
from broker.wire.revocation.checks import CheckState, GetCheckState
from broker.wire.revocation.ocsp import OCSPReply
from tests.support.mesh.guest_helpers import revoke
from tests.support.mesh.in_process_mesh import (
    TIMERS,
    InProcessMesh,
    InProcessNode,
    install_fake_clock,
)
from tests.support.mesh.notification_helpers import (
    WEBHOOK,
    claim_next_notification_to_send,
    list_notified_events,
)
from tests.support.mesh.postgres_lease import expire_leader_lease
from tests.support.mesh.served_certificate_helpers import renew
from tests.support.mesh.storage_failure_helpers import (
    get_node_and_primary_readiness,
    run_ignoring_storage_errors,
    status,
)
from tests.support.metrics_helpers import get_metric_value, scrape_metrics
from tests.support.postgres_cluster import PostgresCluster
from tests.support.revocation.clients import build_ocsp_request, issue
from workers.gateway.trust_page.ocsp import parse_request
from workers.shared.httpserver.health import HealthStatus

pytestmark = pytest.mark.long

CLOSE = SetTOTPEnrollmentOpen(open=False, operator="ann")


@pytest.fixture
def mode() -> str:
    """The mesh's `failover.mode`."""
    return "automatic"


@pytest.fixture
def mesh(home: Path, cluster: PostgresCluster, mode: str) -> Iterator[InProcessMesh]:
    """A mesh with primary atlas, standby birch and member cedar, all on one database."""
    cluster.run_sql("DROP DATABASE IF EXISTS mesh")
    cluster.run_sql("CREATE DATABASE mesh")
    with install_fake_clock() as clock:
        database = {"database": cluster.address("mesh")}
        failover = {**TIMERS["failover"], "mode": mode}
        mesh = InProcessMesh.open(
            home, clock, "birch", "cedar", broker=database, failover=failover, notify=WEBHOOK
        )
        mesh.nominate_standby("birch")
        yield mesh
        for node in mesh.nodes.values():
            node.broker.ledger.close()


def run_nodes_ignoring_storage_errors(mesh: InProcessMesh, ms: int, *nodes: InProcessNode) -> None:
    """Run probes and ticks on these key holders for `ms`, tolerating storage errors."""
    for _ in range(ms // 250):
        for node in nodes:
            mesh.probe(node)
        run_ignoring_storage_errors(mesh, nodes[0], 250)
        for node in nodes[1:]:
            node.run_periodic_tasks_with_rollback()


def fail_over_to_standby(mesh: InProcessMesh, cluster: PostgresCluster) -> None:
    """Stop the primary atlas, expire its leader lease and wait until birch serves as primary."""
    mesh["atlas"].down = True
    expire_leader_lease(cluster)
    mesh.run(10_000, until=lambda: mesh.is_active_primary(mesh["birch"]))


@pytest.mark.smoke
def test_standby_on_a_shared_ledger_sees_new_entries_without_replication(
    mesh: InProcessMesh,
) -> None:
    mesh["atlas"].ask(Service.CONSOLE, CLOSE, EnrollmentView)
    mesh.run(2_000)
    assert mesh["birch"].broker.ledger.head == mesh["atlas"].broker.ledger.head
    mesh_row = mesh["birch"].broker.ledger.mesh()
    assert mesh_row is not None
    assert not mesh_row.enrollment_open
    assert mesh["birch"].phase == "following"


def test_standby_on_shared_ledger_is_ready_with_zero_lag(mesh: InProcessMesh) -> None:
    mesh.run(2_000)
    view = mesh["atlas"].ask(Service.CONSOLE, ListStandbys(), StandbyListView)
    lines = {line.host: (line.state, line.lag) for line in view.lines}
    assert lines == {"atlas": ("primary", 0), "birch": ("ready", 0)}
    newest = SimpleNamespace(sequence=mesh["atlas"].broker.ledger.head.sequence, ciphertext=b"x")
    assert (
        list_standbys_without_next_ca_key(
            mesh["atlas"].broker.subsystems.authority, cast("Any", newest)
        )
        == ()
    )


def test_status_names_the_key_holder_that_runs_the_database(mesh: InProcessMesh) -> None:
    mesh.run(2_000)
    birch = mesh["birch"]
    assert status(birch).takeover.database_host == "birch"  # through its Unix socket
    atlas = birch.broker.subsystems.node.get_other_key_holder_endpoints()["atlas"]
    for address, host in ((atlas.addresses[0], "atlas"), ("192.0.2.200", ""), ("", "")):
        birch.broker.ledger._backend.connection.server_address = address
        outlook = status(birch).takeover
        assert (outlook.needs_database, outlook.database_host) == (True, host)


def test_url_with_several_hosts_has_no_single_server(cluster: PostgresCluster) -> None:
    from broker.server.ledger.postgres.session import PostgresSession  # noqa: PLC0415 (needs psycopg)

    url = cluster.address()
    for target, address in ((url, LOCAL), (f"{url},{cluster.directory}", "")):
        with closing(PostgresSession(target)) as session:
            assert session.server_address == address


def test_network_partition_causes_no_takeover_on_shared_ledger(mesh: InProcessMesh) -> None:
    for other in ("atlas", "cedar"):
        mesh.partition("birch", other)
    mesh.run(12_000)
    assert mesh.primary().host == "atlas"


def test_standby_becomes_primary_without_caretaker_mode_when_the_leader_lease_expires(
    mesh: InProcessMesh, cluster: PostgresCluster
) -> None:
    fail_over_to_standby(mesh, cluster)
    birch = mesh["birch"]
    assert birch.broker.ledger.term == 2
    birch.ask(Service.CONSOLE, CLOSE, EnrollmentView)
    (row,) = [
        row
        for row in birch.broker.ledger.list_audit_rows(0, 1000)
        if row.event == "failover.promoted"
    ]
    assert (row.node, row.term) == ("birch", 2)
    assert birch.broker.ledger.verify_chain()[2] is None


def test_lease_holder_says_good_by_ocsp_without_any_other_node(
    mesh: InProcessMesh, cluster: PostgresCluster
) -> None:
    phone = issue(mesh["atlas"].broker, "phone")
    request = parse_request(build_ocsp_request(phone.leaf, phone.issuing))
    mesh["cedar"].down = True
    fail_over_to_standby(mesh, cluster)
    mesh.run(20_000)
    reply = mesh["birch"].ask(Service.GATEWAY, request, OCSPReply)
    assert reply.refusal == ""
    response = ocsp.load_der_ocsp_response(reply.response)
    assert response.certificate_status is ocsp.OCSPCertStatus.GOOD
    assert not mesh["atlas"].ask(Service.GATEWAY, request, OCSPReply).response


def test_primary_that_lost_its_leader_lease_while_frozen_steps_down_without_writing(
    mesh: InProcessMesh, cluster: PostgresCluster
) -> None:
    fail_over_to_standby(mesh, cluster)
    atlas = mesh["atlas"]
    head = mesh["birch"].broker.ledger.head
    atlas.down = False
    with pytest.raises((StorageError, NotPrimaryError)):
        atlas.ask(Service.CONSOLE, CLOSE, EnrollmentView)
    assert mesh["birch"].broker.ledger.lease(2) is not None
    assert mesh["birch"].broker.ledger.head == head
    mesh.run(3_000)
    assert (atlas.role, mesh["birch"].role) == ("standby", "primary")


def test_broker_restarted_before_its_leader_lease_expires_keeps_its_term(
    mesh: InProcessMesh,
) -> None:
    mesh["atlas"].restart()
    assert mesh.is_active_primary(mesh["atlas"])
    mesh["atlas"].ask(Service.CONSOLE, CLOSE, EnrollmentView)
    assert mesh["atlas"].broker.ledger.term == 1


def test_promote_request_hands_over_the_leader_lease_without_waiting_for_expiry(
    mesh: InProcessMesh,
) -> None:
    mesh["birch"].ask(Service.CONSOLE, PromoteNode("ann"), PromotionAnswer)
    mesh.run(6_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    assert not mesh.is_active_primary(mesh["atlas"])
    mesh["birch"].ask(Service.CONSOLE, CLOSE, EnrollmentView)


@pytest.mark.parametrize("mode", ["automatic", "manual"])
def test_stopping_primary_leaves_the_leader_lease_to_its_successor(mesh: InProcessMesh) -> None:
    """The broker stops last, so it may see the free lease before the standby does."""
    atlas, birch = mesh["atlas"], mesh["birch"]
    mesh.run(2_000)
    atlas.ask(Service.WATCHDOG, StepDown("pool stop", closing=True), StepDownAnswer)
    birch.down = True
    mesh.run(1_500)
    assert atlas.role == "standby"
    atlas.down, birch.down = True, False
    mesh.run(2_000, until=lambda: mesh.is_active_primary(birch))


def test_primary_with_locked_ca_key_releases_the_leader_lease_to_the_standby(
    mesh: InProcessMesh,
) -> None:
    mesh["atlas"].ask(Service.CONSOLE, LockAuthority("ann"), CAInfoView)
    mesh.run(6_000, until=lambda: mesh.is_active_primary(mesh["birch"]))


def test_primary_stops_serving_during_a_long_database_outage_and_resumes_afterward(
    mesh: InProcessMesh, cluster: PostgresCluster
) -> None:
    atlas = mesh["atlas"]
    mesh["birch"].down = mesh["cedar"].down = True
    cluster.stop()
    try:
        with pytest.raises(StorageError):
            atlas.ask(Service.CONSOLE, CLOSE, EnrollmentView)
        assert atlas.broker.subsystems.node.is_active_primary
        for _ in range(40):
            mesh.clock.advance(250)
            atlas.run_periodic_tasks_with_rollback()
        assert atlas.phase == "pending"
    finally:
        cluster.start()
    mesh.run(10_000, until=lambda: mesh.is_active_primary(atlas))
    atlas.ask(Service.CONSOLE, CLOSE, EnrollmentView)


def test_revocations_need_no_journal_read_without_the_database(
    mesh: InProcessMesh, cluster: PostgresCluster
) -> None:
    """The connection ends just after the journal has grown, when every cached read is outdated."""
    atlas, birch = mesh["atlas"], mesh["birch"]
    birch.broker.ledger.use_offline_copy(birch.broker.paths.offline_copy)
    mesh.run(2_000)
    phone = issue(atlas.broker, "phone")
    revoke(atlas.broker, phone.serial)
    bundle = atlas.ask(Service.GATEWAY, GetTrustBundle(), TrustBundleReply).bundle
    birch.broker.ledger.probe_writable(1)
    cluster.stop()
    try:
        with pytest.raises(StorageError):
            birch.broker.ledger.probe_writable(2)
        assert (
            birch.ask(Service.ROSTER_SYNC, GetRosterSyncPlan(), RosterSyncPlan).errand == "bundle"
        )
        birch.ask(Service.ROSTER_SYNC, InstallTrustBundle(bundle, "atlas"), TrustBundleInstalled)
        assert birch.ask(Service.ROSTER_SYNC, GetNode(), NodeView).key_holders
        trust = birch.ask(
            Service.ROSTER_SYNC, GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply
        )
        assert trust.issuing == phone.issuing
        assert phone.serial in birch.ask(Service.GATEWAY, GetCheckState(), CheckState).serials
        with pytest.raises(UnavailableError, match="no heartbeats"):
            birch.ask(Service.HEARTBEAT, GetHeartbeatPlan(), HeartbeatPlan)
    finally:
        cluster.start()


def test_database_outage_is_reported_by_health_status_metrics_and_notification(
    mesh: InProcessMesh, cluster: PostgresCluster
) -> None:
    atlas = mesh["atlas"]
    mesh.run(2_000)
    before = status(atlas)
    mesh["birch"].down = mesh["cedar"].down = True
    cluster.stop()
    try:
        for seconds in (2, 40):  # the lease expires after 6 s
            run_ignoring_storage_errors(mesh, atlas, seconds * 1_000)
            assert get_node_and_primary_readiness(atlas) == (
                HealthStatus(503, "storage"),
                HealthStatus(503, "storage"),
            )
        view = status(atlas)
        assert view.survives_until == before.survives_until is not None
        assert view.outage == before.outage
        assert view.problems[0].code == "ledger.unwritable"
        assert "resumes automatically" in view.warnings[0]
        assert view.enrollment_open == before.enrollment_open
        assert get_metric_value(scrape_metrics(atlas.broker), Metric.STORAGE_OK) == 0
        taken = claim_next_notification_to_send(atlas, atlas.broker.register_worker(Service.NOTIFY))
        assert taken is not None
        assert taken[1].notice.event == "storage.failed"
    finally:
        cluster.start()
    run_ignoring_storage_errors(mesh, atlas, 3_000)
    mesh.run(10_000, until=lambda: mesh.is_active_primary(atlas))
    mesh.run(2_000)
    assert get_node_and_primary_readiness(atlas) == (HealthStatus(), HealthStatus())
    assert list_notified_events(atlas) == [
        ("storage.failed", "atlas"),
        ("storage.recovered", "atlas"),
    ]


def test_standby_sends_a_database_outage_notification_only_when_the_primary_is_down(
    mesh: InProcessMesh, cluster: PostgresCluster
) -> None:
    atlas, birch = mesh["atlas"], mesh["birch"]
    mesh.run(2_000)
    cluster.stop()
    try:
        run_nodes_ignoring_storage_errors(mesh, 20_000, atlas, birch)
        assert (
            claim_next_notification_to_send(atlas, atlas.broker.register_worker(Service.NOTIFY))
            is not None
        )
        assert (
            claim_next_notification_to_send(birch, birch.broker.register_worker(Service.NOTIFY))
            is None
        )
        atlas.down = True
        run_nodes_ignoring_storage_errors(mesh, 2_000, birch)
        assert (
            claim_next_notification_to_send(birch, birch.broker.register_worker(Service.NOTIFY))
            is not None
        )
    finally:
        cluster.start()


@pytest.mark.parametrize("meanwhile", ["nothing", "restart", "primary lost", "handover"])
def test_restored_database_is_handled_as_a_rollback(
    mesh: InProcessMesh, cluster: PostgresCluster, meanwhile: str
) -> None:
    def copy_database(source: str, target: str) -> None:
        cluster.stop()
        cluster.start()
        cluster.run_sql(f"DROP DATABASE IF EXISTS {target}")
        cluster.run_sql(f"CREATE DATABASE {target} TEMPLATE {source}")

    def settle(ms: int) -> None:
        for _ in range(ms // mesh.step_ms):
            with suppress(StorageError):  # until the nodes have reconnected
                mesh.run(mesh.step_ms)

    mesh.run(2_000)
    copy_database("mesh", "earlier")
    settle(4_000)
    renew(mesh, "cedar")
    address = mesh["atlas"].broker.ledger.member_by_host("cedar").endpoint.addresses[0]
    mesh["cedar"].peer = replace(mesh["cedar"].peer, address=address)
    if meanwhile == "handover":
        mesh["birch"].ask(Service.CONSOLE, PromoteNode("ann"), PromotionAnswer)
    mesh.run(6_000)
    assert mesh.primary().broker.subsystems.node.restored_at() is None

    copy_database("earlier", "mesh")
    expire_leader_lease(cluster)
    mesh["atlas"].down = meanwhile == "primary lost"
    if meanwhile == "restart":
        mesh["atlas"].restart()
        mesh["birch"].restart()
    settle(14_000)

    primary, peer = mesh.primary(), mesh["cedar"].peer
    assert primary.broker.ledger.certificate(peer.serial) is None
    causes = [fact.cause for _, fact in primary.broker.ledger.list_promotions()]
    assert causes.count("rollback") == 1, causes
    assert len(primary.broker.ledger.reviews(9)) == 1
    assert not mesh["cedar"].ask(Service.CONSOLE, GetNode(), NodeView).put_out
    primary.ask(Service.CONSOLE, CLOSE, EnrollmentView)
