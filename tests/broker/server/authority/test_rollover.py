"""CA rollover across a mesh: the new root is trusted before use, the old one until retired.

Nodes in this harness connect only if mutual TLS would succeed, so each test also shows that no node
loses connectivity.
"""

import pytest
from cryptography import x509
from msgspec.structs import replace

from broker.common.errors import (
    BadPassphraseError,
    BundleRejectedError,
    ConflictError,
    NotPrimaryError,
)
from broker.server.authority.keys.inactive_ca_keys import load_inactive_ca
from broker.server.authority.keys.rollover_phases import NEXT_KEY
from broker.server.authority.keys.vault import load_ca_key_directory
from broker.server.ledger.ledger import Ledger
from broker.server.rules.pki.bundle import sign_bundle
from broker.wire.certificates.guests import GuestCertificateIssued, IssueGuestCertificate
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.hosts.enrollment import CreateInvite, InviteListView, InviteView, ListInvites
from broker.wire.hosts.roster import (
    InstallTrustBundle,
    SignedTrustBundle,
    TrustBundleContents,
    TrustBundleInstalled,
)
from broker.wire.ids import Service
from broker.wire.journal.facts import RolloverFinished
from tests.support.mesh import deployment_reports
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.in_process_mesh import InProcessNode
from tests.support.mesh.rollover_mesh import (
    RolloverMesh,
    get_issuing_root_fingerprint,
    run_mesh_with_standby,
)
from tests.support.mesh.rollover_steps import (
    get_trusted_root_fingerprints,
    read_active_ca_fingerprint,
    read_inactive_ca_fingerprints,
    start_rollover,
    wait_until_old_ca_is_retired,
    wait_until_rollover_can_finish,
)

pytestmark = pytest.mark.long

DAY_S = 86_400


mesh = pytest.fixture(run_mesh_with_standby, name="mesh")


def test_rollover_distributes_trust_then_switches_then_retires_old_ca(
    mesh: RolloverMesh,
) -> None:
    old, new = start_rollover(mesh)
    assert (mesh.status().phase, mesh.pin) == ("trusting", old)
    assert all(
        mesh.get_trusted_root_fingerprints(node) == (old, new) for node in mesh.nodes.values()
    )
    assert all(get_trusted_root_fingerprints(node) == {old, new} for node in mesh.nodes.values())
    mesh.finish()
    assert mesh.pin == new
    wait_until_old_ca_is_retired(mesh)
    assert all(get_issuing_root_fingerprint(node) == new for node in mesh.nodes.values())
    assert [read_active_ca_fingerprint(mesh[host]) for host in ("atlas", "borea")] == [new, new]
    assert (
        read_inactive_ca_fingerprints(mesh["atlas"])
        == read_inactive_ca_fingerprints(mesh["borea"])
        == ()
    )


def test_old_ca_keeps_signing_until_the_rollover_switches_to_the_new_ca(mesh: RolloverMesh) -> None:
    old, _ = start_rollover(mesh)
    pi = mesh.join("ant", 9)
    assert [get_pinned_root_fingerprint(mesh, pi), read_active_ca_fingerprint(mesh["atlas"])] == [
        old,
        old,
    ]


def get_pinned_root_fingerprint(mesh: RolloverMesh, node: InProcessNode) -> str:
    """Return the fingerprint of the node's pinned root."""
    return mesh.get_trusted_root_fingerprints(node)[0]


def test_new_root_has_different_subject_than_old_root(
    mesh: RolloverMesh,
) -> None:
    old, new = start_rollover(mesh)
    names = []
    for pin in (old, new):
        vault = load_inactive_ca(mesh["atlas"].broker.paths.authority, pin)
        vault = vault or load_ca_key_directory(mesh["atlas"].broker.paths.authority)
        assert vault is not None
        names.append(x509.load_der_x509_certificate(vault.root).subject.rfc4514_string())
    assert names[1] == names[0].replace(",O=", " 2,O=")


def test_rollover_start_with_wrong_passphrase_changes_nothing(mesh: RolloverMesh) -> None:
    with pytest.raises(BadPassphraseError):
        mesh.start("thickness islamic barman banknot")
    assert mesh.status().phase == "none"
    assert read_inactive_ca_fingerprints(mesh["atlas"]) == ()


