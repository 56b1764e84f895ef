"""Standby lifecycle and journal replication, with in-process brokers and a simulated clock."""

import msgspec
import pytest

from broker.common.clock import wall_clock_s
from broker.common.errors import (
    ClaimRejectedError,
    ConflictError,
    ForkedError,
    MalformedMessageError,
    NotAMemberError,
    NotPrimaryError,
    RevokedError,
)
from broker.server.cluster.replication.logic.pages import (
    compress_journal_page,
    decompress_journal_page,
)
from broker.wire.base import Ack
from broker.wire.cluster.failover import (
    ListStandbys,
    NominateStandby,
    RemoveStandby,
    StandbyListView,
)
from broker.wire.cluster.failover_probes import HelloAnswer, KeyHolderProbe
from broker.wire.cluster.replication import (
    EncryptedCAKeyPackage,
    FetchCAKey,
    GetRosterSyncPlan,
    InstallJournalPage,
    JournalPageApplied,
    JournalPageReply,
    ReadJournal,
    ReportStandbyReady,
    RosterSyncPlan,
)
from broker.wire.cluster.signed_statements import SignedStatementGossip
from broker.wire.hosts.roster import (
    RevocationAnswer,
    RevokeMember,
    WhoAmI,
    WhoAmIAnswer,
)
from broker.wire.ids import Service
from broker.wire.journal.facts import EnrollmentClosed
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.mesh.failover_helpers import (
    get_role_report,
    install_journal_page_on_standby,
    next_journal_page_for_standby,
)
from tests.support.mesh.in_process_mesh import InProcessMesh


def test_nominated_member_becomes_standby_with_key_and_full_journal(mesh: InProcessMesh) -> None:
    mesh.run(1_000)
    birch = mesh["birch"].broker
    assert mesh["birch"].role == "standby"
    assert birch.ledger.head == mesh["atlas"].broker.ledger.head
    assert birch.ledger.find_corrupt_derived_tables() == ()
    assert birch.subsystems.authority.keys.state == "unlocked"
    view = mesh["atlas"].ask(Service.CONSOLE, ListStandbys(), StandbyListView)
    lines = {line.host: (line.state, line.lag) for line in view.lines}
    assert lines == {"atlas": ("primary", 0), "birch": ("ready", 0)}


def test_standby_keeps_role_across_sync_and_restart(mesh: InProcessMesh) -> None:
    mesh.run(2_000)
    mesh["birch"].restart()
    mesh.run(2_000)
    assert mesh["birch"].role == "standby"
    holders = {row.host: row.role for row in mesh["atlas"].broker.ledger.list_ca_key_holders()}
    assert holders == {"atlas": "primary", "birch": "standby"}


def test_only_nominated_member_can_fetch_ca_key(mesh: InProcessMesh) -> None:
    ask = FetchCAKey(peer=mesh["cedar"].peer, public_key=bytes(31) + b"\x09")
    with pytest.raises(ConflictError, check=has_reason(Reason.STANDBY_NOT_NOMINATED)):
        mesh["atlas"].ask(Service.GATEWAY, ask, EncryptedCAKeyPackage)


def test_member_not_nominated_as_standby_cannot_report_itself_ready(mesh: InProcessMesh) -> None:
    with pytest.raises(ConflictError, check=has_reason(Reason.STANDBY_NOT_NOMINATED)):
        mesh["atlas"].ask(Service.GATEWAY, ReportStandbyReady(mesh["cedar"].peer), Ack)
    assert [row.host for row in mesh["atlas"].broker.ledger.list_ca_key_holders()] == [
        "atlas",
        "birch",
    ]


def test_nominated_member_cannot_fetch_ca_key_after_revocation(mesh: InProcessMesh) -> None:
    atlas = mesh["atlas"]
    atlas.ask(Service.CONSOLE, NominateStandby("cedar", "ann"), Ack)
    atlas.ask(Service.CONSOLE, RevokeMember("cedar", "lost", "ann"), RevocationAnswer)
    with pytest.raises(RevokedError):
        atlas.ask(
            Service.GATEWAY,
            FetchCAKey(peer=mesh["cedar"].peer, public_key=bytes(32)),
            EncryptedCAKeyPackage,
        )


