"""Parse TOML into a tree that knows the line of each key.

`tomllib` reports no positions, and stops at the first error. It is therefore given one statement at
a time, which is the fewest lines that it accepts.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from broker.cli.commands.cert.services.declared.faults import SHOWN_MAX, Fault
from broker.common.settings.toml_parsing import (
    TYPOGRAPHIC_QUOTE,
    InvalidTOMLError,
    normalize_if_invalid,
    parse_strict_toml,
)

VALUE_LINES_MAX = 250
DEPTH_MAX = 16
_POSITION = re.compile(r" \(at (?:line (\d+), column \d+|end of document)\)$")
_BARE_VALUE = re.compile(r"""\s*([\w-]{1,40})\s*=\s*([^\s"'\[{#\\][^"#\\]{0,100}?)\s*(#.*)?""")


@dataclass(frozen=True)
class Node:
    """A value and where it starts. A table's value is a dict of nodes.

    The value is None if it has a syntax error, which has been reported.
    """

    location: str
    value: Any


def parse(text: str, path: Path) -> tuple[dict[str, Node], list[Fault]]:
    """Return what can be read of a document, and its syntax errors and repeated keys."""
    text = normalize_if_invalid(text.replace("\r\n", "\n"))
    root: dict[str, Node] = {}
    table = root
    faults: list[Fault] = []
    headers: dict[tuple[str, ...], str] = {}
    for number, source, parsed in _split(text.split("\n")):
        location = f"{path}:{number}"
        is_header = source.lstrip().startswith("[")
        if isinstance(parsed, str):
            faults.append(Fault(location, parsed))
            if is_header:
                table = {}
            elif key := re.match(r"\s*([\w-]+)\s*[=:]", source):
                table.setdefault(key[1], Node(location, None))
        elif not is_header:
            faults += _merge(table, parsed, location)
        elif (keys := _list_header_keys(parsed)) is None:
            faults.append(Fault(location, "a service has single brackets, as in [sites.wiki]"))
            table = {}
        elif (first := headers.setdefault(keys, location)) != location:
            faults.append(Fault(location, f"[{'.'.join(keys)}] is already at {first}; keep one"))
            table = {}
        else:
            faults += _merge(root, parsed, location)
            table = _find_table(root, keys)
        if len(faults) > SHOWN_MAX:
            break
    return root, faults or _check_whole(text, path)


def _split(lines: Sequence[str]) -> Iterator[tuple[int, str, dict[str, Any] | str]]:
    """Yield each statement's line number, first line, and content or syntax error."""
    start = 0
    while start < len(lines):
        end, parsed = _parse_statement(lines, start)
        if parsed:
            yield start + 1, lines[start], parsed
        start = end


def _parse_statement(lines: Sequence[str], start: int) -> tuple[int, dict[str, Any] | str]:
    """Return where the next statement starts, and this one's content or syntax error."""
    limit = min(len(lines), start + VALUE_LINES_MAX)
    for end in range(start + 1, limit + 1):
        try:
            return end, parse_strict_toml("\n".join(lines[start:end]) + "\n")
        except InvalidTOMLError as error:
            reason = str(error)
        if not reason.endswith("(at end of document)"):
            return _skip_value(lines, start, end), _explain(reason, lines[end - 1])
    return _skip_value(lines, start, limit), "this value lacks its closing quote or bracket"


def _skip_value(lines: Sequence[str], start: int, end: int) -> int:
    """Return the next line that looks like a statement, so that one mistake is one fault."""
    for index in range(start + 1, len(lines)):
        if re.match(r"\s*(\[+[\w\s]|[\w.-]+\s*=)", lines[index]):
            return index
    return max(end, len(lines))


def _explain(reason: str, line: str) -> str:
    reason = _POSITION.sub("", reason)[:200]
    if quote := TYPOGRAPHIC_QUOTE.search(line):
        return f'TOML needs " in place of {quote[1]}'
    if "\\" in line:
        return "a backslash starts an escape in TOML; write paths with /"
    if "Unclosed" in reason:
        return "this list lacks a comma or its closing bracket"
    if bare := _BARE_VALUE.fullmatch(line):
        is_flag = bare[2].lower() in {"true", "false"}
        value = bare[2].lower() if is_flag else f'"{bare[2]}"'
        return f"this is not a TOML value; write {bare[1]} = {value}"
    return f'this is not TOML ({reason}); write key = "text", key = ["a", "b"] or [sites.NAME]'


def _list_header_keys(parsed: Any) -> tuple[str, ...] | None:
    """Return the keys of `[a.b]`, or None for `[[a.b]]`."""
    keys = []
    while isinstance(parsed, dict) and parsed:
        ((key, parsed),) = parsed.items()
        keys.append(key)
    return tuple(keys) if isinstance(parsed, dict) else None


def _find_table(table: dict[str, Node], keys: Sequence[str]) -> dict[str, Node]:
    for key in keys:
        if key not in table or not isinstance(table[key].value, dict):
            return {}
        table = table[key].value
    return table


def _merge(
    table: dict[str, Node], parsed: dict[str, Any], location: str, depth: int = 0
) -> Iterator[Fault]:
    for key, value in parsed.items():
        is_table = isinstance(value, dict)
        if key not in table:
            table[key] = Node(location, {} if is_table else value)
        elif not (is_table and isinstance(table[key].value, dict)):
            yield Fault(location, f"{key[:80]} is already set at {table[key].location}; keep one")
            continue
        if is_table and depth < DEPTH_MAX:
            yield from _merge(table[key].value, value, location, depth + 1)


def _check_whole(text: str, path: Path) -> list[Fault]:
    """Find what only the statements together violate, such as extending an inline table."""
    try:
        parse_strict_toml(text)
    except InvalidTOMLError as error:
        position = _POSITION.search(str(error))
        line = position[1] if position and position[1] else text.count("\n") + 1
        return [Fault(f"{path}:{line}", f"this is not TOML ({_POSITION.sub('', str(error))})")]
    return []
