"""Granting and revoking a host's permission to run renewal workers for the CA.

The tests include failovers and partitions.
"""

import pytest

from broker.common.errors import (
    BadCredentialError,
    ForbiddenError,
    KeyRejectedError,
    LeaseLostError,
    NotFoundError,
    NotPrimaryError,
    RevokedError,
    UnavailableError,
)
from broker.wire.base import Ack
from broker.wire.cluster.audit import AuditView, ListAudit
from broker.wire.hosts.renewal import RenewalAnswer, RenewWithLease
from broker.wire.hosts.roster import MemberView, RenameMember, RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.processes.remote_workers import (
    AuthorizeRemoteWorker,
    ListRemoteWorkers,
    RemoteWorkersView,
    RemoteWorkerView,
    RevokeRemoteWorker,
)
from broker.wire.processes.work import (
    CompleteWork,
    InstallResult,
    LeaseWork,
    LeaseWorkReply,
    WorkFailed,
)
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.mesh.failover_helpers import (
    MakeMesh,
    get_journal_event_names,
    stop_primary_and_await_failover,
)
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode
from tests.support.mesh.worker_grant_helpers import (
    ALWAYS_DUE_SETTINGS,
    KEY,
    OTHER_KEY,
    PORT,
    SERVER_KEY,
    authorize_remote_worker,
    bind_worker_key,
    lease_renewal_as_remote_worker,
    mark_remote_port_open,
    register_remote_worker,
    renewal_with_key_proof,
    revoke_remote_worker,
    send_request_as_curve_client,
)


@pytest.fixture
def mesh_with_due_renewals(make_mesh: MakeMesh) -> InProcessMesh:
    """A mesh with the remote worker port open and two members due for renewal."""
    mesh = make_mesh("cedar", "elm", **ALWAYS_DUE_SETTINGS)
    mark_remote_port_open(mesh["atlas"].broker)
    return mesh


def list_remote_worker_grants(node: InProcessNode) -> tuple[RemoteWorkerView, ...]:
    """Return the remote worker grants as the admin API lists them."""
    return node.ask(Service.CONSOLE, ListRemoteWorkers(), RemoteWorkersView).workers


def test_authorized_remote_worker_registers_its_key_and_completes_a_renewal(
    mesh_with_due_renewals: InProcessMesh,
) -> None:
    atlas = mesh_with_due_renewals["atlas"]
    granted = authorize_remote_worker(atlas, "cedar")
    assert (granted.host, granted.state, granted.public_key) == ("cedar", "enrolled", "")
    endpoint = bind_worker_key(mesh_with_due_renewals, "cedar")
    assert (endpoint.port, endpoint.server_key, endpoint.grant_id) == (
        PORT,
        SERVER_KEY,
        granted.grant_id,
    )
    route = register_remote_worker(atlas.broker)
    lease, item = lease_renewal_as_remote_worker(atlas.broker, route)
    assert item.mandate is not None
    csr = renewal_with_key_proof(mesh_with_due_renewals, lease, item)
    issued = send_request_as_curve_client(atlas.broker, KEY, csr, RenewalAnswer, route).issued
    done = CompleteWork(lease.lease_id, InstallResult(issued.serial, "served", ""))
    send_request_as_curve_client(atlas.broker, KEY, done, Ack, route)
    member = atlas.broker.ledger.member_by_host(item.host)
    assert member is not None
    assert (member.current_serial, member.served) == (issued.serial, "served")
    (view,) = list_remote_worker_grants(atlas)
    assert (view.state, view.connected, view.renewals) == ("bound", 1, 1)
    assert view.enrolled_by == "ann"
    assert [
        name
        for name in get_journal_event_names(mesh_with_due_renewals, "atlas")
        if name.startswith("worker.")
    ] == [
        "worker.enrolled",
        "worker.bound",
    ]


