"""Renaming members and changing their SANs, on the primary and on the renamed node."""

import shutil
from pathlib import Path

import msgspec
import pytest
from cryptography import x509

from broker.common.clock import wall_clock_s
from broker.common.errors import ConflictError, NameNotAllowedError, NotFoundError
from broker.server.holders.roster.lifecycle import symlink_renamed_certificate_directory
from broker.server.rules.pki.authority import der_to_pem
from broker.server.rules.pki.signed_statements import sign_host_name_statement
from broker.wire.base import Ack
from broker.wire.cluster.failover import NominateStandby
from broker.wire.cluster.signed_statements import MemberNameStatement, SignedMemberName
from broker.wire.events import RoleChanged, WorkAvailable
from broker.wire.hosts.renewal import RenewalAnswer, RenewCallerCertificate, RenewWithLease
from broker.wire.hosts.roster import (
    ChangeMemberSANs,
    GetMember,
    HeartbeatAnswer,
    ListMembers,
    MembersView,
    MemberView,
    RecordHeartbeat,
    ReinstateMember,
    RenameMember,
    ReportHeartbeatReply,
    RequestMemberRenewal,
    RevocationAnswer,
    RevokeMember,
    WhoAmI,
    WhoAmIAnswer,
)
from broker.wire.ids import Service
from broker.wire.node import GetStatus, Membership, StatusView
from broker.wire.processes.work import LeaseWork, LeaseWorkReply, RenewMember, RenewOwnCertificate
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.mesh.failover_helpers import MakeMesh, stop_primary_and_await_failover
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.in_process_mesh import InProcessMesh


@pytest.fixture
def mesh(make_mesh: MakeMesh) -> InProcessMesh:
    """A mesh with primary atlas and members birch and cedar."""
    return make_mesh("birch", "cedar")


@pytest.fixture
def mesh_with_standby(mesh: InProcessMesh) -> InProcessMesh:
    """The same mesh with birch as standby."""
    mesh.nominate_standby("birch")
    return mesh


def rename_member(mesh: InProcessMesh, old: str, new: str, *, dry_run: bool = False) -> MemberView:
    """Send an operator's rename request to the primary."""
    request = RenameMember(old, new, "ann", dry_run)
    return mesh.primary().ask(Service.CONSOLE, request, MemberView)


def read_membership_file(mesh: InProcessMesh, host: str) -> Membership:
    """Read the node's membership file."""
    raw = mesh[host].broker.paths.membership.read_bytes()
    return msgspec.json.decode(raw, type=Membership)


def get_certificate_dns_names(der: bytes) -> list[str]:
    """Return the DNS names of a certificate."""
    leaf = x509.load_der_x509_certificate(der)
    sans = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return sans.get_values_for_type(x509.DNSName)


def test_rename_keeps_member_id_and_addresses_and_updates_sans(mesh: InProcessMesh) -> None:
    before = mesh["atlas"].broker.ledger.member_by_host("cedar")
    view = rename_member(mesh, "cedar", "oak")
    after = mesh["atlas"].broker.ledger.member_by_host("oak")
    assert before is not None
    assert after is not None
    assert (after.member_id, after.joined_at) == (before.member_id, before.joined_at)
    assert after.sans == ("oak.home.internal", "oak.local", "127.0.0.3") == view.member.sans
    assert after.endpoint.addresses == before.endpoint.addresses
    assert after.endpoint.server_name == "oak.home.internal"
    shown = mesh["atlas"].ask(Service.CONSOLE, ListMembers(), MembersView)
    assert [line.host for line in shown.members] == ["atlas", "birch", "oak"]


def test_repeated_rename_is_reported_as_already_done(mesh: InProcessMesh) -> None:
    rename_member(mesh, "cedar", "oak")
    names = ChangeMemberSANs("oak", ("wiki.home.internal",), (), "ann")
    mesh.primary().ask(Service.CONSOLE, names, MemberView)
    with pytest.raises(ConflictError) as raised:
        rename_member(mesh, "cedar", "oak")
    assert raised.value.already
    for old, new in (("cedar", "birch"), ("elm", "oak")):
        with pytest.raises(NotFoundError):
            rename_member(mesh, old, new)


