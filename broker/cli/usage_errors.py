"""Add the likely commands to an error about an unknown command, option or argument."""

import textwrap
from collections.abc import Sequence

import click

from broker.cli import suggestions
from broker.cli.help import EXAMPLE_COLUMNS_MAX, get_command_words, get_words_after
from broker.cli.options import ExtraArgumentError

QUOTED_LENGTH_MAX = 64


def add_advice(
    error: click.ClickException, argv: Sequence[str], *, one_line: bool
) -> click.ClickException:
    """Return an error that also suggests commands, or `error` if it is of another kind."""
    if not isinstance(error, click.UsageError) or (ctx := error.ctx) is None:
        return error
    command = get_command_words(ctx)
    if isinstance(error, click.NoSuchCommand):
        problem = f"No such command {_quote(error.command_name)}."
        words = [error.command_name, *get_words_after(error.command_name, argv)]
        advice = suggestions.advise_on_command(command, words)
    elif isinstance(error, click.NoSuchOption):
        problem = f"No such option {_quote(error.option_name)}."
        known = [name for p in ctx.command.get_params(ctx) for name in (*p.opts, *p.secondary_opts)]
        advice = suggestions.advise_on_option(command, error.option_name, known)
    elif isinstance(error, ExtraArgumentError):
        problem = f"Got unexpected extra argument {_quote(error.argument)}."
        advice = suggestions.advise_on_argument(command, error.argument)
    else:
        return error
    text = _format_line(advice) if one_line else _format_paragraphs(advice)
    return click.UsageError(problem + text, ctx)


def _quote(text: str) -> str:
    return repr(text[:QUOTED_LENGTH_MAX] + ("..." if len(text) > QUOTED_LENGTH_MAX else ""))


def _format_line(advice: suggestions.Advice) -> str:
    lines = ", or ".join(f"certmesh {line}" for line, _ in advice.suggestions)
    text = f" Did you mean: {lines}?" if lines else ""
    return text if advice.group is None else " ".join((text, *_list_group(advice.group)))


def _format_paragraphs(advice: suggestions.Advice) -> str:
    text = " Did you mean:\n" if advice.suggestions else ""
    for line, summary in advice.suggestions:
        text += f"\n  certmesh {line}\n{_wrap(summary, ' ' * 6)}".rstrip()
    if advice.group is not None:
        heading, names = _list_group(advice.group)
        text += f"\n\n{heading}\n{_wrap(names, '  ')}"
    return text


def _list_group(group: str) -> tuple[str, str]:
    names = ", ".join(suggestions.list_subcommands(group))
    return f"The commands of '{group or 'certmesh'}' are:", names


def _wrap(text: str, indent: str) -> str:
    width = EXAMPLE_COLUMNS_MAX - len(indent)
    return textwrap.indent(textwrap.fill(text, width, break_on_hyphens=False), indent)
