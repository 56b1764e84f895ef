"""One concept has the same option name in every command."""

from collections.abc import Iterator

import click

from broker.cli.root_command import root
from tests.broker.cli.command_tree import walk_commands

COMMANDS = {words: each for words, each in walk_commands(root) if not isinstance(each, click.Group)}


def iter_options(command: click.Command) -> Iterator[list[str]]:
    """Yield the spellings of each option. The halves of `--on/--off` are two options."""
    for param in command.params:
        if isinstance(param, click.Option):
            yield from filter(None, (param.opts, param.secondary_opts))


def test_names_and_lifetimes_have_the_same_option_everywhere() -> None:
    usual = {"--san": "--name", "--ttl": "--lifetime", "--validity": "--lifetime"}
    lacking = [
        (words, flag)
        for words, command in COMMANDS.items()
        for flags in iter_options(command)
        for flag in flags
        if usual.get(flag, flag) not in flags
        or (words[-1] == "names" and flag == "--add" and "--name" not in flags)
    ]
    assert lacking == []