def test_dry_run_rename_shows_new_names_and_changes_nothing(mesh: InProcessMesh) -> None:
    head = mesh["atlas"].broker.ledger.head
    view = rename_member(mesh, "cedar", "oak", dry_run=True)
    assert (view.member.host, view.member.sans[0]) == ("oak", "oak.home.internal")
    assert mesh["atlas"].broker.ledger.head == head


def test_member_adopts_and_persists_new_name_on_next_heartbeat(mesh: InProcessMesh) -> None:
    mesh.run(2_000)
    rename_member(mesh, "cedar", "oak")
    cedar = mesh["cedar"]
    mesh.run(3_000, until=lambda: cedar.broker.subsystems.node.host == "oak")
    saved = read_membership_file(mesh, "cedar")
    assert (saved.host, saved.server_name) == ("oak", "oak.home.internal")
    assert any(isinstance(event, RoleChanged) for event in cedar.broker.events)
    assert WorkAvailable(Service.RENEWAL) in cedar.broker.events
    cedar.restart()
    assert cedar.broker.subsystems.node.host == "oak"
    assert cedar.role == "member"
    status = cedar.ask(Service.CONSOLE, GetStatus(), StatusView)
    assert status.node.host == "oak"


def test_renamed_member_renews_immediately_using_old_certificate(mesh: InProcessMesh) -> None:
    mesh.run(2_000)
    rename_member(mesh, "cedar", "oak")
    cedar = mesh["cedar"]
    mesh.run(3_000, until=lambda: cedar.broker.subsystems.node.host == "oak")
    lease = cedar.ask(Service.RENEWAL, LeaseWork(), LeaseWorkReply).lease
    assert lease is not None
    assert isinstance(lease.item, RenewOwnCertificate)
    assert (lease.item.host, lease.item.sans) == ("oak", ("oak.home.internal",))
    certs = cedar.broker.paths.certificates
    assert (certs / "oak" / "live" / "cert.pem").read_bytes() == (
        certs / "cedar" / "live" / "cert.pem"
    ).read_bytes()
    request = RenewCallerCertificate(peer=cedar.peer, csr=make_csr("oak"))
    issued = mesh["atlas"].ask(Service.GATEWAY, request, RenewalAnswer).issued
    assert get_certificate_dns_names(issued.leaf) == ["oak.home.internal", "oak.local"]
    who = mesh["atlas"].ask(Service.GATEWAY, WhoAmI(cedar.peer), WhoAmIAnswer)
    assert who.host == "oak"


def change_member_sans(
    mesh: InProcessMesh, host: str, *add: str, remove: tuple[str, ...] = (), dry_run: bool = False
) -> MemberView:
    """Send an operator's request to add or remove SANs to the primary."""
    request = ChangeMemberSANs(host, add, remove, "ann", dry_run)
    return mesh.primary().ask(Service.CONSOLE, request, MemberView)


def test_changing_member_sans_triggers_immediate_renewal(mesh: InProcessMesh) -> None:
    mesh.run(2_000)
    view = change_member_sans(
        mesh, "cedar", "Wiki.home.internal", "10.0.0.9", remove=("cedar.local",)
    )
    sites = ("wiki.home.internal", "10.0.0.9")
    assert view.member.sans == ("cedar.home.internal", "127.0.0.3", *sites)
    mesh.run(1_000)
    broker = mesh["atlas"].broker
    worker = broker.register_worker(Service.RENEWAL)
    lease = broker.send(worker, LeaseWork(), LeaseWorkReply).lease
    assert lease is not None
    assert isinstance(lease.item, RenewMember)
    assert lease.item.host == "cedar"
    request = RenewWithLease(lease.lease_id, make_csr("cedar"))
    issued = broker.send(worker, request, RenewalAnswer).issued
    assert get_certificate_dns_names(issued.leaf) == ["cedar.home.internal", "wiki.home.internal"]
    member = broker.ledger.member_by_host("cedar")
    assert member is not None
    certificate = broker.ledger.certificate(member.current_serial)
    assert certificate is not None
    assert certificate[1].renew_at > certificate[1].not_before + 3600


