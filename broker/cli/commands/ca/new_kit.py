"""`certmesh ca slot add recovery`: give the operator a new kit, and only then switch to it."""

import sys

import click
import msgspec

from broker.cli.commands.ca import root_key
from broker.cli.commands.init import recovery_kit
from broker.cli.context import CLIContext
from broker.cli.terminal.json_output import to_json_value
from broker.cli.user_files import expand_user_path
from broker.common.clock import wall_clock_s
from broker.common.errors import MeshError
from broker.common.sentences import Command, Sentence
from broker.wire.authority.ca import GetCAInfo
from broker.wire.authority.key_slots import KeySlotChangeReply
from broker.wire.authority.recovery_kit import NewKitReply, ReplaceKit
from broker.wire.command_spans import pack
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.node import GetNode

LEAK_NOTE = Sentence(
    t"the old kit still opens earlier backups and copies of a key holder's disk; if it has "
    t"leaked, also replace the CA: {Command('certmesh ca rollover start')}"
)


def replace(
    ctx: CLIContext,
    passphrase_file: str | None,
    kit_file: str | None,
    new_kit_file: str | None,
    *,
    use_kit: bool,
) -> None:
    path = "" if new_kit_file == "-" else new_kit_file or ""
    if not path and (ctx.json or ctx.quiet):
        raise click.UsageError("with --json or --quiet, the new kit needs --new-kit-file PATH")
    if kit_file == passphrase_file == "-":
        raise click.UsageError("--kit-file and --passphrase-file cannot both read stdin")
    api = ctx.create_api_client(root_key.CHANGE_TIMEOUT_MS)
    request = ReplaceKit(kit=root_key.read_kit(ctx, kit_file) if use_kit else "")
    if passphrase_file or not use_kit:
        passphrase = root_key.read_passphrase(ctx, passphrase_file)
        request = msgspec.structs.replace(request, passphrase=passphrase.encode())
    proposal = api.call(request)
    _hand_over(ctx, proposal, path)
    try:
        api.call(msgspec.structs.replace(request, new_kit=proposal.secret))
    except MeshError, KeyboardInterrupt:
        ctx.screen.print_note(
            t"keep both kits until you have checked whether {proposal.kit_id} is the one in use: "
            t"{Command('certmesh ca show')}"
        )
        raise
    _print_result(ctx, proposal, path)


def _hand_over(ctx: CLIContext, proposal: NewKitReply, path: str) -> None:
    api = ctx.create_api_client()
    ca = api.call(GetCAInfo())
    if proposal.root_key_note:
        ctx.screen.warn(ProblemCode.KIT_LACKS_ROOT_KEY, proposal.marked_root_key_note)
        if ctx.is_interactive:
            ctx.confirm("Make the new kit now, and add the root key afterward?")
    if path:
        host = api.call(GetNode()).host
        kit = recovery_kit.Kit(ca.mesh_name, host, ca.pin, proposal.kit_id, proposal.secret)
        text = recovery_kit.render_recovery_kit(kit, wall_clock_s())
        recovery_kit.write_recovery_kit(expand_user_path(path), text)
        return
    ctx.screen.line(
        f"Save recovery kit {proposal.kit_id} of {ca.mesh_name}. It is shown only once:"
    )
    ctx.screen.line()
    for line in recovery_kit.format_secret_lines(proposal.secret):
        ctx.screen.line(f"    {line}")
    ctx.screen.line()
    sys.stdout.flush()  # fail now if the output cannot be written
    if ctx.is_interactive:
        ctx.confirm("Have you saved it?", declined="nothing was changed; keep the old kit")


def _print_result(ctx: CLIContext, kit: NewKitReply, path: str) -> None:
    if ctx.json:
        fields = to_json_value(
            KeySlotChangeReply(kit.slot_id, "recovery", path, **pack(note=LEAK_NOTE))
        )
        ctx.screen.print_json_at_end("ca-slot-add", fields | {"changed": True})
    else:
        saved = f", which is in {path}" if path else ""
        ctx.screen.line(f"new backups need recovery kit {kit.kit_id}{saved}")
        first = "once the kit opens the root key, " if kit.root_key_note else ""
        ctx.screen.print_note(first + root_key.BACKUP_NOTE)
        ctx.screen.print_note(LEAK_NOTE)
