"""`certmesh notify add` and `remove`: configure where alerts go."""

import os
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import click

from broker.cli.context import CLIContext
from broker.cli.node.settings_change import change_settings, print_settings_change_notes
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal.pki_input import read_cert_key_or_csr_file
from broker.cli.terminal.prompt import ask_secret, read_secret_from_file_or_stdin
from broker.cli.user_files import expand_user_path
from broker.errors import ConflictError, StorageError
from broker.runtime.files import write_atomic
from broker.runtime.secret_file import SECRET_BYTES_MIN
from broker.runtime.users import get_account_for_program
from broker.wire.ids import Service

SECRET_KEYS = {
    "ntfy": "ntfy_token_file",
    "webhook": "webhook_secret_file",
    "smtp": "smtp_password_file",
}
MAIL_KEYS = ("smtp_from", "smtp_to", "smtp_user")

kind_argument = click.argument("kind", type=click.Choice(tuple(SECRET_KEYS)))


@click.command(cls=CommandWithGlobalOptions)
@kind_argument
@click.argument("url")
@click.option(
    "--secret-file",
    metavar="FILE",
    help="Read the ntfy token, webhook signing secret or SMTP password from FILE (- for stdin). "
    "The node keeps a private copy.",
)
@click.option("--from", "smtp_from", metavar="ADDRESS", help="Sender of the email.")
@click.option("--to", "smtp_to", multiple=True, metavar="ADDRESS", help="Recipient. Repeatable.")
@click.option("--user", "smtp_user", metavar="NAME", help="SMTP login name.")
@click.option("--ca-file", metavar="FILE", help="Verify all targets with these CA certificates.")
@click.option(
    "--allow-http", is_flag=True, help="Allow http:// on the LAN. Alerts and tokens go unencrypted."
)
@click.option("--replace", is_flag=True, help="Replace the existing target of this kind.")
@pass_session
def add(ctx: CLIContext, /, kind: str, url: str, *, replace: bool, **options: Any) -> None:
    """Send alerts to ntfy, a webhook or email.

    A node has one target of each kind. Add the same targets on each standby, so that alerts
    continue after a failover.
    """
    if getattr(ctx.settings.notify, kind) not in ("", url) and not replace:
        raise ConflictError(f"a different {kind} target exists", hint="add --replace to replace it")
    values = _build_notification_target_settings(ctx, kind, url, options)
    change_settings(ctx, values, dry_run=True)  # validate before asking for or storing a secret
    if values[f"notify.{SECRET_KEYS[kind]}"]:
        _store_secret(ctx, kind, options["secret_file"])
    change = change_settings(ctx, values)
    if not values[f"notify.{SECRET_KEYS[kind]}"]:
        _get_secret_path(ctx, kind).unlink(missing_ok=True)
    if ctx.json:
        ctx.screen.print_json("notify-add", {"target": kind, "changed": change.changed})
    else:  # the URL's path may be a secret
        ctx.screen.line(
            f"alerts go to {kind} at {urlsplit(url).hostname}; to test it: "
            f"{ctx.format_command('notify test')}"
        )
    print_settings_change_notes(ctx, change)


@click.command(cls=CommandWithGlobalOptions)
@kind_argument
@pass_session
def remove(ctx: CLIContext, *, kind: str) -> None:
    """Stop sending alerts to a target."""
    keys = (kind, SECRET_KEYS[kind], *(MAIL_KEYS if kind == "smtp" else ()))
    change = change_settings(ctx, {f"notify.{key}": None for key in keys})
    _get_secret_path(ctx, kind).unlink(missing_ok=True)
    if ctx.json:
        ctx.screen.print_json("notify-remove", {"target": kind, "changed": change.changed})
    else:
        ctx.screen.line(
            f"{kind} target removed" if change.changed else f"there is no {kind} target"
        )
    print_settings_change_notes(ctx, change)


def _build_notification_target_settings(
    ctx: CLIContext, kind: str, url: str, options: dict[str, Any]
) -> dict[str, object]:
    """Return every setting of the target, with None for those to remove."""
    has_secret = options["secret_file"] or options["smtp_user"]
    values: dict[str, object] = {
        kind: url,
        SECRET_KEYS[kind]: _get_secret_path(ctx, kind).name if has_secret else None,
    }
    if kind == "smtp":
        if not options["smtp_from"] or not options["smtp_to"]:
            raise click.UsageError("smtp requires --from and --to")
        if options["secret_file"] and not options["smtp_user"]:
            raise click.UsageError("--secret-file requires --user")
        values |= {key: options[key] or None for key in MAIL_KEYS}
    elif any(options[key] for key in MAIL_KEYS):
        raise click.UsageError("--from, --to and --user are only for smtp")
    if options["allow_http"]:
        values["allow_http"] = True
    if options["ca_file"]:
        read_cert_key_or_csr_file(ctx, options["ca_file"], lambda contents: contents.chain())
        values["ca_file"] = str(expand_user_path(options["ca_file"]).absolute())
    return {f"notify.{key}": value for key, value in values.items()}


def _get_secret_path(ctx: CLIContext, kind: str) -> Path:
    return ctx.home / f"notify-{kind}.secret"


def _store_secret(ctx: CLIContext, kind: str, source: str | None) -> None:
    """Copy the secret into the home directory, where the notify process can always read it."""
    if source:
        secret = read_secret_from_file_or_stdin(source)
    else:
        secret = ask_secret(ctx, "SMTP password", "--secret-file")
    if kind == "webhook" and len(secret.encode()) < SECRET_BYTES_MIN:
        raise click.UsageError(f"the webhook secret must have at least {SECRET_BYTES_MIN} bytes")
    path, users = _get_secret_path(ctx, kind), ctx.settings.users
    try:
        write_atomic(path, f"{secret}\n".encode())
        if users.uses_separate_accounts:
            uid = get_account_for_program(users, Service.NOTIFY).uid
            os.chown(path, uid, -1, follow_symlinks=False)
    except OSError as error:
        raise StorageError(f"cannot write {path}: {error.strerror}") from None