def test_requested_renewal_is_pushed_once(mesh: InProcessMesh) -> None:
    mesh.run(2_000)
    broker = mesh["atlas"].broker
    before = broker.ask(Service.CONSOLE, RequestMemberRenewal("cedar", "ann"), MemberView).member
    mesh.run(1_000)
    worker = broker.register_worker(Service.RENEWAL)
    lease = broker.send(worker, LeaseWork(), LeaseWorkReply).lease
    assert lease is not None
    assert (type(lease.item), lease.item.host) == (RenewMember, "cedar")
    request = RenewWithLease(lease.lease_id, make_csr("cedar"))
    assert broker.send(worker, request, RenewalAnswer).issued.serial != before.serial
    assert broker.ledger.members_due_for_renewal(wall_clock_s(), 10, (0, "")) == []


def test_sans_of_primary_and_standby_can_be_changed(mesh_with_standby: InProcessMesh) -> None:
    change_member_sans(mesh_with_standby, "atlas", "wiki.home.internal")
    lease = mesh_with_standby["atlas"].ask(Service.RENEWAL, LeaseWork(), LeaseWorkReply).lease
    assert lease is not None
    assert isinstance(lease.item, RenewOwnCertificate)
    change_member_sans(mesh_with_standby, "birch", "photos.home.internal")
    mesh_with_standby.run(2_000)
    follower = mesh_with_standby["birch"].broker.ledger.member_by_host("birch")
    assert follower is not None
    assert "photos.home.internal" in follower.sans


def test_hostname_that_matches_another_members_san_is_rejected(mesh: InProcessMesh) -> None:
    """The holder of that SAN could impersonate the new host."""
    change_member_sans(mesh, "cedar", "oak.home.internal")
    with pytest.raises(NameNotAllowedError, match="cedar"):
        mesh.join("oak", 7)
    with pytest.raises(NameNotAllowedError, match="cedar"):
        rename_member(mesh, "birch", "oak")
    change_member_sans(mesh, "cedar", remove=("Oak.home.internal",))
    rename_member(mesh, "birch", "oak")


@pytest.mark.long
def test_san_change_triggers_ca_initiated_renewal_even_for_a_self_renewing_member(
    mesh: InProcessMesh,
) -> None:
    mesh.run(70_000)
    request = RenewCallerCertificate(peer=mesh["cedar"].peer, csr=make_csr("cedar"))
    mesh["atlas"].ask(Service.GATEWAY, request, RenewalAnswer)
    mesh.run(70_000)  # a host is attempted at most once a minute
    assert mesh["atlas"].ask(Service.RENEWAL, LeaseWork(), LeaseWorkReply).lease is None
    change_member_sans(mesh, "cedar", "wiki.home.internal")
    mesh.run(1_000)
    lease = mesh["atlas"].ask(Service.RENEWAL, LeaseWork(), LeaseWorkReply).lease
    assert lease is not None
    assert lease.item.host == "cedar"


@pytest.mark.long
def test_primary_san_change_still_triggers_renewal_after_restart(mesh: InProcessMesh) -> None:
    mesh.run(70_000)
    change_member_sans(mesh, "atlas", "wiki.home.internal")
    mesh["atlas"].restart()
    mesh["atlas"].report_own_certificate()
    mesh.run(1_000)
    lease = mesh["atlas"].ask(Service.RENEWAL, LeaseWork(), LeaseWorkReply).lease
    assert lease is not None
    assert isinstance(lease.item, RenewOwnCertificate)


def test_invalid_san_changes_are_rejected(mesh: InProcessMesh) -> None:
    with pytest.raises(NameNotAllowedError, match="too many"):
        change_member_sans(mesh, "cedar", *(f"site-{number}.home.internal" for number in range(62)))
    for add, error in (
        ("birch.home.internal", NameNotAllowedError),
        ("wiki.example.com", NameNotAllowedError),
        ("cedar.local", ConflictError),
    ):
        with pytest.raises(error):
            change_member_sans(mesh, "cedar", add)
    for remove in ("cedar.home.internal", "other.home.internal"):
        with pytest.raises(ConflictError):
            change_member_sans(mesh, "cedar", remove=(remove,))
    with pytest.raises(NotFoundError):
        change_member_sans(mesh, "elm", "wiki.home.internal")
    head = mesh["atlas"].broker.ledger.head
    change_member_sans(mesh, "cedar", "wiki.home.internal", dry_run=True)
    assert mesh["atlas"].broker.ledger.head == head


