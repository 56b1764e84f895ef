"""Fixed scenarios that check the simulator and its oracle."""

from itertools import permutations

import pytest

from broker.server.rules.failover_election.inputs import ElectionConfig, ElectionTiming
from broker.wire.journal.facts import MemberJoined, MemberRevoked, ProvisionalPrimaryConfirmed
from tests.models.sim.fault_injection import compute_convergence_bound_ms
from tests.models.sim.invariant_oracle import Violation
from tests.models.sim.ledger import SimJournalRow
from tests.models.sim.simulated_mesh import Topology, World
from tests.models.sim.workload import NOWHERE, UNSIMULATED_ID_PREFIX

RULES = ElectionConfig(ElectionTiming(5_000, 30_000, 10_000))


def make_stable_simulated_mesh(holders: int = 3, members: int = 1, seed: int = 1) -> World:
    """Return a stable simulated mesh whose primary is `a`."""
    world = World(seed, Topology(holders, members, RULES))
    world.process_events_until(20_000)
    assert [node.host for node in world.holders if node.serving] == ["a"]
    return world


def advance_time(world: World, wait_ms: int) -> None:
    """Advance virtual time by `wait_ms`."""
    world.process_events_until(world.net.now + wait_ms)


def list_serving_primaries(world: World) -> list[str]:
    """Return the hosts that are serving as primary."""
    return [node.host for node in world.holders if node.serving]


def cut_link_in_both_directions(world: World, one: str, other: str) -> None:
    """Cut a link in both directions."""
    a, b = world.by_host[one].index, world.by_host[other].index
    world.net.adjust_link_cut(a, b, 1)
    world.net.adjust_link_cut(b, a, 1)


@pytest.mark.long
def test_mesh_without_faults_keeps_its_primary() -> None:
    world = make_stable_simulated_mesh()
    advance_time(world, 3_600_000)
    assert list_serving_primaries(world) == ["a"]
    assert world.oracle.terms.keys() == {1}


def test_first_standby_replaces_dead_primary_within_grace_period_plus_three_ticks() -> None:
    """This is the documented failover time."""
    world = make_stable_simulated_mesh()
    world.power_off_node(world.by_host["a"])
    advance_time(world, 30_000 + 3 * 5_000)
    assert list_serving_primaries(world) == ["b"]


def test_second_standby_takes_over_one_stagger_interval_later_if_the_first_is_dead() -> None:
    world = make_stable_simulated_mesh()
    world.power_off_node(world.by_host["a"])
    world.power_off_node(world.by_host["b"])
    advance_time(world, 30_000 + 10_000 + 3 * 5_000)
    assert list_serving_primaries(world) == ["c"]


def test_first_standby_with_locked_ca_key_does_not_delay_failover() -> None:
    world = make_stable_simulated_mesh()
    world.set_key_locked(world.by_host["b"], locked=True)
    advance_time(world, 10_000)
    world.power_off_node(world.by_host["a"])
    advance_time(world, 30_000 + 3 * 5_000)
    assert list_serving_primaries(world) == ["c"]


def test_standby_with_full_disk_is_skipped_in_failover() -> None:
    world = make_stable_simulated_mesh()
    world.set_disk_full(world.by_host["b"], full=True)
    world.power_off_node(world.by_host["a"])
    advance_time(world, 30_000 + 10_000 + 3 * 5_000)
    assert list_serving_primaries(world) == ["c"]


def test_standby_behind_inbound_firewall_still_follows_primary() -> None:
    world = make_stable_simulated_mesh()
    b = world.by_host["b"]
    for other in world.nodes:
        world.net.adjust_firewall_rule(other.index, b.index, 1)
    world.workload.start()
    advance_time(world, 120_000)
    assert list_serving_primaries(world) == ["a"]
    assert b.election.silent_ms(b.clock()) < 10_000
    assert not b.election.explain_unready_standby(b.election_inputs())


