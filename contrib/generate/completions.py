"""Renders the table of command and option names that shell completion reads."""

from collections.abc import Iterator

import click
from click.shell_completion import BashComplete

from broker.cli.cached_completion import COMPLETE_ENV_VAR
from broker.cli.options import build_global_options
from broker.cli.root_command import root

HELP_NAMES = ("-h", "--help")


def walk_commands(
    command: click.Command = root, words: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    """Yield every command with the words that select it."""
    yield words, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            assert child is not None
            yield from walk_commands(child, (*words, name))


def reset_help_options() -> None:
    """Drop the help options that click cached, perhaps for a context that had no `-h`."""
    for _, command in walk_commands():
        command._help_option = None


def render_completion_table() -> str:
    reset_help_options()
    completer = BashComplete(root, {}, "certmesh", COMPLETE_ENV_VAR)
    rows = []
    for words, command in walk_commands():
        spellings = _list_spellings_of_single_options(command)
        arguments = _list_arguments(command)
        for started in ("", "-") if isinstance(command, click.Group) else ("-",):
            help_names = iter(HELP_NAMES)  # click takes these two from a set, in random order
            for item in completer.get_completions(list(words), started):
                name = next(help_names) if item.value in HELP_NAMES else item.value
                fields = (" ".join(words), name, item.help or "", spellings.get(name, ""))
                rows.append("\t".join((*fields, arguments.get(name, ""))) + "\n")
    return "".join(rows)


def _list_arguments(command: click.Command) -> dict[str, str]:
    """Map each option and subcommand to its arguments, as its help shows them."""
    context = click.Context(command)
    arguments = {
        name: option.make_metavar(context)
        for option in (*build_global_options(hidden=False), *command.params)
        if isinstance(option, click.Option) and not (option.is_flag or option.count)
        for name in option.opts
    }
    for words, child in walk_commands(command):
        if len(words) == 1:
            pieces = (piece for param in child.params for piece in param.get_usage_pieces(context))
            arguments[words[0]] = " ".join(pieces)
    return arguments


def _list_spellings_of_single_options(command: click.Command) -> dict[str, str]:
    """Map each name of an option that is not repeatable to all of that option's names."""
    options = [
        (*option.opts, *option.secondary_opts)
        for option in command.params
        if isinstance(option, click.Option) and not option.multiple
    ]
    return {name: " ".join(names) for names in (*options, HELP_NAMES) for name in names}
