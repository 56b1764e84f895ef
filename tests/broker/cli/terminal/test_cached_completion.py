"""Completion from the generated table gives the same results as click."""

from pathlib import Path

import pytest
from click.shell_completion import get_completion_class

from broker.cli.cached_completion import COMPLETE_ENV_VAR, TABLE, complete_from_table
from broker.cli.root_command import root
from contrib.generate.completions import render_completion_table, reset_help_options

SHELLS = ("bash", "zsh", "fish")


def complete_both_ways(shell: str, line: str, monkeypatch: pytest.MonkeyPatch) -> tuple[str, str]:
    """Return the table's and click's answer with the cursor at the end of `line`."""
    reset_help_options()
    words = line.split(" ")
    cursor = words[-1] if shell == "fish" else str(len(words) - 1)
    monkeypatch.setenv("COMP_WORDS", line)
    monkeypatch.setenv("COMP_CWORD", cursor)
    completion_class = get_completion_class(shell)
    assert completion_class is not None
    from_click = completion_class(root, {}, "certmesh", COMPLETE_ENV_VAR).complete()
    return complete_from_table(f"{shell}_complete", line, cursor), from_click


@pytest.mark.long
def test_completion_table_is_current() -> None:
    assert Path(TABLE).read_text() == render_completion_table(), "run `make generate`"


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize(
    "typed",
    [
        *("", "st", "-", "--v", "cert ", "cert l", "cert renew --", "ca rollover ", "status -"),
        "cert add web --f",
        "cert add web --name a.lan --to=/srv --no-crl-reload --",
        "logs broker -f -",
    ],
)
def test_table_completes_names_as_click_does(
    shell: str, typed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    from_table, from_click = complete_both_ways(shell, f"certmesh {typed}", monkeypatch)
    assert from_table
    # Click lists these two in random order.
    assert from_table.replace("--help", "-h") == from_click.replace("--help", "-h")


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize(
    "typed",
    [
        *("cert path ", "status --wait ", "--color=a", "--home dir st", "'cert' l", "nothing "),
        *("cert add web ", "cert add web -- reload -", "cert nothing -", "--home dir status -"),
    ],
)
def test_table_leaves_values_and_other_lines_to_click(
    shell: str, typed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert complete_both_ways(shell, f"certmesh {typed}", monkeypatch)[0] == ""


def test_words_after_help_complete_as_they_do_without_it():
    assert complete_from_table("bash_complete", "certmesh help cert ad", "3") == "plain,add"
