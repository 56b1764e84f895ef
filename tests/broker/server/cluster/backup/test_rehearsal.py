"""The broker of a rehearsal shows the backup's records, and cannot be made a CA."""

from contextlib import closing

import pytest

from broker.common.errors import ConflictError, LedgerDamagedError
from broker.common.rehearsal import FILE_NAME
from broker.server.cluster.failover.post_restore import load_post_restore_state
from broker.server.subcommands.destroy import destroy_mesh
from broker.wire.base import Reply
from broker.wire.cluster.backup import DestroyParams, GetRestorePollPlan, TakeBackup
from broker.wire.cluster.failover import PromoteNode
from broker.wire.hosts.roster import GetTrustBundle
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from tests.support.mesh import rehearsal
from tests.support.mesh.backup_helpers import RestoreTarget, take_backup
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.revocation.cluster import Cluster


@pytest.fixture(params=["atlas", "birch"], ids=["of the primary", "of a standby"])
def original(request, home):
    with install_fake_clock() as clock:
        cluster = Cluster.create(home / "m", clock, standby=True)
        node = cluster[request.param]
        node.broker.creation = cluster["atlas"].broker.creation
        rehearsal.restore(node, take_backup(node.broker), home / "spare")
        clock.advance(3_600_000)
        yield node
        cluster.close()


@pytest.fixture
def spare(original, home):
    node = rehearsal.start(original, home / "spare")
    with closing(node.broker.ledger):
        yield node


def test_rehearsal_lists_the_hosts_and_warns_of_none(spare):
    spare.tick()
    status = spare.ask(Service.CONSOLE, GetStatus(), StatusView)
    assert status.node.rehearsal
    assert [problem.code for problem in status.problems] == ["restore.rehearsal"]
    states = {member.host: member.state for member in status.members}
    assert states == dict.fromkeys(("atlas", "birch", "cedar"), "uncontacted")


def test_rehearsal_refuses_to_act_as_the_ca(spare):
    """It neither takes the role nor serves a worker that would reach a host."""
    for service, request in (
        (Service.CONSOLE, PromoteNode("ann", force=True)),
        (Service.CONSOLE, TakeBackup("ann")),
        (Service.ROSTER_SYNC, GetRestorePollPlan()),
        (Service.GATEWAY, GetTrustBundle()),
    ):
        with pytest.raises(ConflictError) as refusal:
            spare.ask(service, request, Reply)
        assert refusal.value.reason == "node.rehearsal"
    assert not spare.broker.paths.ca_unlock_secret_file.exists()


def test_rehearsal_without_its_mark_does_not_start_but_can_be_ended(original, home):
    home = home / "spare"
    (home / FILE_NAME).unlink()
    with pytest.raises(LedgerDamagedError):
        rehearsal.start(original, home)
    paths = RestoreTarget.create_empty(home, original.broker.settings).paths
    name = original.broker.subsystems.node.membership.mesh_name
    destroy_mesh(paths, DestroyParams(name, "ann"))
    assert not paths.authority.exists()


def test_startup_of_a_release_without_rehearsals_rejects_the_ledger(spare):
    with pytest.raises(LedgerDamagedError):
        load_post_restore_state(spare.broker.subsystems.failover)
