"""After hours of simulated member churn, no state is kept for departed members."""

from collections.abc import Iterator

import pytest

from broker.server.rules.policy.renewal_schedule import Backoff
from tests.models.churn.leak_rules import (
    find_entries_past_expiry,
    find_leaks,
    tables_without_declared_bound,
)
from tests.models.churn.resource_measurement import Census
from tests.models.churn.simulation import ChurnSimulation
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.open_ledgers import close_registered_ledgers_on_exit

HOURS, MARKS = 1.5, 3
FREQUENT_ACTIONS = {
    "beat",
    "join",
    "code",
    "bad invite: bad_credential",
    "revoke",
    "leave",
    "rename",
    "rejoin",
}
RARE_ACTIONS = {
    "void",
    "token",
    "rekey",
    "lists",
    "backup",
    "cut",
    "step down",
    "restart atlas",
    "pull",
}
RARE_ACTIONS |= {"removed during backoff"}
pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.soak,
    # A simulated restart kills the broker's background thread with an exception.
    pytest.mark.filterwarnings("ignore:Exception in thread background"),
]


@pytest.fixture(scope="module")
def completed_simulation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ChurnSimulation]:
    """A completed simulation: 90 minutes of activity followed by an idle day."""
    with close_registered_ledgers_on_exit(), install_fake_clock() as clock:
        played = ChurnSimulation.open(tmp_path_factory.mktemp("churn"), clock)
        played.run(HOURS, MARKS)
        played.run_idle_day()
        yield played
        played.close()


def test_simulation_exercises_every_action(completed_simulation: ChurnSimulation) -> None:
    happened = set(completed_simulation.members.done) | set(completed_simulation.members.refused)
    assert happened >= FREQUENT_ACTIONS | RARE_ACTIONS
    internal = [
        name for name in completed_simulation.members.refused if name.endswith(": internal")
    ]
    assert internal == []


def test_resource_usage_does_not_grow_with_member_churn(
    completed_simulation: ChurnSimulation,
) -> None:
    first, last = completed_simulation.snapshots[0], completed_simulation.snapshots[-2]
    assert find_leaks(first, last) == {}


def test_in_memory_state_of_former_members_expires_after_one_idle_day(
    completed_simulation: ChurnSimulation,
) -> None:
    assert (
        find_entries_past_expiry(
            completed_simulation.snapshots[-1], completed_simulation.active_member_count
        )
        == {}
    )
    for host in ("atlas", "birch"):
        subsystems = completed_simulation.mesh[host].broker.subsystems
        paused = {
            key[1]
            for key in subsystems.renewal.backoff
            if isinstance(key, tuple) and key[0] == "member"
        }
        active = {
            member_id for member_id, _ in subsystems.core.ledger.list_active_member_ids_and_hosts()
        }
        assert {*paused, *subsystems.node.presence.ids(), *subsystems.node.duties.records} <= active
        assert subsystems.node.presence.ids() & active, (
            "the presence of active members must be kept"
        )


def test_every_ledger_table_is_declared_bounded_or_historical(
    completed_simulation: ChurnSimulation,
) -> None:
    assert tables_without_declared_bound(completed_simulation.snapshots[-1]) == set()


def test_ledgers_are_consistent_after_churn(completed_simulation: ChurnSimulation) -> None:
    """The hash chain verifies and the tables match a replay of the journal."""
    for node in completed_simulation.mesh.nodes.values():
        assert node.broker.ledger.verify_chain()[2] is None
        assert node.broker.ledger.find_corrupt_derived_tables() == ()


def test_container_size_census_finds_nested_collections_automatically(
    completed_simulation: ChurnSimulation,
) -> None:
    subsystems, name = (
        completed_simulation.mesh["atlas"].broker.subsystems,
        "subsystems.renewal.backoff",
    )
    before = Census().of(subsystems, "subsystems").sizes.get(name, 0)
    extra: dict[object, Backoff] = {("member", str(number)): Backoff() for number in range(50)}
    subsystems.renewal.backoff.update(extra)
    assert Census().of(subsystems, "subsystems").sizes[name] == before + len(extra)
    for key in extra:
        del subsystems.renewal.backoff[key]
