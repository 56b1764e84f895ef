"""After a restore, hosts that joined after the backup are reported and told to rejoin."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.common.errors import RevokedError
from broker.server.authority.revocation.ssh_trust import get_keys_and_revocations
from broker.server.periodic import FLUSH_INTERVAL_MS
from broker.server.rules.pki.ssh_identities import make_host_key_id
from broker.wire.base import Ack
from broker.wire.cluster.failover import PromoteNode, PromotionAnswer, RemoveStandby
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember, WhoAmI, WhoAmIAnswer
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from broker.wire.revocation.checks import CheckingNodesView, ListCheckingNodes
from broker.wire.revocation.enforcement import EnforcementView, GetEnforcement
from tests.support.mesh.backup_helpers import (
    restore_node_from_backup,
    run_until_restored_node_is_primary,
    take_backup,
)
from tests.support.mesh.failover_helpers import (
    get_journal_event_names,
    stop_primary_and_await_failover,
)
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode, install_fake_clock


@pytest.fixture
def mesh(home: Path) -> Iterator[InProcessMesh]:
    """A mesh with primary atlas and member cedar."""
    with install_fake_clock() as clock:
        yield InProcessMesh.open(home, clock, "cedar")


def get_node_status(node: InProcessNode) -> StatusView:
    """Return the node's `StatusView`."""
    return node.ask(Service.CONSOLE, GetStatus(), StatusView)


def restore_and_force_promotion(mesh, file, kit):
    atlas = restore_node_from_backup(mesh, file, kit)
    for _ in range(40):
        mesh.clock.advance(1_000)
        mesh.poll_trust_bundles(atlas)
        atlas.tick()
    atlas.ask(Service.CONSOLE, PromoteNode(force=True), PromotionAnswer)
    run_until_restored_node_is_primary(mesh, atlas)
    mesh.run(60_000)
    return atlas


@pytest.mark.long
def test_restored_primary_and_host_that_joined_after_the_backup_both_show_a_warning(
    mesh: InProcessMesh,
) -> None:
    file, kit = take_backup(mesh["atlas"].broker), mesh["atlas"].broker.creation.recovery
    mesh.join("dune", 9)
    mesh.run(3_000)
    assert get_node_status(mesh["dune"]).node.put_out == ""
    atlas = restore_node_from_backup(mesh, file, kit)
    run_until_restored_node_is_primary(mesh, atlas)
    mesh.run(5_000)
    (named,) = (
        text for text in get_node_status(atlas).warnings if "certmesh invite create dune" in text
    )
    assert "join --again" in named, "leave refuses while SSH is enabled"
    reach = atlas.ask(Service.CONSOLE, GetEnforcement(), EnforcementView)
    proxies = atlas.ask(Service.CONSOLE, ListCheckingNodes(), CheckingNodesView)
    assert "dune" in set(reach.nodes.lacking) & set(proxies.unreported)
    assert reach.ssh.lacking == reach.ssh_clients.lacking == ("dune",)
    assert not any("invite create cedar" in text for text in get_node_status(atlas).warnings)
    warning = get_node_status(mesh["dune"]).warnings[0]
    assert "this host is rejected by the mesh" in warning
    assert "certmesh invite create dune --rejoin" in warning
    assert "certmesh join --again" in warning
    mesh["dune"].down = True
    mesh.run(310_000)
    assert not any("invite create dune" in text for text in get_node_status(atlas).warnings)


def test_status_stops_suggesting_an_invite_once_host_missing_from_backup_is_revoked(
    mesh: InProcessMesh,
) -> None:
    mesh.join("birch", 8)
    mesh.nominate_standby("birch")
    file, kit = take_backup(mesh["atlas"].broker), mesh["atlas"].broker.creation.recovery
    mesh.join("dune", 9)
    mesh.run(3_000)
    mesh["birch"].down = True
    atlas = restore_node_from_backup(mesh, file, kit)
    run_until_restored_node_is_primary(mesh, atlas)
    mesh._issue_first_primary_certificate(atlas)
    mesh.run(3_000)
    assert any("invite create dune" in text for text in get_node_status(atlas).warnings)
    mesh["birch"].down = False
    mesh.run(60_000, until=lambda: "merge.adopted" in get_journal_event_names(mesh, "atlas"))
    atlas.ask(Service.CONSOLE, RevokeMember("dune", "stolen", "ann"), RevocationAnswer)
    assert not any("invite create dune" in text for text in get_node_status(atlas).warnings)


