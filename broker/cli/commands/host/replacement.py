"""Show the commands that give a lost host's services and features to a new machine."""

from collections.abc import Iterator, Sequence

from broker.cli.context import CLIContext
from broker.common.errors import ForbiddenError, MeshError, NotFoundError
from broker.common.sentences import Command
from broker.wire.console_api import CreateInviteBody
from broker.wire.hosts.replacement import ReplacementStep, format_step
from broker.wire.hosts.roster import GetMember, MemberView

HEADINGS = {
    "key-holder": "on a key holder:",
    "host": "on the new machine, once it has your programs and their configuration:",
}


def note_what_rejoining_ends(ctx: CLIContext, invite: CreateInviteBody) -> None:
    if not invite.rejoin or invite.uses:
        return
    try:
        view = ctx.create_api_client().call(GetMember(invite.host))
    except (
        NotFoundError,
        ForbiddenError,
    ):  # there is no such member, or the caller may only invite
        return
    except MeshError as error:
        show = ctx.format_command(f"host show {invite.host}")
        ctx.screen.print_note(
            t"cannot list the services that rejoining ends ({error.detail}); first run: {show}"
        )
        return
    for line in _format_replacement(view):
        ctx.screen.print_note(line)


def describe_host(view: MemberView) -> Iterator[str]:
    """Yield the lists that `host show` prints."""
    title = f"the previous {view.member.host} had these; to bring back any that are missing, run"
    yield from _format_steps(title, view.predecessor)
    if view.member.offline or view.member.state == "revoked":
        yield from _format_replacement(view)


def _format_replacement(view: MemberView) -> Iterator[str]:
    cause = "revocation ended" if view.member.state == "revoked" else "rejoining ends"
    title = f"{cause} the services of {view.member.host}; to bring them back after the join, run"
    return _format_steps(title, view.replacement)


def _format_steps(title: str, steps: Sequence[ReplacementStep]) -> Iterator[str]:
    if steps:
        yield ""
        yield title
    for place, heading in HEADINGS.items():
        if chosen := [step for step in steps if step.place == place]:
            yield heading
        for step in chosen:
            yield f"  {format_step(step).text}"  # not for this shell, but the new host's
        yield from suggest_file(chosen)


def suggest_file(steps: Sequence[ReplacementStep]) -> Iterator[str]:
    """Yield a shell comment if one command could replace several of the steps."""
    if sum("--backend" in step.command.split() for step in steps) > 1:
        command = Command("certmesh cert apply FILE").text
        yield f"  # if you keep these sites in a file, `{command}` replaces the --backend lines"