def test_second_rollover_is_rejected_until_first_completes(mesh: RolloverMesh) -> None:
    start_rollover(mesh)
    with pytest.raises(ConflictError, match="in progress"):
        mesh.start()
    mesh.finish()
    with pytest.raises(ConflictError, match="not complete"):
        mesh.start()
    assert not mesh.status().cut_off
    wait_until_old_ca_is_retired(mesh)
    old, new = start_rollover(mesh)
    assert old != new
    assert mesh.status().cut_off


def test_standby_cannot_finish_rollover(mesh: RolloverMesh) -> None:
    from broker.wire.authority.rollover import FinishRollover, RolloverView  # noqa: PLC0415

    start_rollover(mesh)
    with pytest.raises(NotPrimaryError):
        mesh["borea"].ask(Service.CONSOLE, FinishRollover("ann"), RolloverView)


def test_rollover_finish_is_rejected_while_an_online_member_lacks_the_new_root(
    mesh: RolloverMesh,
) -> None:
    mesh.idle.add("pi")
    mesh.start()
    mesh.run(70_000, until=lambda: mesh.status().trusting == 2)
    assert mesh.status().lacking == ("pi",)
    with pytest.raises(ConflictError, match="pi does not trust the next root"):
        mesh.finish()
    mesh.idle.clear()
    wait_until_rollover_can_finish(mesh)
    assert mesh.finish().phase == "switched"


def test_rollover_finish_is_rejected_while_standby_lacks_new_ca_key(mesh: RolloverMesh) -> None:
    mesh.partition("atlas", "borea")
    mesh.start()
    mesh.run(5_000)
    assert mesh.status().standbys_lacking == ("borea",)
    with pytest.raises(ConflictError, match=f"borea .* {NEXT_KEY}"):
        mesh.finish()
    mesh.cuts.clear()
    wait_until_rollover_can_finish(mesh)
    assert mesh.finish(dry_run=True).phase == "trusting"


def test_rollover_finish_revokes_unused_invites_and_dry_run_only_reports_them(
    mesh: RolloverMesh,
) -> None:
    """An invite pins the old root, so it cannot verify the gateway after the switch."""
    start_rollover(mesh)
    invite = CreateInvite("ab" * 32, "ant", (), 3600, "ann")
    mesh["atlas"].ask(Service.CONSOLE, invite, InviteView)
    assert "unused invites (1)" in mesh.finish(dry_run=True).detail
    assert (mesh.status().phase, list_invite_states(mesh)) == ("trusting", ["used", "used", "open"])
    assert "were revoked" in mesh.finish().detail
    assert list_invite_states(mesh) == ["used", "used", "revoked"]


def list_invite_states(mesh: RolloverMesh) -> list[str]:
    """Return the states of all invites, oldest first."""
    view = mesh.primary().ask(Service.CONSOLE, ListInvites(), InviteListView)
    return [invite.state for invite in reversed(view.invites)]


def test_abort_removes_new_root_and_deletes_new_keys(mesh: RolloverMesh) -> None:
    old, new = start_rollover(mesh)
    assert read_inactive_ca_fingerprints(mesh["atlas"]) == (new[:16],)
    mesh.abort_rollover()
    assert read_inactive_ca_fingerprints(mesh["atlas"]) == ()
    mesh.run(
        90_000,
        until=lambda: all(
            mesh.get_trusted_root_fingerprints(n) == (old,) for n in mesh.nodes.values()
        ),
    )
    mesh.run(
        90_000,
        until=lambda: all(get_trusted_root_fingerprints(n) == {old} for n in mesh.nodes.values()),
    )
    assert start_rollover(mesh)[0] == old


def test_rollover_abort_is_rejected_after_the_switch_to_the_new_ca(mesh: RolloverMesh) -> None:
    _, new = start_rollover(mesh)
    mesh.finish()
    with pytest.raises(ConflictError, match="already active"):
        mesh.abort_rollover()
    wait_until_old_ca_is_retired(mesh)
    assert mesh.pin == new


def test_rollover_survives_restart_of_all_nodes_in_every_phase(mesh: RolloverMesh) -> None:

    def restart_all() -> None:
        for node in mesh.nodes.values():
            mesh.restart_node(node)
        mesh.run(2_000)

    mesh.start()
    restart_all()
    wait_until_rollover_can_finish(mesh)
    restart_all()
    mesh.finish()
    restart_all()
    wait_until_old_ca_is_retired(mesh)
    restart_all()
    mesh.run(20_000)
    assert {mesh.get_trusted_root_fingerprints(node) for node in mesh.nodes.values()} == {
        (mesh.pin,)
    }
    assert all(get_issuing_root_fingerprint(node) == mesh.pin for node in mesh.nodes.values())


