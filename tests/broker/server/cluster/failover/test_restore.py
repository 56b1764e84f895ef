"""Restoring a mesh from a backup and its recovery kit, without undoing later revocations."""

from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import (
    BackupRejectedError,
    BadPassphraseError,
    BundleRejectedError,
    MeshExistsError,
    NotPrimaryError,
    RevokedError,
    WithheldError,
)
from broker.common.units import UnixSeconds
from broker.server.authority.keys.vault import load_ca_key_directory
from broker.server.cluster.backup.file import read_signed_trailer
from broker.server.cluster.failover import post_restore
from broker.server.cluster.failover.post_restore import RESTORE_TERM_STEP
from broker.server.cluster.failover.takeover import feed_peer_message_to_election
from broker.server.engine.node.membership import read_membership, write_membership
from broker.server.engine.peers import presence
from broker.server.ledger.ledger import Ledger
from broker.server.rules.failover_election.inputs import JournalTermAndSequence, PeerObservation
from broker.server.rules.failover_election.phases import Phase
from broker.server.rules.pki.backup_format import SignedHeader, decode_header, encode_trailer
from broker.server.rules.pki.bundle import sign_bundle
from broker.server.rules.pki.seal import decrypt_root_key, unlock_ca_keys_with_passphrase
from broker.wire.authority.ca import CAInfoView, LockAuthority
from broker.wire.base import Ack
from broker.wire.certificates.guests import AuthorizeServiceCertificate, GuestView
from broker.wire.cluster.backup import (
    GetRestorePollPlan,
    PostRestoreBundleQueryPlan,
    ReportInquiryAnswer,
    SubmitBundleFetchedAfterRestore,
)
from broker.wire.cluster.failover import (
    PromoteNode,
    PromotionAnswer,
    RemoveStandby,
    StepDown,
    StepDownAnswer,
)
from broker.wire.cluster.failover_probes import DiscoveredMDNSService, ReportProbeResults
from broker.wire.cluster.signed_statements import JournalHeadPosition, SignedStatementGossip
from broker.wire.codec import decode_journal_record, encode_untagged_struct
from broker.wire.hosts.enrollment import CreateInvite, InviteView
from broker.wire.hosts.roster import (
    GetTrustBundle,
    InstallTrustBundle,
    RevocationAnswer,
    RevokeMember,
    TrustBundleInstalled,
    TrustBundleReply,
    WhoAmI,
    WhoAmIAnswer,
)
from broker.wire.ids import Service
from broker.wire.journal.facts import BackupRestored, FailoverPromoted
from broker.wire.monitoring.problems import Problem, ProblemCode
from broker.wire.node import GetNode, GetStatus, NodeView, StatusView
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.mesh.backup_helpers import (
    RestoreTarget,
    restore_node_from_backup,
    run_until_restored_node_is_primary,
    take_backup,
)
from tests.support.mesh.failover_helpers import (
    MakeMesh,
    get_journal_event_names,
    stop_primary_and_await_failover,
)
from tests.support.mesh.in_process_broker import PASSPHRASE, InProcessBroker, make_broker_settings
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode


def get_warning(node: InProcessNode) -> Problem:
    warning = post_restore.find_warning(node.broker.subsystems.failover)
    assert warning is not None
    return warning


def revoke_member_and_propagate(mesh: InProcessMesh, host: str) -> None:
    """Revoke a member on the primary and run the mesh until the others know."""
    request = RevokeMember(host=host, reason="stolen", operator="ann", dry_run=False)
    mesh.primary().ask(Service.CONSOLE, request, RevocationAnswer)
    mesh.run(3_000)


def get_recovery_secret(node: InProcessNode) -> str:
    """Return the recovery secret of the node's mesh."""
    return node.broker.creation.recovery


def find_latest_journal_record(node: InProcessNode, event: str) -> object:
    """Return the latest record with this event name in the node's journal."""
    rows = [row for row in node.broker.ledger.list_audit_rows(0, 1000) if row.event == event]
    return decode_journal_record(rows[-1].payload)


def test_backup_and_recovery_kit_are_enough_to_restore_the_mesh_on_a_new_machine(
    make_mesh: MakeMesh,
) -> None:
    mesh = make_mesh("cedar")
    before = mesh["atlas"].broker
    file, incarnation = take_backup(before), before.ledger.incarnation
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(mesh["atlas"]))
    run_until_restored_node_is_primary(mesh, atlas)
    ledger = atlas.broker.ledger
    assert atlas.broker.subsystems.authority.keys.state == "unlocked"
    assert ledger.term == 1 + RESTORE_TERM_STEP
    assert ledger.incarnation != incarnation
    assert ledger.verify_chain()[2] is None
    assert ledger.find_corrupt_derived_tables() == ()


