"""`certmesh token`: manage API tokens, each with a name, scopes and an expiry date."""

from typing import get_args

import click

from broker.cli.api.client import APIClient
from broker.cli.commands.access import owner_option
from broker.cli.context import CLIContext
from broker.cli.options import DURATION, CommandGroup, pass_session
from broker.cli.revocation import enforcement
from broker.cli.revocation import options as revoking
from broker.cli.terminal.json_output import to_json_value
from broker.common.clock import wall_clock_s
from broker.common.display.formatting import format_rfc3339, short_id
from broker.common.duration import Duration, format_due_in
from broker.common.errors import ConflictError, NotFoundError
from broker.common.sentences import Sentence
from broker.wire.ids import Scope
from broker.wire.people.tokens import CreateAPITokenBody, ListTokens, RevokeToken, TokenCreated

SCOPES: tuple[Scope, ...] = get_args(Scope)


@click.group(cls=CommandGroup)
def token() -> None:
    """Create, list and revoke API tokens."""


@token.command()
@click.argument("name")
@click.option(
    "--scope",
    "scopes",
    type=click.Choice(SCOPES),
    multiple=True,
    default=("read",),
    show_default=True,
    help="Scope to grant; admin includes all others. Repeatable.",
)
@click.option(
    "--lifetime",
    "--ttl",
    "ttl",
    type=DURATION,
    help="How long the token is valid (default: 30d, maximum: 366d).",
)
@owner_option
@pass_session
def create(
    ctx: CLIContext, *, name: str, scopes: tuple[Scope, ...], ttl: Duration | None, owner: str
) -> None:
    """Create an API token. The token is shown only once.

    If an active token with this name and these scopes exists, the command succeeds without printing
    a token.
    """
    params = CreateAPITokenBody(name=name, scopes=scopes, ttl_s=ttl.s if ttl else 0, person=owner)
    api = ctx.create_api_client()
    created = ctx.unless_done(lambda: api.post("/v1/tokens", TokenCreated, params))
    if created is None:
        _print_existing_token(ctx, api, name, params.ttl_s)
        return
    if ctx.json:
        ctx.screen.print_json("token-create", to_json_value(created) | {"changed": True})
        return
    ctx.screen.line(created.token)
    ctx.screen.print_note(
        f"token for {created.name} ({', '.join(created.scopes)}), "
        f"valid until {format_rfc3339(created.expires_at)}"
    )
    ctx.screen.print_note(
        "send it as:  Authorization: Bearer TOKEN  (store it in a file with mode 0600)"
    )


def _print_existing_token(ctx: CLIContext, api: APIClient, name: str, ttl_s: int) -> None:
    """Report an existing token. Its secret cannot be shown again."""
    tokens = api.call(ListTokens()).tokens
    existing = next(entry for entry in tokens if entry.name == name and entry.state == "active")
    if ttl_s not in {0, existing.expires_at - existing.created_at}:
        raise ConflictError(
            f"the token {name} has a different lifetime",
            hint=t"{ctx.format_command(f'token revoke {name}')}, or choose another name",
        )
    if ctx.json:
        payload = TokenCreated(
            "", existing.token_id, existing.name, existing.scopes, existing.expires_at
        )
        ctx.screen.print_json("token-create", to_json_value(payload) | {"changed": False})
        return
    advice = Sentence(t"{ctx.format_command(f'token revoke {name}')}, then create it again")
    ctx.screen.print_note(t"a token is shown only when it is created; if you lost it, run {advice}")


@token.command("list")
@pass_session
def list_(ctx: CLIContext) -> None:
    """List API tokens and their states."""
    view = ctx.create_api_client().call(ListTokens())
    if ctx.json:
        ctx.screen.print_json("token-list", to_json_value(view))
        return
    now = wall_clock_s()
    ctx.screen.print_table(
        ("ID", "NAME", "STATE", "SCOPES", "EXPIRES IN", "CREATED BY"),
        [
            (
                short_id(entry.token_id),
                entry.name,
                entry.state,
                ", ".join(entry.scopes),
                format_due_in(entry.expires_at, now) if entry.state == "active" else "-",
                entry.created_by,
            )
            for entry in view.tokens
        ],
    )


@token.command()
@click.argument("name")
@revoking.DRY_RUN_OPTION
@revoking.WAIT_OPTION
@pass_session
def revoke(ctx: CLIContext, *, name: str, dry_run: bool, wait: Duration) -> int:
    """Permanently revoke an API token by name or ID."""
    if dry_run:
        return _preview_revocation(ctx, name)
    ctx.confirm(
        f"Revoke {name}? Programs that use this token will stop working.", "nothing was revoked"
    )
    api = ctx.create_api_client()
    result = ctx.unless_done(lambda: api.call(RevokeToken(name)))
    if not ctx.json:
        ctx.screen.line(f"token {name} revoked")
    reporter = enforcement.Report(ctx, wait.ms)
    report = reporter.finish(["key_holders"], name)
    if ctx.json:
        ctx.screen.print_json(
            "token-revoke",
            {"name": name, "state": "revoked", "changed": result is not None} | report,
        )
    return reporter.get_exit_status()


def _preview_revocation(ctx: CLIContext, name: str) -> int:
    tokens = ctx.create_api_client().call(ListTokens()).tokens
    matches = [one for one in tokens if name in (one.name, one.token_id, short_id(one.token_id))]
    if not matches:
        raise NotFoundError(
            f"no listed token has the name or ID {name}", hint=ctx.format_command("token list")
        )
    active = [f"{one.name} ({short_id(one.token_id)})" for one in matches if one.state == "active"]
    state = "active" if active else matches[0].state
    text = (
        f"would revoke token {', '.join(active)}" if active else f"token {name} is already {state}"
    )
    return revoking.finish_dry_run(
        ctx, text, "token-revoke", {"name": name, "state": state}, would_change=bool(active)
    )
