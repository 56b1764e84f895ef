"""Errors and renewals while a mesh has no primary after all nodes lost power."""

import pytest

from broker.common.clock import boottime_ms
from broker.common.errors import NotPrimaryError
from broker.common.runtime import last_tick
from broker.wire.base import Ack
from broker.wire.hosts.enrollment import CreateInvite, InviteListView, InviteView, ListInvites
from broker.wire.hosts.renewal import ForceRenewal
from broker.wire.ids import Service
from broker.wire.node import GetNode, NodeView
from broker.wire.processes.work import (
    CompleteWork,
    Lease,
    LeaseWork,
    LeaseWorkReply,
    RenewOwnCertificate,
    WorkFailed,
)
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode

INVITE = CreateInvite("ab" * 32, "dune", (), 3600, "ann")


def restart_node_after_power_failure(node: InProcessNode, *, locked: bool = False) -> None:
    """Restart a node as after a power failure; with `locked`, its CA key needs a passphrase."""

    def remove_volatile_files() -> None:
        (node.broker.paths.run / last_tick.FILE_NAME).unlink(missing_ok=True)
        if locked:
            node.broker.paths.ca_unlock_secret_file.unlink(missing_ok=True)

    node.restart(remove_volatile_files)


def provoke_not_primary_error(node: InProcessNode) -> NotPrimaryError:
    """Send a primary-only request to the node and return the error."""
    with pytest.raises(NotPrimaryError) as refused:
        node.ask(Service.CONSOLE, INVITE, InviteView)
    return refused.value


def simulate_power_cut(mesh: InProcessMesh) -> None:
    """Reboot every node, leaving the former primary's CA key locked."""
    for host, node in mesh.nodes.items():
        restart_node_after_power_failure(node, locked=host == "atlas")
    mesh.run(1_000)


def test_no_primary_error_gives_a_retry_time_and_does_not_suggest_the_same_node(
    mesh: InProcessMesh,
) -> None:
    simulate_power_cut(mesh)
    atlas, began_ms = mesh["atlas"], boottime_ms()
    error = provoke_not_primary_error(atlas)
    assert "has no primary yet; one will be elected within " in error.detail
    assert "atlas" not in error.hint
    view = atlas.ask(Service.GATEWAY, GetNode(), NodeView)
    assert view.mesh is not None
    assert view.mesh.primary is None
    mesh.run(60_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    assert boottime_ms() - began_ms <= error.retry_after_ms
    mesh.run(2_000)
    assert "use birch" in provoke_not_primary_error(atlas).hint


def lease_own_certificate_renewal_job(node: InProcessNode) -> Lease | None:
    """Lease the node's own renewal job, or return None if it is not due."""
    worker = node.broker.register_worker(Service.RENEWAL)
    lease = node.broker.send(worker, LeaseWork(), LeaseWorkReply).lease
    assert lease is None or isinstance(lease.item, RenewOwnCertificate)
    return lease


@pytest.mark.long
def test_forced_renewal_waits_until_primary_is_elected(mesh: InProcessMesh) -> None:
    simulate_power_cut(mesh)
    atlas = mesh["atlas"]
    atlas.ask(Service.CONSOLE, ForceRenewal(""), Ack)
    assert lease_own_certificate_renewal_job(atlas) is None
    mesh.run(60_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    mesh.run(2_000)
    lease = lease_own_certificate_renewal_job(atlas)
    assert lease is not None
    assert isinstance(lease.item, RenewOwnCertificate)
    assert lease.item.primary is not None
    assert lease.item.primary.host == "birch"


def test_member_retries_renewal_every_15_seconds_while_there_is_no_primary(
    mesh: InProcessMesh,
) -> None:
    cedar = mesh["cedar"]
    cedar.ask(Service.CONSOLE, ForceRenewal(""), Ack)
    for _ in range(3):
        worker = cedar.broker.register_worker(Service.RENEWAL)
        lease = cedar.broker.send(worker, LeaseWork(), LeaseWorkReply).lease
        assert lease is not None
        no_primary = WorkFailed("home has no primary yet", queued=True)
        cedar.broker.send(worker, CompleteWork(lease.lease_id, no_primary), Ack)
        assert cedar.broker.subsystems.renewal.own_failure == ""
        mesh.clock.advance(10_000)
        assert lease_own_certificate_renewal_job(cedar) is None
        mesh.clock.advance(5_000)


def test_invites_can_be_listed_while_there_is_no_primary(mesh: InProcessMesh) -> None:
    simulate_power_cut(mesh)
    for invite in mesh["atlas"].ask(Service.CONSOLE, ListInvites(), InviteListView).invites:
        assert invite.primary is not None