@pytest.mark.long
def test_audit_log_continues_after_restore_and_records_it(make_mesh: MakeMesh) -> None:
    """The journal records the cause of the new term and how many members were polled."""
    mesh = make_mesh("cedar", "dill")
    mesh.run(2_000)
    file = take_backup(mesh["atlas"].broker)
    rows = get_journal_event_names(mesh, "atlas")
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(mesh["atlas"]))
    mesh["dill"].down = True
    run_until_restored_node_is_primary(mesh, atlas)
    audit_log = get_journal_event_names(mesh, "atlas")
    at = audit_log.index("failover.promoted")
    assert audit_log[:at] == rows[:at]
    promoted, restored = (
        find_latest_journal_record(atlas, "failover.promoted"),
        find_latest_journal_record(atlas, "backup.restored"),
    )
    assert isinstance(promoted, FailoverPromoted)
    assert promoted.cause == "restored"
    assert isinstance(restored, BackupRestored)
    assert (restored.asked, restored.answered) == (2, 1)
    assert "dill" in promoted.evidence


@pytest.mark.long
def test_member_revoked_after_backup_stays_revoked(make_mesh: MakeMesh) -> None:
    """The restored primary learns of the revocation from the other members."""
    mesh = make_mesh("cedar", "dill")
    file = take_backup(mesh["atlas"].broker)
    revoke_member_and_propagate(mesh, "dill")
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(mesh["atlas"]))
    run_until_restored_node_is_primary(mesh, atlas)
    assert atlas.broker.ledger.member_by_host("dill") is None
    with pytest.raises(RevokedError):
        atlas.ask(Service.GATEWAY, WhoAmI(mesh["dill"].peer), WhoAmIAnswer)
    assert find_latest_journal_record(atlas, "backup.restored").revoked == 1  # type: ignore[attr-defined]


@pytest.mark.long
def test_restored_primary_gets_new_identity_when_backed_up_one_was_revoked(
    make_mesh: MakeMesh,
) -> None:
    mesh = make_mesh("cedar")
    mesh.run(2_000)
    lost, cedar = mesh["atlas"], mesh["cedar"]
    file, issuer = take_backup(lost.broker), lost.broker.subsystems.authority.keys.issuer
    known = cedar.broker.subsystems.node.mesh_view.bundle
    assert issuer is not None
    assert known is not None
    newer = replace(
        known,
        bundle_sequence=known.bundle_sequence + 9,
        head=replace(known.head, term=2),
        revoked_members=(lost.peer.member_id,),
        revoked_serials=(lost.peer.serial,),
    )
    raw = encode_untagged_struct(sign_bundle(issuer, newer))
    cedar.ask(Service.ROSTER_SYNC, InstallTrustBundle(raw, "atlas"), TrustBundleInstalled)
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(lost))
    run_until_restored_node_is_primary(mesh, atlas)
    row = atlas.broker.ledger.member_by_host("atlas")
    assert row is not None
    assert (row.role, row.member_id == lost.peer.member_id) == ("primary", False)
    assert lost.peer.serial in atlas.broker.subsystems.node.mesh_view.revocations.omitted
    mesh._issue_first_primary_certificate(atlas)
    mesh.run(10_000)
    bundle = cedar.broker.subsystems.node.mesh_view.bundle
    assert bundle is not None
    assert (bundle.head.primary, bundle.revoked_members) == ("atlas", (lost.peer.member_id,))


@pytest.mark.long
def test_split_brain_merge_does_not_revoke_the_restored_primary(
    mesh: InProcessMesh,
) -> None:
    first, birch = mesh["atlas"], mesh["birch"]
    file = take_backup(first.broker)
    stop_primary_and_await_failover(mesh)
    mesh.primary().ask(Service.CONSOLE, RemoveStandby("atlas", "ann"), Ack)
    second = mesh.join("atlas", 8, rejoin=True)
    mesh.nominate_standby("atlas")
    mesh.run(20_000)
    birch.ask(Service.CONSOLE, StepDown("ann", "atlas"), StepDownAnswer)
    mesh.run(12_000, until=lambda: mesh.is_active_primary(second))
    mesh.run(5_000)
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(first))
    run_until_restored_node_is_primary(mesh, atlas)
    mesh._issue_first_primary_certificate(atlas)
    mesh.run(60_000, until=lambda: "merge.adopted" in get_journal_event_names(mesh, "atlas"))
    mesh.run(10_000)
    assert mesh.primary() is atlas
    row = atlas.broker.ledger.member_by_host("atlas")
    assert row is not None
    assert (row.member_id, row.role) == (atlas.peer.member_id, "primary")
    assert atlas.ask(Service.GATEWAY, WhoAmI(atlas.peer), WhoAmIAnswer).host == "atlas"


