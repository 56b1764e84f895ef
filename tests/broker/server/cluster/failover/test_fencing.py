"""A key holder that has learned of its own revocation no longer acts as the CA."""

from broker.wire.base import Reply
from broker.wire.hosts.roster import RevokeMember
from broker.wire.ids import Service
from tests.support.mesh.failover_helpers import stop_primary_and_await_failover


def test_revoked_primary_stays_fenced_after_a_restart_in_isolation(make_mesh):
    mesh = make_mesh("birch", "nas")
    mesh.nominate_standby("birch")
    mesh.run(20_000)
    atlas = mesh["atlas"]
    stop_primary_and_await_failover(mesh)
    revoke = RevokeMember(host="atlas", reason="cessation_of_operation", operator="ann")
    mesh["birch"].ask(Service.CONSOLE, revoke, Reply)
    atlas.restart()
    mesh.run(60_000, until=lambda: atlas.broker.subsystems.node.fenced_by)

    mesh["birch"].down = mesh["nas"].down = True
    atlas.restart()
    mesh.run(60_000)
    assert atlas.broker.subsystems.node.fenced_by == "birch"
    assert not mesh.is_active_primary(atlas)
