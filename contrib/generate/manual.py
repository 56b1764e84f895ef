"""Generate man pages for `certmesh`, each top-level command and the HTTP APIs.

`make man` runs `python -m contrib.generate.manual DIRECTORY`. See man-pages(7) and groff_man(7) for
the format.
"""

import inspect
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import click

from broker.cli.help import EXAMPLES, get_command_words
from broker.cli.options import build_global_options
from broker.cli.root_command import COMMANDS, root
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.version import get_installed_version
from contrib.generate.markdown_tables import read_enum_member_docstring
from contrib.generate.openapi_files import apis_by_file_name
from contrib.generate.reference import describe_token_scope, iter_leaf_commands
from workers.shared.httpserver.openapi import LOCAL

SECTION = "1"
API_PAGE = "man7/certmesh-api.7"
FILES = (
    ("/var/lib/certmesh", "Default home directory for root."),
    ("~/.local/state/certmesh", "Default home directory for other users."),
    ("HOME/certmesh.toml", "Settings. `certmesh config init` writes a commented template."),
)
VARIABLES = (
    ("CERTMESH_HOME", "The node's home directory, unless --home is given."),
    ("CERTMESH_OPERATOR", "The operator name to record when using a shared account."),
    ("CERTMESH_SECTION_KEY", "Overrides one setting, for example CERTMESH_LOG_LEVEL=debug."),
    ("NO_COLOR", "Disables colored output."),
)


def render_man_pages() -> Mapping[str, str]:
    """Map the file name of each command's man page to its text."""
    top = click.Context(root, info_name="certmesh")
    pages = {f"certmesh.{SECTION}": "\n".join(_render_main_page(top)) + "\n"}
    for name in COMMANDS:
        command = root.get_command(top, name)
        assert command is not None, name
        context = click.Context(command, info_name=name, parent=top)
        pages[f"certmesh-{name}.{SECTION}"] = "\n".join(_render_command_page(context)) + "\n"
    return pages


def render_api_page() -> str:
    """Return the text of `API_PAGE`, which lists the routes of the three HTTP APIs."""
    lines = [
        *_render_header("certmesh-api", "7", "The routes of a node's HTTP APIs"),
        ".SH DESCRIPTION",
        "The OpenAPI documents in certmesh's manual describe the requests and responses.",
    ]
    for file, (api, routes) in apis_by_file_name().items():
        lines += [f".SH {api.title.removeprefix('certmesh: ').upper()}"]
        lines += [_escape_groff(f"{api.description} See {file}.")]
        for route in routes:
            scope = f" Token scope: {describe_token_scope(route.scope)}." if api is LOCAL else ""
            name = f"{route.method} {route.path}"
            lines += _render_definition_list_item(name, route.summary + scope)
    return "\n".join([*lines, ".SH SEE ALSO", ".BR certmesh (1)"]) + "\n"


def _render_main_page(context: click.Context) -> Iterator[str]:
    yield from _render_title_and_name(context, root.help or "")
    yield ".SH SYNOPSIS"
    yield r".B certmesh\fR [\fIoptions\fR] \fIcommand\fR [\fIarguments\fR]"
    yield ".SH COMMANDS"
    for name, (_, line) in COMMANDS.items():
        yield from _render_definition_list_item(f"certmesh-{name}(1)", line)
    yield ".SH OPTIONS"
    yield "All commands accept these options."
    yield from _render_options(context, build_global_options(hidden=False))
    yield ".SH EXIT STATUS"
    for status in Exit:
        yield from _render_definition_list_item(
            str(int(status)), read_enum_member_docstring(Exit, status)
        )
    for heading, rows in (("ENVIRONMENT", VARIABLES), ("FILES", FILES)):
        yield f".SH {heading}"
        for name, meaning in rows:
            yield from _render_definition_list_item(name, meaning)
    yield ".SH SEE ALSO"
    yield r".BR certmesh\-api (7)"


def _render_command_page(context: click.Context) -> Iterator[str]:
    command = context.command
    yield from _render_title_and_name(context, command.help or "")
    if not isinstance(command, click.Group):
        yield ".SH SYNOPSIS"
        yield from _render_usage(context)
        yield ".SH DESCRIPTION"
        yield from _render_description(context)
    else:
        yield ".SH COMMANDS"
        for subcontext in iter_leaf_commands(context):
            yield f".SS {_escape_groff(subcontext.command_path.removeprefix('certmesh '))}"
            yield from _render_usage(subcontext)
            yield ".PP"
            yield from _render_description(subcontext)
    yield ".SH SEE ALSO"
    yield ".BR certmesh (1)"


def _render_title_and_name(context: click.Context, help_text: str) -> Iterator[str]:
    name = context.command_path.replace(" ", "-")
    first = inspect.cleandoc(help_text).split("\n\n")[0].replace("\n", " ").rstrip(".")
    return _render_header(name, SECTION, first)


def _render_header(name: str, section: str, summary: str) -> Iterator[str]:
    yield f'.TH {name.upper()} {section} "" "certmesh {get_installed_version()}" "certmesh manual"'
    yield from (".ad l", ".nh")  # no justification or hyphenation, so commands can be copied
    yield ".SH NAME"
    yield rf"{_escape_groff(name)} \- {_escape_groff(summary)}"


def _render_usage(context: click.Context) -> Iterator[str]:
    words = " ".join(context.command.collect_usage_pieces(context))
    yield rf"\fB{_escape_groff(context.command_path)}\fR {_escape_groff(words)}"


def _render_description(context: click.Context) -> Iterator[str]:
    paragraphs = inspect.cleandoc(context.command.help or "").split("\n\n")
    for index, paragraph in enumerate(paragraphs):
        if index:
            yield ".PP"
        yield _escape_groff(" ".join(paragraph.split()))
    for example in EXAMPLES.get(get_command_words(context), ()):
        yield from (".PP", _escape_groff(f"Example: certmesh {example}"))
    yield from _render_options(context, context.command.params)
    if context.command.epilog:
        yield from (".PP", _escape_groff(" ".join(context.command.epilog.split())))


def _render_options(context: click.Context, params: Sequence[click.Parameter]) -> Iterator[str]:
    for param in params:
        record = param.get_help_record(context)
        if record is not None and record[1]:  # positional arguments have no help text
            yield from _render_definition_list_item(*record)


def _render_definition_list_item(name: str, meaning: str) -> Iterator[str]:
    yield ".TP"
    yield rf"\fB{_escape_groff(name)}\fR"
    yield _escape_groff(" ".join(meaning.split()))


def _escape_groff(text: str) -> str:
    """Escape backslashes, hyphens and leading control characters for groff."""
    escaped = text.replace("\\", r"\e").replace("-", r"\-")
    return rf"\&{escaped}" if escaped.startswith((".", "'")) else escaped


def main(directory: Path) -> None:
    """Write all man pages to their sections in `directory`."""
    pages = {f"man{SECTION}/{name}": text for name, text in render_man_pages().items()}
    for name, text in {**pages, API_PAGE: render_api_page()}.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
