"""A rolled-back or restored primary recovers lost revocations from members and reports that."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.errors import BundleRejectedError, MeshError, NotAMemberError, NotPrimaryError
from broker.common.units import UnixSeconds
from broker.server.authority.revocation import adoption
from broker.server.authority.revocation.memory import LOCAL_STILL_REVOKED
from broker.server.engine.node.logic import revocations
from broker.server.rules.pki.bundle import sign_bundle
from broker.wire.base import Ack, Body, Reply
from broker.wire.certificates import guests
from broker.wire.cluster.failover import (
    CloseMergeConflictReview,
    ListMergeConflictReviews,
    MergeConflictListEntry,
    MergeConflictListView,
)
from broker.wire.cluster.signed_statements import JournalHeadPosition
from broker.wire.codec import encode_untagged_struct
from broker.wire.hosts.enrollment import CACertificatesAndCRLsReply, GetCACertificatesAndCRLs
from broker.wire.hosts.roster import (
    RenameMember,
    RevocationAnswer,
    RevokeMember,
    TrustBundleContents,
    WhoAmI,
    WhoAmIAnswer,
)
from broker.wire.ids import Service
from broker.wire.journal.facts import CertificateDeploymentReported
from broker.wire.node import GetStatus, StatusView
from broker.wire.people.tokens import CreateToken, RevokeToken, TokenView
from broker.wire.revocation.reports import ReportRevocations, RevocationProof, RevocationsAdopted
from tests.models.revocation.model import generate_key
from tests.support.mesh.backup_helpers import take_backup
from tests.support.mesh.failover_helpers import copy_crls, get_ca_certificates_and_crls
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.notification_helpers import list_notified_events
from tests.support.revocation.cluster import SECTIONS, Cluster, shortened_limits
from tests.support.revocation.holders import KINDS, Holder, add_name


@pytest.fixture
def cluster(home: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """A primary without a standby, and two members."""
    monkeypatch.setitem(SECTIONS, "notify", {"webhook": "http://127.0.0.1:9/hook"})
    with install_fake_clock() as clock, shortened_limits():
        yield Cluster.create(home, clock, standby=False)


def grant(cluster: Cluster, kind: str, label: str, *, certify: bool = True) -> Holder:
    """Create a certificate holder of this kind, and issue it a certificate if `certify` is true."""
    holder, primary = Holder(kind, label, [f"{label}.home.arpa"], generate_key()), cluster.primary()
    certificate = KINDS[kind].grant(primary, holder)
    if certify:
        holder.certificates.append(certificate or KINDS[kind].obtain(primary, holder, holder.key))
        cluster.issued_serials.add(holder.certificates[0].serial)
    return holder


def revoke_guest(cluster: Cluster, label: str, serial: str = "") -> None:
    """Revoke a guest device or one of its certificates, and wait until all members know."""
    cluster.primary().ask(Service.CONSOLE, guests.RevokeGuest(label, "stolen", "ann", serial), Ack)
    cluster.settle()


def get_guest(cluster: Cluster, label: str) -> guests.GuestView:
    return cluster.primary().ask(Service.CONSOLE, guests.GetGuest(label), guests.GuestView)


def list_reviews(cluster: Cluster) -> tuple[MergeConflictListEntry, ...]:
    request = ListMergeConflictReviews()
    return cluster.primary().ask(Service.CONSOLE, request, MergeConflictListView).reviews


def list_warnings(cluster: Cluster) -> tuple[str, ...]:
    return cluster.primary().ask(Service.CONSOLE, GetStatus(), StatusView).warnings


@pytest.mark.long
def test_snapshot_rollback_keeps_revocations_and_tells_the_operator(cluster: Cluster) -> None:
    """The rollback appears in the status, in the operator's review list and in a notification."""
    phone, dora = grant(cluster, "guest", "phone"), grant(cluster, "member", "dora")
    roll_back = cluster.take_snapshot("atlas")
    cluster.primary().ask(Service.CONSOLE, RevokeMember("dora", "", "ann"), RevocationAnswer)
    revoke_guest(cluster, "phone")
    roll_back()
    cluster.settle()
    cluster.run(2_000)

    serials = {phone.certificates[0].serial, dora.certificates[0].serial}
    assert [cluster.read_crl(host) for host in cluster.nodes] == [serials] * 3
    assert get_guest(cluster, "phone").guest.state == "revoked"
    with pytest.raises(MeshError, match="dora was revoked"):
        KINDS["member"].obtain(cluster.primary(), dora, generate_key())
    (review,) = list_reviews(cluster)
    assert review.kind == "rollback"
    assert "revoked again: host dora, device phone" in review.said
    assert ("revocation.recovered", "atlas") in list_notified_events(cluster.primary())
    assert any("rolled back to an earlier state; revocations" in w for w in list_warnings(cluster))

    cluster.run(10_000)
    cluster.primary().ask(Service.CONSOLE, CloseMergeConflictReview(review.review_id, "ann"), Ack)
    assert not [text for text in list_warnings(cluster) if "review" in text or "audit" in text]


