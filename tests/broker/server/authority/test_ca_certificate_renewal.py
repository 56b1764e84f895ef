"""Renewing the intermediate CA certificate under the same root, transparently to clients."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography import x509

from broker.common.clock import wall_clock_s
from broker.common.errors import BadPassphraseError, ConflictError, NotFoundError, StorageError
from broker.common.units import UnixSeconds
from broker.server.authority.keys import root_key
from broker.server.authority.signing.bundle import get_or_sign_trust_bundle
from broker.server.authority.signing.trust import adopt_issuing_certificate_if_newer
from broker.server.ledger.sql_common import decode_and_unwrap_record
from broker.server.rules.pki.authority import pem_to_der
from broker.server.rules.pki.bundle import verify_bundle
from broker.server.rules.pki.cross_sign import find_earliest_not_after
from broker.server.rules.pki.renew_issuer import extend_issuing_certificate_validity
from broker.server.rules.pki.seal import decrypt_root_key
from broker.wire.authority.ca import CAInfoView, GetCAInfo, RenewIssuingCertificate
from broker.wire.base import Ack
from broker.wire.cluster.failover import RemoveStandby, StepDown, StepDownAnswer
from broker.wire.codec import decode_untagged_struct
from broker.wire.hosts.roster import SignedTrustBundle
from broker.wire.ids import Service
from broker.wire.journal.facts import MemberEndpointOrKeyChanged
from broker.wire.node import GetStatus, StatusView
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.mesh.backup_helpers import (
    restore_node_from_backup,
    run_until_restored_node_is_primary,
    take_backup,
)
from tests.support.mesh.ca_lifetime_helpers import (
    DAY_S,
    advance_one_renewal_cycle,
    create_default_mesh,
    create_mesh_with_two_year_ca,
    get_openssl_verify_errors,
    get_stored_ca,
    issuing_ca_not_after,
    renew_issuing_ca_certificate,
)
from tests.support.mesh.first_release_home import open_first_release_mesh
from tests.support.mesh.in_process_broker import PASSPHRASE
from tests.support.mesh.in_process_mesh import InProcessNode, install_fake_clock
from tests.support.mesh.key_slot_helpers import (
    finish_background_job,
    submit_admin_request,
    unwrap_single_reply,
)
from tests.support.mesh.rollover_mesh import RolloverMesh
from tests.support.mesh.rollover_steps import run_full_rollover
from tests.support.mesh.storage_failure_helpers import simulate_full_disk
from tests.support.mesh.unshared_root_key import unshared_root_key

needs_openssl = pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is missing")


@pytest.fixture
def mesh(home: Path) -> Iterator[RolloverMesh]:
    """Primary atlas, standby borea, member pi, with a CA certificate of two years."""
    with install_fake_clock() as clock:
        yield create_mesh_with_two_year_ca(home, clock)


@pytest.fixture
def unshared_mesh(home: Path) -> Iterator[RolloverMesh]:
    with install_fake_clock() as clock, unshared_root_key():
        yield create_mesh_with_two_year_ca(home, clock)


def get_status_warnings_text(node: InProcessNode) -> str:
    """Return the warnings that `certmesh status` prints."""
    return "\n".join(node.ask(Service.CONSOLE, GetStatus(), StatusView).warnings)


@pytest.mark.long
@needs_openssl
def test_mesh_runs_unattended_for_nine_years_under_same_root(home: Path, tmp_path: Path) -> None:
    with install_fake_clock() as clock:
        mesh = create_default_mesh(home, clock)
        pin, end = mesh.pin, find_earliest_not_after(get_stored_ca(mesh["atlas"]).root)
        while wall_clock_s() < end - 365 * DAY_S:
            assert "the CA certificate" not in get_status_warnings_text(mesh["atlas"])
            advance_one_renewal_cycle(mesh)
            assert {
                host: get_openssl_verify_errors(mesh, host, tmp_path) for host in mesh.nodes
            } == dict.fromkeys(mesh.nodes, "")
        assert mesh.pin == pin
        assert "certmesh ca rollover start" in get_status_warnings_text(mesh["atlas"])


@pytest.mark.long
@needs_openssl
def test_ca_renew_extends_two_year_ca_certificate_to_root_expiry(
    mesh: RolloverMesh, tmp_path: Path
) -> None:
    root_end = find_earliest_not_after(get_stored_ca(mesh["atlas"]).root)
    while not get_status_warnings_text(mesh["atlas"]).count("the CA certificate expires in"):
        advance_one_renewal_cycle(mesh)
    assert issuing_ca_not_after(mesh["atlas"]) - wall_clock_s() > 290 * DAY_S
    assert "certmesh ca renew" in get_status_warnings_text(mesh["atlas"])
    before = dict(mesh.issued)
    assert renew_issuing_ca_certificate(mesh["atlas"]).issuing_not_after == root_end
    mesh.run(10_000, until=lambda: issuing_ca_not_after(mesh["borea"]) == root_end)
    assert mesh.issued == before
    while wall_clock_s() < root_end - 365 * DAY_S:
        assert {get_openssl_verify_errors(mesh, host, tmp_path) for host in mesh.nodes} == {""}
        assert "the CA certificate" not in get_status_warnings_text(mesh["atlas"])
        advance_one_renewal_cycle(mesh)


def test_ca_renew_command_works_on_data_directory_created_by_first_certmesh_version(
    home: Path,
) -> None:
    with install_fake_clock() as clock:
        atlas = open_first_release_mesh(home, clock)["atlas"]
        served = atlas.broker.paths.certificates / "atlas" / "live" / "cert.pem"
        leaf = x509.load_pem_x509_certificate(served.read_bytes())
        view = renew_issuing_ca_certificate(atlas)
        assert view.issuing_not_after == view.root_not_after > wall_clock_s() + 3600 * DAY_S
        atlas.restart()
        assert issuing_ca_not_after(atlas) == view.root_not_after
        leaf.verify_directly_issued_by(x509.load_der_x509_certificate(get_stored_ca(atlas).issuing))


@pytest.mark.long
def test_unshared_key_renews_only_on_the_first_node_even_if_it_is_a_standby(
    unshared_mesh: RolloverMesh,
) -> None:
    mesh = unshared_mesh
    atlas, borea = mesh["atlas"], mesh["borea"]
    mesh.run(5_000)
    atlas.ask(Service.CONSOLE, StepDown("ann"), StepDownAnswer)
    mesh.run(30_000, until=lambda: mesh.is_active_primary(borea))
    mesh.run(10_000, until=lambda: atlas.role == "standby")
    with pytest.raises(NotFoundError) as raised:
        renew_issuing_ca_certificate(borea)
    assert raised.value.hint.endswith("on atlas")
    end = renew_issuing_ca_certificate(atlas).issuing_not_after
    mesh.run(20_000, until=lambda: issuing_ca_not_after(borea) == end)
    mesh.run(20_000, until=lambda: read_ca_renewal_actors(borea) == ["broker"])


def read_ca_renewal_actors(node: InProcessNode) -> list[str]:
    """Return the actors of the journal entries that record a renewed CA certificate."""
    rows = node.broker.ledger.list_audit_rows(0, 500)
    facts = ((row.actor, decode_and_unwrap_record(row.payload)) for row in rows)
    return [
        actor
        for actor, fact in facts
        if isinstance(fact, MemberEndpointOrKeyChanged) and fact.issuing
    ]


@pytest.mark.long
def test_removed_and_readded_standby_still_has_root_key(unshared_mesh: RolloverMesh) -> None:
    mesh = unshared_mesh
    atlas, borea = mesh["atlas"], mesh["borea"]
    mesh.run(5_000)
    atlas.ask(Service.CONSOLE, StepDown("ann"), StepDownAnswer)
    mesh.run(30_000, until=lambda: mesh.is_active_primary(borea) and atlas.role == "standby")
    mesh.run(5_000)
    borea.ask(Service.CONSOLE, RemoveStandby("atlas", "ann"), Ack)
    mesh.run(20_000, until=lambda: atlas.role == "member")
    assert root_key.find_host(borea.broker.subsystems.authority) == ""
    mesh.nominate_standby("atlas")
    assert root_key.find_host(borea.broker.subsystems.authority) == "atlas"
    end = renew_issuing_ca_certificate(atlas).issuing_not_after
    mesh.run(20_000, until=lambda: issuing_ca_not_after(borea) == end)


@pytest.mark.long
def test_new_root_key_is_held_by_the_node_that_started_the_rollover(mesh: RolloverMesh) -> None:
    mesh.run(5_000)
    mesh["atlas"].ask(Service.CONSOLE, StepDown("ann"), StepDownAnswer)
    mesh.run(30_000, until=lambda: mesh.is_active_primary(mesh["borea"]))
    mesh.run(10_000)
    run_full_rollover(mesh)
    views = [
        mesh[host].ask(Service.CONSOLE, GetCAInfo(), CAInfoView) for host in ("atlas", "borea")
    ]
    assert [view.root_key for view in views] == ["borea", "borea"]


@pytest.mark.long
def test_ca_renew_with_wrong_passphrase_fails_and_is_journaled(mesh: RolloverMesh) -> None:
    end = issuing_ca_not_after(mesh["atlas"])
    with pytest.raises(BadPassphraseError):
        renew_issuing_ca_certificate(mesh["atlas"], "thickness islamic barman banknot")
    assert issuing_ca_not_after(mesh["atlas"]) == end
    assert [row.event for row in mesh["atlas"].broker.ledger.list_audit_rows(-1, 1)] == [
        "ca.unlock_failed"
    ]


@pytest.mark.long
def test_expired_ca_certificate_can_be_renewed(mesh: RolloverMesh) -> None:
    atlas = mesh["atlas"]
    mesh.clock.advance((issuing_ca_not_after(atlas) - wall_clock_s() + DAY_S) * 1000)
    mesh.run(20_000, until=lambda: mesh.is_active_primary(atlas))
    assert "has expired, so nothing can be issued: certmesh ca renew" in get_status_warnings_text(
        atlas
    )
    renew_issuing_ca_certificate(atlas)
    mesh.run(60_000, until=lambda: atlas.peer.not_after > wall_clock_s() + 100 * DAY_S)


@pytest.mark.long
def test_second_ca_renew_is_no_op(mesh: RolloverMesh) -> None:
    renew_issuing_ca_certificate(mesh["atlas"])
    vault = get_stored_ca(mesh["atlas"])
    renew_issuing_ca_certificate(mesh["atlas"])
    assert get_stored_ca(mesh["atlas"]) is vault


@pytest.mark.long
def test_ca_renew_is_rejected_during_rollover(mesh: RolloverMesh) -> None:
    mesh.start()
    with pytest.raises(ConflictError, check=has_reason(Reason.ROLLOVER_IN_PROGRESS)):
        renew_issuing_ca_certificate(mesh["atlas"])


@pytest.mark.long
def test_bundle_stays_valid_if_old_ca_certificate_expires_during_rollover(
    mesh: RolloverMesh,
) -> None:
    """Members still accept the primary's trust bundles after the old CA certificate expires.

    A rollover can stay open that long, because a primary that took over in a two-node mesh
    (caretaker mode) cannot retire the old CA.
    """
    mesh.start()
    mesh.run(120_000, until=lambda: mesh.status().trusting == len(mesh.nodes))
    mesh.run(60_000, until=lambda: not mesh.status().standbys_lacking)
    subsystems, later = (
        mesh["atlas"].broker.subsystems,
        UnixSeconds(issuing_ca_not_after(mesh["atlas"]) + 1),
    )
    mesh.finish()
    raw, body = get_or_sign_trust_bundle(
        subsystems.authority, mesh["atlas"].broker.dispatcher.start_request_batch(), later
    )
    membership = subsystems.node.membership
    assert body is not None
    assert membership is not None
    assert (len(body.roots), body.issuers) == (1, ())
    signed, root = decode_untagged_struct(raw, SignedTrustBundle), pem_to_der(membership.root_pem)
    verify_bundle(signed, root=root, pin=body.pin, mesh_id=body.mesh_id, now=later)


@pytest.mark.long
def test_rollover_works_after_ca_renew(mesh: RolloverMesh) -> None:
    renew_issuing_ca_certificate(mesh["atlas"])
    end, old = issuing_ca_not_after(mesh["atlas"]), mesh.pin
    run_full_rollover(mesh)
    assert mesh.pin != old
    assert issuing_ca_not_after(mesh["borea"]) == issuing_ca_not_after(mesh["atlas"]) >= end


@pytest.mark.long
def test_ca_renewal_missing_from_journal_is_recorded_after_restart(mesh: RolloverMesh) -> None:
    """The CA key directory is written first, so a power failure can lose the journal entry."""
    atlas = mesh["atlas"]
    adopt_issuing_certificate_if_newer(
        atlas.broker.subsystems.authority, resign_ca_until_root_expiry(atlas)
    )
    end = issuing_ca_not_after(atlas)
    mesh.restart_node(atlas)
    mesh.run(20_000, until=lambda: issuing_ca_not_after(mesh["borea"]) == end)
    assert read_ca_renewal_actors(atlas) == ["broker"]


@pytest.mark.long
def test_ca_renew_on_full_disk_fails_and_is_journaled_later(
    mesh: RolloverMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    atlas = mesh["atlas"]
    assert (
        submit_admin_request(atlas.broker, RenewIssuingCertificate(PASSPHRASE.encode(), "ann"))
        == []
    )
    with simulate_full_disk(atlas.broker, monkeypatch), pytest.raises(StorageError, match="full"):
        unwrap_single_reply(finish_background_job(atlas.broker), CAInfoView)
    assert read_ca_renewal_actors(atlas) == []
    mesh.run(
        20_000, until=lambda: issuing_ca_not_after(mesh["borea"]) == issuing_ca_not_after(atlas)
    )
    assert read_ca_renewal_actors(atlas) == ["broker"]


def resign_ca_until_root_expiry(node: InProcessNode) -> bytes:
    """Return the CA certificate re-signed to expire with the root, as `ca renew` does."""
    vault = get_stored_ca(node)
    key = decrypt_root_key(vault.sealed, PASSPHRASE.encode())
    return extend_issuing_certificate_validity(
        vault.issuing, vault.root, key, serial=9, not_after=find_earliest_not_after(vault.root)
    )


@pytest.mark.long
def test_promoted_standby_gets_renewed_ca_certificate_from_former_primary(
    mesh: RolloverMesh,
) -> None:
    atlas, borea = mesh["atlas"], mesh["borea"]
    before = issuing_ca_not_after(borea)
    mesh.partition("atlas", "borea")
    end = renew_issuing_ca_certificate(atlas).issuing_not_after
    atlas.down = True
    mesh.run(60_000, until=lambda: mesh.is_active_primary(borea))
    assert issuing_ca_not_after(borea) == before
    mesh.cuts.clear()
    mesh.restart_node(atlas)
    mesh.run(60_000, until=lambda: atlas.role == "standby" and issuing_ca_not_after(borea) == end)
    mesh.run(60_000, until=lambda: issuing_ca_not_after(atlas) == end)
    assert not get_status_warnings_text(borea).count("the CA certificate")


@pytest.mark.long
def test_primary_restored_from_older_backup_gets_ca_renewal_from_peers(mesh: RolloverMesh) -> None:
    broker = mesh["atlas"].broker
    copy = take_backup(broker)
    end = renew_issuing_ca_certificate(mesh["atlas"]).issuing_not_after
    mesh.run(10_000, until=lambda: issuing_ca_not_after(mesh["borea"]) == end)
    mesh["borea"].down = True
    atlas = restore_node_from_backup(mesh, copy, broker.creation.recovery)
    assert issuing_ca_not_after(atlas) < end
    run_until_restored_node_is_primary(mesh, atlas)
    mesh.run(60_000, until=lambda: issuing_ca_not_after(atlas) == end)
    assert root_key.find_host(atlas.broker.subsystems.authority) == "atlas"