@pytest.mark.long
@pytest.mark.parametrize("takes_over", [False, True])
def test_restore_revokes_the_standby_that_took_the_name_of_the_primary(mesh, takes_over) -> None:
    mesh.join("birch", 8)
    mesh.nominate_standby("birch")
    file, kit = take_backup(mesh["atlas"].broker), mesh["atlas"].broker.creation.recovery
    mesh.run(3_000)
    stop_primary_and_await_failover(mesh)
    mesh["birch"].ask(Service.CONSOLE, RemoveStandby("atlas", "ann"), Ack)
    first = mesh["atlas"]
    mesh.join("atlas", 9, rejoin=True)
    mesh.join("dune", 10)
    mesh.nominate_standby("atlas")
    mesh.run(FLUSH_INTERVAL_MS + 3_000)
    peer, mesh["birch"].down = mesh["atlas"].peer, True
    namesake, mesh.nodes["atlas"], mesh["dune"].down = mesh["atlas"], first, True

    atlas = restore_and_force_promotion(mesh, file, kit)

    cedar = mesh["cedar"].broker.subsystems.node
    assert cedar.mesh_view.bundle.other_revocations == (f"member:{peer.member_id}",)
    trust = get_keys_and_revocations(cedar, cedar.mesh_view.bundle)
    assert make_host_key_id(peer.member_id) in trust.hosts.key_ids
    assert any("took the name atlas" in str(row) for row in atlas.broker.ledger.reviews(10))
    with pytest.raises(RevokedError) as raised:
        atlas.ask(Service.GATEWAY, WhoAmI(peer), WhoAmIAnswer)
    assert raised.value.reason == "member.name_taken"

    # Dune still follows it, and would witness its takeover. Cedar calls the restored machine.
    mesh.block_inbound_connections("atlas", "cedar")
    mesh.nodes["atlas"], mesh["dune"].down = namesake, not takes_over
    namesake.restart()
    if takes_over:
        mesh["cedar"].down = True
        mesh.run(60_000, until=lambda: mesh.is_active_primary(namesake))
        mesh["cedar"].down = False
    mesh.run(90_000 if takes_over else 12_000, until=lambda: get_node_status(namesake).node.put_out)
    mesh.run(30_000)
    assert get_node_status(namesake).node.put_out_reason == "member.name_taken"
    assert not mesh.is_active_primary(namesake)
    mesh["dune"].down = False
    mesh.run(10_000)
    is_searching = mesh["dune"].broker.subsystems.node.mesh_view.is_lost("atlas")
    assert is_searching


@pytest.mark.long
def test_lost_host_is_reported_although_its_primary_is_gone_and_its_name_is_taken(mesh) -> None:
    mesh.join("birch", 8)
    mesh.nominate_standby("birch")
    file, kit = take_backup(mesh["atlas"].broker), mesh["atlas"].broker.creation.recovery
    mesh.run(3_000)
    stop_primary_and_await_failover(mesh)
    mesh.join("dune", 9)
    mesh.run(3_000)
    lost, mesh["birch"].down = mesh["dune"], True
    atlas = restore_and_force_promotion(mesh, file, kit)
    assert "invite create dune --rejoin" in get_node_status(lost).warnings[0]

    mesh.join("dune", 10)
    assert "member.unknown" not in [p.code for p in get_node_status(atlas).problems]
    mesh.run(3_000)
    mesh.send_heartbeats(lost)
    assert "member.unknown" in [p.code for p in get_node_status(atlas).problems]
    assert "dune" in atlas.ask(Service.CONSOLE, GetEnforcement(), EnforcementView).ssh.lacking
    assert "--node-name dune-" in get_node_status(lost).warnings[0]