def test_pending_renewal_for_new_name_is_requested_again_after_restart(
    mesh: InProcessMesh,
) -> None:
    mesh.run(2_000)
    rename_member(mesh, "cedar", "oak")
    cedar = mesh["cedar"]
    mesh.run(3_000, until=lambda: cedar.broker.subsystems.node.host == "oak")
    cedar.restart()
    assert not cedar.broker.subsystems.renewal.force_renewal
    mesh.run(3_000, until=lambda: cedar.broker.subsystems.renewal.force_renewal)


def test_heartbeat_does_not_force_renewal_when_name_matches(mesh: InProcessMesh) -> None:
    mesh.run(4_000)
    assert not mesh["cedar"].broker.subsystems.renewal.force_renewal


def test_lagging_standby_does_not_revert_rename(mesh_with_standby: InProcessMesh) -> None:
    mesh_with_standby.run(2_000)
    mesh_with_standby.partition("atlas", "birch")
    rename_member(mesh_with_standby, "cedar", "oak")
    mesh_with_standby.run(
        3_000, until=lambda: mesh_with_standby["cedar"].broker.subsystems.node.host == "oak"
    )
    mesh_with_standby.run(2_000)
    assert read_membership_file(mesh_with_standby, "cedar").host == "oak"


def make_signed_rename_heartbeat_reply(
    mesh: InProcessMesh, member: str, host: str, *, sequence: int = 10_000
) -> HeartbeatAnswer:
    """Return a heartbeat reply in which atlas, using the issuing key, names `member` as `host`."""
    issuer = mesh["atlas"].broker.subsystems.authority.keys.issuer
    assert issuer is not None
    known = read_membership_file(mesh, member)
    named = MemberNameStatement(known.mesh_id, known.member_id, host, 1, sequence)
    return HeartbeatAnswer(
        True, None, 1, 0, wall_clock_s(), 1000, named=sign_host_name_statement(issuer, named)
    )


def test_signed_rename_replayed_to_another_member_does_not_rename_that_member(
    mesh: InProcessMesh,
) -> None:
    mesh.join("elm", 4)
    mesh.run(2_000)
    reply = make_signed_rename_heartbeat_reply(mesh, "elm", "oak")
    mesh["cedar"].ask(Service.HEARTBEAT, ReportHeartbeatReply("atlas", reply), Ack)
    assert read_membership_file(mesh, "cedar").host == "cedar"
    mesh["elm"].ask(Service.HEARTBEAT, ReportHeartbeatReply("atlas", reply), Ack)
    assert read_membership_file(mesh, "elm").host == "oak"


def test_replaying_an_older_signed_rename_does_not_restore_the_former_name(
    mesh: InProcessMesh,
) -> None:
    mesh.run(2_000)
    cedar = mesh["cedar"]
    older, newer = (
        make_signed_rename_heartbeat_reply(mesh, "cedar", "oak"),
        make_signed_rename_heartbeat_reply(mesh, "cedar", "yew", sequence=10_001),
    )
    for answer, host in ((older, "oak"), (newer, "yew"), (older, "yew")):
        cedar.ask(Service.HEARTBEAT, ReportHeartbeatReply("atlas", answer), Ack)
        assert read_membership_file(mesh, "cedar").host == host


def test_rename_with_a_forged_signature_is_ignored(mesh: InProcessMesh) -> None:
    mesh.run(2_000)
    signed = make_signed_rename_heartbeat_reply(mesh, "cedar", "oak").named
    assert signed is not None
    forged = SignedMemberName(signed.body.replace(b"oak", b"elm"), signed.signature)
    answer = HeartbeatAnswer(True, None, 1, 0, wall_clock_s(), 1000, named=forged)
    mesh["cedar"].ask(Service.HEARTBEAT, ReportHeartbeatReply("atlas", answer), Ack)
    assert read_membership_file(mesh, "cedar").host == "cedar"


