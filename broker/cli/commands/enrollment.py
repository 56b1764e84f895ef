"""`certmesh enrollment`: manage enrollment with TOTP codes."""

import sys

import click

from broker.cli.api.client import APIClient
from broker.cli.context import CLIContext
from broker.cli.options import CommandGroup, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.prompt import read_secret_from_file_or_stdin
from broker.common.duration import format_duration
from broker.common.errors import BadCredentialError
from broker.common.text import remove_whitespace
from broker.wire.hosts.enrollment import (
    EnrollmentView,
    FinishTOTPRotation,
    GetEnrollmentStatus,
    SetTOTPEnrollmentOpen,
    StartTOTPRotation,
    TOTPRotationView,
)
from broker.wire.monitoring.problems import ProblemCode

MAX_CODE_ATTEMPTS = 3
CODE_LENGTH_MIN = 6
CODE_LENGTH_MAX = 16


@click.group(cls=CommandGroup)
def enrollment() -> None:
    """Enable or disable TOTP enrollment, or rotate its secret.

    Invites work whether or not TOTP enrollment is enabled.
    """


@enrollment.command("open")
@click.option("--reset", is_flag=True, help="Also reset the count of wrong codes.")
@pass_session
def open_(ctx: CLIContext, *, reset: bool) -> None:
    """Allow hosts to enroll with a TOTP code.

    After too many wrong codes, a right one needs approval until you pass --reset.
    """
    _open_or_close_enrollment(ctx, is_open=True, reset=reset)


@enrollment.command()
@pass_session
def close(ctx: CLIContext) -> None:
    """Stop accepting TOTP codes for enrollment."""
    _open_or_close_enrollment(ctx, is_open=False)


@enrollment.command()
@pass_session
def show(ctx: CLIContext) -> None:
    """Show whether enrollment is open and requires approval."""
    _print_enrollment_status(ctx, ctx.create_api_client().call(GetEnrollmentStatus()))


@enrollment.command("rotate-totp")
@click.option("--start", is_flag=True, help="Only generate and show the new secret.")
@click.option(
    "--code-file",
    metavar="PATH|-",
    help="Only confirm the new secret, with a code from a file or stdin.",
)
@pass_session
def rotate_totp(ctx: CLIContext, *, start: bool, code_file: str | None) -> None:
    """Replace the TOTP enrollment secret.

    Shows the new secret once, then prompts for a code generated from it. The old secret stays valid
    until then. Without a terminal, run --start and then --code-file within ten minutes.
    """
    if start and code_file:
        raise click.UsageError("--start and --code-file are separate steps; use one at a time")
    if code_file:
        _print_enrollment_status(
            ctx,
            _confirm_totp_secret(
                ctx.create_api_client(),
                read_secret_from_file_or_stdin(code_file, "Code from the new key"),
            ),
            schema="enrollment-rotate-totp",
        )
        return
    if not start and (ctx.json or not ctx.is_interactive):
        raise click.UsageError("cannot prompt for a code; use --start, then --code-file -")
    api = ctx.create_api_client()
    _print_new_totp_secret(ctx, api.call(StartTOTPRotation()))
    if not start:
        _print_enrollment_status(
            ctx, _confirm_totp_secret_interactively(ctx, api), schema="enrollment-rotate-totp"
        )


def _print_new_totp_secret(ctx: CLIContext, view: TOTPRotationView) -> None:
    if ctx.json:
        ctx.screen.print_json("enrollment-rotate-totp", to_json_value(view))
        return
    ctx.screen.line(f"new TOTP key  {view.totp_key}")
    ctx.screen.line(f"              {view.totp_uri}")
    if sys.stdout.isatty():
        ctx.screen.draw_qr(view.totp_uri, sys.stdout)
    ctx.screen.print_note(
        t"the old key stays valid until you confirm the new one; within "
        t"{format_duration(view.ttl_s)}, run: "
        t"{ctx.format_command('enrollment rotate-totp --code-file -')}"
    )


def _confirm_totp_secret_interactively(ctx: CLIContext, api: APIClient) -> EnrollmentView:
    """Prompt for a code and confirm the new secret, allowing up to three attempts.

    Raises:
        BadCredentialError: All attempts failed. The old secret remains active.
    """
    for _ in range(MAX_CODE_ATTEMPTS - 1):
        try:
            return _confirm_totp_secret(api, _prompt_for_totp_code())
        except BadCredentialError as error:
            ctx.screen.warn(ProblemCode.TOTP_REJECTED, t"{error.detail}. {error.marked_hint}")
    return _confirm_totp_secret(api, _prompt_for_totp_code())


def _prompt_for_totp_code() -> str:
    return str(click.prompt("Code from the new key", err=True))


def _confirm_totp_secret(api: APIClient, code: str) -> EnrollmentView:
    digits = remove_whitespace(code)
    if not CODE_LENGTH_MIN <= len(digits) <= CODE_LENGTH_MAX:
        raise BadCredentialError("a TOTP code must have six digits", hint="enter the current code")
    return api.call(FinishTOTPRotation(digits))


def _open_or_close_enrollment(ctx: CLIContext, *, is_open: bool, reset: bool = False) -> None:
    api = ctx.create_api_client()
    before = api.call(GetEnrollmentStatus()) if ctx.json else None
    view = api.call(SetTOTPEnrollmentOpen(is_open, reset=reset))
    changed = before is not None and (before.open != is_open or (reset and before.wrong_codes > 0))
    _print_enrollment_status(ctx, view, changed=changed)
    if is_open and not (reset or ctx.json):
        rotate = ctx.format_command("enrollment rotate-totp")
        ctx.screen.print_note(t"if no authenticator app has the TOTP key, make a new one: {rotate}")


def _print_enrollment_status(
    ctx: CLIContext, view: EnrollmentView, *, schema: str = "enrollment", changed: bool = False
) -> None:
    if ctx.json:
        fields = {"changed": changed} if schema == "enrollment" else {}
        ctx.screen.print_json(schema, to_json_value(view) | fields)
        return
    if schema != "enrollment":
        ctx.screen.line("the new TOTP key is active; codes from the old key are no longer accepted")
    approval_text = "each join requires approval" if view.approval else "no approval is required"
    ctx.screen.line(f"enrollment {'open' if view.open else 'closed'}; {approval_text}")
    if view.wrong_codes:
        ctx.screen.line(f"wrong codes since the last reset: {view.wrong_codes}")