@pytest.mark.long
def test_restart_repairs_membership_file_left_with_pre_restore_identity(
    make_mesh: MakeMesh,
) -> None:
    mesh = make_mesh("cedar")
    file, before = take_backup(mesh["atlas"].broker), mesh["atlas"].peer.member_id
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(mesh["atlas"]))
    run_until_restored_node_is_primary(mesh, atlas)
    now = read_membership(atlas.broker.paths)
    assert now is not None
    assert now.member_id != before
    write_membership(atlas.broker.paths, replace(now, member_id=before))
    atlas.restart()
    assert read_membership(atlas.broker.paths) == now
    mesh.run(2_000, until=lambda: mesh.is_active_primary(atlas))


@pytest.mark.long
def test_member_that_joined_and_was_revoked_after_backup_stays_revoked(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("cedar")
    file = take_backup(mesh["atlas"].broker)
    mesh.join("dill", 7)
    mesh.run(2_000)
    revoke_member_and_propagate(mesh, "dill")
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(mesh["atlas"]))
    run_until_restored_node_is_primary(mesh, atlas)
    unknown_peer = mesh["dill"].peer
    with pytest.raises(RevokedError):
        atlas.ask(Service.GATEWAY, WhoAmI(unknown_peer), WhoAmIAnswer)
    atlas.ask(Service.GATEWAY, GetTrustBundle(), TrustBundleReply)
    signed = atlas.broker.subsystems.node.mesh_view.bundle
    assert signed is not None
    assert signed.head.term == 1 + RESTORE_TERM_STEP
    assert unknown_peer.serial in signed.revoked_serials
    atlas.broker.crash()
    assert atlas.broker.ledger.is_serial_individually_revoked(unknown_peer.serial)


def test_restore_into_existing_mesh_fails_and_changes_nothing(make_mesh: MakeMesh) -> None:
    mesh = make_mesh()
    broker = mesh["atlas"].broker
    file = take_backup(broker)
    home = RestoreTarget(broker.settings, broker.paths)
    before = home.read_all_files()
    with pytest.raises(MeshExistsError):
        home.restore(file, broker.creation.recovery)
    assert home.read_all_files() == before


@pytest.mark.long
def test_restored_primary_does_not_serve_before_polling_members(make_mesh: MakeMesh) -> None:
    """Serving earlier could renew members revoked since the backup."""
    mesh = make_mesh("cedar")
    file = take_backup(mesh["atlas"].broker)
    revoke_member_and_propagate(mesh, "cedar")
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(mesh["atlas"]))
    for _ in range(60):
        mesh.clock.advance(1_000)
        plan = atlas.ask(Service.ROSTER_SYNC, GetRestorePollPlan(), PostRestoreBundleQueryPlan)
        mesh.answer_inquiries(atlas, plan)  # so that only the members' bundles are missing
        atlas.tick()
        assert not mesh.is_active_primary(atlas)
    assert atlas.phase == Phase.PENDING
    with pytest.raises(NotPrimaryError, match="restored from a backup"):
        atlas.ask(Service.CONSOLE, CreateInvite("ab" * 32, "elm", (), 60, "ann"), InviteView)
    held = atlas.ask(Service.GATEWAY, GetTrustBundle(), TrustBundleReply)
    assert held.term == 1
    assert "failover.promoted" not in get_journal_event_names(mesh, "atlas")


@pytest.mark.long
def test_post_restore_poll_restarts_after_broker_crash(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("cedar", "dill")
    file = take_backup(mesh["atlas"].broker)
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(mesh["atlas"]))
    assert mesh.poll_trust_bundles(atlas) == ("cedar", "dill")
    atlas.broker.crash()
    atlas.ticks = type(atlas.ticks)(atlas.broker.subsystems)
    assert not mesh.is_active_primary(atlas)
    run_until_restored_node_is_primary(mesh, atlas)
    atlas.broker.paths.broker_runtime_dir.mkdir(parents=True, exist_ok=True)
    mesh.run(2_000)
    atlas.broker.crash()
    assert atlas.broker.subsystems.node.is_active_primary
    assert get_journal_event_names(mesh, "atlas").count("backup.restored") == 1


