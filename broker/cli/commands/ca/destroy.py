"""`certmesh ca destroy`: permanently delete the CA."""

import contextlib
import os

import click
import msgspec

from broker.cli.commands.up import start_node, stop_for_restart, stop_node
from broker.cli.context import CLIContext
from broker.cli.node import rehearsal, subprocesses
from broker.cli.node.confirm_mesh_destruction import confirm_mesh_name, load_own_membership
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.ssh import guard
from broker.cli.terminal.json_output import to_json_value
from broker.common.errors import ConflictError, MalformedMessageError, NotPrimaryError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.wire.cluster.backup import AUDIT_EXPORT_FILE, DestroyParams, DestroyResult
from broker.wire.json_files import decode_json
from broker.wire.node import Membership
from broker.wire.processes.helper_error import HelperProcessErrorOutput


@click.command(cls=CommandWithGlobalOptions)
@click.option("--mesh", default="", metavar="NAME", help="Name of the mesh, as confirmation.")
@click.option(
    "--rehearsal",
    "only_rehearsal",
    is_flag=True,
    help="End a rehearsal of a restore, and refuse any other host.",
)
@pass_session
def destroy(ctx: CLIContext, *, mesh: str, only_rehearsal: bool) -> int:
    """Permanently destroy the CA of this mesh.

    Overwrites and deletes the keys, and archives the audit log. No certificate can be renewed
    afterward. Backups, and their copies on other hosts, are not deleted.

    On a rehearsal of a restore, it ends the rehearsal and leaves the real CA as it is.

    Prompts for the mesh name and for confirmation, even with --json. In scripts, use --mesh NAME
    --yes.
    """
    if (result := _find_previous_result(ctx.paths, mesh)) is not None:
        _print_destroy_result(ctx, result, changed=False)
        return Exit.OK
    if ctx.paths.is_rehearsal:
        return _end_rehearsal(ctx, mesh)
    if only_rehearsal:
        raise ConflictError(
            f"the node in {ctx.home} is not a rehearsal; nothing was changed",
            hint="run this on the machine of the rehearsal, with its --home if it has one",
        )
    guard.require_disabled(ctx)
    mesh = confirm_mesh_name(ctx, mesh, load_own_membership(ctx).mesh_name)
    question = f"Destroy the CA of {mesh}? Its certificates can never be renewed again"
    ctx.confirm(question)
    was_running = stop_for_restart(ctx)
    try:
        result = _run_destroy_subprocess(ctx, DestroyParams(mesh, ctx.operator or "operator"))
    except ConflictError, NotPrimaryError:
        if was_running:  # nothing was changed, so restart the node
            start_node(ctx)
        raise
    _print_destroy_result(ctx, result, changed=True)
    return Exit.OK


def _end_rehearsal(ctx: CLIContext, entered: str) -> int:
    """Only a copy is at stake, so the operator need not type the mesh's name."""
    name = load_own_membership(ctx).mesh_name
    confirm_mesh_name(ctx, entered or name, name)
    ctx.confirm(f"End this rehearsal of {name}? The real CA and the backups are not affected")
    stop_node(ctx)
    result = _run_destroy_subprocess(ctx, DestroyParams(name, ctx.operator or "operator"))
    rehearsal.remove_leftovers(ctx)
    if ctx.json:
        _print_destroy_result(ctx, result, changed=True)
    else:
        ctx.screen.line(f"ended the rehearsal of {name}, and deleted its copy of the CA's keys")
        ctx.screen.line(f"its copy of the audit log is in {result.kept}, which you can delete")
    return Exit.OK


def _find_previous_result(paths: Paths, mesh: str) -> DestroyResult | None:
    """Return the result of the latest `ca destroy` of `mesh` (any mesh, if empty) on this node.

    Return None if there was none, or if the node currently belongs to a mesh.
    """
    if os.path.lexists(paths.membership):
        return None
    # Sort by the fixed-width timestamp suffix, since one mesh name may be a prefix of another.
    archives = sorted(
        paths.data.glob("destroyed-*"), key=lambda archive: archive.name.rsplit("-")[-1]
    )
    for archive in reversed(archives):
        with contextlib.suppress(OSError, MalformedMessageError):
            membership = decode_json((archive / paths.membership.name).read_bytes(), Membership)
            if mesh in ("", membership.mesh_name):
                rows = (archive / AUDIT_EXPORT_FILE).read_bytes().count(b"\n")
                return DestroyResult(membership.mesh_id, membership.mesh_name, str(archive), rows)
    return None


def _run_destroy_subprocess(ctx: CLIContext, params: DestroyParams) -> DestroyResult:
    paths = ctx.paths
    payload = msgspec.json.encode(params)
    process = subprocesses.run_python_module_in_subprocess(
        "broker",
        paths,
        "destroy",
        str(paths.settings),
        stdin=payload,
        progress_text="deleting the CA",
    )
    try:
        if process.status == 0:
            return msgspec.json.decode(process.output, type=DestroyResult)
        raise msgspec.json.decode(process.output, type=HelperProcessErrorOutput).to_exception()
    except msgspec.MsgspecError, UnicodeDecodeError:
        raise subprocesses.build_helper_crash_error("broker", process.status, paths) from None


def _print_destroy_result(ctx: CLIContext, result: DestroyResult, *, changed: bool) -> None:
    if ctx.json:
        ctx.screen.print_json("ca-destroy", to_json_value(result) | {"changed": changed})
        return
    ctx.screen.line(f"destroyed mesh {result.mesh_name}")
    ctx.screen.line(f"archived {result.rows} audit log entries in {result.kept}")
    ctx.screen.line(
        "backups were not deleted, here or on other hosts; anyone with the recovery kit can "
        "restore them"
    )
