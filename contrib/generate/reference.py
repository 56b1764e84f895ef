"""Generate the command, settings, route and message tables in the docs."""

import inspect
import logging
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Literal, get_args, get_origin, get_type_hints

import click
import msgspec

from broker.cli.help import EXAMPLES, get_command_words
from broker.cli.node.settings_file import format_toml_value
from broker.cli.options import build_global_options
from broker.cli.root_command import root
from broker.cli.terminal.exit_status import get_exit_status_for_error_code
from broker.common.duration import Duration, format_duration_exact
from broker.common.errors import map_error_codes_to_classes
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import get_default_log_level
from broker.common.settings.sections import NOTIFICATION_EVENTS, Settings
from broker.common.settings.validation import SettingsSection
from broker.wire.journal.facts import AnyFact
from broker.wire.reasons import Reason
from contrib.generate.markdown_tables import (
    get_docstring_first_line,
    read_enum_member_docstring,
    render_markdown_table,
    tag,
)
from contrib.generate.openapi_files import apis_by_file_name
from workers.shared.httpserver.problem import get_http_status_for_error_code

MISSING_DESCRIPTION = "(description missing)"
"""Placeholder for a new setting's description. A test fails while it is present."""

_SAMPLE_MESH = (
    "The example output comes from a sample mesh, in which `atlas` is the primary and `nas` a "
    "standby. A hook fails on `pi`, `usb` has been offline since yesterday, and a tablet is "
    "waiting for approval."
)
_SETTING = re.compile(r"^\| `([a-z_.]+)` \|.*\| ([^|]+) \|$", re.MULTILINE)


def render_exit_statuses() -> str:
    """Return the exit statuses of the command and of the processes."""
    return render_markdown_table(
        ("Status", "Meaning"),
        ((str(int(status)), read_enum_member_docstring(Exit, status)) for status in Exit),
    )


def render_global_options() -> str:
    """Return the options that every command takes."""
    context = click.Context(root, info_name="certmesh")
    return _render_options_table(build_global_options(hidden=False), context)


def iter_commands() -> Iterator[click.Context]:
    """Yield every command that is not a group."""
    return iter_leaf_commands(click.Context(root, info_name="certmesh"))


def iter_leaf_commands(context: click.Context) -> Iterator[click.Context]:
    """Yield the commands of a group and of its subgroups, or else the command itself."""
    command = context.command
    if not isinstance(command, click.Group):
        yield context
        return
    for name in command.list_commands(context):
        subcommand = command.get_command(context, name)
        assert subcommand is not None, name
        yield from iter_leaf_commands(click.Context(subcommand, info_name=name, parent=context))


def render_command_index() -> str:
    """Return a line for each command, with the first paragraph of its help."""
    lines = []
    for context in iter_commands():
        summary = _convert_help_text_to_markdown(context.command.help or "").partition("\n")[0]
        lines.append(f"- `{context.command_path.removeprefix('certmesh ')}`: {summary}")
    return "\n".join(lines)


def render_cli_command_reference(transcripts: Mapping[str, str]) -> str:
    """Return every command with its usage, its help, its options and any example output."""
    parts = [_SAMPLE_MESH, ""] if transcripts else []
    outputs = dict(transcripts)
    for context in iter_commands():
        command = context.command
        usage = " ".join(command.collect_usage_pieces(context)[1:])
        parts += [f"### {context.command_path}", ""]
        parts += [f"`{context.command_path} {usage}`", ""] if usage else []
        parts += [_convert_help_text_to_markdown(command.help or ""), ""]
        path = context.command_path.removeprefix("certmesh ")
        shown = [line for line in outputs if f"{line} ".startswith(f"{path} ")]
        examples = EXAMPLES.get(get_command_words(context), ())
        if typed := [f"$ certmesh {example}" for example in examples if example not in shown]:
            parts += ["```text", *typed, "```", ""]
        if own := _render_options_table(command.params, context):
            parts += [own, ""]
        if command.epilog:
            parts += [command.epilog, ""]
        parts += (f"{outputs.pop(line)}\n" for line in shown)
    assert not outputs, f"no command for the example output of {list(outputs)}"
    return "\n".join(parts).rstrip()


def _render_options_table(params: Sequence[click.Parameter], context: click.Context) -> str:
    records = [param.get_help_record(context) for param in params]
    rows = [
        (f"`{names}`", _convert_help_text_to_markdown(text))
        for names, text in filter(None, records)
        if text
    ]
    return render_markdown_table(("Option", "Meaning"), rows) if rows else ""


def _convert_help_text_to_markdown(text: str) -> str:
    """Convert help text to Markdown, with one line per paragraph."""
    paragraphs = inspect.cleandoc(text).split("\n\n")
    joined = "\n\n".join(" ".join(part.split()) for part in paragraphs)
    return re.sub(r"([*<])(?=[^`]*(?:`[^`]*`[^`]*)*$)", r"\\\1", joined)


