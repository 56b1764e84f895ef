"""Show the commands that give a lost host's services and features to a new machine."""

from collections.abc import Iterator, Sequence

from broker.cli.context import CLIContext
from broker.errors import ForbiddenError, MeshError, NotFoundError
from broker.wire.console_api import CreateInviteBody
from broker.wire.replacement import ReplacementStep, format_step
from broker.wire.roster import GetMember

HEADINGS = {"key-holder": "on a key holder:", "host": "on the new machine:"}


def note_what_rejoining_ends(ctx: CLIContext, invite: CreateInviteBody) -> None:
    if not invite.rejoin or invite.uses:
        return
    try:
        steps = ctx.create_api_client().call(GetMember(invite.host)).replacement
    except (
        NotFoundError,
        ForbiddenError,
    ):  # there is no such member, or the caller may only invite
        return
    except MeshError as error:
        show = ctx.format_command(f"host show {invite.host}")
        ctx.screen.print_note(
            f"cannot list the services that rejoining ends ({error.detail}); first run: {show}"
        )
        return
    for line in format_steps(invite.host, steps):
        ctx.screen.verbatim.print_note(line)


def format_steps(host: str, steps: Sequence[ReplacementStep]) -> Iterator[str]:
    if steps:
        yield ""
        yield f"rejoining ends the services of {host}; to bring them back after the join, run"
    for place, heading in HEADINGS.items():
        if chosen := [step for step in steps if step.place == place]:
            yield heading
        for step in chosen:
            yield f"  {format_step(step)}"
