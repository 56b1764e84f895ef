"""Check that the commands suggested in messages and docs exist, and have examples."""

from collections.abc import Callable, Iterator

import pytest

from broker.cli.help import EXAMPLES
from tests.support.suggested_commands import (
    find_command_name,
    find_commands_in_documents,
    find_commands_in_sources,
    get_command_line_error,
)


@pytest.mark.long
@pytest.mark.parametrize(
    "advised", [find_commands_in_sources, find_commands_in_documents], ids=["messages", "documents"]
)
def test_suggested_commands_use_existing_subcommands_and_options(
    advised: Callable[[], Iterator[tuple[str, str]]],
) -> None:
    lines = list(advised())
    assert len(lines) > 100
    invalid = {
        f"{location}: {line}: {error}"
        for location, line in lines
        if (error := get_command_line_error(line))
    }
    assert sorted(invalid) == []


def test_every_command_that_a_guide_uses_has_an_example() -> None:
    """Add one to `EXAMPLES` in broker/cli/help.py."""
    used = {
        find_command_name(line): location
        for location, line in find_commands_in_documents()
        if location.startswith(("README.md", "docs/guides/"))
    }
    assert len(used) > 50
    assert {name: location for name, location in used.items() if name not in EXAMPLES} == {}
