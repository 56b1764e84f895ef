"""Print the results of `doctor` checks and drill steps as aligned lines with hints.

For example:

warn  hook nginx  last run failed
                  do: certmesh hook test nginx
"""

from collections.abc import Iterable
from typing import Literal, Protocol

from broker.cli.terminal.output import Screen
from broker.common.display.formatting import format_count
from broker.common.sentences import Wording

State = Literal["ok", "warn", "fail", "skip", "note"]


class CheckOutcome(Protocol):
    """The result of a doctor check or drill step."""

    @property
    def name(self) -> str:
        """The name of the check."""
        ...

    @property
    def state(self) -> State:
        """The outcome of the check."""
        ...

    @property
    def marked_detail(self) -> Wording:
        """A description of the result."""
        ...

    @property
    def marked_hint(self) -> Wording:
        """How to fix the problem; may be empty."""
        ...


def print_check_result(screen: Screen, result: CheckOutcome, width: int) -> None:
    """Print one check result, with its name padded to `width` and long text wrapped."""
    margin = width + 8
    first, *more = screen.wrap(result.marked_detail, margin)
    screen.print_status_line(
        result.state, f"{'':<{6 - len(result.state)}}{result.name:<{width}}  {first}"
    )
    for line in more:
        screen.line(f"{'':<{margin}}{line}")
    if result.marked_hint and result.state != "ok":
        screen.print_wrapped(f"{'':<{margin}}do: ", result.marked_hint)


def count_failures_and_warnings(results: Iterable[CheckOutcome]) -> tuple[int, int]:
    """Return the number of failures and the number of warnings."""
    states = [result.state for result in results]
    return states.count("fail"), states.count("warn")


def format_problem_counts(failures: int, warnings: int) -> str:
    """Format the counts, for example as `1 failure, 2 warnings`."""
    return f"{format_count(failures, 'failure')}, {format_count(warnings, 'warning')}"