def test_failed_renewal_is_not_counted_for_remote_worker(
    mesh_with_due_renewals: InProcessMesh,
) -> None:
    atlas = mesh_with_due_renewals["atlas"]
    authorize_remote_worker(atlas, "cedar")
    bind_worker_key(mesh_with_due_renewals, "cedar")
    route = register_remote_worker(atlas.broker)
    lease, _ = lease_renewal_as_remote_worker(atlas.broker, route)
    unknown = CompleteWork(lease.lease_id, InstallResult("ff", "served", ""))
    send_request_as_curve_client(atlas.broker, KEY, unknown, Ack, route)
    lease, _ = lease_renewal_as_remote_worker(atlas.broker, route)
    failed = CompleteWork(lease.lease_id, WorkFailed("no answer"))
    send_request_as_curve_client(atlas.broker, KEY, failed, Ack, route)
    assert [view.renewals for view in list_remote_worker_grants(atlas)] == [0]


def test_binding_the_same_worker_key_again_is_idempotent(
    mesh_with_due_renewals: InProcessMesh,
) -> None:
    atlas = mesh_with_due_renewals["atlas"]
    authorize_remote_worker(atlas, "cedar")
    first = bind_worker_key(mesh_with_due_renewals, "cedar")
    head = atlas.broker.ledger.head
    assert bind_worker_key(mesh_with_due_renewals, "cedar") == first
    assert atlas.broker.ledger.head == head


def test_binding_a_worker_key_without_a_grant_is_denied_and_audited_once(
    mesh_with_due_renewals: InProcessMesh,
) -> None:
    with pytest.raises(ForbiddenError, match="are not authorized") as refused:
        bind_worker_key(mesh_with_due_renewals, "cedar")
    assert "certmesh worker enroll cedar" in refused.value.hint
    with pytest.raises(RevokedError, check=has_reason(Reason.REMOTE_WORKER_NOT_AUTHORIZED)):
        register_remote_worker(mesh_with_due_renewals["atlas"].broker)
    for _ in range(3):
        with pytest.raises(ForbiddenError):
            bind_worker_key(mesh_with_due_renewals, "cedar")
    page = mesh_with_due_renewals["atlas"].ask(Service.CONSOLE, ListAudit(-1, 50), AuditView)
    actors = [line.actor for line in page.rows if line.event == "action.refused"]
    assert actors == ["cedar"], "repeated denials must not fill the audit log"


def test_grant_cannot_be_bound_to_second_key(mesh_with_due_renewals: InProcessMesh) -> None:
    atlas = mesh_with_due_renewals["atlas"]
    authorize_remote_worker(atlas, "cedar")
    bind_worker_key(mesh_with_due_renewals, "cedar")
    with pytest.raises(ForbiddenError, match="different key") as refused:
        bind_worker_key(mesh_with_due_renewals, "cedar", OTHER_KEY)
    assert "certmesh worker enroll cedar" in refused.value.hint
    with pytest.raises(RevokedError):
        register_remote_worker(atlas.broker, OTHER_KEY)
    register_remote_worker(atlas.broker)


def test_worker_key_cannot_be_reused_for_another_grant(
    mesh_with_due_renewals: InProcessMesh,
) -> None:
    atlas = mesh_with_due_renewals["atlas"]
    authorize_remote_worker(atlas, "cedar")
    bind_worker_key(mesh_with_due_renewals, "cedar")
    authorize_remote_worker(atlas, "elm")
    with pytest.raises(KeyRejectedError, match="already used"):
        bind_worker_key(mesh_with_due_renewals, "elm")
    revoke_remote_worker(atlas, "cedar")
    authorize_remote_worker(atlas, "cedar")
    with pytest.raises(KeyRejectedError, match="already used"):
        bind_worker_key(mesh_with_due_renewals, "cedar")
    bind_worker_key(mesh_with_due_renewals, "cedar", OTHER_KEY)
    register_remote_worker(atlas.broker, OTHER_KEY)


def test_new_grant_revokes_previous_grant(mesh_with_due_renewals: InProcessMesh) -> None:
    atlas = mesh_with_due_renewals["atlas"]
    authorize_remote_worker(atlas, "cedar")
    bind_worker_key(mesh_with_due_renewals, "cedar")
    route = register_remote_worker(atlas.broker)
    authorize_remote_worker(atlas, "cedar", "bob")
    with pytest.raises(RevokedError):
        send_request_as_curve_client(atlas.broker, KEY, LeaseWork(), LeaseWorkReply, route)
    assert [(view.state, view.enrolled_by) for view in list_remote_worker_grants(atlas)] == [
        ("enrolled", "bob"),
        ("revoked", "ann"),
    ]