@pytest.mark.long
@pytest.mark.parametrize("restarts", [False, True])
def test_long_recovery_is_journaled_in_steps_and_the_crl_stays_complete(
    cluster: Cluster,
    monkeypatch: pytest.MonkeyPatch,
    restarts: bool,  # noqa: FBT001
) -> None:
    monkeypatch.setattr(adoption, "STEP_MAX", 2)
    phones = [grant(cluster, "guest", f"phone{number}") for number in range(5)]
    backup = take_backup(cluster["atlas"].broker)
    for phone in phones:
        revoke_guest(cluster, phone.label)
    cluster["birch"].down = cluster["cedar"].down = True
    cluster.restore("atlas", backup)
    proof = RevocationProof(bundle=cluster["cedar"].broker.subsystems.node.mesh_view.bundle_bytes)

    def count_revoked() -> int:
        return sum(get_guest(cluster, phone.label).guest.state == "revoked" for phone in phones)

    report = ReportRevocations(cluster["cedar"].peer, proof)
    cluster.primary().ask(Service.GATEWAY, report, RevocationsAdopted)
    assert count_revoked() == 2
    assert cluster.read_crl("atlas") == {phone.certificates[0].serial for phone in phones}
    if restarts:
        cluster["atlas"].restart()
    cluster.run(5_000)
    assert count_revoked() == 5
    assert len(list_reviews(cluster)) == 1


@pytest.mark.long
def test_restored_primary_recovers_a_revocation_from_one_timer_member_sync(
    cluster: Cluster,
) -> None:
    grant(cluster, "guest", "phone")
    backup = take_backup(cluster["atlas"].broker)
    cluster.timers["cedar"], cluster["birch"].down = 900, True
    revoke_guest(cluster, "phone")
    cluster["cedar"].down = True
    cluster.restore("atlas", backup)
    assert get_guest(cluster, "phone").guest.state != "revoked"
    cluster["cedar"].restart()
    cluster.block_inbound_connections("cedar")
    cluster.send_heartbeats(cluster["cedar"])
    cluster.sync(cluster["cedar"])
    assert get_guest(cluster, "phone").guest.state == "revoked"


@pytest.mark.long
def test_rolled_back_primary_issues_nothing_until_it_polls_members_for_revocations(
    cluster: Cluster,
) -> None:
    phone = grant(cluster, "guest", "phone")
    roll_back = cluster.take_snapshot("atlas")
    revoke_guest(cluster, "phone")
    roll_back()
    cluster["atlas"].tick()
    cluster.send_heartbeats(cluster["cedar"])
    cluster["atlas"].restart()
    with pytest.raises(NotPrimaryError, match="rolled back"):
        KINDS["guest"].obtain(cluster["atlas"], phone, generate_key())
    cluster.settle()
    assert get_guest(cluster, "phone").guest.state == "revoked"


@pytest.mark.long
def test_member_that_renewed_after_the_snapshot_is_still_accepted(cluster: Cluster) -> None:
    cluster["birch"].down = True
    roll_back = cluster.take_snapshot("atlas")
    cluster.renew_now("cedar")
    cluster.settle()
    roll_back()
    cluster.settle()
    who = cluster.primary().ask(Service.GATEWAY, WhoAmI(cluster["cedar"].peer), WhoAmIAnswer)
    assert who.host == "cedar"


@pytest.mark.long
def test_unknown_certificate_from_unknown_address_does_not_trigger_rollback_recovery(
    cluster: Cluster,
) -> None:
    """During rollback recovery, the primary accepts certificates that it never recorded."""
    cluster["birch"].down = True
    roll_back = cluster.take_snapshot("atlas")
    cluster.renew_now("cedar")
    cluster.settle()
    roll_back()
    broker = cluster["cedar"].broker
    broker.settings = replace(
        broker.settings, listen=replace(broker.settings.listen, mesh="10.9.9.9:1")
    )
    cluster.run(3_000)
    with pytest.raises(NotAMemberError):
        cluster.primary().ask(Service.GATEWAY, WhoAmI(cluster["cedar"].peer), WhoAmIAnswer)


