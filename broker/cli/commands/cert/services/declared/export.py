"""`certmesh cert export`: print the sites file for what this host has."""

from collections.abc import Sequence

import click

from broker.cli.commands.cert.services.declared import lists, records, writing
from broker.cli.commands.cert.services.declared.records import Table
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.service import root_helper
from broker.common.deploy.options import NOBODY
from broker.common.errors import ForbiddenError, MeshError
from broker.common.runtime.exit_codes import Exit
from broker.common.text import abbreviate_list
from broker.wire.hosts.replacement import EVERYONE
from broker.wire.monitoring.problems import ProblemCode


@click.command(
    cls=CommandWithGlobalOptions,
    epilog="Exit status: 0 complete, 3 a service or a list is missing from the file.",
)
@pass_session
def export(ctx: CLIContext) -> int:
    """Print this host's services as a file for `cert apply`.

    Applying it changes nothing here, and sets up the same services on a new machine. It has no
    secrets and no commands; a comment says what was left out.
    """
    with run_as_root_if_started_as_root() as is_root:
        if not is_root and root_helper.find(ctx.home):
            raise ForbiddenError(
                "only root can read how this host's services are deployed",
                hint="repeat the command with sudo",
            )
    tables, gaps = records.collect(ctx)
    gaps += _fill_in_lists(ctx, [table for table in tables if table.has_list])
    text = writing.render(tables, gaps)
    for gap in gaps:
        ctx.screen.warn(ProblemCode.SERVICE_PROBLEM, gap)
    if ctx.json:
        notes = [f"{table.label}: {note}" for table in tables for note in table.notes]
        labels = [table.label for table in tables]
        ctx.screen.print_json(
            "cert-export", {"text": text, "services": labels, "notes": [*gaps, *notes]}
        )
    else:
        ctx.screen.print_multiline(text)
    return Exit.ATTENTION if gaps else Exit.OK


def _fill_in_lists(ctx: CLIContext, guarded: Sequence[Table]) -> list[str]:
    """Give these tables their `allow`, and return why any has none.

    An empty list is no substitute, because `--sync-lists` would then take everybody off.
    """
    labels = [table.label for table in guarded]
    try:
        admitted = lists.read(ctx.create_api_client(), labels) if labels else {}
    except MeshError as error:
        reason = f"{error.detail}; export again when this host reaches the primary"
        return [f"allow is missing for {abbreviate_list(labels)}: {reason}"]
    gaps = []
    for table in guarded:
        if reserved := {EVERYONE, NOBODY}.intersection(admitted[table.label]):
            gaps.append(
                f"allow is missing for {table.label}: its list has a person named {min(reserved)}, "
                "which means something else in a file; add allow with the other people"
            )
        else:
            table.values["allow"] = admitted[table.label]
    return gaps
