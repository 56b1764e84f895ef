"""Copies stay within the daily byte budget, and leave room for an operator's changes."""

from typing import get_args

import pytest

from broker.common.units import DAY_S, HOUR_S
from broker.server.cluster.backup import copy_budget
from broker.server.cluster.backup.copy_budget import Urgency, WrittenCopy
from broker.wire.journal.facts import AnyFact

MB = 1_000_000


def copy_whenever_due(urgency, size_bytes, days):
    """Yield the recent copies after each new one, while changes never stop."""
    spent = ()
    for now in range(0, days * DAY_S, 60):
        if copy_budget.is_due(urgency, spent, now):
            spent = (*copy_budget.list_recent(spent, now), WrittenCopy(now, size_bytes))
            yield spent


@pytest.mark.parametrize("urgency", Urgency)
@pytest.mark.parametrize("size_bytes", [MB // 2, 7 * MB, 20 * MB, 45 * MB])
def test_every_day_has_a_copy_and_stays_within_the_budget(urgency, size_bytes):
    windows = list(copy_whenever_due(urgency, size_bytes, 3))
    assert max(map(len, windows)) * size_bytes <= 50 * MB
    assert {spent[-1].at // DAY_S for spent in windows} == {0, 1, 2}


def test_file_above_the_budget_is_copied_less_than_daily():
    assert len(list(copy_whenever_due(Urgency.MINUTE, 100 * MB, 6))) == 3


@pytest.mark.parametrize("size_bytes", [MB // 2, 3 * MB, 20 * MB])
def test_routine_copies_never_delay_an_operator(size_bytes):
    for spent in copy_whenever_due(Urgency.HOUR, size_bytes, 2):
        assert copy_budget.is_due(Urgency.MINUTE, spent, spent[-1].at + 20)


def test_small_mesh_can_copy_every_hour():
    for spent in copy_whenever_due(Urgency.HOUR, 600_000, 2):
        assert copy_budget.is_due(Urgency.HOUR, spent, spent[-1].at + HOUR_S - 60)


def test_clock_that_was_set_back_does_not_stop_copies():
    assert copy_budget.is_due(Urgency.DAY, (WrittenCopy(10 * DAY_S, 40 * MB),), DAY_S)


def test_routine_events_exist():
    assert copy_budget.EVENT_URGENCY.keys() <= {
        kind.__struct_config__.tag for kind in get_args(AnyFact)
    }


def test_operators_copies_do_not_stop_routine_ones_until_tomorrow():
    spent = tuple(WrittenCopy(minute * 60, 3_500_000) for minute in range(5))
    assert copy_budget.is_due(Urgency.HOUR, spent, 5 * HOUR_S)