@pytest.mark.long
def test_rollback_of_a_primary_with_a_standby_loses_nothing(cluster: Cluster) -> None:
    cluster.nominate_standby("birch")
    roll_back = cluster.take_snapshot("atlas")
    grant(cluster, "guest", "phone")
    cluster.settle()
    cluster.run(2_000)
    roll_back()
    cluster.send_heartbeats(cluster["cedar"])
    cluster.settle()
    assert get_guest(cluster, "phone").guest.state == "active"
    assert list_reviews(cluster) == ()


@pytest.mark.long
@pytest.mark.parametrize("certify", [True, False], ids=["certified", "invited only"])
def test_guest_revoked_after_backup_cannot_use_acme_after_restore(
    cluster: Cluster, *, certify: bool
) -> None:
    """The restored ledger may know none of the guest's certificates."""
    proxy = grant(cluster, "acme", "proxy", certify=certify)
    backup = take_backup(cluster["atlas"].broker)
    revoke_guest(cluster, "proxy")
    cluster.restore("atlas", backup)
    with pytest.raises(MeshError, match="revoked"):
        KINDS["acme"].obtain(cluster.primary(), proxy, generate_key())
    (review,) = list_reviews(cluster)
    assert (review.kind, "device proxy" in review.said) == ("recovered", True)


@pytest.mark.long
def test_old_format_bundle_revokes_a_guest_only_if_it_lists_all_the_guests_serials(
    cluster: Cluster,
) -> None:
    """Trust bundles of earlier releases list revoked serials but not the revoked guests' names."""
    phone, tv = grant(cluster, "guest", "phone"), grant(cluster, "guest", "tv")
    KINDS["guest"].obtain(cluster.primary(), tv, generate_key())
    subsystems = cluster["atlas"].broker.subsystems
    serials = (phone.certificates[0].serial, tv.certificates[0].serial)
    body = replace(subsystems.node.mesh_view.bundle, revoked_serials=serials, serial_expiries=None)
    proof = RevocationProof(
        encode_untagged_struct(sign_bundle(subsystems.authority.keys.issuer, body))
    )
    report = ReportRevocations(cluster["cedar"].peer, proof)
    cluster.primary().ask(Service.GATEWAY, report, RevocationsAdopted)
    assert [get_guest(cluster, name).guest.state for name in ("phone", "tv")] == [
        "revoked",
        "active",
    ]
    assert cluster.read_crl("atlas") == set(serials)


@pytest.mark.long
def test_member_keeps_and_reports_a_crl_that_is_newer_than_its_bundle(cluster: Cluster) -> None:
    phone = grant(cluster, "guest", "phone")
    cluster.settle()
    roll_back = cluster.take_snapshot("atlas")
    cluster.primary().ask(Service.CONSOLE, guests.RevokeGuest("phone", "", "ann"), Ack)
    copy_crls(cluster, "cedar")
    roll_back()
    cluster["atlas"].tick()
    for label in ("tv", "radio"):
        grant(cluster, "guest", label)
        cluster.primary().ask(Service.CONSOLE, guests.RevokeGuest(label, "", "ann"), Ack)
    with pytest.raises(BundleRejectedError, match=phone.certificates[0].serial):
        copy_crls(cluster, "cedar")
    assert cluster.read_crl("cedar") == {phone.certificates[0].serial}
    cluster["cedar"].restart()
    cluster.settle()
    assert cluster.read_crl("cedar") == cluster.issued_serials
    assert get_guest(cluster, "phone").guest.state == "revoked"


@pytest.mark.long
def test_reported_crl_does_not_revoke_a_member_that_was_only_renamed(cluster: Cluster) -> None:
    """The restored ledger treats the revoked pre-rename certificate as the current one."""
    dora = grant(cluster, "member", "dora")
    backup, primary = take_backup(cluster["atlas"].broker), cluster.primary()
    member = primary.broker.ledger.member_by_host("dora")
    outgrown = {dora.certificates[0].serial}
    primary.ask(Service.CONSOLE, RenameMember("dora", "dune", "ann"), Reply)
    dora.label = "dune"
    serial = KINDS["member"].obtain(primary, dora, generate_key()).serial
    served = CertificateDeploymentReported(member.member_id, serial, "served", "")
    primary.broker.dispatch_request_batch([], lambda batch: batch.append(served, "dune"))
    cluster.settle()
    cluster.restore("atlas", backup)
    cluster.settle()
    assert cluster.read_crl("atlas") == outgrown
    crl = get_ca_certificates_and_crls(cluster, "atlas").crl
    report = ReportRevocations(cluster["cedar"].peer, RevocationProof(crl=crl))
    cluster.primary().ask(Service.GATEWAY, report, RevocationsAdopted)
    assert cluster.primary().broker.ledger.member(member.member_id).state == "active"
    assert cluster.read_crl("atlas") == outgrown


