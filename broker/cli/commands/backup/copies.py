"""`certmesh backup copies`: show or choose the members that keep the newest backup."""

import click

from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.common.clock import wall_clock_s
from broker.common.display.backup_copies import describe_state
from broker.common.duration import format_age
from broker.common.sentences import Command, Sentence, Wording
from broker.wire.cluster.backup_copies import (
    KEEPERS_MAX,
    BackupCopies,
    GetBackupCopies,
    SetBackupCopies,
)

MODES: dict[str, Wording] = {
    "auto": "copies are on; the primary chooses up to two hosts to keep them",
    "hosts": "copies are on, for the hosts that you chose",
    "off": Sentence(t"copies are off; to turn them on: {Command('certmesh backup copies auto')}"),
}
ON_NOTE = "anyone who has both the recovery kit and the disk of such a host controls the CA"
OFF_NOTE = (
    "each host deletes its copy when it next reaches the primary; from now on, copy backups off "
    "the primary yourself"
)


@click.command(cls=CommandWithGlobalOptions)
@click.argument("choice", nargs=-1, metavar="[auto|off|HOST [HOST]]")
@pass_session
def copies(ctx: CLIContext, *, choice: tuple[str, ...]) -> None:
    """Show or choose the hosts that keep the newest backup.

    They cannot read it, but with their copy and the recovery kit you can rebuild the CA. `auto`
    lets the primary choose up to two hosts that are usually on. `off` deletes the copies.
    """
    request = _parse_choice(choice) if choice else None
    api = ctx.create_api_client()
    view = before = api.call(GetBackupCopies())
    if request is not None:
        view = api.call(request)
        ctx.screen.print_note(OFF_NOTE if view.copies.mode == "off" else ON_NOTE)
    if ctx.json:
        changed = _get_choice(view.copies) != _get_choice(before.copies)
        ctx.screen.print_json("backup-copies", to_json_value(view) | {"changed": changed})
    else:
        _print_copies(ctx, view.copies)


def _parse_choice(choice: tuple[str, ...]) -> SetBackupCopies:
    if choice == ("auto",):
        return SetBackupCopies("auto")
    if choice == ("off",):
        return SetBackupCopies("off")
    hosts = tuple(dict.fromkeys(choice))
    if len(hosts) > KEEPERS_MAX or {"auto", "off"}.intersection(hosts):
        raise click.UsageError(
            f"expected auto, off, or at most {KEEPERS_MAX} hosts, but got: {' '.join(choice)}"
        )
    return SetBackupCopies("hosts", hosts)


def _get_choice(state: BackupCopies) -> tuple[str, set[str]]:
    return state.mode, {holder.host for holder in state.holders if holder.is_keeper}


def _print_copies(ctx: CLIContext, state: BackupCopies) -> None:
    screen = ctx.screen
    now = wall_clock_s()
    screen.line(MODES[state.mode])
    rows = []
    for holder in state.holders:
        held = [(format_age(c.created_at, now), str(c.sequence), c.kit_id) for c in holder.copies]
        newest, *others = held or [("-", "-", "-")]
        rows.append((holder.host, describe_state(holder), *newest))
        rows += [(holder.host, "also kept", *cells) for cells in others]
    if rows:
        screen.print_table(("HOST", "STATE", "MADE", "ENTRY", "KIT"), rows)
    for holder in state.holders:
        if holder.failure:
            screen.line(f"{holder.host}: {holder.failure}")
    if state.note:
        screen.line(state.note)