def test_only_the_active_primary_signs_statements_of_a_members_name(
    mesh_with_standby: InProcessMesh,
) -> None:
    mesh_with_standby.run(2_000)
    cedar = mesh_with_standby["cedar"]
    rename_member(mesh_with_standby, "cedar", "oak")
    for host, named in {"atlas": True, "birch": False}.items():
        beat = RecordHeartbeat(
            peer=cedar.peer,
            pin="",
            served_serial="",
            served_not_after=None,
            served="unknown",
            endpoint=None,
            clock=wall_clock_s(),
            bundle_sequence=0,
            term=1,
        )
        signed = mesh_with_standby[host].ask(Service.GATEWAY, beat, HeartbeatAnswer).named
        assert (signed is not None) == named


def test_signed_rename_is_accepted_only_from_the_current_primary(
    mesh_with_standby: InProcessMesh,
) -> None:
    mesh_with_standby.run(2_000)
    cedar = mesh_with_standby["cedar"]
    answer = make_signed_rename_heartbeat_reply(mesh_with_standby, "cedar", "oak")
    cedar.ask(Service.HEARTBEAT, ReportHeartbeatReply("birch", answer), Ack)
    assert read_membership_file(mesh_with_standby, "cedar").host == "cedar"
    cedar.ask(Service.HEARTBEAT, ReportHeartbeatReply("atlas", answer), Ack)
    assert read_membership_file(mesh_with_standby, "cedar").host == "oak"


@pytest.mark.parametrize("hostname", ["../../etc", "a/b", "oak\n", "*.oak", "x" * 300])
def test_invalid_hostname_from_primary_creates_no_directory(
    mesh: InProcessMesh, hostname: str
) -> None:
    mesh.run(2_000)
    cedar = mesh["cedar"]
    answer = make_signed_rename_heartbeat_reply(mesh, "cedar", hostname)
    cedar.ask(Service.HEARTBEAT, ReportHeartbeatReply("atlas", answer), Ack)
    assert read_membership_file(mesh, "cedar").host == "cedar"
    assert sorted(entry.name for entry in cedar.broker.paths.certificates.iterdir()) == ["cedar"]


def test_rename_to_disallowed_or_taken_name_is_rejected(mesh: InProcessMesh) -> None:
    for new, error_type in {
        "oak.example.com": NameNotAllowedError,
        "Oak": NameNotAllowedError,
        "cedar": ConflictError,
        "atlas": ConflictError,
    }.items():
        with pytest.raises(error_type):
            rename_member(mesh, "cedar", new)
    with pytest.raises(NotFoundError):
        rename_member(mesh, "elm", "oak")
    assert mesh["atlas"].broker.ledger.member_by_host("cedar") is not None


@pytest.mark.parametrize("host", ["atlas", "birch"])
def test_ca_key_holder_cannot_be_renamed(mesh_with_standby: InProcessMesh, host: str) -> None:
    """Leader heartbeats, role reports and key packages identify a key holder by name."""
    with pytest.raises(ConflictError, check=has_reason(Reason.MEMBER_IS_KEY_HOLDER)):
        rename_member(mesh_with_standby, host, "oak")


def test_rename_cannot_redirect_standby_nomination(mesh: InProcessMesh) -> None:
    """Permission to rename members must not decide which machine gets the CA key."""
    mesh.join("elm", 4)
    mesh["atlas"].ask(Service.CONSOLE, NominateStandby("cedar", "ann"), Ack)
    with pytest.raises(ConflictError, check=has_reason(Reason.MEMBER_IS_KEY_HOLDER)):
        rename_member(mesh, "cedar", "oak")
    with pytest.raises(ConflictError, match="cedar is an active host"):
        rename_member(mesh, "elm", "cedar")


def test_member_cannot_take_the_name_of_a_revoked_host_until_that_name_is_reinstated(
    mesh: InProcessMesh,
) -> None:
    mesh.join("elm", 4)
    atlas = mesh["atlas"]
    atlas.ask(Service.CONSOLE, RevokeMember("elm", "stolen", "ann"), RevocationAnswer)
    with pytest.raises(ConflictError) as refused:
        rename_member(mesh, "cedar", "elm")
    assert "host reinstate elm" in refused.value.hint
    atlas.ask(Service.CONSOLE, ReinstateMember("elm", "ann"), Ack)
    assert rename_member(mesh, "cedar", "elm").member.host == "elm"


