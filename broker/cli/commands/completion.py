"""`certmesh completion`: print a shell completion script."""

import click
from click.shell_completion import get_completion_class

from broker.cli.cached_completion import COMPLETE_ENV_VAR
from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session

INSTALL_PATHS = {
    "bash": "~/.local/share/bash-completion/completions/certmesh",
    "zsh": "_certmesh in a directory on $fpath",
    "fish": "~/.config/fish/completions/certmesh.fish",
}


@click.command(cls=CommandWithGlobalOptions)
@click.argument("shell", type=click.Choice(list(INSTALL_PATHS)))
@pass_session
def completion(ctx: CLIContext, *, shell: str) -> None:
    """Print a shell completion script.

    Save it where your shell looks for completions. The usual location is printed to stderr.
    """
    completion_class = get_completion_class(shell)
    assert completion_class is not None, shell
    script = completion_class(click.Command("certmesh"), {}, "certmesh", COMPLETE_ENV_VAR).source()
    if shell == "bash":
        # Many arguments are files that click knows only as strings, so fall back to file names.
        script = script.replace("complete -o nosort", "complete -o default -o nosort")
    if ctx.json:
        ctx.screen.print_json("completion", {"shell": shell, "script": script})
        return
    ctx.screen.print_multiline(script)
    ctx.screen.print_note(f"usual location: {INSTALL_PATHS[shell]}")
