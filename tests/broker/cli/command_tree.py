"""Walk the commands of the CLI."""

from collections.abc import Iterator

import click

Command = tuple[str, ...]


def walk_commands(
    command: click.Command, words: Command = ()
) -> Iterator[tuple[Command, click.Command]]:
    """Yield each command and group with the words that select it."""
    yield words, command
    if isinstance(command, click.Group):
        ctx = click.Context(command)
        for name in command.list_commands(ctx):
            subcommand = command.get_command(ctx, name)
            assert subcommand is not None
            yield from walk_commands(subcommand, (*words, name))
