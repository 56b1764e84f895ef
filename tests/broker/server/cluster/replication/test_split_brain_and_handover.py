"""A returning primary, split brain, merge and planned handover, with in-process brokers."""

import hashlib

import pytest

from broker.common.errors import ConflictError, NotPrimaryError, StaleTermError
from broker.common.units import Millis
from broker.server.cluster.replication import unreplicated_entries
from broker.wire.authority.ca import CAInfoView, LockAuthority
from broker.wire.base import Ack
from broker.wire.cluster.failover import (
    ListMergeConflictReviews,
    MergeConflictListView,
    PromoteNode,
    PromotionAnswer,
    StepDown,
    StepDownAnswer,
)
from broker.wire.hosts.enrollment import CreateInvite, InviteView, JoinAnswer
from broker.wire.hosts.renewal import StartRekey
from broker.wire.hosts.roster import (
    GetTrustBundle,
    InstallTrustBundle,
    MemberView,
    RenameMember,
    RevocationAnswer,
    RevokeMember,
    TrustBundleInstalled,
    TrustBundleReply,
)
from broker.wire.ids import Service
from tests.support.mesh.failover_helpers import (
    MakeMesh,
    get_journal_event_names,
    stop_primary_and_await_failover,
)
from tests.support.mesh.in_process_broker import make_csr, make_join_request
from tests.support.mesh.in_process_mesh import STEP_MS, InProcessMesh, InProcessNode


def enroll_member_by_invite(node: InProcessNode, host: str, secret: str) -> str:
    """Enroll a host by invite on this node and return its member ID."""
    digest = hashlib.sha256(secret.encode()).hexdigest()
    node.ask(Service.CONSOLE, CreateInvite(digest, host, (), 3600, "ann"), InviteView)
    request = make_join_request(host, make_csr(host), invite_secret=secret)
    return node.ask(Service.GATEWAY, request, JoinAnswer).member_id


def test_returning_former_primary_becomes_standby_and_rejects_writes(mesh: InProcessMesh) -> None:
    stop_primary_and_await_failover(mesh)
    mesh["atlas"].restart()
    assert mesh["atlas"].phase == "pending"
    assert not mesh["atlas"].broker.subsystems.node.is_active_primary
    mesh.run(6_000, until=lambda: mesh["atlas"].role == "standby" and mesh.lag("atlas") == 0)
    with pytest.raises(NotPrimaryError, match="not the primary") as refused:
        mesh["atlas"].ask(
            Service.CONSOLE, CreateInvite("ab" * 32, "elm", (), 3600, "ann"), InviteView
        )
    assert "use birch" in refused.value.hint


def test_primary_restarted_within_half_the_grace_period_serves_immediately(
    mesh: InProcessMesh,
) -> None:
    """No standby can take over within half of the failover grace period."""
    mesh["atlas"].restart()
    assert mesh["atlas"].phase == "serving"


@pytest.mark.long
def test_member_rejects_rekey_from_stale_term(mesh: InProcessMesh) -> None:
    stop_primary_and_await_failover(mesh)
    mesh.run(2_000)
    with pytest.raises(StaleTermError):
        mesh["cedar"].ask(Service.GATEWAY, StartRekey(peer=mesh["atlas"].peer, term=1), Ack)


