"""`certmesh ca share-root-key` and `ca root-key`, and the secrets that open the root key."""

from contextlib import nullcontext
from pathlib import Path

import click

from broker.cli.context import CLIContext
from broker.cli.node.subprocesses import run_broker_subcommand
from broker.cli.options import CommandGroup, CommandWithGlobalOptions, pass_session
from broker.cli.terminal import prompt
from broker.cli.terminal.json_output import to_json_value
from broker.cli.user_files import copy_if_unreadable_by_node_user
from broker.common.display import root_key as text
from broker.common.errors import MeshError
from broker.common.sentences import Command, Sentence
from broker.wire.authority import root_key as wire
from broker.wire.authority.ca import GetCAInfo
from broker.wire.authority.recovery_kit import SetRootKeyAccess
from broker.wire.node import GetNode
from broker.wire.reasons import Reason

CHANGE_TIMEOUT_MS = 60_000
"""Allows for several key derivations on a slow board, plus a call to the peer for a peer slot."""

BACKUP_NOTE = Sentence(
    t"copy a new backup off this host: {Command('certmesh backup create -o FILE')}"
)

kit_option = click.option(
    "--kit-file",
    metavar="PATH|-",
    help="Open the root key with the recovery kit in this file or on stdin.",
)


def read_kit(ctx: CLIContext, source: str | None) -> str:
    """Read a recovery kit, or prompt for its secret."""
    return prompt.read_recovery_kit(ctx, source)


def read_passphrase(ctx: CLIContext, source: str | None) -> str:
    if source:
        return prompt.read_secret_from_file_or_stdin(source)
    return prompt.ask_secret(ctx, "CA passphrase", "--passphrase-file")


def read_secrets(
    ctx: CLIContext, passphrase_file: str | None, kit_file: str | None
) -> tuple[str, str]:
    """Return the passphrase and the kit, one of them empty. Prompt for the one that works here."""
    if passphrase_file and kit_file:
        raise click.UsageError("--passphrase-file and --kit-file cannot be used together")
    if passphrase_file:
        return prompt.read_secret_from_file_or_stdin(passphrase_file), ""
    if kit_file or needs_kit(ctx):
        return "", read_kit(ctx, kit_file)
    return prompt.ask_secret(ctx, "CA passphrase", "--passphrase-file"), ""


def needs_kit(ctx: CLIContext) -> bool:
    """Return whether only the kit opens the root key here. A stopped node cannot tell."""
    try:
        view = ctx.create_api_client().call(GetCAInfo())
        return view.root_key_sharing == "shared" and not opens_with_passphrase(ctx)
    except MeshError:
        return False


def opens_with_passphrase(ctx: CLIContext) -> bool:
    api = ctx.create_api_client()
    return api.call(GetCAInfo()).root_key == api.call(GetNode()).host


@click.command("share-root-key", cls=CommandWithGlobalOptions)
@kit_option
@click.option(
    "--backup",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Take the root key from this backup of the host that created the CA.",
)
@click.option(
    "--passphrase-file",
    metavar="PATH|-",
    help="The CA passphrase, for a root key that the kit does not open yet.",
)
@click.option("--decline", is_flag=True, help="Leave the key where it is, and stop the reminders.")
@pass_session
def share_root_key(
    ctx: CLIContext,
    *,
    kit_file: str | None,
    backup: Path | None,
    passphrase_file: str | None,
    decline: bool,
) -> None:
    """Give every key holder the encrypted root key.

    Only the recovery kit opens their copy. A new mesh shares the key from the start. In an older
    one, run this on the host that created the CA, or with --backup on any key holder. It cannot be
    undone.
    """
    if decline and (kit_file or backup or passphrase_file):
        raise click.UsageError("--decline cannot be combined with a kit, backup or passphrase")
    api = ctx.create_api_client()
    view = api.call(GetCAInfo())
    done = None
    if decline:
        done = ctx.unless_done(lambda: api.call(wire.DeclineRootKey()))
    elif view.root_key_sharing != "shared":
        copy = _seal(ctx, kit_file, backup, passphrase_file)
        done = ctx.unless_done(lambda: api.call(wire.ShareRootKey(copy)))
    sharing: wire.RootKeySharing = "declined" if decline else "shared"
    host = view.root_key
    if ctx.json:
        fields = {"root_key": host, "root_key_sharing": sharing}
        ctx.screen.print_json("ca-share-root-key", fields | {"changed": done is not None})
    else:
        ctx.screen.line(f"the root key is {text.describe(host, sharing)}")
    if done is not None and not decline:
        ctx.screen.print_note(BACKUP_NOTE)


def _seal(
    ctx: CLIContext, kit_file: str | None, backup: Path | None, passphrase_file: str | None
) -> bytes:
    kit = read_kit(ctx, kit_file)
    passphrase = prompt.read_secret_from_file_or_stdin(passphrase_file) if passphrase_file else ""
    try:
        return _run_seal(ctx, kit, backup, passphrase)
    except MeshError as error:
        if error.reason != Reason.ROOT_KEY_NEEDS_PASSPHRASE or not ctx.is_interactive:
            raise
    return _run_seal(ctx, kit, backup, read_passphrase(ctx, None))


def _run_seal(ctx: CLIContext, kit: str, backup: Path | None, passphrase: str) -> bytes:
    with copy_if_unreadable_by_node_user(backup.absolute()) if backup else nullcontext("") as file:
        params = wire.SealRootKeyParams(kit, str(file), passphrase)
        return run_broker_subcommand(
            ctx.paths, "seal-root-key", params, wire.SealRootKeyResult, progress_text="encrypting"
        ).sealed_root_key


@click.group("root-key", cls=CommandGroup)
def access() -> None:
    """Choose whether the passphrase opens the root key here."""


@access.command("add-passphrase")
@kit_option
@click.option(
    "--passphrase-file", metavar="PATH|-", help="Read the CA passphrase from a file or stdin."
)
@pass_session
def add_passphrase(ctx: CLIContext, *, kit_file: str | None, passphrase_file: str | None) -> None:
    """Let the passphrase open the root key on this host.

    Requires the recovery kit and the passphrase. Whoever gets this host's disk can then try to
    guess the passphrase offline, so use a strong one.
    """
    if kit_file == passphrase_file == "-":
        raise click.UsageError("--kit-file and --passphrase-file cannot both read stdin")
    kit = read_kit(ctx, kit_file)
    _set_access(ctx, SetRootKeyAccess(kit, read_passphrase(ctx, passphrase_file).encode()))


@access.command("remove-passphrase")
@kit_option
@pass_session
def remove_passphrase(ctx: CLIContext, *, kit_file: str | None) -> None:
    """Erase the passphrase's copy of the root key on this host.

    Requires the recovery kit, which `ca renew`, `ca reissue`, `ca request` and `ca rollover start`
    will then need. The passphrase still unlocks the CA.
    """
    _set_access(ctx, SetRootKeyAccess(read_kit(ctx, kit_file), erase=True))


def _set_access(ctx: CLIContext, request: SetRootKeyAccess) -> None:
    reply = ctx.create_api_client(CHANGE_TIMEOUT_MS).call(request)
    if ctx.json:
        name = "ca-root-key-remove-passphrase" if request.erase else "ca-root-key-add-passphrase"
        ctx.screen.print_json(name, to_json_value(reply))
        return
    secret = "the passphrase" if reply.opens_with_passphrase else "only the recovery kit"
    unchanged = "" if reply.changed else "; nothing was changed"
    ctx.screen.line(f"{secret} opens the root key on this host{unchanged}")
