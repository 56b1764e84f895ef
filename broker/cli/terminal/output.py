"""Command output: results go to stdout, progress messages and warnings to stderr.

Color never carries meaning on its own. rich is slow to import and to render, so it prints only
the tables that need it.
"""

import json
import os
import shutil
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, TextIO

import click

from broker.cli.terminal import qr_code
from broker.common.display import hints, vocabulary
from broker.common.display.formatting import escape_for_terminal
from broker.common.sentences import Draft, Sentence, Wording

if TYPE_CHECKING:
    from rich.console import Console
    from rich.text import Text

    from broker.wire.monitoring.problems import Problem

ColorMode = Literal["auto", "always", "never"]

PIPE_COLUMNS = 1_000_000
"""The table width for files and pipes, large enough that scripts never see truncated cells."""
COLUMNS_MIN = 24
"""Text is not wrapped below this width, since it would have one word per line."""

_TONE_STYLES = {"good": "green", "plain": "", "warn": "yellow", "bad": "bold red"}
_STYLES: Mapping[str, str] = {
    **{
        word: _TONE_STYLES[label.tone]
        for table in (
            vocabulary.PROCESSES,
            vocabulary.CERTIFICATES,
            vocabulary.DEPLOYMENTS,
            vocabulary.MEMBERS,
            vocabulary.STANDBYS,
        )
        for label in table.values()
        for word in (label.word, label.word.upper())
        if word != "primary"  # it is also a role
    },
    **dict.fromkeys(("ok", "yes", "open", "approved"), "green"),
    **dict.fromkeys(("due", "pending", "warn", "warning"), "yellow"),
    **dict.fromkeys(("LOCKED", "fail", "error", "denied"), "bold red"),
    **dict.fromkeys(("-", "closed", "superseded", "left", "skip"), "dim"),
}
_COLOR_NAMES = {name: name for name in ("green", "yellow", "red")}
_COLUMN_GAP = "  "
_RICH_VARIABLES = frozenset({"FORCE_COLOR", "TTY_COMPATIBLE"})
"""Environment variables that change whether rich styles its output."""