def test_request_delayed_by_link_failure_arrives_unless_the_sender_lost_power() -> None:
    came: list[str] = []
    world = make_stable_simulated_mesh()
    a, b, c = (world.by_host[host].index for host in "abc")
    for source in (a, b):
        world.net.adjust_link_cut(source, c, 1)
        assert not world.net.send_request(source, c, came.append, str(source))
        assert not world.net.send_request(
            source, c, came.append, "a later request has no connection"
        )
    world.net.discard_pending_retransmissions(a)
    advance_time(world, 20_000)
    assert came == []
    for source in (a, b):
        world.net.adjust_link_cut(source, c, -1)
    advance_time(world, 20_001)
    assert came == [str(b)]


def test_planned_handover_takes_under_three_seconds() -> None:
    world = make_stable_simulated_mesh()
    world.by_host["a"].begin_handover("b")
    advance_time(world, 3_000)
    assert list_serving_primaries(world) == ["b"]
    advance_time(world, 60_000)
    assert list_serving_primaries(world) == ["b"], "there is no automatic failback"


def test_returning_former_primary_becomes_standby_and_writes_nothing_in_old_term() -> None:
    world = make_stable_simulated_mesh()
    former = world.by_host["a"]
    world.power_off_node(former)
    advance_time(world, 60_000)
    rows = len(former.disk.ledger.rows)
    world.restart(former, rebooted=True)
    advance_time(world, 60_000)
    assert list_serving_primaries(world) == ["b"]
    assert [row.node for row in former.disk.ledger.rows[rows:]] == ["b"]


def test_key_holders_connected_only_through_member_agree_on_primary() -> None:
    """Members relay leader heartbeats along with their own."""
    world = make_stable_simulated_mesh(holders=2, members=1)
    cut_link_in_both_directions(world, "a", "b")
    cut_link_in_both_directions(world, "a", "c")
    advance_time(world, 60_000)
    assert list_serving_primaries(world) == ["a", "b"], "both serve while partitioned"
    world.net.adjust_link_cut(0, 2, -1)
    world.net.adjust_link_cut(2, 0, -1)
    advance_time(world, compute_convergence_bound_ms(world))
    assert list_serving_primaries(world) == ["b"]


def test_isolated_standby_does_not_take_over() -> None:
    world = make_stable_simulated_mesh()
    for other in ("a", "c", "d"):
        cut_link_in_both_directions(world, "b", other)
    advance_time(world, 300_000)
    assert list_serving_primaries(world) == ["a"]
    assert "isolated" in world.by_host["b"].election.withheld


@pytest.mark.parametrize("gap_ms", [0, 1_000, 5_000, 20_000])
@pytest.mark.parametrize("returning", ["a", "b"])
def test_either_key_holder_serves_alone_after_all_hosts_were_shut_down(
    returning: str, gap_ms: int
) -> None:
    for order in permutations("abc"):
        world = make_stable_simulated_mesh(holders=2)
        for host in order:
            world.shut_down(world.by_host[host])
            advance_time(world, gap_ms)
        advance_time(world, 60_000)
        world.restart(world.by_host[returning], rebooted=True)
        advance_time(world, 45_000)
        assert list_serving_primaries(world) == [returning], order


@pytest.mark.parametrize("returning", ["a", "b"])
def test_member_that_was_long_away_changes_nothing_after_a_power_cut(returning: str) -> None:
    restrictions = set()
    for members in (0, 1):
        world = make_stable_simulated_mesh(holders=2, members=members)
        for group in (world.members, world.holders):
            for node in group:
                world.power_off_node(node)
            advance_time(world, 60_000)
        node = world.by_host[returning]
        world.restart(node, rebooted=True)
        advance_time(world, 45_000)
        assert node.serving
        restrictions.add(node.election.restriction(node.election_inputs(), node.clock()))
    assert len(restrictions) == 1


