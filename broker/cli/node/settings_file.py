"""Format TOML values, make minimal edits to certmesh.toml and render its commented template.

The file belongs to the user, so it is never regenerated from parsed values. Each edit generates
candidate texts that insert or remove one entry, and accepts the first that parses to exactly the
intended values. This module therefore needs no knowledge of TOML's alternative syntaxes.
"""

import inspect
import json
import re
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec

from broker.common.duration import Duration, format_duration_exact
from broker.common.errors import SettingsError
from broker.common.sentences import Command
from broker.common.settings import toml_parsing
from broker.common.settings.hooks import RELOAD_EVENTS
from broker.common.settings.sections import HookSettings, Settings

EDITS_MAX = 500
"""The number of candidate edits to try (about a second) before asking the user to edit by hand."""

_HEADING = re.compile(r"^[ \t]*\[.*\n?", re.MULTILINE)
_HOOK = re.compile(r"[ \t]*\[\[|[ \t,]*\{")
_EDGE = re.compile(r"(?<=[\n{},])|(?=[{},])")
_VALUE_END = re.compile(r"\S(?=[ \t]*(?:[#,}\r\n]|\Z))")
_TRAILING_COMMA = re.compile(r",\s*\}")
"""TOML 1.1 allows it, but a host with Python 3.14 or an earlier release could not read the file."""
COLUMNS = 96
HEADER = """\
# certmesh settings for this host. Each commented-out key shows its default value;
# remove the "# " to change it. Durations need a unit: "90s", "5m", "12h", "30d".
# Unknown keys are errors; `certmesh config validate` reports them.
"""
EXAMPLE_HOOK = HookSettings(
    name="nginx",
    command=("/usr/bin/systemctl", "reload", "nginx"),
    event=RELOAD_EVENTS,
    user="root",
)


