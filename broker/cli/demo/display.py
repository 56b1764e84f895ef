"""Demo output: one line per step, plus any details that the step prints.

Color and QR codes are used only on a terminal. With `--json`, these lines go to stderr and stdout
contains only the final JSON object.
"""

import os
import sys
from pathlib import Path

import click
import msgspec

from broker.cli.demo.checks import StepError
from broker.cli.terminal import qr_code
from broker.common.display.formatting import escape_for_terminal

TAIL_LINES = 15
INDENT = " " * 8


class DemoProgressPrinter(msgspec.Struct, frozen=True):
    """Prints the demo's progress and results."""

    json: bool
    color: bool

    def print_line(self, text: str = "") -> None:
        click.echo(text, err=self.json, color=self.color)

    def print_details(self, *lines: str) -> None:
        """Print indented detail lines for the current step."""
        for text in lines:
            self.print_line(f"{INDENT}{escape_for_terminal(text)}" if text else "")

    def print_qr_code(self, text: str) -> None:
        """Print `text` as a QR code, but only on a terminal."""
        if sys.stdout.isatty() and not self.json:
            code = qr_code.render(text, color=self.color and "NO_COLOR" not in os.environ)
            self.print_line("\n".join(INDENT + row for row in code.splitlines()))

    def print_step_passed(self, number: int, name: str, detail: str, took_s: float) -> None:
        """Print the result line of a step that passed."""
        self._print_result(number, name, click.style("ok  ", fg="green"), detail, took_s)

    def print_step_failed(self, number: int, name: str, error: StepError, took_s: float) -> None:
        """Print a failed step's reason, its hint and the end of the relevant log."""
        self._print_result(number, name, click.style("FAIL", fg="red", bold=True), "", took_s)
        first, *more = error.reason.splitlines() or [""]
        self.print_details(f"why   {first}", *(f"      {line}" for line in more))
        if error.hint:
            self.print_details(f"do    {error.hint}")
        if error.log is not None:
            self.print_details(f"log   {error.log}", *read_log_tail(error.log))

    def _print_result(self, number: int, name: str, label: str, detail: str, took_s: float) -> None:
        self.print_line(
            f"{number:>2}  {name:<18} {label}  {escape_for_terminal(detail):<66} {took_s:5.1f} s"
        )


def read_log_tail(log: Path) -> list[str]:
    """Return the last lines of a log, escaped for a terminal."""
    try:
        text = log.read_text(errors="replace")
    except OSError:
        return ["(log file not found)"]
    return [f"  {escape_for_terminal(line)[:400]}" for line in text.splitlines()[-TAIL_LINES:]]