@pytest.mark.long
def test_exactly_one_of_two_primaries_steps_down_after_partition_heals(mesh: InProcessMesh) -> None:
    """If both stepped down, the mesh would have no primary."""
    mesh.partition("atlas", "birch")
    mesh.partition("atlas", "cedar")
    mesh.run(12_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    assert mesh.is_active_primary(mesh["atlas"])
    mesh.cuts.clear()
    mesh.run(6_000, until=lambda: mesh["atlas"].role == "standby")
    assert mesh.is_active_primary(mesh["birch"])
    assert mesh["birch"].broker.ledger.term == 2


@pytest.mark.long
def test_rows_written_by_a_partitioned_primary_reach_the_new_primarys_journal(
    mesh: InProcessMesh,
) -> None:
    """No acknowledged write is lost."""
    mesh.partition("atlas", "birch")
    mesh.partition("atlas", "cedar")
    mesh.run(12_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("cedar", "stolen", "ann"), RevocationAnswer)
    mesh.cuts.clear()
    mesh.run(8_000, until=lambda: mesh["atlas"].role == "standby" and mesh.lag("atlas") == 0)
    mesh.run(1_000)
    for host in ("atlas", "birch"):
        member = mesh[host].broker.ledger.find_latest_member_by_host("cedar")
        assert member is not None
        assert member.state == "revoked"
        assert mesh[host].broker.ledger.find_corrupt_derived_tables() == ()
    assert mesh["atlas"].broker.ledger.head == mesh["birch"].broker.ledger.head
    assert mesh["atlas"].broker.ledger.count_unreplicated_entries() == 0
    assert "merge.adopted" in get_journal_event_names(mesh, "birch")


@pytest.mark.long
def test_hostname_enrolled_on_both_sides_stays_with_older_member(mesh: InProcessMesh) -> None:
    """The conflict is also listed for the operator to review."""
    atlas, birch = mesh["atlas"], mesh["birch"]
    mesh.partition("birch", "atlas")
    mesh.partition("cedar", "atlas")
    mesh.join("elm", 5)
    elm_at_atlas = atlas.broker.ledger.member_by_host("elm")
    assert elm_at_atlas is not None
    elm = mesh.nodes.pop("elm")
    elm.broker.ledger.close()
    mesh.run(12_000, until=lambda: mesh.is_active_primary(birch))
    younger = enroll_member_by_invite(birch, "elm", "two")
    mesh.cuts.clear()
    mesh.run(10_000, until=lambda: atlas.role == "standby" and mesh.lag("atlas") == 0)
    mesh.run(1_000)
    for node in (atlas, birch):
        owner = node.broker.ledger.member_by_host("elm")
        assert owner is not None
        assert owner.member_id == elm_at_atlas.member_id
        loser = node.broker.ledger.member(younger)
        assert loser is not None
        assert loser.state == "revoked"
    reviews = birch.ask(Service.CONSOLE, ListMergeConflictReviews(), MergeConflictListView).reviews
    assert [review.subject for review in reviews] == ["elm"]


def make_split_brain_mesh(make_mesh: MakeMesh) -> InProcessMesh:
    """Return a partitioned mesh in which atlas and birch are each primary of one side."""
    mesh = make_mesh("birch", "cedar", "dune")
    mesh.nominate_standby("birch")
    for side in ("atlas", "dune"):
        mesh.partition("birch", side)
        mesh.partition("cedar", side)
    mesh.run(20_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    return mesh


@pytest.mark.long
def test_split_brain_merge_does_not_revoke_a_renamed_member_over_its_former_hostname(
    make_mesh: MakeMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The merge receives the member's rename several journal pages after its join record."""
    monkeypatch.setattr(unreplicated_entries, "ORPHAN_BYTES_MAX", 1)
    mesh = make_split_brain_mesh(make_mesh)
    atlas, birch = mesh["atlas"], mesh["birch"]
    older = enroll_member_by_invite(birch, "elm", "older")
    younger = enroll_member_by_invite(atlas, "elm", "younger")
    atlas.ask(Service.CONSOLE, RenameMember("elm", "oak", "ann"), MemberView)
    mesh.cuts.clear()
    mesh.run(30_000, until=lambda: atlas.role == "standby" and mesh.lag("atlas") == 0)
    mesh.run(2_000)
    assert atlas.broker.ledger.count_unreplicated_entries() == 0
    for host, member_id in (("elm", older), ("oak", younger)):
        owner = birch.broker.ledger.member_by_host(host)
        assert owner is not None
        assert owner.member_id == member_id


@pytest.mark.long
def test_undecodable_unreplicated_rename_stays_pending_without_crashing_the_primary(
    make_mesh: MakeMesh,
) -> None:
    mesh = make_split_brain_mesh(make_mesh)
    atlas = mesh["atlas"]
    enroll_member_by_invite(atlas, "elm", "one")
    atlas.ask(Service.CONSOLE, RenameMember("elm", "oak", "ann"), MemberView)
    atlas.broker.subsystems.replication.resubmit_at_ms = Millis(2**60)
    mesh.cuts.clear()
    mesh.run(10_000, until=lambda: atlas.broker.ledger.count_unreplicated_entries() > 0)
    atlas.broker.ledger._connection.execute(
        "UPDATE archive SET payload = x'c1' WHERE event = 'member.renamed'"
    )
    mesh.run(2_000)
    atlas.ask(Service.CONSOLE, PromoteNode("ann"), PromotionAnswer)
    mesh.run(10_000, until=lambda: mesh.is_active_primary(atlas))
    mesh.run(2_000)
    assert atlas.broker.ledger.count_unreplicated_entries() > 0
    assert enroll_member_by_invite(atlas, "ash", "two")


@pytest.mark.long
def test_older_enrollment_wins_a_hostname_conflict_regardless_of_election_term(
    make_mesh: MakeMesh,
) -> None:
    mesh = make_split_brain_mesh(make_mesh)
    atlas, birch = mesh["atlas"], mesh["birch"]
    older = enroll_member_by_invite(birch, "elm", "older")
    mesh.run(3_000)
    younger = enroll_member_by_invite(atlas, "elm", "younger")
    mesh.cuts.clear()
    mesh.run(10_000, until=lambda: atlas.role == "standby" and mesh.lag("atlas") == 0)
    mesh.run(1_000)
    for node in (atlas, birch):
        owner = node.broker.ledger.member_by_host("elm")
        loser = node.broker.ledger.member(younger)
        assert owner is not None
        assert loser is not None
        assert (owner.member_id, loser.state) == (older, "revoked")
        assert node.broker.ledger.find_revocation_blocking_host_name("elm") is None, (
            "the merge must not block the hostname"
        )


@pytest.mark.long
def test_step_down_hands_over_without_waiting_for_grace_period(mesh: InProcessMesh) -> None:
    mesh.run(2_000)
    answer = mesh["atlas"].ask(Service.CONSOLE, StepDown("ann"), StepDownAnswer)
    assert answer.successor == "birch"
    mesh.run(2_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    assert mesh["atlas"].role == "standby"
    assert "failover.demoted" in get_journal_event_names(mesh, "birch")
    mesh.run(3_000)
    assert mesh["atlas"].broker.ledger.count_unreplicated_entries() == 0


@pytest.mark.long
def test_failover_is_not_blocked_by_a_newer_trust_bundle_from_a_dead_primary(
    mesh: InProcessMesh,
) -> None:
    """The primary died before replicating, so no standby can catch up with its bundle."""
    atlas, birch = mesh["atlas"], mesh["birch"]
    mesh.run(2_000)
    atlas.ask(Service.CONSOLE, StepDown("ann"), StepDownAnswer)
    while not mesh.is_active_primary(birch):
        mesh.sync(birch)
        mesh.send_heartbeats(birch)
        for node in (atlas, birch):
            node.tick()
        mesh.clock.advance(STEP_MS)
    bundle = birch.ask(Service.GATEWAY, GetTrustBundle(0), TrustBundleReply).bundle
    birch.down = True
    installed = atlas.ask(
        Service.ROSTER_SYNC, InstallTrustBundle(bundle, "birch"), TrustBundleInstalled
    )
    assert installed.term > atlas.broker.ledger.head.term
    mesh.run(12_000, until=lambda: mesh.is_active_primary(atlas))


def test_primary_rejects_writes_during_handover(mesh: InProcessMesh) -> None:
    mesh.run(2_000)
    mesh["atlas"].ask(Service.CONSOLE, StepDown("ann"), StepDownAnswer)
    with pytest.raises(NotPrimaryError, match="handing over"):
        mesh["atlas"].ask(Service.CONSOLE, RevokeMember("cedar", "lost", "ann"), RevocationAnswer)


def test_promoting_standby_asks_running_primary_to_hand_over(mesh: InProcessMesh) -> None:
    mesh.run(2_000)
    answer = mesh["birch"].ask(Service.CONSOLE, PromoteNode("ann"), PromotionAnswer)
    assert answer.outcome == "asked"
    mesh.run(4_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    assert mesh["atlas"].role == "standby"


def test_step_down_without_ready_standby_is_rejected(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("birch", "cedar")
    with pytest.raises(ConflictError, match="no standby is ready"):
        mesh["atlas"].ask(Service.CONSOLE, StepDown("ann"), StepDownAnswer)


def test_stopping_primary_does_not_hand_over_to_a_revoked_standby(mesh: InProcessMesh) -> None:
    atlas = mesh["atlas"]
    mesh.run(2_000)
    atlas.ask(Service.CONSOLE, RevokeMember("birch", "stolen", "ann"), RevocationAnswer)
    answer = atlas.ask(Service.WATCHDOG, StepDown("pool stop", closing=True), StepDownAnswer)
    assert (answer.successor, atlas.role) == ("", "primary")


@pytest.mark.parametrize("successor", ["", "birch"])
def test_step_down_to_a_revoked_standby_is_rejected(mesh: InProcessMesh, successor: str) -> None:
    atlas = mesh["atlas"]
    mesh.run(2_000)
    atlas.ask(Service.CONSOLE, RevokeMember("birch", "stolen", "ann"), RevocationAnswer)
    with pytest.raises(ConflictError, match="ready to take over"):
        atlas.ask(Service.CONSOLE, StepDown("ann", successor=successor), StepDownAnswer)


def test_locking_primary_hands_over_to_standby(mesh: InProcessMesh) -> None:
    mesh.run(2_000)
    mesh["atlas"].ask(Service.CONSOLE, LockAuthority("ann"), CAInfoView)
    assert mesh["atlas"].role == "standby"
    mesh.run(4_000, until=lambda: mesh.is_active_primary(mesh["birch"]))


def test_locked_primary_without_standby_stays_primary(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("birch")
    mesh["atlas"].ask(Service.CONSOLE, LockAuthority("ann"), CAInfoView)
    mesh.run(3_000)
    assert mesh["atlas"].role == "primary"


@pytest.mark.long
def test_former_primary_does_not_fail_back_automatically(mesh: InProcessMesh) -> None:
    mesh.run(2_000)
    mesh["atlas"].ask(Service.CONSOLE, StepDown("ann"), StepDownAnswer)
    mesh.run(30_000)
    assert mesh.primary().host == "birch"
