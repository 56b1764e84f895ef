"""Of two machines with one identity, exactly one yields."""

from hypothesis import given
from hypothesis import strategies as st

from broker.server.rules.failover_election.twin_precedence import must_yield
from broker.wire.cluster.twins import TwinStanding


def standings(instance):
    few, seconds = st.integers(0, 2), st.integers(0, 400)
    return st.builds(
        TwinStanding, st.just(instance), st.just(False), few, st.booleans(), few, seconds, seconds
    )


@given(standings("a"), standings("b"))
def test_exactly_one_twin_yields(one, other):
    assert must_yield(one, other) != must_yield(other, one)


def test_rebooted_original_with_members_outranks_older_copy():
    original = TwinStanding("a", has_members=True, running_s=20)
    copy = TwinStanding("b", moves=1, moved_s=9_000, running_s=9_000)
    assert must_yield(copy, original)


def test_original_that_boots_soon_after_its_copy_goes_on_although_members_have_moved():
    original = TwinStanding("a", running_s=5)
    copy = TwinStanding("b", has_members=True, moves=1, moved_s=60, running_s=60)
    assert must_yield(copy, original)
