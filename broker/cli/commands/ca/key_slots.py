"""`certmesh ca slot`: manage the unlock methods (slots) of this node's CA key.

Every change requires an existing CA passphrase, from a hidden prompt or a file. To change a
passphrase, add the new one, then use it to remove the old one. The recovery kit can add one too.
"""

from shlex import quote
from typing import cast

import click

from broker.cli.commands.ca import new_kit, root_key
from broker.cli.context import CLIContext
from broker.cli.options import CommandGroup, pass_session
from broker.cli.terminal.arguments import resolve_id_from_prefix_or_host
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.prompt import ask_secret, read_secret_from_file_or_stdin
from broker.common.display.formatting import format_date
from broker.common.errors import NameNotAllowedError
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Sentence, Wording
from broker.wire.authority.ca import CAInfoView, GetCAInfo
from broker.wire.authority.key_slots import (
    AddKeySlot,
    KeySlotChangeReply,
    RemoveKeySlot,
    SlotKind,
)

SLOT_KINDS = ("passphrase", "credential", "systemd", "totp", "peer", "recovery")
SLOT_DESCRIPTIONS = {
    "passphrase": "a passphrase entered by an operator",
    "credential": "a key file on this host, at every start",
    "systemd": "a secret decrypted by systemd, at every start",
    "totp": "a TOTP code; does not protect against disk theft",
    "peer": "another host's approval, at every start",
    "recovery": "the printed recovery kit",
}
PASSPHRASE_FILE = click.option(
    "--passphrase-file",
    metavar="PATH|-",
    help="Read an existing CA passphrase from a file or stdin.",
)


@click.group(cls=CommandGroup)
def slot() -> None:
    """Manage the methods (slots) that unlock the CA key."""


@slot.command("list")
@pass_session
def list_(ctx: CLIContext) -> None:
    """List the unlock methods of this host's CA key."""
    view = ctx.create_api_client().call(GetCAInfo())
    if ctx.json:
        payload = {"state": view.state, "slots": [to_json_value(entry) for entry in view.slots]}
        ctx.screen.print_json("ca-slot-list", payload)
        return
    ctx.screen.print_table(
        ("ID", "KIND", "SINCE", "UNLOCKED BY"),
        [
            (
                entry.slot_id,
                entry.kind,
                format_date(entry.created_at),
                _describe_unlock_method(entry.kind, entry.peer),
            )
            for entry in view.slots
        ],
    )


@slot.command()
@click.argument("kind", type=click.Choice(SLOT_KINDS))
@click.option(
    "--peer",
    default="",
    metavar="HOST",
    help="Host that must approve each unlock (for KIND peer).",
)
@PASSPHRASE_FILE
@click.option(
    "--new-passphrase-file",
    metavar="PATH|-",
    help="Read the new passphrase from a file or stdin (for KIND passphrase).",
)
@click.option(
    "--kit",
    "use_kit",
    is_flag=True,
    help="Prompt for the recovery kit instead (for KIND passphrase or recovery).",
)
@click.option("--kit-file", metavar="PATH|-", help="Like --kit, but read it from a file or stdin.")
@click.option(
    "--new-kit-file",
    metavar="PATH",
    help="Write the new kit to this file instead of printing it (for KIND recovery).",
)
@pass_session
def add(
    ctx: CLIContext,
    *,
    kind: str,
    peer: str,
    passphrase_file: str | None,
    new_passphrase_file: str | None,
    use_kit: bool,
    kit_file: str | None,
    new_kit_file: str | None,
) -> None:
    """Add an unlock method, or replace the recovery kit.

    Requires an existing passphrase, and exits with status 7 if it is wrong. If you have lost it,
    run `ca slot add passphrase --kit` on each key holder. The CA may be locked.

    KIND recovery makes a new recovery kit for the whole mesh. Run it on the primary, with the
    passphrase or the old kit. The old kit still opens earlier backups and copies of disks, so if
    it has leaked, also run `ca rollover start`.
    """
    if bool(peer) != (kind == "peer"):
        raise click.UsageError(
            "--peer HOST is required for kind peer and not allowed for other kinds"
        )
    if new_passphrase_file and kind != "passphrase":
        raise click.UsageError("--new-passphrase-file is only valid for kind passphrase")
    use_kit = use_kit or bool(kit_file)
    if kind == "recovery":
        new_kit.replace(ctx, passphrase_file, kit_file, new_kit_file, use_kit=use_kit)
        return
    if new_kit_file:
        raise click.UsageError("--new-kit-file is only valid for kind recovery")
    if use_kit and (kind != "passphrase" or passphrase_file):
        raise click.UsageError(
            "the recovery kit is only valid for kind recovery, and for kind passphrase without "
            "--passphrase-file"
        )
    if kit_file == new_passphrase_file == "-":
        raise click.UsageError("--kit-file and --new-passphrase-file cannot both read stdin")
    kit = root_key.read_kit(ctx, kit_file) if use_kit else ""
    passphrase = "" if use_kit else root_key.read_passphrase(ctx, passphrase_file)
    new = _read_new_passphrase(ctx, new_passphrase_file) if kind == "passphrase" else ""
    request = AddKeySlot(
        cast("SlotKind", kind), passphrase.encode(), new=new.encode(), peer=peer, kit=kit
    )
    _add_slot(ctx, request)


