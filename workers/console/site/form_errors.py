"""Say which field of a form an error is about, and put the error in the page's own words."""

import re
from collections.abc import Collection, Mapping, Sequence

from broker.common.errors import MeshError
from workers.console.site.commands import CommandFormatter
from workers.shared.httpserver.problem import to_http_error

INPUT_STATUSES = (400, 403, 404, 409)
BOX_ADVICE = {
    "rejoin": "if the machine was rebuilt, check “Re-enroll an existing host”",
    "share": "to allow that, check “Let it share a name with another host”",
}
"""What replaces the advice to give a command-line option, by the name of the option and its box."""
_SCHEMA_ERROR = re.compile(r"(?:form|request): .*?(?:required field `|at `\$\.)(\w+)", re.DOTALL)
_SCHEMA_WORDS = (
    (r"missing required field|length >= 1\b", "fill in this field"),
    (r"`str` of length <= (\d+)", "enter at most {} characters"),
    (r"`array` of length <= (\d+)", "enter at most {} values"),
    (r"`int` <= (\d+)", "enter a number of at most {}"),
    (r"`int` >= (\d+)", "enter a number of at least {}"),
    (r"Expected `int", "enter a whole number"),
    (r"Invalid enum value|Expected `bool", "choose one of the values offered"),
    (r"", "this value has the wrong form"),
)
"""msgspec's messages, and what a page says instead."""


def blame[E: MeshError](field: str, error: E) -> E:
    """Mark an error as being about a field. Only needed if it does not quote the field's value."""
    error.field = field
    return error


def reword(error: MeshError, boxes: Collection[str], commands: CommandFormatter) -> None:
    """Replace the terms of the wire schema and of the command line."""
    if found := _SCHEMA_ERROR.match(error.detail):
        error.field = found[1]
        error.detail = _translate_schema_error(error.detail)
    for box, advice in BOX_ADVICE.items():
        if box in boxes and f"--{box}" in error.hint:
            clauses = commands.adapt(error.marked_hint).split("; ")
            error.hint = "; ".join(advice if f"--{box}" in one else one for one in clauses)


def _translate_schema_error(detail: str) -> str:
    searches = ((re.search(pattern, detail), words) for pattern, words in _SCHEMA_WORDS)
    return next(words.format(*found.groups()) for found, words in searches if found)


def find_field(error: MeshError, typed: Mapping[str, Sequence[str]]) -> str:
    """Return the field that was blamed, or the one with the longest text that the error quotes."""
    if error.field or to_http_error(error).status not in INPUT_STATUSES:
        return error.field
    if "person" in typed and error.detail.startswith("there is already a person"):
        return "person"
    said = " ".join((error.detail, *error.names)).casefold()
    quoted = [
        (len(text), name)
        for name, values in typed.items()
        if name != "reason"  # free text, whose words can be in any error
        for value in values
        for text in (value.strip(), *re.split(r"[\s,]+", value))
        if text and _quotes(said, text.casefold())
    ]
    if quoted:
        return max(quoted, key=lambda one: one[0])[1]
    return "person" if "person" in typed and re.search(r"\b(person|owner)", said) else ""


def _quotes(said: str, text: str) -> bool:
    return text in said and bool(re.search(rf"(?<![\w.-]){re.escape(text)}(?![\w-]|\.\w)", said))
