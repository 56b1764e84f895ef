"""Procedures share their slow steps, and one's failure is its own."""

import pytest

from broker.cli.commands.cert.services import lockstep
from broker.cli.commands.cert.services.lockstep import Stage
from broker.common.errors import ConflictError
from broker.common.runtime import memo


def test_stage_waits_for_every_procedure_that_can_still_reach_it():
    calls = []

    def serve(_ctx, items):
        calls.append(items)
        return [ConflictError("refused") if item == "bad" else item for item in items]

    def procedure(name, waits):
        for _ in range(waits):
            yield from lockstep.together(Stage.WAIT_FOR_NODE, serve, name)
        return (yield from lockstep.together(Stage.LOCK_SITES, serve, name.upper()))

    tasks = [procedure("a", 0), procedure("bad", 1), procedure("c", 2)]
    first, failure, last = lockstep.run_all(None, tasks)
    assert calls == [["bad", "c"], ["c"], ["A", "C"]]
    assert (first, type(failure), last) == ("A", ConflictError, "C")


def test_interrupt_lets_every_procedure_clean_up():
    cleaned = []

    def interrupt(*_):
        raise KeyboardInterrupt

    def procedure(name):
        try:
            yield from lockstep.together(Stage.LOCK_SITES, interrupt, name)
        finally:
            cleaned.append(name)

    tasks = [procedure("a"), procedure("b")]
    with pytest.raises(KeyboardInterrupt):
        lockstep.run_all(None, tasks)
    assert sorted(cleaned) == ["a", "b"]


def test_lookup_is_shared_only_until_the_next_wait():
    look_up = memo.remembered(iter(range(9)).__next__)

    def procedure():
        before = look_up()
        yield from lockstep.together(Stage.WAIT_FOR_NODE, lambda _, items: items, None)
        return before, look_up()

    assert lockstep.run_all(None, [procedure(), procedure()]) == [(0, 1), (0, 1)]
    assert (look_up(), look_up()) == (2, 3)