def _add_slot(ctx: CLIContext, request: AddKeySlot) -> None:
    kind = request.slot_kind
    peer = request.peer
    api = ctx.create_api_client(root_key.CHANGE_TIMEOUT_MS)
    added = ctx.unless_done(lambda: api.call(request))
    answer = added or _find_existing_key_slot(api.call(GetCAInfo()), kind, peer)
    if ctx.json:
        ctx.screen.print_json("ca-slot-add", to_json_value(answer) | {"changed": added is not None})
        return
    if added is None:
        ctx.screen.line(f"slot {answer.slot_id}: {_describe_unlock_method(kind, peer)}")
        return
    ctx.screen.line(f"added slot {answer.slot_id}: {_describe_unlock_method(kind, peer)}")
    for line in _build_slot_setup_instructions(ctx, answer):
        ctx.screen.line(line)
    _print_key_slot_note(ctx, answer)


@slot.command()
@click.argument("slot_id", metavar="ID")
@PASSPHRASE_FILE
@pass_session
def remove(ctx: CLIContext, *, slot_id: str, passphrase_file: str | None) -> int:
    """Remove an unlock method. Requires a passphrase other than the one being removed."""
    slots = ctx.create_api_client().call(GetCAInfo()).slots
    if slot_id in SLOT_KINDS and all(entry.kind != slot_id for entry in slots):
        return _report_no_key_slot_to_remove(ctx, slot_id)
    resolved_id = resolve_id_from_prefix_or_host(
        slot_id, [(entry.slot_id, entry.kind) for entry in slots], "slot"
    )
    chosen = next(entry for entry in slots if entry.slot_id == resolved_id)
    method = _describe_unlock_method(chosen.kind, chosen.peer)
    effect = ", which this host's backups need" if chosen.kind == "recovery" else ""
    ctx.confirm(f"Remove slot {resolved_id} ({method}){effect}?")
    request = RemoveKeySlot(resolved_id, root_key.read_passphrase(ctx, passphrase_file).encode())
    answer = ctx.create_api_client(root_key.CHANGE_TIMEOUT_MS).call(request)
    if ctx.json:
        ctx.screen.print_json("ca-slot-remove", to_json_value(answer) | {"changed": True})
    else:
        ctx.screen.line(f"removed slot {resolved_id}")
        _print_key_slot_note(ctx, answer)
    return Exit.OK


def _report_no_key_slot_to_remove(ctx: CLIContext, kind: str) -> int:
    """Report that no key slot of this kind exists, which counts as already removed."""
    ctx.screen.print_note(f"there is no {kind} slot; nothing was changed")
    if ctx.json:
        ctx.screen.print_json(
            "ca-slot-remove", to_json_value(KeySlotChangeReply("", kind)) | {"changed": False}
        )
    return Exit.OK


def _find_existing_key_slot(view: CAInfoView, kind: str, peer: str) -> KeySlotChangeReply:
    """Return the existing slot of this kind, without the secrets shown only at creation."""
    matches = (entry for entry in view.slots if entry.kind == kind and entry.peer in ("", peer))
    return KeySlotChangeReply(next(matches).slot_id, kind)


def _read_new_passphrase(ctx: CLIContext, source: str | None) -> str:
    if source:
        return read_secret_from_file_or_stdin(source, "New passphrase", is_new=True)
    first = ask_secret(ctx, "New passphrase", "--new-passphrase-file")
    if ask_secret(ctx, "New passphrase again", "--new-passphrase-file") != first:
        raise NameNotAllowedError("the new passphrases do not match", hint="nothing was changed")
    return first


def _build_slot_setup_instructions(ctx: CLIContext, answer: KeySlotChangeReply) -> list[Wording]:
    """Return the manual steps that complete the setup of a new key slot."""
    match answer.slot_kind:
        case "totp":
            return [
                f"authenticator   {answer.totp_uri}",
                f"or type         {answer.totp_key}",
                "this secret is shown only once; a TOTP slot does not protect against disk theft",
                Sentence(t"unlock          {ctx.format_command('ca unlock --code')}"),
            ]
        case "systemd":
            credstore = "/etc/credstore.encrypted"
            secret = quote(answer.secret_path)
            return [
                "as root:",
                f"  mkdir -p -m 700 {credstore} &&",
                f"  systemd-creds encrypt --name=certmesh-ca {secret} {credstore}/certmesh-ca &&",
                f"  shred -u {secret}",
                "then add this line to the unit's [Service] section and restart it:",
                f"  LoadCredentialEncrypted=certmesh-ca:{credstore}/certmesh-ca",
                "to require a TPM, add --with-key=host+tpm2 to the systemd-creds command",
            ]
        case "credential":
            return [f"the key file is {answer.secret_path}; it is not included in backups"]
        case _:
            return []


def _print_key_slot_note(ctx: CLIContext, answer: KeySlotChangeReply) -> None:
    if answer.note:
        ctx.screen.print_note(answer.marked_note)


def _describe_unlock_method(kind: str, peer: str) -> str:
    return f"approval by {peer}, at every start" if peer else SLOT_DESCRIPTIONS.get(kind, kind)