@pytest.mark.long
def test_revocation_report_with_a_foreign_or_invalid_crl_is_rejected(
    cluster: Cluster, home: Path
) -> None:
    (home / "other").mkdir()
    broker = InProcessBroker.create_with_new_mesh(home / "other")
    other = broker.ask(Service.GATEWAY, GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply).crl
    for proof in (RevocationProof(crl=other), RevocationProof(crl=b"junk"), RevocationProof()):
        report = ReportRevocations(cluster["cedar"].peer, proof)
        with pytest.raises(BundleRejectedError):
            cluster.primary().ask(Service.GATEWAY, report, RevocationsAdopted)


@pytest.mark.long
def test_expired_serial_dropped_from_the_crl_is_not_reported_as_a_lost_revocation(
    cluster: Cluster,
) -> None:
    csr = make_csr("badge")
    request = guests.IssueGuestCertificate("badge", csr, (), "client", 3_600, "csr", "ann")
    issued = cluster.primary().ask(Service.CONSOLE, request, guests.GuestCertificateIssued).issued
    cluster.issued_serials.add(issued.serial)
    revoke_guest(cluster, "badge")
    assert cluster.read_crl("cedar") == {issued.serial}
    cluster.clock.advance(2 * 3_600_000)
    cluster.settle()
    tv = grant(cluster, "guest", "tv")
    revoke_guest(cluster, "tv")
    assert cluster.read_crl("cedar") == {tv.certificates[0].serial}
    assert cluster["cedar"].broker.subsystems.node.mesh_view.proofs_reported == 0


@pytest.mark.long
@pytest.mark.parametrize("successor", ["none", "standby at the time", "nominated later"])
def test_reported_old_crl_with_a_pruned_expired_serial_creates_no_operator_review(
    cluster: Cluster, successor: str
) -> None:
    def issue() -> str:
        csr = make_csr("badge")
        request = guests.IssueGuestCertificate("badge", csr, (), "client", 3_600, "csr", "ann")
        answer = cluster.primary().ask(Service.CONSOLE, request, guests.GuestCertificateIssued)
        cluster.issued_serials.add(answer.issued.serial)
        return answer.issued.serial

    if successor == "standby at the time":
        cluster.nominate_standby("birch")
    serial = issue()
    revoke_guest(cluster, "badge", serial)
    proof = RevocationProof(crl=get_ca_certificates_and_crls(cluster, "atlas").crl)
    cluster.clock.advance(2 * 3_600_000)
    cluster.settle()
    issue()
    revoke_guest(cluster, "badge", issue())
    if successor == "nominated later":
        cluster.nominate_standby("birch")
    if successor != "none":
        cluster.settle()
        cluster["atlas"].down = True
        cluster.run(60_000, until=lambda: cluster.is_active_primary(cluster["birch"]))
        cluster.settle()
    assert cluster.primary().broker.ledger.find_certificate(serial) is None
    for _ in range(2):
        report = ReportRevocations(cluster["cedar"].peer, proof)
        cluster.primary().ask(Service.GATEWAY, report, RevocationsAdopted)
        assert list_reviews(cluster) == ()


@pytest.mark.long
def test_replayed_revocation_report_does_not_remove_a_guest_name_that_was_readded(
    cluster: Cluster,
) -> None:
    proxy, name = grant(cluster, "guest", "proxy"), "bank.home.arpa"
    add_name(cluster.primary(), proxy, name)
    roll_back = cluster.take_snapshot("atlas")
    remove = guests.ChangeGuestNames("proxy", (), (name,), "ann")
    cluster.primary().ask(Service.CONSOLE, remove, guests.GuestView)
    cluster.settle()
    proof = RevocationProof(cluster["cedar"].broker.subsystems.node.mesh_view.bundle_bytes)
    roll_back()
    cluster.settle()
    assert name not in get_guest(cluster, "proxy").guest.names
    add_name(cluster.primary(), proxy, name)
    report = ReportRevocations(cluster["cedar"].peer, proof)
    cluster.primary().ask(Service.GATEWAY, report, RevocationsAdopted)
    assert name in get_guest(cluster, "proxy").guest.names


