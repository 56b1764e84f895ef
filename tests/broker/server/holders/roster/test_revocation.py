"""Enforcement of a revocation, and reporting which members enforce it so far."""

import msgspec
import pytest

from broker.common.clock import wall_clock_s
from broker.common.errors import ConflictError, NotFoundError, RevokedError
from broker.server.authority.revocation.record import record_revocation
from broker.wire.base import Ack, Reply, Request
from broker.wire.events import BundleChanged
from broker.wire.hosts.renewal import RenewalAnswer, RenewCallerCertificate, StartRekey
from broker.wire.hosts.roster import (
    AuthenticatedPeer,
    GetRevocationPropagation,
    GetTrustBundle,
    HeartbeatAnswer,
    RecordHeartbeat,
    RevocationAnswer,
    RevokeMember,
    TrustBundleReply,
    WhoAmI,
    WhoAmIAnswer,
)
from broker.wire.ids import Service
from broker.wire.journal.facts import MemberJoined, MemberRevoked
from broker.wire.node import GetNode, NodeEndpoint, NodeView
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.guest_helpers import sign
from tests.support.mesh.heartbeats import make_heartbeat_request
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.in_process_mesh import InProcessMesh


def revoke_member(mesh: InProcessMesh, host: str, *, dry_run: bool = False) -> RevocationAnswer:
    """Revoke a member at the primary."""
    request = RevokeMember(host, "stolen", "ann", dry_run)
    return mesh.primary().ask(Service.CONSOLE, request, RevocationAnswer)


def get_revocation_progress(mesh: InProcessMesh, host: str) -> RevocationAnswer:
    """Ask the primary which members enforce the revocation of `host`."""
    return mesh.primary().ask(Service.CONSOLE, GetRevocationPropagation(host), RevocationAnswer)


@pytest.fixture
def four_node_mesh(make_mesh: MakeMesh) -> InProcessMesh:
    """A primary with three members that have all sent a heartbeat."""
    mesh = make_mesh("birch", "cedar", "dune")
    mesh.run(3_000)
    return mesh


def test_revocation_reply_lists_members_that_are_offline_or_do_not_enforce_it_yet(
    four_node_mesh: InProcessMesh,
) -> None:
    four_node_mesh["cedar"].down = True
    four_node_mesh.run(5_000)
    answer = revoke_member(four_node_mesh, "dune")
    assert (answer.enforced_by, answer.members) == (1, 3)
    assert (answer.lacking, answer.away) == (("birch",), ("cedar",))

    four_node_mesh.run(
        3_000, until=lambda: not get_revocation_progress(four_node_mesh, "dune").lacking
    )
    now = get_revocation_progress(four_node_mesh, "dune")
    assert (now.enforced_by, now.lacking, now.away) == (2, (), ("cedar",))
    assert now.serials == answer.serials


def test_revoked_members_are_not_listed_as_lacking_later_revocations(
    four_node_mesh: InProcessMesh,
) -> None:
    revoke_member(four_node_mesh, "dune")
    assert revoke_member(four_node_mesh, "cedar").lacking == ("birch",)


def test_long_pause_before_commit_keeps_revocation_and_does_not_crash(
    four_node_mesh: InProcessMesh,
) -> None:
    """After a pause the broker must confirm that it is primary before it signs a bundle."""
    broker = four_node_mesh.primary().broker
    batch = broker.dispatcher.start_request_batch()
    dune = broker.ledger.member_by_host("dune")
    assert dune is not None
    record_revocation(broker.ledger, batch, MemberRevoked(dune.member_id, "dune", "stolen"), "ann")
    four_node_mesh.clock.advance(600_000)
    broker.dispatcher.finish(batch, [])
    dune = broker.ledger.find_latest_member_by_host("dune")
    assert dune is not None
    assert dune.state == "revoked"


def test_new_bundle_is_available_when_bundle_changed_event_fires(
    four_node_mesh: InProcessMesh,
) -> None:
    """The worker that writes `trust/crl.pem` checks once per event, then waits a minute."""
    broker = four_node_mesh.primary().broker
    broker.events.clear()
    revoke_member(four_node_mesh, "dune")
    (changed,) = [event for event in broker.events if isinstance(event, BundleChanged)]
    node = broker.ask(Service.ROSTER_SYNC, GetNode(), NodeView)
    assert node.bundle_sequence == changed.bundle_sequence


def test_dry_run_revocation_reports_no_enforcing_members(four_node_mesh: InProcessMesh) -> None:
    answer = revoke_member(four_node_mesh, "dune", dry_run=True)
    assert (answer.enforced_by, answer.lacking) == (0, ("birch", "cedar"))


def test_asking_for_the_revocation_progress_of_an_active_member_is_an_error(
    four_node_mesh: InProcessMesh,
) -> None:
    with pytest.raises(ConflictError, match="not revoked"):
        get_revocation_progress(four_node_mesh, "dune")