@pytest.mark.long
def test_unresponsive_member_does_not_block_restore_and_is_named_in_warning(
    make_mesh: MakeMesh,
) -> None:
    mesh = make_mesh("cedar", "dill")
    mesh.run(2_000)
    file = take_backup(mesh["atlas"].broker)
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(mesh["atlas"]))
    mesh["dill"].down = True
    run_until_restored_node_is_primary(mesh, atlas, ms=30_000)
    assert "dill" in get_warning(atlas).text
    status = atlas.ask(Service.CONSOLE, GetStatus(), StatusView)
    assert any("no answer from dill" in text for text in status.warnings)


@pytest.mark.long
def test_restore_warning_clears_when_unresponsive_member_returns(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("cedar", "dill")
    mesh.run(2_000)
    atlas = restore_node_from_backup(
        mesh, take_backup(mesh["atlas"].broker), get_recovery_secret(mesh["atlas"])
    )
    mesh["dill"].down = True
    run_until_restored_node_is_primary(mesh, atlas)
    mesh._issue_first_primary_certificate(atlas)
    mesh.run(3_000)
    assert "dill" in get_warning(atlas).text
    mesh["dill"].down = False
    mesh.run(3_000)
    assert post_restore.find_warning(atlas.broker.subsystems.failover) is None
    atlas.restart()
    assert post_restore.find_warning(atlas.broker.subsystems.failover) is None


@pytest.mark.long
def test_restore_warning_after_restart_names_only_members_that_never_answered(
    make_mesh: MakeMesh,
) -> None:
    mesh = make_mesh("cedar", "dill")
    mesh.run(2_000)
    atlas = restore_node_from_backup(
        mesh, take_backup(mesh["atlas"].broker), get_recovery_secret(mesh["atlas"])
    )
    mesh["dill"].down = True
    run_until_restored_node_is_primary(mesh, atlas)
    atlas.restart()
    warning = get_warning(atlas).text
    assert warning.startswith("restored from a backup with no answer from dill:")


@pytest.mark.long
def test_members_follow_restored_primary_into_new_term(make_mesh: MakeMesh) -> None:
    """A restored primary starts a new term, which outranks the lost entries that members saw."""
    mesh = make_mesh("cedar", "dill")
    file = take_backup(mesh["atlas"].broker)
    revoke_member_and_propagate(mesh, "dill")
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(mesh["atlas"]))
    run_until_restored_node_is_primary(mesh, atlas)
    mesh._issue_first_primary_certificate(atlas)
    mesh.run(5_000)
    cedar = mesh["cedar"].broker.subsystems.node
    assert cedar.term == 1 + RESTORE_TERM_STEP
    assert cedar.mesh_view.bundle is not None
    assert cedar.mesh_view.bundle.head.term == cedar.term
    assert mesh["dill"].peer.serial in cedar.mesh_view.bundle.revoked_serials


def test_certificate_renewed_after_backup_is_accepted_after_restore(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("cedar")
    file = take_backup(mesh["atlas"].broker)
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(mesh["atlas"]))
    old = mesh["cedar"].peer
    renewed = replace(old, serial="77" * 16, fingerprint="ab" * 32)
    run_until_restored_node_is_primary(mesh, atlas)
    answer = atlas.ask(Service.GATEWAY, WhoAmI(renewed), WhoAmIAnswer)
    assert answer.member_id == atlas.broker.ledger.member_by_host("cedar").member_id  # type: ignore[union-attr]
    for wrong in (
        replace(renewed, member_id="0e" * 16),  # a different machine that took the name cedar
        replace(renewed, not_after=old.not_after + 40 * 86_400),
    ):
        with pytest.raises(Exception, match="known host"):
            atlas.ask(Service.GATEWAY, WhoAmI(wrong), WhoAmIAnswer)


@pytest.mark.long
def test_restored_node_never_serves_while_primary_of_later_term_is_alive(
    mesh: InProcessMesh,
) -> None:
    file = take_backup(mesh["atlas"].broker)
    stop_primary_and_await_failover(mesh)
    mesh.run(3_000)
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(mesh["atlas"]))
    for _ in range(90):
        mesh.clock.advance(1_000)
        mesh.poll_trust_bundles(atlas)
        for node in mesh.nodes.values():
            node.tick()
        assert not mesh.is_active_primary(atlas)
    assert get_warning(atlas).code == "restore.superseded"
    assert "birch is the primary in term 2" in get_warning(atlas).text
    assert "certmesh ca destroy" in atlas.ask(Service.CONSOLE, GetNode(), NodeView).held
    own = atlas.ask(Service.CONSOLE, GetStatus(), StatusView).own
    assert own is not None
    assert own.not_after is None  # no certificate is reported as None, not as expired in 1970
    with pytest.raises(WithheldError):
        atlas.ask(Service.CONSOLE, PromoteNode("ann", True, False), PromotionAnswer)
    assert load_ca_key_directory(atlas.broker.paths.authority) is not None


