"""Helpers for building Markdown tables from docstrings."""

import inspect
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum

BAR = "\\|"


def replace_sections(text: str, generators: Mapping[str, Callable[[], str]]) -> str:
    """Replace what a page has between each `<!-- NAME -->` and the next `<!-- end -->`."""
    for name, generate in generators.items():
        before, mark, rest = text.partition(f"<!-- {name} -->\n")
        if mark:
            text = f"{before}{mark}{generate()}\n<!-- end -->{rest.partition('<!-- end -->')[2]}"
    return text


def render_markdown_table(heading: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table, escaping `|` in cells."""
    lines = [_format_table_row(heading), f"|{'---|' * len(heading)}", *map(_format_table_row, rows)]
    return "\n".join(lines)


def _format_table_row(cells: Sequence[str]) -> str:
    return f"| {' | '.join(cell.replace('|', BAR).replace(chr(10), ' ') for cell in cells)} |"


def tag(kind: type) -> str:
    """Return a message's wire tag."""
    return str(kind.__struct_config__.tag)  # type: ignore[attr-defined]  # every message is a Struct


def get_docstring_first_line(kind: type) -> str:
    """Return the first line of a class's docstring."""
    return (kind.__doc__ or "").strip().splitlines()[0]


def read_enum_member_docstring(kind: type[Enum], member: Enum) -> str:
    """Return an enum member's docstring, read from the source because Python discards it."""
    source = inspect.getsource(kind)
    docstring_match = re.search(rf'    {member.name} = [^\n]*\n    """(.*?)"""', source, re.DOTALL)
    assert docstring_match is not None, member
    return " ".join(docstring_match[1].split())
