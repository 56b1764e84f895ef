"""`certmesh device revoke`."""

import re

import click
from msgspec.structs import replace

from broker.cli.commands import enforcement
from broker.cli.commands.guests.output import (
    CRL_NOTE,
    compromised_option,
    reason_option,
)
from broker.cli.context import CLIContext
from broker.cli.options import (
    CommandWithGlobalOptions,
    pass_session,
)
from broker.cli.terminal.json_output import to_json_value
from broker.errors import NotFoundError
from broker.runtime.exit_codes import Exit
from broker.wire.guests import (
    GetGuest,
    RevokeGuest,
)
from broker.wire.problems import ProblemCode


@click.command(cls=CommandWithGlobalOptions)
@click.argument("label", metavar="DEVICE")
@reason_option
@click.option("--serial", default="", help="Revoke only the certificate with this serial number.")
@click.option(
    "--account", default="", metavar="ID", help="Revoke only this ACME account and what it ordered."
)
@click.option("--force", is_flag=True, help="Revoke only a device that the CA has lost.")
@compromised_option
@pass_session
def revoke(
    ctx: CLIContext,
    *,
    label: str,
    reason: str,
    serial: str,
    account: str,
    force: bool,
    compromised: bool,
) -> int:
    """Revoke a device's certificates and release its names.

    It then waits up to 20 seconds (--timeout) for the hosts that run `trust check`, and reports
    which of them have the new CRL.
    """
    if bool(serial) + bool(account) + force > 1:
        raise click.UsageError("--serial, --account and --force cannot be used together")
    request = RevokeGuest(
        label,
        reason,
        serial=_parse_hex(serial, "--serial"),
        account=_parse_hex(account, "--account"),
        compromised=compromised,
    )
    changed = _revoke_lost(ctx, request) if force else _revoke_known(ctx, request)
    report = enforcement.Report(ctx)
    payload = report.finish(["proxies"], label)
    if ctx.json:
        payload |= {"guest": label, "serial": request.serial, "account": request.account}
        payload |= {"state": "revoked", "changed": changed}
        checks = None if report.checks is None else to_json_value(report.checks)
        ctx.screen.print_json("guest-revoke", payload | {"checks": checks})
    return Exit.OK


def _revoke_lost(ctx: CLIContext, request: RevokeGuest) -> bool:
    target = f"any client certificate for {request.label} that the CA has lost"
    ctx.confirm(f"Revoke {target}?", "nothing was revoked")
    result = ctx.unless_done(lambda: ctx.create_api_client().call(replace(request, force=True)))
    if result is not None and not ctx.json:
        ctx.screen.line(f"revoked {target}")
    ctx.screen.warn(
        ProblemCode.ACCESS_REMAINS,
        "the CA has no record of that device, so check the spelling. Only the revocation "
        "check refuses it by name; for the CRL and OCSP, also revoke its file or its serial: "
        + ctx.format_command("cert revoke FILE" + " --compromised" * request.compromised),
        request.label,
    )
    return result is not None


def _revoke_known(ctx: CLIContext, request: RevokeGuest) -> bool:
    view = ctx.create_api_client().call(GetGuest(request.label))  # fail before prompting
    label, serial, account = request.label, request.serial, request.account
    target = f"certificate {serial} of {label}" if serial else f"{label} and all its certificates"
    if account:
        target = f"ACME account {account} of {label} and the certificates that it ordered"
    if view.restored_at is not None and not (serial or account):
        target = f"{label} and its known certificates"
    if account and not any(client.account_id for client in view.clients):
        # An older release would ignore the account and revoke the whole guest.
        raise NotFoundError(
            f"{label} has no ACME account {account}",
            hint=ctx.format_command(f"device show {label}"),
        )
    entry = view.guest
    where = f" It runs on {entry.owner} as {', '.join(entry.names)}." if entry.owner else ""
    ctx.confirm(f"Revoke {target}?{where}", "nothing was revoked")
    result = ctx.unless_done(lambda: ctx.create_api_client().call(request))
    if result is not None and not ctx.json:
        ctx.screen.line(f"revoked {target}")
        if account:
            command = ctx.format_command(f"device revoke {label}")
            ctx.screen.print_note(f"its EAB key can still register accounts; to end it: {command}")
        ctx.screen.print_note(CRL_NOTE)
    if not serial:
        enforcement.note_lost_certificates(ctx, view.restored_at)
    return result is not None


def _parse_hex(text: str, option: str) -> str:
    digits = text.lower().replace(":", "")
    if text and not re.fullmatch(r"[0-9a-f]{1,128}", digits):
        raise click.UsageError(f"{option} takes hex digits, as shown by `certmesh device show`")
    return digits
