"""Tables that are printed without rich look the same as those that rich prints."""

import pytest
from rich.text import Text

from broker.cli.terminal.output import ColorMode, Screen

HEADINGS = ("HOST", "", "STATE", "SERIAL")
ROWS = [("atlas", "", "up", "a1:b2…"), ("[red]b\x1b", "", "revoked", "-"), ("c", "", "due", "")]


def list_visible_cells(output: str) -> list[tuple[int, int, str, str]]:
    """Return the line, column, character and style of everything but spaces."""
    return [
        (number, column, char, " ".join(sorted(str(span.style) for span in line[column].spans)))
        for number, line in enumerate(map(Text.from_ansi, output.splitlines()))
        for column, char in enumerate(line.plain)
        if char != " "
    ]


@pytest.mark.parametrize("color", ["auto", "always"])
@pytest.mark.parametrize("rows", [ROWS, []], ids=["rows", "empty"])
def test_simple_table_matches_rich(
    color: ColorMode,
    rows: list[tuple[str, ...]],
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("TERM", "xterm")
    screen = Screen(json=False, quiet=False, color=color)
    screen._print_table_with_rich(HEADINGS, rows)
    expected = capsys.readouterr().out
    monkeypatch.delattr(Screen, "_print_table_with_rich")
    screen.print_table(HEADINGS, rows)
    printed = capsys.readouterr().out
    assert list_visible_cells(printed) == list_visible_cells(expected)
    assert color == "always" or printed == expected


def test_table_with_wide_characters_stays_aligned(capsys: pytest.CaptureFixture[str]) -> None:
    Screen(json=False, quiet=False, color="never").print_table(("A", "B"), [("日本", "x")])
    assert capsys.readouterr().out == "A     B\n日本  x\n"


@pytest.mark.parametrize("letter", ["a", "é"])
def test_piped_table_keeps_every_cell_of_a_very_wide_row(letter, capsys):
    row = ["12345", "label", letter * 3000]
    Screen(json=False, quiet=False, color="never").print_table(("A", "B", "C"), [row])
    assert capsys.readouterr().out.splitlines()[1].split() == row