def format_toml_value(value: object) -> str:
    """Format a value as a TOML literal."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, (int, float)):
        return repr(value)
    if isinstance(value, str):
        # JSON strings are valid TOML basic strings, except for DEL and surrogate pairs.
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    if isinstance(value, Sequence):
        return f"[{', '.join(format_toml_value(part) for part in value)}]"
    raise TypeError(f"cannot format {type(value).__name__} as TOML")


def read_settings_text(file: Path) -> str:
    """Read a settings file as text for editing.

    Raises:
        SettingsError: The file is unreadable or uses a legacy encoding.
    """
    try:
        return toml_parsing.normalize_if_invalid(toml_parsing.read_toml_text(file))
    except OSError as error:
        raise SettingsError(f"cannot read {file}: {error.strerror}") from None
    except toml_parsing.InvalidTOMLError as error:
        raise SettingsError(f"{file}: {error}", hint="fix the file and try again") from None


def parse_toml(text: str, source: str) -> dict[str, Any]:
    """Parse settings text. `source` names its origin in error messages.

    Raises:
        SettingsError: The text is not valid TOML, or a top-level value is not a table.
    """
    try:
        values = toml_parsing.parse_strict_toml(text)
    except toml_parsing.InvalidTOMLError as error:
        raise SettingsError.in_source(
            source, str(error), hint="fix the file and try again"
        ) from None
    for name, value in values.items():
        tables = value if name == "hook" and isinstance(value, list) else [value]
        if not all(isinstance(table, dict) for table in tables):
            raise SettingsError.in_source(
                source, f"{name} is not a section", hint="fix the file and try again"
            )
    return values


def add_toml_key(text: str, section: str, key: str, value: object) -> str:
    """Return `text` with a key added to `[section]`. The key must not exist yet.

    Raises:
        SettingsError: No valid edit was found.
    """
    expected = parse_toml(text, "settings")
    expected.setdefault(section, {})[key] = value
    return _find_toml_text_with_expected_values(
        _iter_texts_with_entry_inserted(text, section, f"{key} = {format_toml_value(value)}"),
        expected,
    )


def set_toml_key(text: str, section: str, key: str, value: object) -> str:
    """Return `text` with a key of `[section]` added, or its value replaced in place.

    Raises:
        SettingsError: No valid edit was found.
    """
    expected = parse_toml(text, "settings")
    if key not in expected.get(section, {}):
        return add_toml_key(text, section, key, value)
    if expected[section][key] == _tuples_to_lists(value):
        return text
    expected[section][key] = value
    return _find_toml_text_with_expected_values(
        _iter_texts_with_value_replaced(text, key, format_toml_value(value)), expected
    )


def remove_toml_key(text: str, section: str, key: str) -> str:
    """Return `text` with a key removed from `[section]`, if it exists.

    Raises:
        SettingsError: No valid edit was found.
    """
    expected = parse_toml(text, "settings")
    if key not in expected.get(section, {}):
        return text
    del expected[section][key]
    key_pattern = (
        rf"[ \t,]*([\"']?{re.escape(section)}[\"']?[ \t]*\.)?[ \t]*[\"']?{re.escape(key)}\b"
    )
    commas = len(_TRAILING_COMMA.findall(text))
    edits = _iter_texts_with_span_removed(text, re.compile(key_pattern), key)
    portable = (edit for edit in edits if len(_TRAILING_COMMA.findall(edit)) <= commas)
    return _find_toml_text_with_expected_values(portable, expected)


def add_hook_table_to_toml(text: str, hook: Mapping[str, object]) -> str:
    """Return `text` with a `[[hook]]` appended.

    Raises:
        SettingsError: No valid edit was found.
    """
    expected = parse_toml(text, "settings")
    expected.setdefault("hook", []).append(dict(hook))
    entries = [f"{key} = {format_toml_value(value)}" for key, value in hook.items()]
    at_end = _append_toml_table(text, "[[hook]]", entries)
    return _find_toml_text_with_expected_values(
        (at_end, *_iter_inline_insertion_candidates(text, "]", f"{{{', '.join(entries)}}}")),
        expected,
    )


def replace_hook_table_in_toml(text: str, hook: Mapping[str, object]) -> str:
    """Return `text` with the first hook of that name replaced. It keeps its place in the order.

    Raises:
        SettingsError: No valid edit was found.
    """
    expected = parse_toml(text, "settings")
    name = str(hook["name"])
    index = [table.get("name") for table in expected["hook"]].index(name)
    expected["hook"][index] = dict(hook)
    entries = [f"{key} = {format_toml_value(value)}" for key, value in hook.items()]
    table = "".join(f"{line}{_detect_newline(text)}" for line in ("[[hook]]", *entries))
    inline = f"{{{', '.join(entries)}}}"
    edits = (
        f"{before}{replacement}{after}"
        for before, after in _iter_span_prefixes_and_suffixes(text, _HOOK, name)
        for replacement in (table, inline, f", {inline}")
    )
    return _find_toml_text_with_expected_values(edits, expected)


def update_hook_table_in_toml(text: str, name: str, values: Mapping[str, object]) -> str:
    """Return `text` with these keys of the hook `name` set, or removed if the value is None.

    Raises:
        SettingsError: No valid edit was found.
    """
    table = next(hook for hook in parse_toml(text, "settings")["hook"] if hook.get("name") == name)
    updated = {key: value for key, value in {**table, **values}.items() if value is not None}
    return replace_hook_table_in_toml(text, updated)


def remove_hook_table_from_toml(text: str, name: str) -> str:
    """Return `text` without the hooks named `name`, keeping comments that precede the next one.

    Raises:
        SettingsError: No valid edit was found.
    """
    hooks = parse_toml(text, "settings").get("hook", [])
    for index in reversed(range(len(hooks))):
        if hooks[index].get("name") == name:
            expected = parse_toml(text, "settings")
            del expected["hook"][index]
            text = _find_toml_text_with_expected_values(
                _iter_texts_with_span_removed(text, _HOOK, name), expected
            )
    return text


def _iter_texts_with_entry_inserted(text: str, section: str, entry: str) -> Iterator[str]:
    """Yield `text` with `entry` inserted at each position that may belong to `[section]`."""
    end = _detect_newline(text)
    for heading in _HEADING.finditer(text):
        if section in heading[0]:
            yield (
                f"{_ensure_trailing_newline(text[: heading.end()])}"
                f"{entry}{end}{text[heading.end() :]}"
            )
    yield _append_toml_table(text, f"[{section}]", [entry])
    # Dotted keys may only be extended above the first table.
    yield f"{section}.{entry}{end}{text}"
    yield from _iter_inline_insertion_candidates(text, "}", entry)


def _iter_texts_with_value_replaced(text: str, key: str, literal: str) -> Iterator[str]:
    """Yield `text` with each possible value of `key` replaced by `literal`, shortest first."""
    starts = [match.end() for match in re.finditer(rf"\b{re.escape(key)}[\"']?[ \t]*=[ \t]*", text)]
    ends = [match.end() for match in _VALUE_END.finditer(text)]
    spans = [(start, end) for start in starts for end in ends if end > start]
    for start, end in sorted(spans, key=lambda span: span[1] - span[0]):
        yield f"{text[:start]}{literal}{text[end:]}"


def _append_toml_table(text: str, heading: str, entries: Sequence[str]) -> str:
    end = _detect_newline(text)
    return (
        _ensure_trailing_newline(text)
        + end
        + "".join(f"{line}{end}" for line in (heading, *entries))
    )


def _iter_inline_insertion_candidates(text: str, closing: str, entry: str) -> Iterator[str]:
    """Yield `text` with `entry` inserted before each `closing` bracket in turn."""
    for match in re.finditer(rf"\s*{re.escape(closing)}", text):
        for comma in (", ", ""):
            yield f"{text[: match.start()]}{comma}{entry}{text[match.start() :]}"


def _iter_texts_with_span_removed(
    text: str, start_pattern: re.Pattern[str], keyword: str
) -> Iterator[str]:
    for before, after in _iter_span_prefixes_and_suffixes(text, start_pattern, keyword):
        yield _join_around_removed_text(before, after)


def _iter_span_prefixes_and_suffixes(
    text: str, start_pattern: re.Pattern[str], keyword: str
) -> Iterator[tuple[str, str]]:
    """Yield the text before and after each candidate span, shortest span first.

    A span starts at a match of `start_pattern`, contains `keyword`, and consists of whole lines or
    of items delimited by commas and braces.
    """
    edges = sorted({0, len(text), *(match.end() for match in _EDGE.finditer(text))})
    starts = [index for index, edge in enumerate(edges) if start_pattern.match(text, edge)]
    for length in range(1, len(edges)):
        for start in starts:
            begin = edges[start]
            end = edges[min(start + length, len(edges) - 1)]
            if text.find(keyword, begin, end) >= 0:
                yield text[:begin], text[end:]


def _join_around_removed_text(before: str, after: str) -> str:
    """Join the text around a removed span, collapsing two blank lines into one."""
    end = _detect_newline(before)
    is_gap = before.endswith(end * 2) and (not after or after.startswith(end))
    return (before.removesuffix(end) if is_gap else before) + after


def _detect_newline(text: str) -> str:
    return "\r\n" if "\r\n" in text else "\n"


def _ensure_trailing_newline(text: str) -> str:
    return text if not text or text.endswith("\n") else f"{text}{_detect_newline(text)}"


def _find_toml_text_with_expected_values(edits: Iterable[str], expected: Mapping[str, Any]) -> str:
    """Return the first candidate text that parses to exactly the `expected` values."""
    normalized = _normalize_for_comparison(expected)
    for text in islice(edits, EDITS_MAX):
        with suppress(toml_parsing.InvalidTOMLError):
            if _normalize_for_comparison(toml_parsing.parse_strict_toml(text)) == normalized:
                return text
    raise SettingsError(
        "cannot edit this settings file automatically because of its formatting",
        hint=t"edit certmesh.toml by hand, then run {Command('certmesh config validate')}",
    )


def _normalize_for_comparison(values: Mapping[str, Any]) -> dict[str, Any]:
    """Normalize parsed settings for comparison: drop empty sections and turn tuples into lists."""
    return {name: _tuples_to_lists(value) for name, value in values.items() if value}


def _tuples_to_lists(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {name: _tuples_to_lists(part) for name, part in value.items()}
    return [_tuples_to_lists(part) for part in value] if isinstance(value, (list, tuple)) else value


def iter_section_values(struct: msgspec.Struct) -> Iterator[tuple[str, Any]]:
    """Yield each key of a settings section with its value as the file represents it."""
    for field in msgspec.structs.fields(struct):
        value = getattr(struct, field.name)
        if isinstance(value, Duration):
            yield field.name, format_duration_exact(value.ms)
        else:
            yield field.name, list(value) if isinstance(value, tuple) else value


def render_settings_template() -> str:
    """Render a settings file in which every key is commented out and shows its default."""
    parts = [HEADER]
    for field in msgspec.structs.fields(Settings()):
        if field.name == "hook":
            parts.append(_render_section("# [[hook]]", EXAMPLE_HOOK))
        else:
            parts.append(_render_section(f"[{field.name}]", getattr(Settings(), field.name)))
    return "\n".join(parts)


def _render_section(heading: str, section: msgspec.Struct) -> str:
    choices = {
        name: _render_allowed_values_comment(hint)
        for name, hint in get_type_hints(type(section)).items()
    }
    keys = [
        f"# {key} = {format_toml_value(value)}{choices[key]}"
        for key, value in iter_section_values(section)
    ]
    return "\n".join([heading, *_render_section_comment(heading, section), *keys]) + "\n"


def _render_section_comment(heading: str, section: msgspec.Struct) -> list[str]:
    """Render a section's docstring as comment lines."""
    docstring = inspect.getdoc(section) or ""
    # Most docstrings start with the section heading, which is already printed.
    description = docstring.removeprefix(f"`{heading}`").lstrip(".: ")
    description = description[:1].upper() + description[1:]
    return [
        f"## {line}"
        for paragraph in description.split("\n\n")
        for line in textwrap.wrap(" ".join(paragraph.split()), COLUMNS, break_on_hyphens=False)
    ]


def _render_allowed_values_comment(hint: object) -> str:
    """Return a comment that lists the allowed values of a `Literal` setting."""
    return f"  # or: {', '.join(get_args(hint))}" if get_origin(hint) is Literal else ""
