"""Destroying a mesh removes all keys, keeps the audit log, and can resume after a crash."""

import json
import shutil
from pathlib import Path

import pytest

from broker.common.errors import (
    ConflictError,
    MeshExistsError,
    NoMeshError,
    NotPrimaryError,
    StorageError,
)
from broker.common.runtime.paths import resolve_node_paths
from broker.server.ledger.sqlite.file import verify_ledger_file_hash_chain
from broker.server.rules.pki.recovery_kit import format_recovery_secret
from broker.server.subcommands.create import create_mesh
from broker.server.subcommands.destroy import destroy_mesh
from broker.wire.cluster.backup import AUDIT_EXPORT_FILE, DestroyParams, DestroyResult
from tests.support.mesh.backup_helpers import RestoreTarget, take_backup
from tests.support.mesh.in_process_broker import PASSPHRASE, InProcessBroker
from tests.support.mesh.in_process_mesh import InProcessMesh
from tests.support.mesh.mesh_params import create_mesh_params

PARAMS = DestroyParams("home", "ann")


def create_stopped_broker(home: Path) -> InProcessBroker:
    """Return a stopped broker with a leaf key and an archived CA key on disk."""
    broker = InProcessBroker.create_with_new_mesh(home)
    broker.ledger.close()
    key = broker.paths.certificates / "atlas" / "v0001" / "key.pem"
    key.parent.mkdir(parents=True)
    key.write_text("a leaf key")
    (broker.paths.certificates / "atlas" / "live").symlink_to("v0001")
    archived_ca_dir = broker.paths.data / "ca.kept"
    archived_ca_dir.mkdir()
    (archived_ca_dir / "keys.sealed").write_bytes(b"an older root key")
    return broker


def remaining_key_files(broker: InProcessBroker) -> list[str]:
    """Return the paths of the key, credential and root certificate files that still exist."""
    names = {"keys.sealed", "key.pem", "ca-unlock", "root.pem"}
    return [str(path) for path in broker.paths.home.rglob("*") if path.name in names]


def test_destroy_keeps_audit_log_and_records_operator(home: Path) -> None:
    broker = create_stopped_broker(home)
    done = destroy_mesh(broker.paths, PARAMS)
    archive_dir = Path(done.kept)
    verdict = verify_ledger_file_hash_chain(archive_dir / "ledger.db")
    assert (verdict.first_bad, verdict.rows) == (None, done.rows)
    lines = [
        json.loads(line) for line in (archive_dir / AUDIT_EXPORT_FILE).read_text().splitlines()
    ]
    assert len(lines) == done.rows
    assert (lines[-1]["event"], lines[-1]["actor"]) == ("mesh.destroyed", "ann")


def test_destroy_removes_all_keys_and_membership_file(home: Path) -> None:
    broker = create_stopped_broker(home)
    assert len(remaining_key_files(broker)) > 3
    destroy_mesh(broker.paths, PARAMS)
    assert remaining_key_files(broker) == []
    assert not broker.paths.membership.exists()
    with pytest.raises(NoMeshError):
        destroy_mesh(broker.paths, PARAMS)


def test_destroy_overwrites_keys_before_unlinking(home: Path) -> None:
    """A hard link made by a snapshot tool must not preserve the key."""
    broker = create_stopped_broker(home)
    link = home / "snapshot"
    link.hardlink_to(broker.paths.ca_unlock_secret_file)
    before = link.read_bytes()
    destroy_mesh(broker.paths, PARAMS)
    assert link.read_bytes() != before


def test_destroy_with_wrong_mesh_name_changes_nothing(home: Path) -> None:
    broker = create_stopped_broker(home)
    before = RestoreTarget(broker.settings, broker.paths).read_all_files()
    with pytest.raises(ConflictError, match="belongs to the mesh home"):
        destroy_mesh(broker.paths, DestroyParams("work", "ann"))
    assert RestoreTarget(broker.settings, broker.paths).read_all_files() == before


def test_new_mesh_can_be_created_after_destroy(home: Path) -> None:
    broker = create_stopped_broker(home)
    destroy_mesh(broker.paths, PARAMS)
    made = create_mesh(broker.settings, broker.paths, create_mesh_params("again", PASSPHRASE))
    assert made.mesh_id != broker.creation.mesh_id


