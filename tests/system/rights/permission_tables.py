"""Parse the expected permissions from permissions.md.

Each listener's section has two tables. The first defines the columns of the second: the test
callers in code font, and the error code that `no` stands for.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

PAGE = Path(__file__).with_name("permissions.md")
_CODE = re.compile(r"`([^`]+)`")


class CallerColumn(NamedTuple):
    """Callers with the same permissions, and the error code that they get when denied."""

    callers: tuple[str, ...]
    denial_code: str


class PermissionTable(NamedTuple):
    """A listener's permissions, by route or request and by column."""

    columns: dict[str, CallerColumn]
    rights: dict[str, dict[str, str]]


def load_documented_permission_tables() -> dict[str, PermissionTable]:
    """Return the permission tables by section heading."""
    tables_by_heading = {}
    for section in PAGE.read_text(encoding="utf-8").split("\n## ")[1:]:
        heading, _, text = section.partition("\n")
        tables = list(_parse_markdown_tables(text))
        if len(tables) == 2:
            tables_by_heading[heading] = _parse_permission_table(*tables)
    return tables_by_heading


def parse_always_denied_callers() -> dict[tuple[str, str], str]:
    """Map (listener, caller) to the expected result for callers denied on every route."""
    _, _, text = PAGE.read_text(encoding="utf-8").partition("\n## Denied on every route\n")
    ((_, *rows),) = _parse_markdown_tables(text)
    return {
        (listener, caller): (_CODE.findall(result) or [result])[0]
        for listener, who, result in rows
        for caller in _CODE.findall(who)
    }


def _parse_permission_table(who: list[list[str]], rights: list[list[str]]) -> PermissionTable:
    columns = {
        name: CallerColumn(tuple(_CODE.findall(callers)), *_CODE.findall(denial_code))
        for name, callers, denial_code in who[1:]
    }
    (_, *names), *rows = rights
    assert names == list(columns), f"the columns do not match the caller table: {names}"
    cells = {
        row[0].strip("`"): {name: cell or "no" for name, cell in zip(names, row[1:], strict=True)}
        for row in rows
    }
    assert len(cells) == len(rows), "a route has more than one row"
    return PermissionTable(columns, cells)


def _parse_markdown_tables(text: str) -> Iterator[list[list[str]]]:
    """Yield each table's rows, without the separator line."""
    for block in re.findall(r"(?:^\|.*\|\n)+", text, re.MULTILINE):
        rows = [[cell.strip() for cell in line[1:-1].split("|")] for line in block.splitlines()]
        yield [rows[0], *rows[2:]]