@pytest.mark.long
def test_revoked_api_token_stays_revoked_after_a_rollback(cluster: Cluster) -> None:
    create = CreateToken("ab" * 32, "grafana", ("read",), 3_600, "ann")
    cluster.primary().ask(Service.CONSOLE, create, TokenView)
    roll_back = cluster.take_snapshot("atlas")
    cluster.primary().ask(Service.CONSOLE, RevokeToken("grafana", "ann"), Ack)
    cluster.settle()
    roll_back()
    cluster.settle()
    assert cluster.primary().broker.ledger.token("ab" * 32).revoked


@pytest.mark.long
def test_revocation_reply_still_reports_the_restore_time_after_failover(cluster: Cluster) -> None:
    grant(cluster, "guest", "phone")
    grant(cluster, "member", "dora")
    assert get_guest(cluster, "phone").restored_at is None
    backup = take_backup(cluster["atlas"].broker)
    grant(cluster, "guest", "tablet")
    cluster.run(3_000)
    cluster.restore("atlas", backup)
    cluster.settle()
    cluster.nominate_standby("birch")
    cluster.settle()
    cluster["atlas"].down = True
    cluster.run(30_000, until=lambda: cluster.is_active_primary(cluster["birch"]))
    answer = cluster.primary().ask(
        Service.CONSOLE, RevokeMember("dora", "", "ann"), RevocationAnswer
    )
    assert answer.restored_at is not None
    assert get_guest(cluster, "phone").restored_at == answer.restored_at


@pytest.mark.long
def test_revoked_serials_stored_by_an_earlier_release_stay_on_the_crl(cluster: Cluster) -> None:
    class StoredByEarlierRelease(Body, frozen=True):
        serials: tuple[str, ...]

    stored, atlas = encode_untagged_struct(StoredByEarlierRelease(("4abc",))), cluster["atlas"]
    atlas.broker.dispatch_request_batch(
        [], lambda batch: batch.set_node_local_value(LOCAL_STILL_REVOKED, stored)
    )
    atlas.restart()
    cluster.issued_serials.add("4abc")
    grant(cluster, "guest", "tv")
    revoke_guest(cluster, "tv")
    assert "4abc" in cluster.read_crl("cedar")


@pytest.mark.long
def test_nodes_stop_relaying_heartbeats_signed_by_a_retired_ca(
    cluster: Cluster, log_lines: Callable[[], list[str]]
) -> None:
    cluster.nominate_standby("birch")
    cluster.run(3_000)
    cluster["atlas"].down, cluster.renewing = True, True
    cluster.run(20_000, until=lambda: cluster.is_active_primary(cluster["birch"]))
    cluster["atlas"].down = False
    cluster.settle()
    cluster.start()
    cluster.run(15_000)
    cluster.finish()
    cluster.run(300_000, until=lambda: cluster.status().phase == "none")
    cluster.run(5_000)
    rejections = log_lines().count("claim.rejected")
    cluster.run(65_000)
    assert log_lines().count("claim.rejected") == rejections


def test_carrying_revoked_serials_into_a_new_term_takes_linear_time() -> None:
    """Work is measured by counting how often serials are hashed or compared, not by timing."""
    operations = 0

    class CountedSerial(str):
        __slots__ = ()

        def __hash__(self) -> int:
            nonlocal operations
            operations += 1
            return str.__hash__(self)

        def __eq__(self, other: object) -> bool:
            nonlocal operations
            operations += 1
            return str.__eq__(self, other)

    def make_bundle(term: int, numbers: range) -> TrustBundleContents:
        serials = tuple(CountedSerial(f"{number:x}") for number in numbers)
        head = JournalHeadPosition(term, 9, "cc", "atlas", UnixSeconds(0))
        return TrustBundleContents("aa", "bb", head, 9, (), serials, (), serial_expiries=())

    old, new = make_bundle(1, range(2_000)), make_bundle(2, range(1_000, 3_000))
    memory = revocations.remember_missing_from_bundle(
        revocations.RememberedRevocations(), old, b"", new, ("bb",), 0
    )
    required = revocations.find_serials_next_crl_must_list(memory, new, old.revoked_serials, 0)
    assert (len(memory.omitted), len(required)) == (1_000, 2_000)
    assert operations < 30 * 2_000
