"""Extract and validate the commands suggested in messages, docs and alerts.

A suggestion runs from `certmesh` to the end of the clause. Its subcommands, options and policy keys
must exist. Other words are treated as arguments or prose.
"""

import ast
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

import click

from broker.cli.help import HELP_COMMAND
from broker.cli.options import build_global_options
from broker.cli.root_command import root
from broker.common.display.policy_text import parse_policy_patch
from broker.common.errors import MeshError

ROOT = Path(__file__).parents[2]
PLACEHOLDER = "NAME"
_CODE_BLOCK_COMMAND = re.compile(r"^\s*(?:\S*[$#] )?(?:sudo )?certmesh +([a-z-].*)")
_INLINE_COMMAND = re.compile(r"(?:`|<code>)(?:sudo )?certmesh +([a-z-][^`<]*)")
_CLAUSE_ENDS = re.compile(r"[,;:.)`'\"!?]+(?= |$)|[|>&#\\]| -- |  ")
_PROSE_WORDS = frozenset(
    {"and", "as", "broker", "bug", "command", "in", "message", "node", "on", "recovery", "seal"}
    | {"release", "runs", "settings", "under", "where", "writes"}
)
"""Words that follow "certmesh" in prose and are not subcommands."""


def find_commands_in_sources() -> Iterator[tuple[str, str]]:
    """Yield (location, arguments) for each command suggested in a source string."""
    for folder in ("broker", "workers"):
        for path in sorted((ROOT / folder).rglob("*.py")):
            yield from _find_commands_in_module(path)


def find_commands_in_documents() -> Iterator[tuple[str, str]]:
    """Yield (location, arguments) for each command in the docs, alerts and templates."""
    documents = (*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *ROOT.glob("contrib/*/*.yml"))
    pages = (*(ROOT / "workers").rglob("*.html"), *(ROOT / "tests").rglob("*.md"))
    for path in sorted({*documents, *pages}):
        is_block = False
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), start=1):
            is_block ^= line.lstrip().startswith("```")
            typed = _CODE_BLOCK_COMMAND.findall(line) if is_block else _INLINE_COMMAND.findall(line)
            for advice in map(_extract_first_clause, typed):
                yield f"{path.relative_to(ROOT)}:{number}", advice


def find_command_name(line: str) -> str:
    """Return the words that select a line's command, or "" if it names only a group."""
    command: click.Command = root
    names = []
    for word in line.split():
        if not isinstance(command, click.Group):
            break
        if subcommand := command.get_command(click.Context(command), word):
            command = subcommand
            names.append(word)
    return "" if isinstance(command, click.Group) else " ".join(names)


def commands_in_output_line(sentence: str) -> list[str]:
    """Return the commands suggested in a line of output, without the leading `certmesh`.

    Prose that follows a command in the same clause is dropped.
    """
    return [_strip_trailing_prose(line.split()) for line in _find_suggested_commands(sentence)]


def _strip_trailing_prose(words: list[str]) -> str:
    """Drop the trailing words that exceed the command's positional arguments."""
    command: click.Command = root
    context, options = click.Context(root), _option_flags_by_name(build_global_options(hidden=True))
    command_words, remaining = [], iter(words)
    free_arguments = 0
    for word in remaining:
        if word.startswith("-"):
            command_words += [word] if options.get(word, True) else [word, next(remaining, "")]
        elif isinstance(command, click.Group):
            subcommand = command.get_command(context, word)
            assert subcommand is not None, words
            command, context = subcommand, click.Context(subcommand, parent=context)
            options |= _option_flags_by_name(subcommand.params)
            free_arguments = sum(
                param.nargs for param in subcommand.params if isinstance(param, click.Argument)
            )
            command_words.append(word)
        elif free_arguments:
            free_arguments -= 1
            command_words.append(word)
    return " ".join(command_words)


def get_command_line_error(line: str) -> str:
    """Return the reason that a command line is invalid, or "" if it is valid."""
    words = line.split()
    command: click.Command = root
    context = click.Context(root)
    options = _option_flags_by_name(build_global_options(hidden=True))
    while isinstance(command, click.Group):
        while words and words[0].startswith("--"):
            del words[: 1 if options.get(words[0]) else 2]
        if words[:1] == [HELP_COMMAND]:
            del words[0]
        if not words or words[0] in (PLACEHOLDER, "COMMAND"):
            return ""
        subcommand = command.get_command(context, words[0])
        if subcommand is None:
            return (
                ""
                if command is root and words[0] in _PROSE_WORDS
                else f"unknown command {words[0]}"
            )
        command, context = subcommand, click.Context(subcommand, context, words[0])
        del words[0]
    options |= _option_flags_by_name(command.params)
    unknown = [word for word in words if word.startswith("--") and word not in options]
    if unknown:
        return f"unknown option {unknown[0]}"
    if context.command_path.endswith("policy set") and (
        given := [word for word in words if "=" in word and not word.isupper()]
    ):
        return _validate_policy_args(given)
    return ""


def _validate_policy_args(given: list[str]) -> str:
    try:
        parse_policy_patch([word for word in given if PLACEHOLDER not in word])
    except (MeshError, ValueError, click.UsageError) as error:
        return str(error)
    return ""


def _option_flags_by_name(params: Sequence[click.Parameter]) -> dict[str, bool]:
    """Map each option name to whether it is a flag."""
    return {
        name: isinstance(param, click.Option) and param.is_flag
        for param in params
        for name in (*param.opts, *param.secondary_opts)
    } | {"--help": True}


def iter_nodes(path: Path) -> Iterator[tuple[str, ast.AST]]:
    """Yield (location, node), except for docstrings and the parts of a longer string."""
    nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
    name = path.relative_to(ROOT)
    docstrings = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
    parts = {id(part) for node in nodes for part in _iter_string_operands(node)}
    for node in nodes:
        if id(node) not in docstrings and id(node) not in parts:
            yield f"{name}:{getattr(node, 'lineno', 0)}", node


def _find_commands_in_module(path: Path) -> Iterator[tuple[str, str]]:
    for location, node in iter_nodes(path):
        if isinstance(node, ast.Call) and _is_command_builder(node.func) and node.args:
            yield location, _extract_first_clause(get_string_literal_text(node.args[0]))
        for line in get_string_literal_text(node).splitlines():
            for advice in _find_suggested_commands(line):
                yield location, advice


def _is_command_builder(function: ast.expr) -> bool:
    """Return whether this is `format_command`, which prepends `certmesh` to its argument."""
    return getattr(function, "attr", getattr(function, "id", "")) == "format_command"


def _iter_string_operands(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the operands of an f-string or concatenation, which are checked as a whole."""
    if isinstance(node, ast.JoinedStr | ast.TemplateStr):
        yield from node.values
    elif isinstance(node, ast.BinOp):
        yield from (node.left, node.right)


def get_string_literal_text(node: ast.AST) -> str:
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return re.sub(r"\{\w*\}", PLACEHOLDER, node.value)
    if isinstance(node, ast.JoinedStr | ast.TemplateStr):
        return "".join(get_string_literal_text(part) or PLACEHOLDER for part in node.values)
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        return "".join(
            get_string_literal_text(part) or PLACEHOLDER for part in (node.left, node.right)
        )
    return ""


def _find_suggested_commands(line: str) -> Iterator[str]:
    for found in re.finditer(r"\bcertmesh +(?=--|[a-z])", line):
        yield _extract_first_clause(line[found.end() :])


def _extract_first_clause(text: str) -> str:
    return _CLAUSE_ENDS.split(text, maxsplit=1)[0].strip()