@pytest.mark.long
def test_restored_node_needs_forced_promotion_when_a_newer_primary_does_not_answer(
    mesh: InProcessMesh,
) -> None:
    file = take_backup(mesh["atlas"].broker)
    stop_primary_and_await_failover(mesh)
    mesh.run(3_000)
    mesh["birch"].down = True
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(mesh["atlas"]))
    for _ in range(40):
        mesh.clock.advance(1_000)
        mesh.poll_trust_bundles(atlas)
        atlas.tick()
        assert not mesh.is_active_primary(atlas)
    assert "standby promote --force" in get_warning(atlas).text
    with pytest.raises(WithheldError):
        atlas.ask(Service.CONSOLE, PromoteNode("ann", False, False), PromotionAnswer)
    atlas.ask(Service.CONSOLE, PromoteNode("ann", True, False), PromotionAnswer)
    assert mesh.is_active_primary(atlas)
    assert atlas.broker.ledger.term == 2 + RESTORE_TERM_STEP
    # No member has called yet, but the operator has confirmed that the other primary is gone.
    grant = AuthorizeServiceCertificate("wiki", ("wiki.home.arpa",), None, "atlas", "ann")
    assert atlas.ask(Service.CONSOLE, grant, GuestView).guest.host == "atlas"


def test_new_passphrase_set_at_restore_unlocks_issuing_and_root_keys(make_mesh: MakeMesh) -> None:
    mesh = make_mesh()
    broker = mesh["atlas"].broker
    file = take_backup(broker)
    home = RestoreTarget.create_empty(mesh.home / "new", broker.settings)
    fresh = "correct horse battery staple"
    home.restore(file, broker.creation.recovery, new_passphrase=fresh)
    vault = load_ca_key_directory(home.paths.authority)
    assert vault is not None
    assert unlock_ca_keys_with_passphrase(vault.sealed, fresh.encode()).issuing_key
    assert decrypt_root_key(vault.sealed, fresh.encode()) == decrypt_root_key(
        vault.sealed, PASSPHRASE.encode()
    )


def test_restore_replaces_the_unlock_credential_of_the_lost_machine(
    make_mesh: MakeMesh,
) -> None:
    """An attacker who stole the old machine has its credential file."""
    mesh = make_mesh()
    broker = mesh["atlas"].broker
    stolen = broker.paths.ca_unlock_secret_file.read_bytes()
    file = take_backup(broker)
    home = RestoreTarget.create_empty(mesh.home / "new", broker.settings)
    home.restore(file, broker.creation.recovery)
    assert home.paths.ca_unlock_secret_file.read_bytes() != stolen
    vault = load_ca_key_directory(home.paths.authority)
    assert vault is not None
    assert len([slot for slot in vault.sealed.slots if slot.kind == "credential"]) == 1


