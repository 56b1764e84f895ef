"""How the primary and standbys treat a member that runs periodically instead of as a daemon."""

import pytest

from broker.common.errors import ConflictError
from broker.wire.base import Ack
from broker.wire.cluster.failover import NominateStandby
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from broker.wire.processes.work import LeaseWork, LeaseWorkReply, RenewMember, RenewOwnCertificate
from tests.support.mesh.failover_helpers import stop_primary_and_await_failover
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.rollover_mesh import RolloverMesh

DAY_MS = 86_400_000


def run_once(mesh, host, every_s=900):
    mesh.timers[host], mesh[host].down = every_s, False
    mesh.run(1_000)
    mesh[host].down = True


def get_status(mesh):
    return mesh.primary().ask(Service.CONSOLE, GetStatus(), StatusView)


def get_state(mesh, host):
    return next(member.state for member in get_status(mesh).members if member.host == host)


def lease_all_work(node):
    leases = iter(lambda: node.ask(Service.RENEWAL, LeaseWork(), LeaseWorkReply).lease, None)
    return {(type(lease.item), lease.item.host) for lease in leases}


@pytest.mark.long
def test_timer_member_counts_as_offline_only_after_three_missed_runs(mesh):
    run_once(mesh, "cedar", every_s=10)
    mesh.run(25_000)
    assert get_state(mesh, "cedar") == "timer"
    assert not [warning for warning in get_status(mesh).warnings if "cedar" in warning]
    mesh.run(15_000)
    assert get_state(mesh, "cedar") == "away"


def test_timer_member_cannot_be_nominated_until_it_is_a_full_node_again(mesh):
    run_once(mesh, "cedar")
    with pytest.raises(ConflictError):
        mesh["atlas"].ask(Service.CONSOLE, NominateStandby("cedar", "ann"), Ack)
    mesh.timers["cedar"], mesh["cedar"].down = 0, False
    mesh.run(1_000)
    mesh.nominate_standby("cedar")
    assert mesh["cedar"].role == "standby"


@pytest.mark.long
def test_standby_takes_over_without_waiting_for_a_timer_member_as_witness(mesh):
    run_once(mesh, "cedar")
    mesh.run(6_000)
    mesh["birch"].restart()
    mesh.run(2_000)
    stop_primary_and_await_failover(mesh)
    assert get_state(mesh, "cedar") == "timer"


def test_revoked_timer_member_does_not_reduce_the_count_of_failover_witnesses(mesh):
    mesh.join("dora", 4)
    run_once(mesh, "dora")
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("dora", "lost", "ann"), RevocationAnswer)
    mesh.run(1_000)
    assert mesh["birch"].broker.subsystems.node.get_election_inputs().others == 2


def test_revocation_does_not_wait_for_the_next_run_of_a_timer_member(mesh):
    mesh.join("dora", 4)
    run_once(mesh, "cedar")
    request = RevokeMember("dora", "lost", "ann")
    answer = mesh["atlas"].ask(Service.CONSOLE, request, RevocationAnswer)
    assert "cedar" in answer.away
    assert "cedar" not in answer.lacking


def test_timer_member_renews_itself_when_due_and_gets_no_ca_initiated_renewal(make_mesh):
    mesh = make_mesh("cedar", "dora")
    run_once(mesh, "cedar")
    assert (RenewOwnCertificate, "cedar") not in lease_all_work(mesh["cedar"])
    mesh.clock.advance(20 * DAY_MS + 900_000)  # due, but a full member would still wait for a push
    run_once(mesh, "cedar")
    pushed = {host for kind, host in lease_all_work(mesh["atlas"]) if kind is RenewMember}
    assert pushed == {"dora"}
    assert (RenewOwnCertificate, "cedar") in lease_all_work(mesh["cedar"])


def test_rollover_waits_for_a_timer_member_until_it_has_missed_three_runs(home):
    with install_fake_clock() as clock:
        mesh = RolloverMesh.begin(home, clock, "cedar")
        run_once(mesh, "cedar")
        mesh.start()
        clock.advance(600_000)
        mesh.run(2_000)
        with pytest.raises(ConflictError) as refused:
            mesh.finish()
        assert "certmesh sync" in refused.value.hint
        clock.advance(3 * 900_000)
        mesh.run(2_000)
        assert mesh.finish().away == ("cedar",)