def test_startup_activates_new_ca_keys_if_crash_followed_journaling_the_ca_switch(
    mesh: RolloverMesh,
) -> None:
    old, new = start_rollover(mesh)
    atlas = mesh["atlas"]

    def journal_switch_without_swapping_keys() -> None:
        ledger = Ledger.open(atlas.broker.paths.ledger, node="atlas")
        ledger.begin()
        ledger.append(
            RolloverFinished(new, old), actor="ann", now=ledger.list_audit_rows(0, 1)[0].at
        )
        ledger.commit()
        ledger.close()

    trusted_roots_before = atlas.broker.subsystems.node.own_certificate.roots
    atlas.restart(journal_switch_without_swapping_keys)
    mesh.report_trusted_roots(atlas, trusted_roots_before)
    assert read_active_ca_fingerprint(atlas) == new
    wait_until_old_ca_is_retired(mesh)
    assert all(get_issuing_root_fingerprint(node) == new for node in mesh.nodes.values())


def test_standby_promoted_during_trusting_phase_can_finish_rollover(mesh: RolloverMesh) -> None:
    _, new = start_rollover(mesh)
    mesh["atlas"].down = True
    mesh.run(60_000, until=lambda: mesh.is_active_primary(mesh["borea"]))
    mesh.run(
        20_000,
        until=lambda: mesh["borea"].broker.subsystems.node.get_remote_primary_endpoint() is None,
    )
    with pytest.raises(ConflictError, match=f"atlas .* {NEXT_KEY}"):
        mesh.finish()
    mesh.restart_node(mesh["atlas"])
    wait_until_rollover_can_finish(mesh)
    mesh.finish()
    assert mesh.pin == new
    wait_until_old_ca_is_retired(mesh)
    assert (
        read_active_ca_fingerprint(mesh["borea"])
        == read_active_ca_fingerprint(mesh["atlas"])
        == new
    )


def test_standby_promoted_after_ca_switch_signs_with_new_ca(
    mesh: RolloverMesh,
) -> None:
    _, new = start_rollover(mesh)
    mesh.finish()
    mesh.run(5_000, until=lambda: read_active_ca_fingerprint(mesh["borea"]) == new)
    mesh["atlas"].down = True
    mesh.run(60_000, until=lambda: mesh.is_active_primary(mesh["borea"]))
    mesh.run(
        120_000,
        until=lambda: (
            get_issuing_root_fingerprint(mesh["pi"])
            == get_issuing_root_fingerprint(mesh["borea"])
            == new
        ),
    )
    assert mesh.status("borea").phase == "switched"  # atlas still has a certificate from the old CA
    mesh.restart_node(mesh["atlas"])
    wait_until_old_ca_is_retired(mesh)


def test_member_offline_during_rollover_catches_up(
    mesh: RolloverMesh,
) -> None:
    """A member that missed a rollover learns the new root from the old CA's last trust bundle."""
    mesh["pi"].down = True
    mesh.run(70_000)
    old = mesh.pin
    new = mesh.start().next_pin
    mesh.run(120_000, until=lambda: not mesh.status().lacking and mesh.status().trusting == 2)
    assert mesh.status().away == ("pi",)
    mesh.finish()
    mesh.run(70_000)
    assert [get_issuing_root_fingerprint(mesh[host]) for host in ("atlas", "borea")] == [new, new]
    assert mesh.status().phase == "switched"
    mesh.restart_node(mesh["pi"])
    assert mesh.get_trusted_root_fingerprints(mesh["pi"]) == (old,)
    wait_until_old_ca_is_retired(mesh)
    assert get_issuing_root_fingerprint(mesh["pi"]) == new


def test_old_ca_is_not_retired_until_offline_member_certificate_expires(
    mesh: RolloverMesh,
) -> None:
    mesh["pi"].down = True
    mesh.run(70_000)
    mesh.start()
    mesh.run(120_000, until=lambda: mesh.status().trusting == 2)
    mesh.finish()
    mesh.run(90_000)
    assert mesh.status().phase == "switched"
    mesh.clock.jump_s += 31 * DAY_S
    mesh.run(5_000, until=lambda: mesh.status().phase == "none")


