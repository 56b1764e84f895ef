"""Check that the commands suggested in messages and docs exist."""

from collections.abc import Callable, Iterator

import pytest

from tests.support.suggested_commands import (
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
