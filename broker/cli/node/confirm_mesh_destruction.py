"""Require the mesh's name before destroying it, to guard against using the wrong terminal."""

import click

from broker.cli.context import CLIContext
from broker.cli.terminal.prompt import require_interactive_terminal
from broker.common.display.formatting import escape_for_terminal
from broker.common.errors import (
    ConflictError,
    LedgerDamagedError,
    MalformedMessageError,
    NoMeshError,
)
from broker.common.sentences import Command
from broker.wire.json_files import decode_json
from broker.wire.node import Membership


def load_own_membership(ctx: CLIContext) -> Membership:
    """Load this node's membership file.

    Raises:
        NoMeshError: The node is not a member of any mesh.
        LedgerDamagedError: The file exists but cannot be read.
    """
    path = ctx.paths.membership
    try:
        return decode_json(path.read_bytes(), Membership)
    except FileNotFoundError:
        raise NoMeshError(
            f"the node in {ctx.home} is not a member of any mesh",
            hint="there is nothing to destroy",
        ) from None
    except (OSError, MalformedMessageError) as error:
        raise LedgerDamagedError(f"cannot read {path}: {error}") from None


def confirm_mesh_name(ctx: CLIContext, entered: str, mesh_name: str) -> str:
    """Check that `entered`, or the name typed at a prompt, is the mesh's name, and return it.

    Raises:
        ConflictError: The names differ.
        click.UsageError: No name was given and prompting is not possible.
    """
    if not entered:
        require_interactive_terminal(ctx, "the mesh name is required", "--mesh NAME")
        entered = str(click.prompt("Name of the mesh to destroy", err=True))
    if entered != mesh_name:
        raise ConflictError(
            f"this host belongs to the mesh {mesh_name}, not {escape_for_terminal(entered)}; "
            "nothing was changed",
            hint=Command("certmesh ca show"),
        )
    return mesh_name