def test_old_ca_is_not_retired_until_guest_certificates_are_reissued_by_the_new_ca(
    mesh: RolloverMesh,
) -> None:

    def issue_guest_certificate() -> None:
        request = IssueGuestCertificate(
            "tv", make_csr("tv"), ("tv.home.arpa",), None, 0, "csr", "ann"
        )
        mesh["atlas"].ask(Service.CONSOLE, request, GuestCertificateIssued)

    issue_guest_certificate()
    start_rollover(mesh)
    mesh.finish()
    mesh.run(120_000)
    assert (mesh.status().phase, mesh.status().lacking) == ("switched", ())
    assert "its certificates: tv;" in mesh.status().detail
    issue_guest_certificate()
    wait_until_old_ca_is_retired(mesh)


def test_old_ca_is_not_retired_while_a_service_serves_its_replaced_certificate(mesh) -> None:
    atlas = mesh["atlas"]
    atlas.deployments = (replace(deployment_reports.issue(mesh, "atlas"), state="stale"),)
    start_rollover(mesh)
    mesh.finish()
    renewed = deployment_reports.issue(mesh, "atlas")
    mesh.run(120_000)
    assert (mesh.status().phase, "wiki" in mesh.status().detail) == ("switched", True)
    atlas.deployments = (renewed,)
    mesh.install_and_report_certificate(atlas, mesh.issued["atlas"])
    wait_until_old_ca_is_retired(mesh)


def test_trust_bundle_signed_by_old_ca_is_rejected_after_switch_to_new_ca(
    mesh: RolloverMesh,
) -> None:
    old, new = start_rollover(mesh)
    subsystems = mesh["atlas"].broker.subsystems
    old_issuer, pi = subsystems.authority.keys.issuer, mesh["pi"]
    assert old_issuer is not None
    mesh.finish()
    mesh.run(90_000, until=lambda: mesh.get_trusted_root_fingerprints(pi) == (new, old))
    bundle = pi.broker.subsystems.node.mesh_view.bundle
    assert bundle is not None
    known = decode_untagged_struct(encode_untagged_struct(bundle), TrustBundleContents)
    forged = TrustBundleContents(
        mesh_id=known.mesh_id,
        pin=old,
        head=known.head,
        bundle_sequence=known.bundle_sequence + 1,
        key_holders=known.key_holders,
        revoked_serials=(),
        revoked_members=(),
    )
    raw = encode_untagged_struct(sign_bundle(old_issuer, forged))
    with pytest.raises(BundleRejectedError, match="already replaced"):
        pi.ask(Service.ROSTER_SYNC, InstallTrustBundle(raw, "thief"), TrustBundleInstalled)
    assert mesh.get_trusted_root_fingerprints(pi) == (new, old)


def test_old_ca_is_not_trusted_after_retirement(mesh: RolloverMesh) -> None:
    old, _ = start_rollover(mesh)
    old_issuer = mesh["atlas"].broker.subsystems.authority.keys.issuer
    assert old_issuer is not None
    mesh.finish()
    wait_until_old_ca_is_retired(mesh)
    pi = mesh["pi"]
    bundle = pi.broker.subsystems.node.mesh_view.bundle
    assert bundle is not None
    forged = SignedTrustBundle(encode_untagged_struct(bundle), old_issuer.issuing_der, b"")
    forged = sign_bundle(old_issuer, decode_untagged_struct(forged.body, TrustBundleContents))
    with pytest.raises(BundleRejectedError):
        pi.ask(
            Service.ROSTER_SYNC,
            InstallTrustBundle(encode_untagged_struct(forged), "thief"),
            TrustBundleInstalled,
        )
    assert old not in mesh.get_trusted_root_fingerprints(pi)


def test_split_brain_merge_applies_ca_switch_recorded_only_by_former_primary(
    mesh: RolloverMesh,
) -> None:
    old, new = start_rollover(mesh)
    mesh.partition("atlas", "borea")
    mesh.finish()
    mesh["atlas"].down = True
    mesh.cuts.clear()
    mesh.run(60_000, until=lambda: mesh.is_active_primary(mesh["borea"]))
    assert mesh.pin == old
    mesh.restart_node(mesh["atlas"])
    mesh.run(60_000, until=lambda: mesh.is_active_primary(mesh["borea"]) and mesh.pin == new)
    wait_until_old_ca_is_retired(mesh)
    assert (
        read_active_ca_fingerprint(mesh["borea"])
        == read_active_ca_fingerprint(mesh["atlas"])
        == new
    )
