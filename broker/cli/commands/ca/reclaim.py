"""`certmesh ca reclaim`: undo a mistaken restore, on the machine that it replaced."""

import click
from msgspec.structs import replace

from broker.cli.api.client import APIClient
from broker.cli.commands.ca import root_key
from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.common.display.formatting import format_rfc3339
from broker.wire.cluster.reclaim import RECLAIM_TIMEOUT_MS, ReclaimCA, ReclaimView
from broker.wire.hosts.replacement import format_step
from broker.wire.monitoring.problems import ProblemCode


@click.command(cls=CommandWithGlobalOptions)
@click.option("--kit-file", metavar="PATH|-", help="Read the recovery kit from a file or stdin.")
@click.option("--force", is_flag=True, help="Go on even if no other host answers.")
@click.option("--dry-run", is_flag=True, help="Show what would be lost.")
@pass_session
def reclaim(ctx: CLIContext, *, kit_file: str | None, force: bool, dry_run: bool) -> None:
    """Take the CA's role back after a mistaken restore.

    Run this on the machine that the restore replaced, once the restored one is switched off. It
    needs the recovery kit, and takes up to half a minute. This host keeps its records, but its
    services need new certificates, and their lists must be put back. Of the other machine's
    changes, only the revocations survive.
    """
    request = ReclaimCA(root_key.read_kit(ctx, kit_file), force=force)
    api = ctx.create_api_client(RECLAIM_TIMEOUT_MS)
    view = api.call(replace(request, dry_run=True))
    _describe_losses(ctx, view)
    if not dry_run:
        ctx.confirm(f"Make this {view.host} the CA again?")
        view = _reclaim(ctx, api, request)
    if ctx.json:
        fields = {"changed": not dry_run, "dry_run": dry_run}
        ctx.screen.print_json("ca-reclaim", to_json_value(view) | fields)
    elif not dry_run:
        _print_result(ctx, view)


def _describe_losses(ctx: CLIContext, view: ReclaimView) -> None:
    where = f" at {view.successor}" if view.successor else ""
    ctx.screen.print_note(
        f"this gives up the changes that were made on the restored {view.host}{where}, last known "
        f"at {format_rfc3339(view.last_change_at)}: its new hosts must join again, its new "
        "certificates stay valid but are not listed, and its settings are lost. Its revocations "
        "survive"
    )
    if view.services:
        ctx.screen.warn(
            ProblemCode.RESTORE_SERVICES_REVOKED,
            "these services keep running, but need new certificates, because a restore revokes "
            f"those of the host that it replaces: {', '.join(view.services)}",
        )
    if view.lists:
        ctx.screen.warn(
            ProblemCode.SITE_LIST_LOST,
            t"these sites lose their lists, and admit nobody until "
            t"{ctx.format_command('person restore-lists')} puts those back: "
            t"{', '.join(view.lists)}",
        )


def _reclaim(ctx: CLIContext, api: APIClient, request: ReclaimCA) -> ReclaimView:
    ctx.screen.print_note("asking the other hosts whether the restored machine is silent")
    view = api.call(request)
    if view.silent:
        ctx.screen.warn(
            ProblemCode.RESTORE_INCOMPLETE,
            f"no answer from {', '.join(view.silent)}; the revocations that only they have seen "
            "return when they do",
        )
    return view


def _print_result(ctx: CLIContext, view: ReclaimView) -> None:
    ctx.screen.line(f"{view.host} is the CA again; the other hosts follow within two minutes")
    if view.steps:
        ctx.screen.line("to bring its services back:")
    for step in view.steps:
        ctx.screen.line(t"  {format_step(step)}")