def test_revoked_worker_is_rejected_on_next_request(mesh_with_due_renewals: InProcessMesh) -> None:
    atlas = mesh_with_due_renewals["atlas"]
    authorize_remote_worker(atlas, "cedar")
    bind_worker_key(mesh_with_due_renewals, "cedar")
    route = register_remote_worker(atlas.broker)
    lease, item = lease_renewal_as_remote_worker(atlas.broker, route)
    assert revoke_remote_worker(atlas, "cedar").state == "revoked"
    head = atlas.broker.ledger.head
    csr = renewal_with_key_proof(mesh_with_due_renewals, lease, item)
    for request in (
        csr,
        LeaseWork(),
        CompleteWork(lease.lease_id, InstallResult("aa", "served", "")),
    ):
        with pytest.raises(RevokedError, check=has_reason(Reason.REMOTE_WORKER_NOT_AUTHORIZED)):
            send_request_as_curve_client(atlas.broker, KEY, request, Ack, route)
    assert atlas.broker.ledger.head == head
    assert [view.state for view in list_remote_worker_grants(atlas)] == ["revoked"]
    with pytest.raises(ForbiddenError):
        bind_worker_key(mesh_with_due_renewals, "cedar")


def test_work_lease_is_valid_only_on_the_connection_that_obtained_it(
    mesh_with_due_renewals: InProcessMesh,
) -> None:
    atlas = mesh_with_due_renewals["atlas"]
    authorize_remote_worker(atlas, "cedar")
    bind_worker_key(mesh_with_due_renewals, "cedar")
    route = register_remote_worker(atlas.broker)
    other = register_remote_worker(atlas.broker, instance="remote-renewal-1")
    lease, item = lease_renewal_as_remote_worker(atlas.broker, route)
    csr = renewal_with_key_proof(mesh_with_due_renewals, lease, item)
    with pytest.raises(LeaseLostError):
        send_request_as_curve_client(atlas.broker, KEY, csr, RenewalAnswer, other)
    with pytest.raises(LeaseLostError):
        atlas.ask(Service.RENEWAL, csr, RenewalAnswer)


def test_revoking_member_revokes_its_worker_grant(mesh_with_due_renewals: InProcessMesh) -> None:
    atlas = mesh_with_due_renewals["atlas"]
    authorize_remote_worker(atlas, "cedar")
    bind_worker_key(mesh_with_due_renewals, "cedar")
    route = register_remote_worker(atlas.broker)
    atlas.ask(Service.CONSOLE, RevokeMember("cedar", "stolen", "ann"), RevocationAnswer)
    with pytest.raises(RevokedError):
        send_request_as_curve_client(atlas.broker, KEY, LeaseWork(), LeaseWorkReply, route)
    with pytest.raises(RevokedError):
        bind_worker_key(mesh_with_due_renewals, "cedar")
    with pytest.raises(NotFoundError):
        authorize_remote_worker(atlas, "cedar")
    assert [view.state for view in list_remote_worker_grants(atlas)] == ["revoked"]


def test_renamed_member_keeps_its_worker_grant(mesh_with_due_renewals: InProcessMesh) -> None:
    atlas = mesh_with_due_renewals["atlas"]
    authorize_remote_worker(atlas, "cedar")
    bind_worker_key(mesh_with_due_renewals, "cedar")
    atlas.ask(Service.CONSOLE, RenameMember("cedar", "larch", "ann"), MemberView)
    register_remote_worker(atlas.broker)
    assert [(view.host, view.state) for view in list_remote_worker_grants(atlas)] == [
        ("larch", "bound")
    ]
    assert revoke_remote_worker(atlas, "larch").host == "larch"