@pytest.mark.long
def test_revocation_reply_lists_at_most_200_hosts(four_node_mesh: InProcessMesh) -> None:
    """A longer list might not fit in one message."""
    ledger = four_node_mesh["atlas"].broker.ledger
    now = wall_clock_s()
    ledger.begin()
    for number in range(250):
        ledger.append(
            make_member_joined_record(f"h{number}", f"{number:032x}"), actor="ann", now=now
        )
    ledger.commit()
    answer = revoke_member(four_node_mesh, "dune")
    assert len(answer.away) == 200
    assert answer.members == 253


def make_member_joined_record(host: str, member_id: str) -> MemberJoined:
    """Return a `MemberJoined` journal record."""
    endpoint = NodeEndpoint(host, ("127.0.0.200",), 7642, 7643, f"{host}.home.internal")
    return MemberJoined(member_id, host, (host,), "member", endpoint, "invite")


def make_member_requests(
    peer: AuthenticatedPeer, beat: RecordHeartbeat
) -> list[tuple[Request, type[Reply]]]:
    """Return the requests a member can send on an open connection, with their reply types."""
    return [
        (msgspec.structs.replace(beat, peer=peer), HeartbeatAnswer),
        (WhoAmI(peer), WhoAmIAnswer),
        (GetTrustBundle(0, peer), TrustBundleReply),
        (RenewCallerCertificate(peer=peer, csr=make_csr(peer.host)), RenewalAnswer),
    ]


def test_primary_rejects_revoked_member_on_next_request(four_node_mesh: InProcessMesh) -> None:
    """The roster is checked on every request, including those on open connections."""
    dune, beat = four_node_mesh["dune"].peer, make_heartbeat_request(four_node_mesh)
    revoke_member(four_node_mesh, "dune")
    for request, kind in make_member_requests(dune, beat):
        with pytest.raises(RevokedError):
            four_node_mesh["atlas"].ask(Service.GATEWAY, request, kind)


@pytest.mark.long
def test_member_rejects_revoked_peer_once_it_has_the_bundle(four_node_mesh: InProcessMesh) -> None:
    """An ordinary member has no roster and relies on the signed bundle."""
    dune = four_node_mesh["dune"].peer
    before = four_node_mesh["birch"].ask(Service.GATEWAY, GetTrustBundle(0, dune), TrustBundleReply)
    assert before.bundle
    revoke_member(four_node_mesh, "dune")
    four_node_mesh.run(
        3_000, until=lambda: not get_revocation_progress(four_node_mesh, "dune").lacking
    )
    with pytest.raises(RevokedError):
        four_node_mesh["birch"].ask(Service.GATEWAY, GetTrustBundle(0, dune), TrustBundleReply)
    with pytest.raises(RevokedError):
        four_node_mesh["birch"].ask(Service.GATEWAY, StartRekey(peer=dune, term=1), Ack)
    four_node_mesh["birch"].restart()
    with pytest.raises(RevokedError):
        four_node_mesh["birch"].ask(Service.GATEWAY, GetTrustBundle(0, dune), TrustBundleReply)


def test_standby_rejects_revoked_peer_once_it_has_the_journal_row(mesh: InProcessMesh) -> None:
    """Journal rows reach a standby before the bundle does."""
    cedar = mesh["cedar"].peer
    revoke_member(mesh, "cedar")
    mesh.sync(mesh["birch"])
    with pytest.raises(RevokedError):
        mesh["birch"].ask(Service.GATEWAY, GetTrustBundle(0, cedar), TrustBundleReply)


def test_member_with_a_bundle_from_an_earlier_term_is_not_counted_as_enforcing(
    mesh: InProcessMesh,
) -> None:
    """A bundle from an earlier term can have a higher sequence number but lack revocations."""
    mesh.run(2_000)
    mesh["atlas"].down = True
    mesh.run(12_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    mesh.run(2_000)
    answer = revoke_member(mesh, "cedar")
    subsystems = mesh["birch"].broker.subsystems
    members = subsystems.core.ledger.list_active_member_ids_and_hosts()
    for member_id, host in members:
        presence = subsystems.node.presence.get(member_id)
        if host == "atlas" and presence is not None:
            old = msgspec.structs.replace(presence, bundle_sequence=10**6, bundle_term=1)
            subsystems.node.presence.store_latest_heartbeat(member_id, old)
    assert answer.enforced_by == 1
    assert get_revocation_progress(mesh, "cedar").enforced_by == 1


def test_revoking_a_guest_as_a_member_suggests_guest_revoke(make_mesh: MakeMesh) -> None:
    mesh = make_mesh()
    sign(mesh.primary().broker, "laptop", "laptop.home.internal")
    for name, command in (("laptop", "device revoke laptop"), ("nobody", "host list")):
        with pytest.raises(NotFoundError) as error:
            revoke_member(mesh, name)
        assert command in error.value.hint