def test_revoked_key_holder_is_skipped_in_failover() -> None:
    world = make_stable_simulated_mesh()
    world.revoke_key_holder(world.by_host["a"], world.by_host["b"])
    advance_time(world, 20_000)
    assert world.by_host["b"].election.role == "member"
    world.power_off_node(world.by_host["a"])
    advance_time(world, 30_000 + 3 * 5_000)
    assert list_serving_primaries(world) == ["c"]


def test_paused_standby_does_not_promote_itself_on_resume() -> None:
    """A standby must not mistake its own pause for the primary's silence."""
    world = make_stable_simulated_mesh()
    for pause_ms in (16_000, 60_000, 600_000):
        world.pause(world.by_host["b"])
        advance_time(world, pause_ms)
        world.resume_node(world.by_host["b"])
        advance_time(world, 60_000)
    assert world.oracle.terms.keys() == {1}


def test_paused_primary_that_was_replaced_writes_nothing_on_resume() -> None:
    """A replaced primary that resumes still believes that it is the primary."""
    world = make_stable_simulated_mesh()
    former = world.by_host["a"]
    world.pause(former)
    advance_time(world, 60_000)
    rows = len(former.disk.ledger.rows)
    world.resume_node(former)
    assert former.write_blocker()
    advance_time(world, 60_000)
    assert list_serving_primaries(world) == ["b"]
    assert {row.node for row in former.disk.ledger.rows[rows:]} == {"b"}


def test_journal_rows_of_the_deposed_primary_are_merged_after_a_partition_heals() -> None:
    world = make_stable_simulated_mesh()
    for other in ("b", "c", "d"):
        cut_link_in_both_directions(world, "a", other)
    member = f"{UNSIMULATED_ID_PREFIX}1"
    former = world.by_host["a"]
    former.write(MemberJoined(member, "paper", (), "member", NOWHERE, "invite"))
    [row] = former.write(MemberRevoked(member, "paper", "lost"))
    advance_time(world, 60_000)
    assert list_serving_primaries(world) == ["a", "b"]
    world.heal_all_faults()
    advance_time(world, compute_convergence_bound_ms(world))
    assert list_serving_primaries(world) == ["b"]
    for node in world.holders:
        assert row.hash in node.disk.ledger.hashes
        assert member in node.disk.ledger.revoked


def test_new_primary_merges_back_journal_rows_that_it_archived_after_a_fork() -> None:
    world = make_stable_simulated_mesh()
    former = world.by_host["b"]
    [row] = world.by_host["a"].write(ProvisionalPrimaryConfirmed("a", "a row that b will lose"))
    advance_time(world, 1_000)
    former.disk.ledger.cut(row.sequence - 1)
    orphan = SimJournalRow(
        row.sequence, 1, "b", "ff", ProvisionalPrimaryConfirmed("b", "by itself"), 4711
    )
    former.disk.ledger.archive = {orphan.hash: orphan}
    world.power_off_node(world.by_host["a"])
    advance_time(world, 60_000)
    assert list_serving_primaries(world) == ["b"]
    for node in (former, world.by_host["c"]):
        assert orphan.hash in node.disk.ledger.hashes


def test_replayed_heartbeats_do_not_prevent_failover() -> None:
    world = World(3, Topology(3, 2, RULES, hostile=True))
    world.process_events_until(120_000)
    world.power_off_node(world.by_host["a"])
    advance_time(world, 30_000 + 3 * 5_000)
    assert list_serving_primaries(world) == ["b"]


def test_invariant_checker_detects_second_writer_in_one_term() -> None:
    world = make_stable_simulated_mesh()
    standby = world.by_host["b"]
    standby.election.term = 1
    with pytest.raises(Violation, match="of another"):
        standby.write(ProvisionalPrimaryConfirmed("b", "by nobody"))


def test_invariant_checker_detects_step_down_when_no_other_primary_exists() -> None:
    world = make_stable_simulated_mesh()
    primary = world.by_host["a"]
    primary.election.highest_term = 9
    with pytest.raises(Violation, match="invariant 7"):
        advance_time(world, 10_000)
