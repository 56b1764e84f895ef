"""Run the procedures of several services side by side, so that they share their slow steps.

A procedure is a generator that reads from top to bottom, as for one service. Where it calls
`together`, it waits until no other can get further without a later stage. One call then serves all
that are waiting there. A command for one service runs the same procedure alone.

There are no threads. A procedure must not wait while it is root, or while it cleans up.
"""

from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack
from enum import IntEnum, auto
from typing import Any, NamedTuple

import click

from broker.cli.context import CLIContext
from broker.common.errors import MeshError
from broker.common.runtime import memo


class Stage(IntEnum):
    """The shared steps. Of those that procedures wait for, the first in this list runs next."""

    LOOK_UP_NAMES = auto()
    WAIT_FOR_NODE = auto()
    LOCK_SITES = auto()
    CHANGE_PROXY = auto()
    JUDGE_SITES = auto()
    UPDATE_TESTS = auto()
    CONFIRM_NAMES = auto()


type Failure = MeshError | click.UsageError
type Batch[I, R] = Callable[[CLIContext, list[I]], Sequence[R | Failure]]
"""Returns a result or a failure for each item. A failure that it raises is that of all."""


class _Call(NamedTuple):
    stage: Stage
    batch: Batch[Any, Any]
    item: object


type Task[R] = Generator[_Call, Any, R]
FAILURES = (MeshError, click.UsageError)


def together[I, R](stage: Stage, batch: Batch[I, R], item: I) -> Task[R]:
    """Return what `batch` makes of `item`, or raise its failure. A stage has only one `batch`."""
    result: R = yield _Call(stage, batch, item)
    return result


def run[R](ctx: CLIContext, task: Task[R]) -> R:
    (result,) = run_all(ctx, [task])
    if isinstance(result, FAILURES):
        raise result
    return result


def run_all[R](ctx: CLIContext, tasks: Sequence[Task[R]]) -> list[R | Failure]:
    """Return each task's result or failure. Any other exception first lets them all clean up."""
    results: dict[int, R | Failure] = {}
    waiting: dict[int, _Call] = {}
    replies: dict[int, object] = dict.fromkeys(range(len(tasks)))
    with ExitStack() as cleanup:
        for task in tasks:
            cleanup.callback(task.close)
        while replies:
            with memo.remembering():
                for index, reply in replies.items():
                    try:
                        waiting[index] = _resume(tasks[index], reply)
                    except StopIteration as stop:
                        results[index] = stop.value
                    except FAILURES as error:
                        results[index] = error
            replies = _serve_first_stage(ctx, waiting) if waiting else {}
    return [results[index] for index in range(len(tasks))]


def _resume[R](task: Task[R], reply: object) -> _Call:
    return task.throw(reply) if isinstance(reply, FAILURES) else task.send(reply)


def _serve_first_stage(ctx: CLIContext, waiting: dict[int, _Call]) -> dict[int, object]:
    """Take that stage's calls out of `waiting`, and return their replies."""
    first = min(waiting.values(), key=lambda call: call.stage)
    chosen = sorted(index for index, call in waiting.items() if call.stage == first.stage)
    items = [waiting.pop(index).item for index in chosen]
    try:
        return dict(zip(chosen, first.batch(ctx, items), strict=True))
    except FAILURES as error:
        return dict.fromkeys(chosen, error)