@pytest.mark.long
def test_removed_standby_loses_role_and_key(mesh: InProcessMesh) -> None:
    mesh["atlas"].ask(Service.CONSOLE, RemoveStandby("birch", "ann"), Ack)
    mesh.run(3_000, until=lambda: mesh["birch"].role == "member")
    assert mesh["birch"].broker.subsystems.authority.keys.state == "absent"
    assert not mesh["birch"].broker.paths.authority.exists()
    assert not mesh["birch"].broker.paths.ca_unlock_secret_file.exists()


def test_probe_of_a_plain_member_is_not_an_authentication_failure(mesh: InProcessMesh) -> None:
    claim = get_role_report(mesh, "atlas")
    probe = KeyHolderProbe(peer=mesh["atlas"].peer, claim=claim, gossip=SignedStatementGossip())
    with pytest.raises(ConflictError):
        mesh["cedar"].ask(Service.GATEWAY, probe, HelloAnswer)


def test_standby_does_not_journal_rejected_requests(mesh: InProcessMesh) -> None:
    """Only the primary writes to the journal."""
    before = mesh["birch"].broker.ledger.head
    unknown_peer = msgspec.structs.replace(mesh["cedar"].peer, serial="ab", host="mallory")
    with pytest.raises(NotAMemberError):
        mesh["birch"].ask(
            Service.GATEWAY,
            KeyHolderProbe(
                peer=unknown_peer,
                claim=get_role_report(mesh, "birch"),
                gossip=SignedStatementGossip(),
            ),
            HelloAnswer,
        )
    assert mesh["birch"].broker.ledger.head == before


def test_lagging_standby_refers_unknown_certificate_to_primary(mesh: InProcessMesh) -> None:
    """A host that has just joined or renewed must not be told to enroll again."""
    dill = mesh.join("dill", 9).peer
    with pytest.raises(NotPrimaryError, match="no record of this certificate"):
        mesh["birch"].ask(Service.GATEWAY, WhoAmI(dill), WhoAmIAnswer)
    mesh.sync(mesh["birch"])
    assert mesh["birch"].ask(Service.GATEWAY, WhoAmI(dill), WhoAmIAnswer).host == "dill"


def test_only_ca_key_holders_can_read_the_journal(mesh: InProcessMesh) -> None:
    with pytest.raises(NotAMemberError, match="key holder"):
        mesh["atlas"].ask(
            Service.GATEWAY, ReadJournal(peer=mesh["cedar"].peer, locator=()), JournalPageReply
        )


def test_commit_answers_pending_long_poll_of_standby(mesh: InProcessMesh) -> None:
    atlas, birch = mesh["atlas"].broker, mesh["birch"].broker
    plan = birch.ask(Service.ROSTER_SYNC, GetRosterSyncPlan(), RosterSyncPlan)
    identity = atlas.register_worker(Service.GATEWAY)
    poll = ReadJournal(peer=mesh["birch"].peer, locator=plan.locator, wait_ms=2_000)
    assert atlas.dispatch_request_batch([(identity, poll, b"p" * 16)]) == []
    console = atlas.register_worker(Service.CONSOLE)
    revoke = RevokeMember("cedar", "lost", "ann")
    replies = [
        entry.reply for entry in atlas.dispatch_request_batch([(console, revoke, b"r" * 16)])
    ]
    pages = [reply.page for reply in replies if isinstance(reply, JournalPageReply)]
    assert len(pages) == 1
    done = birch.ask(
        Service.ROSTER_SYNC,
        InstallJournalPage("atlas", pages[0], plan.locator[0].hash),
        JournalPageApplied,
    )
    assert done.rows >= 1
    assert birch.ledger.head == atlas.ledger.head


def test_page_with_invalid_ca_signature_is_rejected(mesh: InProcessMesh) -> None:
    page = decompress_journal_page(next_journal_page_for_standby(mesh))
    head = page.head
    forged = msgspec.structs.replace(
        page, head=msgspec.structs.replace(head, signature=head.signature[::-1])
    )
    with pytest.raises(ClaimRejectedError):
        install_journal_page_on_standby(mesh, compress_journal_page(forged))