@dataclass(frozen=True, slots=True)
class Screen:
    """Writes a command's output according to `--json`, `--quiet` and `--color`."""

    json: bool
    quiet: bool
    color: ColorMode
    problems: list[dict[str, str]] = field(default_factory=list)
    """The warnings that the next JSON result will list."""
    held: list[tuple[str, Mapping[str, Any]]] = field(default_factory=list)
    """The JSON results to print when the command ends."""
    adapt: Callable[[Draft], Sentence] = Sentence
    """Makes the commands in a message ready to paste. JSON, tables and multi-line text skip it."""

    def print_json(self, command: str, payload: Mapping[str, Any]) -> None:
        """Print a command's result as one JSON object, with the warnings so far in `problems`.

        The output is ASCII, so C1 controls and bidirectional overrides in names stay escaped.
        """
        listed = payload.get("problems", ())
        codes = {problem["code"] for problem in listed}
        if added := [problem for problem in self.problems if problem["code"] not in codes]:
            payload = {**payload, "problems": [*listed, *added]}
        self.problems.clear()
        result = {"schema": f"certmesh.{command}/1", **payload}
        sys.stdout.write(json.dumps(result, default=_get_plain_text) + "\n")

    def print_json_at_end(self, command: str, payload: Mapping[str, Any]) -> None:
        """Print the result when the command ends, so that it includes the warnings that follow."""
        self.held.append((command, payload))

    def print_held_json(self) -> None:
        while self.held:
            self.print_json(*self.held.pop(0))

    def line(self, text: Draft = "") -> None:
        """Print one line to stdout, escaping control characters."""
        sys.stdout.write(escape_for_terminal(self.adapt(text).text) + "\n")

    def wrap(self, text: Draft, margin: int) -> list[str]:
        """Adapt a message and, on a terminal, break it into lines that fit beside `margin`."""
        adapted = self.adapt(text)
        width = shutil.get_terminal_size().columns - margin if sys.stdout.isatty() else 0
        if width < COLUMNS_MIN:
            return [adapted.text]
        return hints.wrap(adapted.map_parts(escape_for_terminal), width)

    def print_wrapped(self, label: str, text: Draft) -> None:
        """Print a message after `label`, and indent its further lines to match."""
        first, *more = self.wrap(text, len(label))
        word = label.rstrip()
        self.print_status_line(word, label[len(word) :] + first)
        for line in more:
            self.line(" " * len(label) + line)

    def print_status_line(self, status: str, rest: str) -> None:
        """Print a line that starts with a status word, colored if color is enabled."""
        if self._should_use_color(sys.stdout):
            status = _apply_style(status, _STYLES.get(status, ""))
        sys.stdout.write(f"{status}{escape_for_terminal(rest)}".rstrip() + "\n")

    def print_multiline(self, text: str) -> None:
        """Print multi-line text, such as PEM."""
        sys.stdout.write("\n".join(escape_for_terminal(line) for line in text.splitlines()) + "\n")

    def draw_qr(self, text: str, out: TextIO) -> None:
        """Print `text` as a QR code on `out`."""
        out.write(f"\n{qr_code.render(text, color=self._should_use_color(out))}\n")

    def print_note(self, text: Draft) -> None:
        """Print a progress message to stderr unless `--quiet` is set."""
        if not self.quiet:
            sys.stderr.write(escape_for_terminal(self.adapt(text).text) + "\n")
            sys.stderr.flush()

    def warn(self, code: str, text: Draft, subject: str = "") -> None:
        """Print a warning to stderr, even with `--quiet`. `code` is a `ProblemCode`."""
        self.problems.append({"code": code, "text": Sentence(text).text, "subject": subject})
        sys.stderr.write(f"warning: {escape_for_terminal(self.adapt(text).text)}\n")

    def report(self, code: str, text: Draft, subject: str = "") -> None:
        """Warn about something in the result. With `--json`, only the result has the warning."""
        if self.json:
            self.problems.append({"code": code, "text": Sentence(text).text, "subject": subject})
        else:
            self.warn(code, text, subject)

    def has_problem(self, code: str) -> bool:
        return any(problem["code"] == code for problem in self.problems)

    def report_once(self, code: str, text: Draft) -> None:
        if not self.has_problem(code):
            self.report(code, text)

    def report_all(self, problems: Iterable[Problem]) -> None:
        for problem in problems:
            self.report(problem.code, problem.marked_text, problem.subject)

    def print_label_value_pairs(self, rows: Iterable[tuple[str, Wording]]) -> None:
        """Print labels and values in two aligned columns."""
        entries = list(rows)
        width = max((len(label) for label, _ in entries), default=0)
        for label, value in entries:
            self.line(t"{label:<{width}}  {value}" if value else label)

    def print_table(self, headings: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
        """Print a table. Cells are treated as plain text, never as markup."""
        rows = list(rows)
        lines = self._format_simple_table(headings, rows)
        if lines is None:
            self._print_table_with_rich(headings, rows)
        else:
            sys.stdout.write("".join(f"{line.rstrip()}\n" for line in lines))

    def _format_simple_table(
        self, headings: Sequence[str], rows: Sequence[Sequence[str]]
    ) -> list[str] | None:
        """Return the lines, or None if cells must be folded or may have wide characters."""
        has_color = self._should_use_color(sys.stdout)
        on_terminal = sys.stdout.isatty()
        if (on_terminal and not has_color) or _RICH_VARIABLES & os.environ.keys():
            return None  # without color, rich still uses bold and dim
        cells = [list(headings), *([escape_for_terminal(text) for text in row] for row in rows)]
        if not all(
            len(row) == len(headings) and "".join(row).replace("…", "").isascii() for row in cells
        ):
            return None
        widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
        columns = shutil.get_terminal_size().columns if on_terminal else PIPE_COLUMNS
        if sum(widths) + len(_COLUMN_GAP) * len(widths) > columns:
            return None

        def format_cell(text: str, width: int, *, is_heading: bool) -> str:
            style = "bold" if is_heading else _STYLES.get(text, "")
            return _apply_style(text, style if has_color else "") + " " * (width - len(text))

        return [
            _COLUMN_GAP.join(
                format_cell(text, width, is_heading=number == 0)
                for text, width in zip(row, widths, strict=True)
            )
            for number, row in enumerate(cells)
        ]

    def _print_table_with_rich(
        self, headings: Sequence[str], rows: Iterable[Sequence[str]]
    ) -> None:
        from rich.table import Table  # noqa: PLC0415 (slow import, needed only for tables)

        on_terminal = sys.stdout.isatty()
        table = Table(box=None, pad_edge=False, show_edge=False, header_style="bold")
        for heading in headings:
            table.add_column(heading, no_wrap=not on_terminal, overflow="fold")
        for row in rows:
            table.add_row(*(_make_literal_table_cell(text) for text in row))
        console = self._create_rich_console()
        with console.capture() as captured:
            console.print(table)
        sys.stdout.write("".join(f"{line.rstrip()}\n" for line in captured.get().splitlines()))

    def _should_use_color(self, out: TextIO) -> bool:
        """Return whether to use color, following the same rules as rich does for tables."""
        if self.color != "auto":
            return self.color == "always"
        plain = "NO_COLOR" in os.environ or os.environ.get("TERM", "") in {"dumb", "unknown"}
        return out.isatty() and not plain

    def _create_rich_console(self) -> Console:
        from rich.console import Console  # noqa: PLC0415 (slow import, needed only for tables)

        plain = self.color == "never" or (self.color == "auto" and "NO_COLOR" in os.environ)
        return Console(
            file=sys.stdout,
            force_terminal=True if self.color == "always" else None,
            no_color=plain,
            width=None if sys.stdout.isatty() else PIPE_COLUMNS,
            markup=False,
            highlight=False,
            emoji=False,
        )


def _get_plain_text(value: object) -> str:
    if not isinstance(value, Sentence):
        raise TypeError(f"{type(value).__name__} has no JSON form")
    return value.text


def _apply_style(text: str, style: str) -> str:
    """Return `text` with the escape codes for a style in rich's notation, such as `bold red`."""
    if not style:
        return text
    words = style.split()
    return click.style(
        text,
        fg=_COLOR_NAMES.get(words[-1]),
        bold="bold" in words or None,
        dim="dim" in words or None,
    )


def _make_literal_table_cell(text: str) -> Text:
    """Create a table cell from literal text, so that `[red]` in a name is not parsed as markup."""
    from rich.text import Text  # noqa: PLC0415 (slow import, needed only for tables)

    escaped = escape_for_terminal(text)
    return Text(escaped, style=_STYLES.get(escaped, ""))
