"""Only an operator opens or closes TOTP enrollment: neither an upgrade nor a restore does."""

import pytest

from broker.wire.hosts.enrollment import EnrollmentView, SetTOTPEnrollmentOpen
from broker.wire.ids import Service
from tests.support.mesh import backup_helpers
from tests.support.mesh.first_release_home import open_second_release_mesh
from tests.support.mesh.in_process_mesh import install_fake_clock

pytestmark = pytest.mark.long


def test_upgraded_mesh_still_accepts_codes(home):
    with install_fake_clock() as clock:
        mesh = open_second_release_mesh(home, clock)
        mesh.run(2_000)
        assert mesh["atlas"].broker.ledger.mesh().enrollment_open


@pytest.mark.parametrize("is_open", [False, True])
def test_restored_mesh_keeps_its_setting(make_mesh, is_open):
    mesh = make_mesh()
    atlas = mesh["atlas"]
    atlas.ask(Service.CONSOLE, SetTOTPEnrollmentOpen(is_open, "ann"), EnrollmentView)
    file = backup_helpers.take_backup(atlas.broker)
    node = backup_helpers.restore_node_from_backup(mesh, file, atlas.broker.creation.recovery)
    node.tick()
    assert node.broker.ledger.mesh().enrollment_open is is_open