def test_enroll_and_revoke_dry_runs_change_nothing(mesh_with_due_renewals: InProcessMesh) -> None:
    atlas = mesh_with_due_renewals["atlas"]
    head = atlas.broker.ledger.head
    asked = AuthorizeRemoteWorker("cedar", "ann", dry_run=True)
    assert atlas.ask(Service.CONSOLE, asked, RemoteWorkerView).state == "enrolled"
    with pytest.raises(NotFoundError, match="no active host 'oak'"):
        atlas.ask(
            Service.CONSOLE, AuthorizeRemoteWorker("oak", "ann", dry_run=True), RemoteWorkerView
        )
    assert atlas.broker.ledger.head == head
    authorize_remote_worker(atlas, "cedar")
    bind_worker_key(mesh_with_due_renewals, "cedar")
    head = atlas.broker.ledger.head
    revocation = RevokeRemoteWorker("cedar", "ann", dry_run=True)
    assert atlas.ask(Service.CONSOLE, revocation, RemoteWorkerView).state == "revoked"
    assert atlas.broker.ledger.head == head
    register_remote_worker(atlas.broker)


def test_binding_a_worker_key_while_the_port_is_closed_suggests_the_listen_setting(
    make_mesh: MakeMesh,
) -> None:
    mesh = make_mesh("cedar")
    authorize_remote_worker(mesh["atlas"], "cedar")
    with pytest.raises(
        UnavailableError, match="not listening for remote renewal workers"
    ) as refused:
        bind_worker_key(mesh, "cedar")
    assert "[listen]" in refused.value.hint
    mesh["atlas"].broker.subsystems.processes.remote_port.error = "address in use"
    with pytest.raises(UnavailableError, match="address in use"):
        bind_worker_key(mesh, "cedar")


def test_standby_rejects_grant_changes_and_keeps_grants_after_failover(mesh: InProcessMesh) -> None:
    mark_remote_port_open(mesh["birch"].broker)
    granted = authorize_remote_worker(mesh["atlas"], "cedar")
    mark_remote_port_open(mesh["atlas"].broker)
    bind_worker_key(mesh, "cedar")
    mesh.run(3_000, until=lambda: mesh.lag("birch") == 0)
    with pytest.raises(NotPrimaryError, match="not the primary") as refused:
        bind_worker_key(mesh, "cedar", at="birch")
    assert "use atlas" in refused.value.hint
    with pytest.raises(NotPrimaryError):
        authorize_remote_worker(mesh["birch"], "cedar")
    stop_primary_and_await_failover(mesh)
    assert bind_worker_key(mesh, "cedar", at="birch").grant_id == granted.grant_id
    register_remote_worker(mesh["birch"].broker)
    assert [view.state for view in list_remote_worker_grants(mesh["birch"])] == ["bound"]


