"""Apply a sequence of system changes, rolling all of them back if one fails."""

from collections.abc import Callable, Sequence

import msgspec

from broker.common.errors import MeshError
from broker.wire.monitoring.problems import ProblemCode


def _no_op() -> None:
    """The default undo action, for a step that needs none."""


class UndoableStep(msgspec.Struct, frozen=True):
    """One reversible change. `undo` must also work if `do` failed partway."""

    description: str
    do: Callable[[], object]
    undo: Callable[[], object] = _no_op


def apply_steps_or_roll_back(
    steps: Sequence[UndoableStep], warn: Callable[[str, str], None]
) -> None:
    """Run the steps in order. On an error or interrupt, undo the started ones in reverse.

    `warn` is called with a code and a message for each step that cannot be undone.
    """
    started: list[UndoableStep] = []
    try:
        for step in steps:
            started.append(step)
            step.do()
    except BaseException:
        for step in reversed(started):
            try:
                step.undo()
            except (MeshError, OSError) as error:
                warn(
                    ProblemCode.COMMAND_UNDO_FAILED, f"could not undo: {step.description} ({error})"
                )
        raise