def settings(page: str) -> str:
    """Return a table for each section, keeping the descriptions already in `page`."""
    descriptions = dict(_SETTING.findall(page))
    parts: list[str] = []
    for name, kind in _iter_settings_sections():
        parts += [f"## `[[{name}]]`" if name == "hook" else f"## `[{name}]`", ""]
        rows = [
            (
                f"`{name}.{key}`",
                shape,
                default,
                descriptions.get(f"{name}.{key}", MISSING_DESCRIPTION),
            )
            for key, shape, default in _make_settings_table_rows(kind)
        ]
        parts += [render_markdown_table(("Key", "Type", "Default", "Meaning"), rows), ""]
    return "\n".join(parts).rstrip()


def _iter_settings_sections() -> Iterator[tuple[str, type[SettingsSection]]]:
    for name, kind in get_type_hints(Settings).items():
        section = get_args(kind)[0] if get_origin(kind) is tuple else kind
        yield name, section


def _make_settings_table_rows(kind: type[SettingsSection]) -> Iterator[tuple[str, str, str]]:
    hints = get_type_hints(kind, include_extras=True)
    for field in msgspec.structs.fields(kind):
        yield (
            field.name,
            _describe_setting_type(hints[field.name]),
            _format_setting_default(field.default),
        )


def _format_setting_default(value: Any) -> str:
    if value is msgspec.NODEFAULT:
        return "required"
    if value == NOTIFICATION_EVENTS:
        return "all events"
    if isinstance(value, Duration):
        return f"`{format_toml_value(format_duration_exact(value))}`"
    return f"`{format_toml_value(list(value) if isinstance(value, tuple) else value)}`"


def _describe_setting_type(kind: Any) -> str:
    """Describe a setting's type in TOML terms."""
    if get_origin(kind) is Literal:
        return ", ".join(f"`{format_toml_value(choice)}`" for choice in get_args(kind))
    if get_origin(kind) is tuple:
        return f"list of {_describe_setting_type(get_args(kind)[0])}"
    if bounds := getattr(kind, "__metadata__", ()):
        return f"{_describe_setting_type(get_args(kind)[0])}{_describe_numeric_bounds(bounds[0])}"
    names = {Duration: "duration", str: "string", bool: "`true` or `false`", int: "integer"}
    return names.get(kind, "number")


def _describe_numeric_bounds(meta: msgspec.Meta) -> str:
    limits = {"from": meta.ge, "above": meta.gt, "to": meta.le, "below": meta.lt}
    return "".join(f" {word} {limit}" for word, limit in limits.items() if limit is not None)


def render_api_route_table(file: str) -> str:
    """Return the route table for the API with this OpenAPI file name."""
    _, api_routes = apis_by_file_name()[file]
    if file == "openapi.json":
        return render_markdown_table(
            ("Route", "Token scope", "Meaning"),
            (
                (
                    f"`{r.method} {r.path}`",
                    describe_token_scope(r.scope),
                    _convert_help_text_to_markdown(r.summary),
                )
                for r in api_routes
            ),
        )
    rows = (
        (f"`{r.method} {r.path}`", _convert_help_text_to_markdown(r.summary)) for r in api_routes
    )
    return render_markdown_table(("Route", "Meaning"), rows)


def describe_token_scope(scope: str) -> str:
    """Say who may call a route of the admin API."""
    words = {"none": "no authentication", "any": "any token", "uid": "local socket only"}
    return words.get(scope, f"`{scope}`")


def render_message_fields(kind: type[msgspec.Struct]) -> str:
    """Return a message's fields, with a question mark after each optional one."""
    marks = ((field, "" if field.required else "?") for field in msgspec.structs.fields(kind))
    return " ".join(f"`{field.encode_name}{mark}`" for field, mark in marks)


def render_wire_message_table(kinds: Sequence[type[msgspec.Struct]], heading: str) -> str:
    """Return a table of messages with their fields."""
    rows = (
        (f"`{tag(kind)}`", render_message_fields(kind), get_docstring_first_line(kind))
        for kind in kinds
    )
    return render_markdown_table((heading, "Fields", "Meaning"), rows)


def render_log_events_table() -> str:
    """Return the table of log events."""
    audit_events = {tag(fact) for fact in get_args(AnyFact)}
    rows = (
        (
            f"`{event}`",
            logging.getLevelName(get_default_log_level(event)).lower(),
            "yes" if event.value in audit_events else "-",
            read_enum_member_docstring(EventName, event),
        )
        for event in EventName
    )
    return render_markdown_table(("Event", "Default level", "In the audit log", "Meaning"), rows)


def render_reasons_table() -> str:
    rows = ((f"`{reason}`", read_enum_member_docstring(Reason, reason)) for reason in Reason)
    return render_markdown_table(("Reason", "Meaning"), rows)


def errors() -> str:
    """Return the table of error codes with their HTTP and exit statuses."""
    rows = (
        (
            f"`{kind.code.value}`",
            str(get_http_status_for_error_code(kind.code)),
            str(int(get_exit_status_for_error_code(kind.code))),
            "yes" if kind.retryable else "no",
            get_docstring_first_line(kind),
        )
        for kind in map_error_codes_to_classes().values()
    )
    return render_markdown_table(("Code", "HTTP", "Exit", "Retryable", "Meaning"), rows)


def find_undocumented_settings(page: str) -> Mapping[str, str]:
    """Return the settings on the page that have no description."""
    return {name: text for name, text in _SETTING.findall(page) if text == MISSING_DESCRIPTION}
