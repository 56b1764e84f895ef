"""A revoked node reports the revocation, and how to rejoin, in its own status."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.errors import NotPrimaryError, RevokedError, WithheldError
from broker.server.engine.node.state import MembershipRejection
from broker.wire.base import Ack
from broker.wire.certificates.guests import AuthorizeServiceCertificate, GuestView
from broker.wire.cluster.failover import PromoteNode, PromotionAnswer, RemoveStandby
from broker.wire.cluster.failover_probes import (
    FailoverPlan,
    GetFailoverPlan,
    HelloAnswer,
    KeyHolderProbe,
)
from broker.wire.hosts.roster import (
    ReportMembershipRejected,
    RevocationAnswer,
    RevokeMember,
    WhoAmI,
    WhoAmIAnswer,
)
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from tests.support.mesh import backup_helpers
from tests.support.mesh.addressed_mesh import AddressedMesh
from tests.support.mesh.failover_helpers import stop_primary_and_await_failover
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode, install_fake_clock


@pytest.fixture
def mesh(home: Path, request) -> Iterator[InProcessMesh]:
    """A primary with a standby and a member."""
    with install_fake_clock() as clock:
        mesh = getattr(request, "param", InProcessMesh).open(home, clock, "birch", "cedar")
        mesh.nominate_standby("birch")
        yield mesh
        for node in mesh.nodes.values():
            node.broker.ledger.close()


def revoke_member_and_propagate(mesh: InProcessMesh, host: str, reason: str) -> None:
    """Revoke a member and let the change propagate."""
    mesh.primary().ask(Service.CONSOLE, RevokeMember(host, reason, "ann"), RevocationAnswer)
    mesh.run(2_000)


def get_node_status(node: InProcessNode) -> StatusView:
    return node.ask(Service.CONSOLE, GetStatus(), StatusView)


def test_first_status_warning_of_revoked_node_explains_how_to_rejoin(mesh: InProcessMesh) -> None:
    assert get_node_status(mesh["cedar"]).node.put_out == ""
    revoke_member_and_propagate(
        mesh, "cedar", "merge: another host called cedar was enrolled before it, on birch"
    )
    view = get_node_status(mesh["cedar"])
    assert "another host called cedar was enrolled before it, on birch" in view.node.put_out
    assert view.node.put_out_reason == "member.name_taken"
    assert view.warnings[0].startswith("this host is revoked")
    name = f"cedar-{view.node.member_id[:4]}"
    assert f"on the primary: certmesh invite create {name};" in view.warnings[0]
    assert f"certmesh join --again --node-name {name} INVITE" in view.warnings[0]
    assert get_node_status(mesh["atlas"]).node.put_out == ""


def test_operator_revocation_reason_is_not_sent_to_revoked_node(mesh: InProcessMesh) -> None:
    """A revoked machine may be in the hands of a thief."""
    revoke_member_and_propagate(mesh, "cedar", "seen at a flea market, police informed")
    view = get_node_status(mesh["cedar"])
    assert view.node.put_out == "cedar was revoked"
    assert "on the primary: certmesh invite create cedar --rejoin;" in view.warnings[0]


def test_accepted_heartbeat_clears_earlier_rejection(mesh: InProcessMesh) -> None:
    mesh["cedar"].broker.subsystems.node.mesh_view.rejected_by["atlas"] = MembershipRejection(
        "cedar was revoked"
    )
    assert get_node_status(mesh["cedar"]).node.put_out
    mesh.run(2_000)
    assert get_node_status(mesh["cedar"]).node.put_out == ""


@pytest.mark.parametrize("asked", ["atlas", "birch"])
def test_revoked_node_gets_revoked_error_even_with_unknown_certificate(
    mesh: InProcessMesh, asked: str
) -> None:
    """A former primary may issue itself a certificate before it learns of its revocation."""
    revoke_member_and_propagate(
        mesh, "cedar", "merge: the primary cedar was restored from a backup, on birch"
    )
    unheard_of = replace(mesh["cedar"].peer, serial="0123456789abcdef", fingerprint="ab" * 32)
    with pytest.raises(RevokedError, match="was restored from a backup"):
        mesh[asked].ask(Service.GATEWAY, WhoAmI(unheard_of), WhoAmIAnswer)


@pytest.mark.long
@pytest.mark.parametrize("renewed", [False, True])
def test_returning_former_primary_learns_it_was_revoked(
    mesh: InProcessMesh, *, renewed: bool
) -> None:
    """A former primary sends no member heartbeats whose rejection would reveal its revocation."""
    atlas = mesh["atlas"]
    stop_primary_and_await_failover(mesh)
    mesh.primary().ask(Service.CONSOLE, RemoveStandby("atlas", "ann"), Ack)
    revoke_member_and_propagate(mesh, "atlas", "its disk is lost")
    if renewed:
        atlas.peer = replace(atlas.peer, serial="0123456789abcdef", fingerprint="ab" * 32)
    atlas.down = False
    mesh.run(20_000)
    assert get_node_status(atlas).node.put_out == "atlas was revoked"
    assert get_node_status(mesh["birch"]).node.put_out == ""


@pytest.mark.long
@pytest.mark.parametrize("host", ["atlas", "birch"])
@pytest.mark.parametrize("mesh", [AddressedMesh], indirect=True)
def test_revoked_key_holder_returns_only_by_a_restore(mesh: AddressedMesh, host: str) -> None:
    atlas = mesh["atlas"].broker
    grant = AuthorizeServiceCertificate("wiki", ("wiki.home.arpa",), None, "atlas", "ann")
    mesh["atlas"].ask(Service.CONSOLE, grant, GuestView)
    mesh.run(2_000)
    backup, kit = backup_helpers.take_backup(atlas), atlas.creation.recovery
    if host == "atlas":
        stop_primary_and_await_failover(mesh)
    mesh[host].down = True
    primary = mesh.primary()
    primary.ask(Service.CONSOLE, RemoveStandby(host, "ann"), Ack)
    revoke_member_and_propagate(mesh, host, "replaced")
    mesh[host].down = False
    mesh.run(40_000)
    assert not mesh.is_active_primary(mesh[host])

    primary.down = True
    mesh[host].restart()
    mesh.run(40_000)
    assert get_node_status(mesh[host]).node.put_out
    with pytest.raises(NotPrimaryError):
        mesh[host].ask(Service.CONSOLE, RevokeMember("cedar", "", "ann"), RevocationAnswer)
    with pytest.raises(WithheldError):
        mesh[host].ask(Service.CONSOLE, PromoteNode(force=True), PromotionAnswer)

    mesh["birch"].down = mesh.has_mdns = True
    restored = backup_helpers.restore_node_from_backup(mesh, backup, kit)
    restore = restored.broker.subsystems.failover.restored
    for _ in range(1_000):
        mesh.run(1_000)
        if restore.poll.decision_on_resuming_as_primary == "silent":
            restored.ask(Service.CONSOLE, PromoteNode(force=True), PromotionAnswer)
        if mesh.is_active_primary(restored):
            break
    backup_helpers.run_until_restored_node_is_primary(mesh, restored, 60_000)
    mesh.run(60_000)
    followed = mesh["cedar"].broker.subsystems.node.mesh_view.bundle.head
    assert (followed.primary, followed.term) == ("atlas", restored.broker.ledger.term)
    assert "restore.services_revoked" in [one.code for one in get_node_status(restored).problems]


@pytest.mark.long
def test_revocation_that_the_members_never_saw_can_be_overruled(mesh: InProcessMesh) -> None:
    atlas, birch = mesh["atlas"], mesh["birch"]
    atlas.down = mesh["cedar"].down = True
    mesh.run(20_000)
    birch.ask(Service.CONSOLE, PromoteNode(force=True), PromotionAnswer)
    birch.ask(Service.CONSOLE, RemoveStandby("atlas", "ann"), Ack)
    birch.ask(Service.CONSOLE, RevokeMember("atlas", "", "ann"), RevocationAnswer)
    atlas.down = False
    mesh.run(20_000)
    birch.down, mesh["cedar"].down = True, False
    mesh.run(60_000)
    with pytest.raises(WithheldError):
        atlas.ask(Service.CONSOLE, PromoteNode(), PromotionAnswer)
    atlas.ask(Service.CONSOLE, PromoteNode(force=True), PromotionAnswer)
    mesh.run(20_000)
    assert mesh.is_active_primary(atlas)


@pytest.mark.long
def test_primary_without_members_can_remove_the_standby_that_it_overruled(mesh) -> None:
    atlas, birch = mesh["atlas"], mesh["birch"]
    revoke_member_and_propagate(mesh, "cedar", "")
    atlas.down = mesh["cedar"].down = True
    birch.ask(Service.CONSOLE, PromoteNode(force=True), PromotionAnswer)
    birch.ask(Service.CONSOLE, RemoveStandby("atlas", "ann"), Ack)
    birch.ask(Service.CONSOLE, RevokeMember("atlas", "", "ann"), RevocationAnswer)
    atlas.down = False
    mesh.run(40_000)
    assert get_node_status(atlas).node.put_out
    atlas.ask(Service.CONSOLE, PromoteNode(force=True), PromotionAnswer)
    mesh.run(20_000)
    atlas.ask(Service.CONSOLE, RemoveStandby("birch", "ann"), Ack)
    assert [holder.host for holder in atlas.broker.ledger.list_ca_key_holders()] == ["atlas"]


def test_node_whose_name_was_taken_is_told_to_rejoin_under_new_name(mesh: InProcessMesh) -> None:
    """A --rejoin invite for the old name would revoke the machine that now has it."""
    lost = mesh["cedar"]
    mesh.join("cedar", 9, rejoin=True)
    with pytest.raises(RevokedError) as raised:
        mesh["atlas"].ask(Service.GATEWAY, WhoAmI(lost.peer), WhoAmIAnswer)
    lost.ask(Service.HEARTBEAT, ReportMembershipRejected("atlas", raised.value.detail), Ack)
    warning = get_node_status(lost).warnings[0]
    assert f"certmesh invite create cedar-{lost.peer.member_id[:4]};" in warning
    assert "--rejoin" not in warning


@pytest.mark.long
def test_replaced_primary_is_not_told_to_evict_its_replacement(mesh: InProcessMesh) -> None:
    lost = mesh["atlas"]
    plan = lost.ask(Service.FAILOVER, GetFailoverPlan(), FailoverPlan)
    stop_primary_and_await_failover(mesh)
    mesh.primary().ask(Service.CONSOLE, RemoveStandby("atlas", "ann"), Ack)
    mesh.join("atlas", 9, rejoin=True)
    mesh.run(2_000)
    probe = KeyHolderProbe(peer=lost.peer, claim=plan.claim, gossip=plan.gossip)
    with pytest.raises(RevokedError) as raised:
        mesh["birch"].ask(Service.GATEWAY, probe, HelloAnswer)
    assert raised.value.reason == "member.name_taken"


@pytest.mark.long
def test_former_primary_learns_of_its_revocation_from_a_member(mesh: InProcessMesh) -> None:
    atlas = mesh["atlas"]
    mesh.run(2_000)
    stop_primary_and_await_failover(mesh)
    mesh.primary().ask(Service.CONSOLE, RemoveStandby("atlas", "ann"), Ack)
    revoke_member_and_propagate(mesh, "atlas", "replaced")
    mesh["birch"].down, atlas.down = True, False
    mesh.run(30_000)
    assert get_node_status(atlas).node.put_out
    assert not mesh.is_active_primary(atlas)