def test_name_freed_by_rename_can_be_reused(mesh: InProcessMesh) -> None:
    rename_member(mesh, "cedar", "oak")
    mesh.join("elm", 4)
    assert rename_member(mesh, "elm", "cedar").member.host == "cedar"


def test_rename_survives_failover(mesh_with_standby: InProcessMesh) -> None:
    rename_member(mesh_with_standby, "cedar", "oak")
    mesh_with_standby.run(2_000, until=lambda: mesh_with_standby.lag("birch") == 0)
    stop_primary_and_await_failover(mesh_with_standby)
    view = mesh_with_standby["birch"].ask(Service.CONSOLE, GetMember("oak"), MemberView)
    assert view.member.host == "oak"
    mesh_with_standby.run(
        3_000, until=lambda: mesh_with_standby["cedar"].broker.subsystems.node.host == "oak"
    )


def test_host_revoked_by_a_former_primary_has_its_name_blocked_after_split_brain_merge(
    mesh_with_standby: InProcessMesh,
) -> None:
    mesh_with_standby.run(2_000)
    mesh_with_standby.partition("atlas", "birch")
    mesh_with_standby.partition("atlas", "cedar")
    mesh_with_standby["atlas"].ask(
        Service.CONSOLE, RevokeMember("cedar", "stolen", "ann"), RevocationAnswer
    )
    mesh_with_standby.run(
        14_000, until=lambda: mesh_with_standby.is_active_primary(mesh_with_standby["birch"])
    )
    mesh_with_standby.cuts.clear()
    mesh_with_standby.run(
        20_000,
        until=lambda: (
            mesh_with_standby["birch"].broker.ledger.find_revocation_blocking_host_name("cedar")
            is not None
        ),
    )
    assert mesh_with_standby["birch"].broker.ledger.member_by_host("cedar") is None


def test_rename_keeps_old_and_new_certificate_paths_and_moves_a_clashing_directory_aside(
    home: Path,
) -> None:
    for host in ("nas", "files"):
        (home / host / "v0001").mkdir(parents=True)
        (home / host / "v0001" / "cert.pem").write_text(host)
        (home / host / "live").symlink_to("v0001")
    symlink_renamed_certificate_directory(home, "nas", "files")
    assert (home / "files" / "live" / "cert.pem").read_text() == "nas"
    symlink_renamed_certificate_directory(home, "nas", "files")
    symlink_renamed_certificate_directory(home, "files", "media")
    symlink_renamed_certificate_directory(home, "media", "nas")
    assert (home / "media" / "live" / "cert.pem").read_text() == "nas"
    assert (home / "nas" / "live" / "cert.pem").read_text() == "nas"
    aside = [entry for entry in home.iterdir() if entry.name.startswith("files.aside-")]
    assert [(entry / "live" / "cert.pem").read_text() for entry in aside] == ["files"]


@pytest.mark.long
@pytest.mark.parametrize("follows", [True, False])
def test_start_links_the_names_of_a_renamed_host_after_a_copy_without_symlinks(
    mesh: InProcessMesh, *, follows: bool
) -> None:
    cedar, root = mesh["cedar"], mesh["cedar"].broker.paths.certificates
    for host in ("birch", "cedar"):  # the first stands for an earlier membership
        request = RenewCallerCertificate(peer=mesh[host].peer, csr=make_csr(host))
        mesh.clock.advance(61_000)
        mesh.run(10_000)
        issued = mesh["atlas"].ask(Service.GATEWAY, request, RenewalAnswer).issued
        (root / host / "v0001").mkdir(parents=True)
        (root / host / "v0001" / "cert.pem").write_text(der_to_pem(issued.leaf))
    rename_member(mesh, "cedar", "oak")
    mesh.run(3_000, until=lambda: cedar.broker.subsystems.node.host == "oak")
    (root / "oak").unlink()
    if follows:
        shutil.copytree(root / "cedar", root / "oak")
    cedar.restart()
    assert (root / "oak" / "v0001").samefile(root / "cedar" / "v0001")
    assert sorted(path.name for path in root.iterdir()) == ["birch", "cedar", "oak"]
    assert not (root / "birch").is_symlink()
