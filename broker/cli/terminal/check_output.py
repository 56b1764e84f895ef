"""Print the results of `doctor` checks and drill steps as aligned lines with hints.

For example:

warn  hook nginx  last run failed
                  do: certmesh hook test nginx
"""

import shutil
import sys
import textwrap
from collections.abc import Iterable
from typing import Literal, Protocol

from broker.cli.terminal.output import Screen
from broker.display.formatting import escape_for_terminal, format_count

State = Literal["ok", "warn", "fail", "skip"]
COLUMNS_MIN = 24
"""Text is not wrapped below this width, since it would have one word per line."""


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
    def detail(self) -> str:
        """A description of the result."""
        ...

    @property
    def hint(self) -> str:
        """How to fix the problem; may be empty."""
        ...


def print_check_result(screen: Screen, result: CheckOutcome, width: int) -> None:
    """Print one check result, with its name padded to `width` and long text wrapped."""
    margin = width + 8
    first, *more = _wrap_to_terminal(result.detail, margin)
    screen.print_status_line(
        result.state, f"{'':<{6 - len(result.state)}}{result.name:<{width}}  {first}"
    )
    for line in more:
        screen.line(f"{'':<{margin}}{line}")
    if result.hint and result.state != "ok":
        first, *more = _wrap_to_terminal(result.hint, margin + 4)
        screen.line(f"{'':<{margin}}do: {first}")
        for line in more:
            screen.line(f"{'':<{margin + 4}}{line}")


def count_failures_and_warnings(results: Iterable[CheckOutcome]) -> tuple[int, int]:
    """Return the number of failures and the number of warnings."""
    states = [result.state for result in results]
    return states.count("fail"), states.count("warn")


def format_problem_counts(failures: int, warnings: int) -> str:
    """Format the counts, for example as `1 failure, 2 warnings`."""
    return f"{format_count(failures, 'failure')}, {format_count(warnings, 'warning')}"


def _wrap_to_terminal(text: str, margin: int) -> list[str]:
    """Wrap `text` to the terminal width. Output that is not to a terminal is not wrapped."""
    available = shutil.get_terminal_size().columns - margin if sys.stdout.isatty() else 0
    if available < COLUMNS_MIN:
        return [text]
    # Never break inside a word, so that commands and paths can be copied.
    escaped = escape_for_terminal(text)
    return textwrap.wrap(escaped, available, break_long_words=False, break_on_hyphens=False) or [""]
