"""A backup that the kit decrypts must also hold the CA that the kit belongs to."""

import pytest

from broker.cli.commands.init.recovery_kit import Kit, render_recovery_kit
from broker.common.errors import BackupRejectedError
from broker.server.rules.pki import cross_sign
from tests.support.mesh.backup_helpers import RestoreTarget, take_backup
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.rollover_mesh import RolloverMesh


@pytest.fixture
def mesh(home):
    with install_fake_clock() as clock:
        yield RolloverMesh.begin(home, clock, backup={"every": "0s"})


@pytest.fixture
def target(mesh, home):
    return RestoreTarget.create_empty(home / "new", mesh["atlas"].broker.settings)


def back_up_after_rollover(mesh):
    mesh.start()
    mesh.run(120_000, until=lambda: mesh.status().trusting == mesh.status().members)
    mesh.finish()
    return take_backup(mesh["atlas"].broker)


def test_secret_alone_vouches_for_the_first_ca(mesh, target):
    atlas = mesh["atlas"].broker
    assert target.restore(take_backup(atlas), atlas.creation.recovery).origin == "secret"


@pytest.mark.long
def test_later_ca_must_descend_from_the_one_on_the_kit(mesh, target):
    file, created = back_up_after_rollover(mesh), mesh["atlas"].broker.creation
    other = Kit("home", "atlas", "ab" * 32, created.kit_id, created.recovery)
    with pytest.raises(BackupRejectedError):
        target.restore(file, render_recovery_kit(other, 0))
    assert target.read_all_files() == {}
    assert target.restore(file, created.recovery, verify_only=True).origin == "unknown"
    assert target.restore(file, render_recovery_kit(created, 0)).origin == "fingerprint"


@pytest.mark.long
@pytest.mark.parametrize(
    "make_cross", [lambda new, *_, **__: new, lambda _new, old, *_, **__: old, lambda *_, **__: b""]
)
def test_ca_that_the_kits_root_did_not_sign_is_unproven(mesh, target, monkeypatch, make_cross):
    monkeypatch.setattr(cross_sign, "cross_sign_root", make_cross)
    file = back_up_after_rollover(mesh)
    kit = render_recovery_kit(mesh["atlas"].broker.creation, 0)
    assert target.restore(file, kit, verify_only=True).origin == "unknown"
    with pytest.raises(BackupRejectedError):
        target.restore(file, kit, pin="ab" * 32)
    assert target.restore(file, kit, pin=mesh.pin).origin == "fingerprint"