def test_verify_only_restore_checks_backup_and_writes_nothing(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("cedar")
    broker = mesh["atlas"].broker
    rows = broker.ledger.head.sequence
    file = take_backup(broker)
    home = RestoreTarget.create_empty(mesh.home / "new", broker.settings)
    result = home.restore(file, broker.creation.recovery, verify_only=True)
    assert (result.rows, result.members, result.opened, result.signed) == (rows, 2, True, True)
    assert home.read_all_files() == {}
    without_kit = home.restore(file, "", verify_only=True)
    assert (without_kit.opened, without_kit.sequence) == (False, rows)


def test_restore_distinguishes_a_wrong_recovery_kit_from_a_typo(
    make_mesh: MakeMesh, home: Path
) -> None:
    mesh = make_mesh()
    broker = mesh["atlas"].broker
    file = take_backup(broker)
    other = home / "other"
    other.mkdir()
    foreign = InProcessBroker.create_with_new_mesh(other).creation.recovery
    new = RestoreTarget.create_empty(home / "new", broker.settings)
    with pytest.raises(BadPassphraseError, check=has_reason(Reason.BACKUP_OTHER_KIT)):
        new.restore(file, foreign)
    kit = broker.creation.recovery
    with pytest.raises(BadPassphraseError, match="contains a typo"):
        new.restore(file, ("A" if kit[0] != "A" else "B") + kit[1:])
    assert new.read_all_files() == {}


def test_unsigned_backup_is_restored_only_with_explicit_option(make_mesh: MakeMesh) -> None:
    """Every backup contains the public recovery key, so anyone can encrypt to it."""
    mesh = make_mesh()
    broker = mesh["atlas"].broker
    broker.ask(Service.CONSOLE, LockAuthority("ann"), CAInfoView)
    file = take_backup(broker)
    home = RestoreTarget.create_empty(mesh.home / "new", broker.settings)
    with pytest.raises(BackupRejectedError, match="not signed"):
        home.restore(file, broker.creation.recovery)
    home.restore(file, broker.creation.recovery, unsigned=True)
    assert home.paths.membership.exists()


def test_backup_with_forged_header_is_rejected(make_mesh: MakeMesh) -> None:
    """An old backup and the public key must not let an attacker swap the journal."""
    mesh = make_mesh()
    broker = mesh["atlas"].broker
    file = take_backup(broker)
    signed, size = read_signed_trailer(file)
    header = decode_header(signed.header)
    forged = encode_untagged_struct(msgspec.structs.replace(header, sequence=header.sequence + 1))
    raw = file.read_bytes()
    file.write_bytes(raw[: 16 + size] + encode_trailer(SignedHeader(forged)))
    home = RestoreTarget.create_empty(mesh.home / "new", broker.settings)
    with pytest.raises(BackupRejectedError, match="header of this backup has been modified"):
        home.restore(file, broker.creation.recovery, unsigned=True)
    assert home.read_all_files() == {}


@pytest.mark.long
def test_bit_flips_in_backup_are_rejected_before_anything_is_written(home: Path) -> None:
    """The backup is authenticated before it is parsed."""
    broker = InProcessBroker.create_with_new_mesh(home)
    file = take_backup(broker)
    data = file.read_bytes()
    new = RestoreTarget.create_empty(home / "new", make_broker_settings())
    for number in range(300):
        at = number * (len(data) - 1) // 299
        file.write_bytes(data[:at] + bytes([data[at] ^ 0x10]) + data[at + 1 :])
        with pytest.raises((BackupRejectedError, BadPassphraseError)):
            new.restore(file, broker.creation.recovery)
    assert new.read_all_files() == {}


@pytest.mark.long
def test_restored_standby_serves_only_after_forced_promote(mesh: InProcessMesh) -> None:
    birch = mesh["birch"]
    file = take_backup(birch.broker)
    mesh["atlas"].down = True
    again = restore_node_from_backup(mesh, file, get_recovery_secret(birch), "birch")
    for _ in range(40):
        mesh.clock.advance(1_000)
        mesh.poll_trust_bundles(again)
        again.tick()
        assert not mesh.is_active_primary(again)
    again.ask(Service.CONSOLE, PromoteNode("ann", True, False), PromotionAnswer)
    assert mesh.is_active_primary(again)
    assert again.broker.subsystems.authority.keys.state == "unlocked"


@pytest.mark.long
def test_each_restored_copy_of_a_ledger_gets_its_own_incarnation_id(make_mesh: MakeMesh) -> None:
    """A split-brain merge uses this ID to tell which copy wrote a journal entry."""
    broker = make_mesh()["atlas"].broker
    file = take_backup(broker)
    names = {broker.ledger.incarnation}
    for number in range(2):
        home = RestoreTarget.create_empty(broker.paths.home / f"new{number}", broker.settings)
        home.restore(file, broker.creation.recovery)
        ledger = Ledger.open(home.paths.ledger, node="atlas")
        names.add(ledger.incarnation)
        ledger.close()
    assert len(names) == 3


@pytest.mark.long
def test_member_reporting_a_journal_entry_lost_in_a_restore_raises_no_tampering_alert(
    make_mesh: MakeMesh,
) -> None:
    mesh = make_mesh("cedar")
    mesh.run(2_000)
    file = take_backup(mesh["atlas"].broker)
    rows = mesh["atlas"].broker.ledger.head.sequence
    mesh.join("dill", 7)
    mesh.run(3_000)
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(mesh["atlas"]))
    run_until_restored_node_is_primary(mesh, atlas)
    restored = atlas.broker.subsystems.failover.restored
    assert restored is not None
    lost = JournalHeadPosition(1, rows + 3, "ab" * 32, "atlas", UnixSeconds(0))
    assert restored.was_head_lost_in_restore(lost)
    assert not restored.was_head_lost_in_restore(msgspec.structs.replace(lost, sequence=2))
    later = msgspec.structs.replace(lost, term=atlas.broker.ledger.term)
    assert not restored.was_head_lost_in_restore(later)
    mesh._issue_first_primary_certificate(atlas)
    mesh.run(20_000)
    assert "audit.broken" not in get_journal_event_names(mesh, "atlas")


