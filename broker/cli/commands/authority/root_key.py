"""`certmesh ca share-root-key`, and the secrets of the commands that sign with the root key."""

from contextlib import nullcontext
from pathlib import Path

import click

from broker.cli.context import CLIContext
from broker.cli.node.subprocesses import run_broker_subcommand
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal import prompt
from broker.cli.user_files import copy_if_unreadable_by_node_user
from broker.display import root_key as text
from broker.errors import MeshError
from broker.wire import root_key as wire
from broker.wire.authority import GetCAInfo
from broker.wire.failover import ListStandbys
from broker.wire.node import GetNode

kit_option = click.option(
    "--kit-file",
    metavar="PATH|-",
    help="Open the root key with the recovery kit in this file or on stdin.",
)


def read_kit(ctx: CLIContext, source: str | None) -> str:
    """Read the part of a recovery kit that can contain the secret, or prompt for the secret."""
    return prompt.read_recovery_kit(ctx, source)[: wire.KIT_LENGTH_MAX]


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
    help="The CA passphrase, for an old root key that the kit does not open yet.",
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

    Only the recovery kit opens their copy, and the passphrase stops opening the original when its
    host is a standby. A new mesh shares the key from the start. In an older one, run this on the
    host that created the CA, or with --backup on any key holder. It cannot be undone.
    """
    if decline and (kit_file or backup or passphrase_file):
        raise click.UsageError("--decline cannot be combined with a kit, backup or passphrase")
    api = ctx.create_api_client()
    view, done = api.call(GetCAInfo()), None
    if decline:
        done = ctx.unless_done(lambda: api.call(wire.DeclineRootKey()))
    elif view.root_key_sharing != "shared":
        copy = _seal(ctx, kit_file, backup, passphrase_file)
        done = ctx.unless_done(lambda: api.call(wire.ShareRootKey(copy)))
    sharing: wire.RootKeySharing = "declined" if decline else "shared"
    host = view.root_key
    if host and not decline and host != api.call(ListStandbys()).primary:
        host = ""  # a standby erases its copy as soon as it has the journal's
    if ctx.json:
        fields = {"root_key": host, "root_key_sharing": sharing}
        ctx.screen.print_json("ca-share-root-key", fields | {"changed": done is not None})
    else:
        ctx.screen.line(f"the root key is {text.describe(host, sharing)}")
    if done is not None and not decline:
        ctx.screen.print_note(text.KEEP_KIT)


def _seal(
    ctx: CLIContext, kit_file: str | None, backup: Path | None, passphrase_file: str | None
) -> bytes:
    kit = read_kit(ctx, kit_file)
    passphrase = prompt.read_secret_from_file_or_stdin(passphrase_file) if passphrase_file else ""
    with copy_if_unreadable_by_node_user(backup.absolute()) if backup else nullcontext("") as file:
        params = wire.SealRootKeyParams(kit, str(file), passphrase)
        return run_broker_subcommand(
            ctx.paths, "seal-root-key", params, wire.SealRootKeyResult, progress_text="encrypting"
        ).sealed_root_key
