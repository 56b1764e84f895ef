"""Edge cases of backup, restore and destroy: shared directories, retries, restored copies."""

import shutil
from pathlib import Path

import pytest
from cryptography import x509

from broker.common.errors import RevokedError, StorageError
from broker.server.subcommands import restore as restoring
from broker.server.subcommands.destroy import destroy_mesh
from broker.wire.base import ErrorReply
from broker.wire.cluster.backup import DestroyParams, TakeBackup
from broker.wire.hosts.enrollment import CACertificatesAndCRLsReply, GetCACertificatesAndCRLs
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember, WhoAmI, WhoAmIAnswer
from broker.wire.ids import Service
from tests.support.mesh.backup_helpers import (
    RestoreTarget,
    restore_node_from_backup,
    run_until_restored_node_is_primary,
    send_request_and_wait_for_reply,
    take_backup,
)
from tests.support.mesh.failover_helpers import MakeMesh, stop_primary_and_await_failover
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.in_process_mesh import InProcessMesh, install_fake_clock


def test_retention_never_deletes_backups_of_another_node(home: Path) -> None:
    with install_fake_clock() as clock:
        broker = InProcessBroker.create_with_new_mesh(home, backup={"every": "0s", "keep": 1})
        first = take_backup(broker)
        series = first.name.rpartition("-")[0]
        others = [
            # Belongs to the host `atlas-2`.
            first.with_name(f"{series}-2-20200101T000000Z.cmbackup"),
            # unreadable, so its owner is unknown
            first.with_name(f"{series}-20200101T000000Z.cmbackup"),
        ]
        for other in others:
            other.write_bytes(b"somebody else's")
        clock.advance(2_000)
        second = take_backup(broker)
        assert [path.exists() for path in (first, second, *others)] == [False, True, True, True]


def test_backup_to_relative_or_invalid_path_is_rejected(
    home: Path,
) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    for path in ("mine.cmbackup", "../mine.cmbackup", f"{home}/a\0b"):
        reply = send_request_and_wait_for_reply(broker, Service.CONSOLE, TakeBackup("ann", path))
        assert isinstance(reply, ErrorReply)
        assert reply.code == "malformed"
    assert not broker.subsystems.backups.progress.running


def test_interrupted_restore_with_two_ca_key_directories_can_be_retried(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    shutil.copytree(broker.paths.authority, broker.paths.data / f"ca.aside-{'a' * 16}")
    file = take_backup(broker)
    new = RestoreTarget.create_empty(home / "new", broker.settings)

    def simulate_crash(*_: object) -> None:
        raise StorageError("killed here")

    with monkeypatch.context() as patched:
        patched.setattr(restoring, "write_membership", simulate_crash)
        with pytest.raises(StorageError, match="killed here"):
            new.restore(file, broker.creation.recovery)
    new.restore(file, broker.creation.recovery)
    assert (new.paths.data / f"ca.aside-{'a' * 16}" / "keys.sealed").exists()


def test_ca_destroy_command_removes_keys_left_by_interrupted_restore(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    file = take_backup(broker)
    new = RestoreTarget.create_empty(home / "new", broker.settings)

    def simulate_crash(*_: object) -> None:
        raise StorageError("killed here")

    with monkeypatch.context() as patched:
        patched.setattr(restoring, "write_membership", simulate_crash)
        with pytest.raises(StorageError):
            new.restore(file, broker.creation.recovery)
    new.restore(file, broker.creation.recovery)
    destroy_mesh(new.paths, DestroyParams("home", "ann"))
    names = {"keys.sealed", "ca-unlock"}
    assert [path for path in new.paths.home.rglob("*") if path.name in names] == []


@pytest.mark.long
def test_node_restored_from_backup_of_former_primary_can_be_destroyed(mesh: InProcessMesh) -> None:
    file = take_backup(mesh["atlas"].broker)
    stop_primary_and_await_failover(mesh)
    mesh.run(3_000)
    atlas = restore_node_from_backup(mesh, file, mesh["atlas"].broker.creation.recovery)
    broker = atlas.broker
    rows = broker.ledger.head.sequence
    broker.ledger.close()
    done = destroy_mesh(broker.paths, DestroyParams("home", "ann"))
    assert done.rows == rows  # the mesh still exists, so no final row is appended
    assert not broker.paths.authority.exists()


def test_node_restored_from_backup_of_standby_can_be_destroyed(mesh: InProcessMesh) -> None:
    file = take_backup(mesh["birch"].broker)
    birch = restore_node_from_backup(mesh, file, mesh["atlas"].broker.creation.recovery, "birch")
    birch.broker.ledger.close()
    destroy_mesh(birch.broker.paths, DestroyParams("home", "ann"))
    assert not birch.broker.paths.authority.exists()


@pytest.mark.long
def test_revocation_newer_than_backup_stays_on_crl_after_restore_and_failover(
    make_mesh: MakeMesh,
) -> None:
    mesh = make_mesh("cedar")
    file = take_backup(mesh["atlas"].broker)
    late = mesh.join("elder", 9)
    serial = int(late.peer.serial, 16)
    mesh.run(2_000)
    request = RevokeMember(host="elder", reason="stolen", operator="ann", dry_run=False)
    mesh.primary().ask(Service.CONSOLE, request, RevocationAnswer)
    mesh.run(5_000)
    atlas = restore_node_from_backup(mesh, file, mesh["atlas"].broker.creation.recovery)
    del mesh.nodes["elder"]
    run_until_restored_node_is_primary(mesh, atlas)
    mesh.run(5_000)
    assert serial in fetch_served_crl_serials(mesh, "atlas")
    atlas.report_own_certificate()
    mesh.nominate_standby("cedar")
    stop_primary_and_await_failover(mesh, successor="cedar")
    mesh.run(5_000)
    assert serial in fetch_served_crl_serials(mesh, "cedar")
    with pytest.raises(RevokedError):
        mesh["cedar"].ask(Service.GATEWAY, WhoAmI(late.peer), WhoAmIAnswer)


def fetch_served_crl_serials(mesh: InProcessMesh, host: str) -> set[int]:
    """Return the serials on the CRL that a node serves."""
    trust = mesh[host].ask(Service.GATEWAY, GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply)
    return {each.serial_number for each in x509.load_der_x509_crl(trust.crl)}