@pytest.mark.long
def test_post_restore_poll_rejects_bundle_from_another_ca(make_mesh: MakeMesh, home: Path) -> None:
    mesh = make_mesh("cedar")
    mesh.run(2_000)
    file = take_backup(mesh["atlas"].broker)
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(mesh["atlas"]))
    other = home / "other"
    other.mkdir()
    foreign = (
        InProcessBroker.create_with_new_mesh(other)
        .ask(Service.GATEWAY, GetTrustBundle(), TrustBundleReply)
        .bundle
    )
    assert foreign
    restored = atlas.broker.subsystems.failover.restored
    assert restored is not None
    for _ in range(3):
        with pytest.raises(BundleRejectedError):
            atlas.ask(Service.ROSTER_SYNC, SubmitBundleFetchedAfterRestore("cedar", foreign), Ack)
    answer_poll_only_at(mesh, atlas, b"")
    assert mesh.is_active_primary(atlas)
    assert (restored.poll.unresponsive_hosts, restored.poll.decision_on_resuming_as_primary) == (
        ("cedar",),
        "go",
    )
    assert restored.poll.evidence.revocations == {}


@pytest.mark.long
def test_restored_node_keeps_ca_key_although_removed_as_standby(mesh: InProcessMesh) -> None:
    """If the other CA key holders are lost too, the restored node has the last copy of the key."""
    file = take_backup(mesh["atlas"].broker)
    stop_primary_and_await_failover(mesh)
    mesh.primary().ask(Service.CONSOLE, RemoveStandby("atlas", "ann"), Ack)
    mesh.run(3_000)
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(mesh["atlas"]))
    mesh.poll_trust_bundles(atlas)
    batch = atlas.broker.dispatcher.start_request_batch()
    seen = PeerObservation("birch", head=JournalTermAndSequence(2, 0))
    feed_peer_message_to_election(
        atlas.broker.subsystems.failover, batch, seen, SignedStatementGossip(), boottime_ms()
    )
    atlas.broker.dispatcher.finish(batch, [])
    assert atlas.phase == Phase.FOLLOWING
    for _ in range(5):
        mesh.clock.advance(1_000)
        atlas.tick()
    assert load_ca_key_directory(atlas.broker.paths.authority) is not None
    assert atlas.broker.subsystems.authority.keys.vault is not None


@pytest.mark.long
def test_revocations_of_every_polled_member_survive_a_restore(make_mesh: MakeMesh) -> None:
    """All members are polled, since even the newest trust bundle may lack a revocation."""
    mesh = make_mesh("cedar", "dill", "elm")
    mesh.run(2_000)
    lost, file = mesh["atlas"], take_backup(mesh["atlas"].broker)
    issuer = lost.broker.subsystems.authority.keys.issuer
    known = mesh["cedar"].broker.subsystems.node.mesh_view.bundle
    assert issuer is not None
    assert known is not None
    for host, term, revoked in (("cedar", 2, (mesh["elm"].peer.member_id,)), ("dill", 3, ())):
        body = replace(known, head=replace(known.head, term=term), revoked_members=revoked)
        install = InstallTrustBundle(encode_untagged_struct(sign_bundle(issuer, body)), "atlas")
        mesh[host].ask(Service.ROSTER_SYNC, install, TrustBundleInstalled)
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(lost))
    run_until_restored_node_is_primary(mesh, atlas)
    assert atlas.broker.ledger.member_by_host("elm") is None


def answer_poll_only_at(
    mesh: InProcessMesh, node: InProcessNode, bundle: bytes, *addresses: str
) -> None:
    for _ in range(20):
        mesh.clock.advance(1_000)
        plan = node.ask(Service.ROSTER_SYNC, GetRestorePollPlan(), PostRestoreBundleQueryPlan)
        for endpoint in plan.inquiries:
            node.ask(Service.ROSTER_SYNC, ReportInquiryAnswer(endpoint), Ack)
        for source in plan.sources:
            answer = bundle if source.addresses[0] in addresses else b""
            node.ask(Service.ROSTER_SYNC, SubmitBundleFetchedAfterRestore(source.host, answer), Ack)
        node.tick()


def announce_primary(node: InProcessNode, host: str, address: str) -> None:
    hint = DiscoveredMDNSService(
        "", (address,), 7642, "primary", node.broker.creation.pin, "", host
    )
    node.ask(Service.FAILOVER, ReportProbeResults(sightings=(), hints=(hint,)), Ack)


def restore_after_takeover_by(mesh: InProcessMesh, host: str) -> tuple[InProcessNode, bytes]:
    """Return atlas, restored from before the takeover, and the new primary's bundle."""
    file = take_backup(mesh["atlas"].broker, str(mesh.home / "old.cmbackup"))
    stop_primary_and_await_failover(mesh)
    mesh["birch"].ask(Service.CONSOLE, RemoveStandby("atlas", "ann"), Ack)
    if host != "birch":
        mesh.join(host, 9, rejoin=host == "atlas")
        mesh.nominate_standby(host)
        promote = PromoteNode(operator="ann", force=False, dry_run=False)
        mesh[host].ask(Service.CONSOLE, promote, PromotionAnswer)
    mesh.run(8_000)
    bundle = mesh[host].ask(Service.GATEWAY, GetTrustBundle(), TrustBundleReply).bundle
    return restore_node_from_backup(mesh, file, get_recovery_secret(mesh["atlas"])), bundle