@pytest.mark.long
def test_worker_grants_from_both_sides_of_a_partition_survive_the_split_brain_merge(
    mesh: InProcessMesh,
) -> None:
    for host in ("atlas", "birch"):
        mark_remote_port_open(mesh[host].broker)
    mesh.partition("atlas", "birch")
    mesh.partition("atlas", "cedar")
    mesh.run(12_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    authorize_remote_worker(mesh["atlas"], "birch")
    bind_worker_key(mesh, "birch")
    authorize_remote_worker(mesh["birch"], "cedar")
    bind_worker_key(mesh, "cedar", OTHER_KEY, at="birch")
    _heal_partition(mesh)
    for host in ("atlas", "birch"):
        views = {view.host: view for view in list_remote_worker_grants(mesh[host])}
        assert {view.state for view in views.values()} == {"bound"}
        assert views["birch"].enrolled_by == "ann"
    for key in (KEY, OTHER_KEY):
        register_remote_worker(mesh["birch"].broker, key)


@pytest.mark.long
def test_worker_grant_revoked_during_a_partition_stays_revoked_after_split_brain_merge(
    mesh: InProcessMesh,
) -> None:
    mark_remote_port_open(mesh["birch"].broker)
    authorize_remote_worker(mesh["atlas"], "cedar")
    mesh.run(3_000, until=lambda: mesh.lag("birch") == 0)
    mesh.partition("atlas", "birch")
    mesh.partition("atlas", "cedar")
    mesh.run(12_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    revoke_remote_worker(mesh["atlas"], "cedar")
    bind_worker_key(mesh, "cedar", at="birch")
    register_remote_worker(mesh["birch"].broker)
    _heal_partition(mesh)
    with pytest.raises(RevokedError):
        register_remote_worker(mesh["birch"].broker)
    assert [view.state for view in list_remote_worker_grants(mesh["birch"])] == ["revoked"]


@pytest.mark.long
def test_grant_bound_to_different_keys_during_partition_must_be_reenrolled(
    mesh: InProcessMesh,
) -> None:
    for host in ("atlas", "birch"):
        mark_remote_port_open(mesh[host].broker)
    authorize_remote_worker(mesh["atlas"], "cedar")
    mesh.run(3_000, until=lambda: mesh.lag("birch") == 0)
    mesh.partition("atlas", "birch")
    mesh.partition("atlas", "cedar")
    mesh.run(12_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    bind_worker_key(mesh, "cedar", KEY)
    bind_worker_key(mesh, "cedar", OTHER_KEY, at="birch")
    _heal_partition(mesh)
    for key in (KEY, OTHER_KEY):
        with pytest.raises(RevokedError):
            register_remote_worker(mesh["birch"].broker, key)
    authorize_remote_worker(mesh["birch"], "cedar")
    bind_worker_key(mesh, "cedar", "dd" * 32, at="birch")
    register_remote_worker(mesh["birch"].broker, "dd" * 32)


def _heal_partition(mesh: InProcessMesh) -> None:
    mesh.cuts.clear()
    mesh.run(8_000, until=lambda: mesh["atlas"].role == "standby" and mesh.lag("atlas") == 0)
    mesh.run(2_000)
    assert mesh["atlas"].broker.ledger.count_unreplicated_entries() == 0
    assert mesh["atlas"].broker.ledger.head == mesh["birch"].broker.ledger.head


@pytest.mark.long
def test_standby_renewal_is_not_leased_to_remote_workers(make_mesh: MakeMesh) -> None:
    """A remote worker must not get a certificate for a node that holds the CA key."""
    mesh = make_mesh("cedar", "elm", **ALWAYS_DUE_SETTINGS)
    mark_remote_port_open(mesh["atlas"].broker)
    mesh.nominate_standby("elm")
    atlas = mesh["atlas"]
    authorize_remote_worker(atlas, "cedar")
    bind_worker_key(mesh, "cedar")
    broker = atlas.broker
    route = register_remote_worker(broker)
    asked = LeaseWork(local=False)
    hosts = []
    for _ in range(4):
        mesh.run(1_000)
        lease = send_request_as_curve_client(broker, KEY, asked, LeaseWorkReply, route).lease
        hosts += [lease.item.host] if lease is not None else []
    assert hosts == ["cedar"]
    assert len(broker.subsystems.renewal.due) <= 1, "skipped members must not accumulate"
    local = broker.register_worker(Service.RENEWAL)
    lease = broker.send(local, asked, LeaseWorkReply).lease
    assert lease is not None
    assert lease.item.host == "elm"


def test_remote_worker_must_prove_csr_came_from_member(
    mesh_with_due_renewals: InProcessMesh,
) -> None:
    atlas = mesh_with_due_renewals["atlas"]
    authorize_remote_worker(atlas, "cedar")
    bind_worker_key(mesh_with_due_renewals, "cedar")
    route = register_remote_worker(atlas.broker)
    seen = {}
    for _ in range(2):
        lease, item = lease_renewal_as_remote_worker(atlas.broker, route)
        seen[item.host] = (lease, item)
    lease, item = seen["elm"]
    honest = renewal_with_key_proof(mesh_with_due_renewals, lease, item)
    assert honest.proof is not None
    other_leaf = renewal_with_key_proof(mesh_with_due_renewals, *seen["cedar"]).proof
    assert other_leaf is not None
    forged = (
        RenewWithLease(lease.lease_id, make_csr("elm")),
        RenewWithLease(lease.lease_id, make_csr("elm"), honest.proof),
        renewal_with_key_proof(mesh_with_due_renewals, lease, item, by="cedar"),
        RenewWithLease(lease.lease_id, honest.csr, other_leaf),
    )
    for request in forged:
        with pytest.raises(BadCredentialError, match="did not prove"):
            send_request_as_curve_client(atlas.broker, KEY, request, RenewalAnswer, route)
    assert send_request_as_curve_client(
        atlas.broker, KEY, honest, RenewalAnswer, route
    ).issued.serial