def test_destroyed_mesh_can_be_restored_from_backup(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    file = take_backup(broker)
    broker.ledger.close()
    destroy_mesh(broker.paths, PARAMS)
    assert file.exists()
    restored = RestoreTarget(broker.settings, broker.paths).restore(file, broker.creation.recovery)
    assert restored.mesh_id == broker.creation.mesh_id
    with pytest.raises(MeshExistsError):
        RestoreTarget(broker.settings, broker.paths).restore(file, broker.creation.recovery)


def test_destroy_is_rejected_while_standby_exists(mesh: InProcessMesh) -> None:
    """A remaining standby would take over and keep the destroyed mesh running."""
    atlas = mesh["atlas"].broker
    atlas.ledger.close()
    with pytest.raises(ConflictError, match="CA key is also on birch"):
        destroy_mesh(atlas.paths, PARAMS)
    assert remaining_key_files(atlas)


def test_destroy_on_non_primary_is_rejected(mesh: InProcessMesh) -> None:
    for host in ("birch", "cedar"):
        broker = mesh[host].broker
        broker.ledger.close()
        with pytest.raises(NotPrimaryError):
            destroy_mesh(broker.paths, PARAMS)
        assert broker.paths.membership.exists()


@pytest.mark.parametrize("stage", ["row", "trail", "ledger", "keys"])
def test_interrupted_destroy_resumes(home: Path, stage: str) -> None:
    broker = create_stopped_broker(home)
    first = _simulate_crash_after(broker, stage)
    done = destroy_mesh(broker.paths, PARAMS)
    assert remaining_key_files(broker) == []
    archive_dirs = sorted(broker.paths.data.glob("destroyed-*"))
    assert [str(path) for path in archive_dirs] == [done.kept]
    assert done.rows == first.rows
    events = [
        json.loads(line)["event"]
        for line in (archive_dirs[0] / AUDIT_EXPORT_FILE).read_text().splitlines()
    ]
    assert events.count("mesh.destroyed") == 1


def test_resumed_destroy_ignores_the_archive_of_another_mesh_with_a_similar_name(
    home: Path,
) -> None:
    broker = create_stopped_broker(home)
    first = _simulate_crash_after(broker, "keys")
    older = broker.paths.data / "destroyed-home-lab-20260101T000000Z"
    older.mkdir()
    (older / "membership.json").write_text("{}")
    done = destroy_mesh(broker.paths, PARAMS)
    assert (remaining_key_files(broker), done.rows) == ([], first.rows)


def _simulate_crash_after(broker: InProcessBroker, stage: str) -> DestroyResult:
    """Leave the files as a crash after `stage` would, using a completed destroy of a copy."""
    paths = broker.paths
    copy = paths.home.with_name(paths.home.name + "-copy")
    shutil.copytree(paths.home, copy, symlinks=True)
    done = destroy_mesh(resolve_node_paths(copy / "certmesh.toml", broker.settings), PARAMS)
    archive_dir = Path(done.kept)
    here = paths.data / archive_dir.name
    shutil.copy(archive_dir / "ledger.db", paths.ledger)
    for tail in ("-wal", "-shm"):
        Path(f"{paths.ledger}{tail}").unlink(missing_ok=True)
    if stage in {"trail", "ledger", "keys"}:
        here.mkdir(mode=0o700)
        shutil.copy(archive_dir / AUDIT_EXPORT_FILE, here / AUDIT_EXPORT_FILE)
    if stage in {"ledger", "keys"}:
        paths.ledger.rename(here / "ledger.db")
    if stage == "keys":
        paths.ca_unlock_secret_file.unlink()
        (paths.authority / "keys.sealed").unlink()
    shutil.rmtree(copy)
    return done


def test_destroy_can_be_retried_after_disk_error(home: Path) -> None:
    broker = create_stopped_broker(home)
    block = broker.paths.data / "destroyed-home-20000101T000000Z"
    block.write_text("in the way")
    with pytest.raises(StorageError, match="could not finish destroying"):
        destroy_mesh(broker.paths, PARAMS)
    assert broker.paths.membership.exists()
    assert remaining_key_files(broker)
    block.unlink()
    destroy_mesh(broker.paths, PARAMS)
    assert not broker.paths.membership.exists()


def test_recovery_secret_is_not_stored_on_disk(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    secret = broker.creation.recovery
    assert format_recovery_secret(bytes(32)) != secret
    for path in home.rglob("*"):
        if path.is_file():
            assert secret.encode() not in path.read_bytes()
            assert secret.replace("-", "").encode() not in path.read_bytes()