@pytest.mark.long
@pytest.mark.parametrize("host", ["birch", "atlas", "fir"], ids=["known", "namesake", "unknown"])
def test_restored_node_finds_the_primary_at_a_new_address(mesh: InProcessMesh, host: str) -> None:
    atlas, bundle = restore_after_takeover_by(mesh, host)
    announce_primary(atlas, host, "10.9.0.2")
    answer_poll_only_at(mesh, atlas, bundle, "10.9.0.2")
    assert get_warning(atlas).code == ProblemCode.RESTORE_SUPERSEDED


@pytest.mark.long
@pytest.mark.parametrize("running", [("birch", "atlas"), ("birch",)])
def test_restored_node_yields_to_its_replacement_if_that_runs(
    mesh: InProcessMesh, running: tuple[str, ...]
) -> None:
    atlas, bundle = restore_after_takeover_by(mesh, "atlas")
    rows = map(mesh["birch"].broker.ledger.member_by_host, running)
    answer_poll_only_at(mesh, atlas, bundle, *(row.endpoint.addresses[0] for row in rows))
    assert mesh.is_active_primary(atlas) == ("atlas" not in running)


@pytest.mark.long
def test_lost_machine_and_false_announcements_cannot_block_a_restore(mesh: InProcessMesh) -> None:
    lost = mesh["atlas"]
    bundle = lost.ask(Service.GATEWAY, GetTrustBundle(), TrustBundleReply).bundle
    atlas = restore_node_from_backup(mesh, take_backup(lost.broker), get_recovery_secret(lost))
    for host in (*(f"fake-{number}" for number in range(3)), "atlas"):
        announce_primary(atlas, host, "10.9.0.2" if host == "atlas" else "10.9.0.3")
        mesh.poll_trust_bundles(atlas)
    answer_poll_only_at(mesh, atlas, bundle, "10.9.0.2")
    assert mesh.is_active_primary(atlas)
    assert post_restore.find_warning(atlas.broker.subsystems.failover) is None


@pytest.mark.long
@pytest.mark.parametrize("host", ["birch", "atlas", "fir"], ids=["known", "namesake", "unknown"])
def test_superseded_node_does_not_resume_after_a_restart(mesh: InProcessMesh, host: str) -> None:
    atlas, bundle = restore_after_takeover_by(mesh, host)
    announce_primary(atlas, host, "10.9.0.2")
    answer_poll_only_at(mesh, atlas, bundle, "10.9.0.2")
    atlas.restart()
    answer_poll_only_at(mesh, atlas, bundle)
    assert not mesh.is_active_primary(atlas)
    assert get_warning(atlas).code == ProblemCode.RESTORE_PRIMARY_SILENT


@pytest.mark.long
def test_polled_revocation_survives_a_restart(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("cedar", "dill")
    file = take_backup(mesh["atlas"].broker)
    revoke_member_and_propagate(mesh, "dill")
    bundle = mesh["cedar"].ask(Service.GATEWAY, GetTrustBundle(), TrustBundleReply).bundle
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(mesh["atlas"]))
    atlas.ask(Service.ROSTER_SYNC, SubmitBundleFetchedAfterRestore("cedar", bundle), Ack)
    atlas.restart()
    answer_poll_only_at(mesh, atlas, bundle)
    assert mesh.is_active_primary(atlas)
    assert atlas.broker.ledger.member_by_host("dill") is None


@pytest.mark.long
def test_heartbeat_in_a_recent_backup_does_not_make_a_host_online(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("cedar")
    mesh.run(70_000)
    mesh["atlas"].restart()  # saves the heartbeats
    file = take_backup(mesh["atlas"].broker)
    mesh["cedar"].down = True
    mesh.clock.advance(120_000)
    atlas = restore_node_from_backup(mesh, file, get_recovery_secret(mesh["atlas"]))
    node = atlas.broker.subsystems.node
    cedar = node.ledger.member_by_host("cedar")
    assert node.presence.get(cedar.member_id) is not None
    assert presence.is_offline(node, cedar, wall_clock_s())
    run_until_restored_node_is_primary(mesh, atlas)
    atlas.restart()
    assert presence.is_offline(atlas.broker.subsystems.node, cedar, wall_clock_s())