def test_page_with_modified_row_is_rejected(mesh: InProcessMesh) -> None:
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("cedar", "lost", "ann"), RevocationAnswer)
    page = decompress_journal_page(next_journal_page_for_standby(mesh))
    line = msgspec.structs.replace(page.lines[0], actor="mallory")
    with pytest.raises(MalformedMessageError, match="signed head does not match"):
        install_journal_page_on_standby(
            mesh,
            compress_journal_page(msgspec.structs.replace(page, lines=(line, *page.lines[1:]))),
        )


def test_standby_accepts_pages_only_from_its_primary(mesh: InProcessMesh) -> None:
    page = next_journal_page_for_standby(mesh)
    for source in ("birch", "cedar"):
        with pytest.raises(NotPrimaryError, match="not the primary that this host follows"):
            mesh["birch"].ask(
                Service.ROSTER_SYNC, InstallJournalPage(source, page, ""), JournalPageApplied
            )
    plan = mesh["birch"].ask(Service.ROSTER_SYNC, GetRosterSyncPlan(), RosterSyncPlan)
    assert plan.source is not None
    assert plan.source.host == "atlas"


def test_journal_fork_within_one_term_raises_and_changes_nothing(mesh: InProcessMesh) -> None:
    birch = mesh["birch"].broker
    birch.ledger.begin()
    birch.ledger.append(EnrollmentClosed(), actor="mallory", now=wall_clock_s())
    birch.ledger.commit()
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("cedar", "lost", "ann"), RevocationAnswer)
    page = next_journal_page_for_standby(mesh)
    before = birch.ledger.head
    with pytest.raises(ForkedError, match="within term"):
        install_journal_page_on_standby(mesh, page)
    assert birch.ledger.head == before


def test_delayed_duplicate_page_changes_nothing(mesh: InProcessMesh) -> None:
    """Treating a late duplicate page as a fork would truncate the journal."""
    page, asked = next_journal_page_for_standby(mesh), mesh["birch"].broker.ledger.head.hash
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("cedar", "lost", "ann"), RevocationAnswer)
    mesh.step_all_nodes()
    before = mesh["birch"].broker.ledger.head
    assert install_journal_page_on_standby(mesh, page, asked).rows == 0
    assert mesh["birch"].broker.ledger.head == before


def test_revocation_reply_reports_number_of_standbys_that_have_it(mesh: InProcessMesh) -> None:
    answer = mesh["atlas"].ask(
        Service.CONSOLE, RevokeMember("cedar", "lost", "ann"), RevocationAnswer
    )
    assert (answer.standbys, answer.standbys_durable) == (1, 0)
    mesh.step_all_nodes()
    line = mesh["atlas"].ask(Service.CONSOLE, ListStandbys(), StandbyListView).lines[1]
    assert line.lag == 0


@pytest.mark.parametrize("removed", [True, False])
def test_revocation_reply_does_not_count_the_revoked_standby(
    mesh: InProcessMesh, *, removed: bool
) -> None:
    atlas = mesh["atlas"]
    revoke = RevokeMember("birch", "stolen", "ann", dry_run=True)
    assert atlas.ask(Service.CONSOLE, revoke, RevocationAnswer).standbys == 1
    if removed:
        atlas.ask(Service.CONSOLE, RemoveStandby("birch", "ann"), Ack)
    revoke = msgspec.structs.replace(revoke, dry_run=False)
    assert atlas.ask(Service.CONSOLE, revoke, RevocationAnswer).standbys == 0


@pytest.mark.long
def test_journal_head_is_announced_only_after_replication_or_a_standby_timeout(
    mesh: InProcessMesh,
) -> None:
    """Announcing an unreplicated journal head would block failover if the primary were lost."""
    atlas = mesh["atlas"].broker.subsystems.failover
    mesh["birch"].down = True
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("cedar", "lost", "ann"), RevocationAnswer)
    revoked = atlas.ledger.head.sequence
    mesh.step_all_nodes()
    assert atlas.gossip.head_version.sequence < revoked
    mesh.run(8_000)
    assert atlas.gossip.head_version.sequence >= revoked
