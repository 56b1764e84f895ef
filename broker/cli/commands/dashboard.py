"""`certmesh dashboard`: the permanent HTTPS dashboard, and who may log in to it by certificate."""

import os
import re
from typing import get_args

import click
import msgspec

from broker.cli import user_files
from broker.cli.commands.access import owner_option
from broker.cli.commands.device.output import choose_output_files, write_certificate_output_files
from broker.cli.context import CLIContext
from broker.cli.node import shared_settings
from broker.cli.node.readiness import accepts_tcp_connections
from broker.cli.options import DURATION, CommandGroup, pass_session
from broker.cli.revocation import enforcement
from broker.cli.revocation import options as revoking
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.cli.terminal.prompt import ask_yes_no, read_secret_from_file_or_stdin
from broker.common.clock import wall_clock_s
from broker.common.display.dns_records import format_address_record
from broker.common.display.formatting import format_date
from broker.common.duration import Duration, format_due_in
from broker.common.errors import NotFoundError
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Wording
from broker.common.settings.advertised_addresses import join_host_port, split_host_and_port
from broker.wire.certificates.acme import ACMEEndpointsView, GetACMEEndpoints
from broker.wire.console_api import DEFAULT_DASHBOARD_HTTPS_PORT
from broker.wire.ids import Scope
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.people import dashboard as wire

OPEN_TIMEOUT_MS = 10_000
GRANT_EXAMPLE = "dashboard grant PERSON --scope admin"
SCOPES: tuple[Scope, ...] = get_args(Scope)
IMPORT_STEPS = (
    ("Windows, macOS, Android", "open the file"),
    ("iPhone, iPad", "open the file, then Settings > Profile Downloaded"),
    ("Firefox", "Settings > Privacy & Security > View Certificates > Your Certificates > Import"),
    ("Chrome on Linux", "chrome://certificate-manager > Your certificates > Import"),
)


class DashboardAddress(msgspec.Struct, frozen=True):
    """Where browsers reach the dashboard. Everything is empty while it is disabled.

    `url` has the name that all CA nodes share, which needs the DNS `records`. `node_urls` reach one
    CA node each, without DNS. `repairs` are the commands that add a node's address to its
    certificate, where it is missing.
    """

    url: str = ""
    node_urls: dict[str, str] = msgspec.field(default_factory=dict)
    records: tuple[str, ...] = ()
    repairs: tuple[Wording, ...] = ()


class ListenerResult(msgspec.Struct, frozen=True):
    """The result of `dashboard enable` and `dashboard disable`."""

    changed: bool
    serving: bool
    address: DashboardAddress


class GrantResult(msgspec.Struct, frozen=True):
    """The result of `dashboard grant`. `file` and `password` are set for a new certificate."""

    changed: bool
    grants: tuple[wire.DashboardGrant, ...]
    url: str
    file: str = ""
    password: str = ""


class WithdrawResult(msgspec.Struct, frozen=True):
    """The result of `dashboard withdraw`, with the grants that the person still has."""

    changed: bool
    grants: tuple[wire.DashboardGrant, ...]


class ListResult(msgspec.Struct, frozen=True):
    """The result of `dashboard list`."""

    address: DashboardAddress
    grants: tuple[wire.DashboardGrant, ...]


def _parse_serial(_ctx: click.Context, _option: click.Parameter, text: str | None) -> str:
    digits = (text or "").lower().replace(":", "")
    if text is not None and not re.fullmatch(r"[0-9a-f]{1,128}", digits):
        raise click.BadParameter("use hex digits, as shown by `certmesh device show PERSON`")
    return digits


def _parse_person(_ctx: click.Context, _argument: click.Parameter, text: str) -> str:
    if not re.fullmatch(r"[a-z0-9][a-z0-9.-]{0,63}", text.lower()):
        raise click.BadParameter("use letters, digits, dots and hyphens, such as alice")
    return text.lower()


_person_argument = click.argument("person", callback=_parse_person)


@click.group(cls=CommandGroup)
def dashboard() -> None:
    """Serve a dashboard that can be bookmarked.

    People log in with a client certificate from this CA, to which you have granted a scope. For a
    single visit, use `certmesh open` instead.
    """


@dashboard.command()
@click.option(
    "--port",
    type=click.IntRange(1, 65_535),
    help=f"Port to listen on (default: {DEFAULT_DASHBOARD_HTTPS_PORT}).",
)
@shared_settings.local_option
@pass_session
def enable(ctx: CLIContext, *, port: int | None, local: bool) -> int:
    """Serve the dashboard on every key holder, and print its URL.

    Exits with status 3 if the port does not open.
    """
    endpoints = _fetch_endpoints(ctx)  # fails on a node without the CA key
    listen_at = shared_settings.choose_listen_address(
        ctx, "dashboard", port, DEFAULT_DASHBOARD_HTTPS_PORT, local=local
    )
    _, port = split_host_and_port(listen_at)
    change = shared_settings.change(
        ctx, "dashboard", {"listen.dashboard_https": listen_at}, local=local
    )
    timeout_ms = OPEN_TIMEOUT_MS if change.is_running else 0
    is_serving = bool(
        poll_until_result_or_timeout(lambda: accepts_tcp_connections(listen_at) or None, timeout_ms)
    )
    address = _build_address(ctx, endpoints)
    if ctx.json:
        result = ListenerResult(change.changed, is_serving, address)
        ctx.screen.print_json_at_end("dashboard-enable", to_json_value(result))
    else:
        _print_address(ctx, address)
        ctx.screen.print_note(f"open TCP port {port} in any firewall {change.scope}")
        ctx.screen.print_note(t"to let someone in: {ctx.format_command(GRANT_EXAMPLE)}")
    if not is_serving:
        command = ctx.format_command("logs console")
        ctx.screen.warn(
            ProblemCode.LISTENER_DOWN,
            t"nothing is listening on {listen_at}; see {command}",
        )
        return Exit.ATTENTION
    return Exit.OK


@dashboard.command()
@shared_settings.local_option
@pass_session
def disable(ctx: CLIContext, *, local: bool) -> None:
    """Stop serving the dashboard permanently.

    Grants are kept, and `certmesh open` still works.
    """
    change = shared_settings.change(ctx, "dashboard", {"listen.dashboard_https": None}, local=local)
    if ctx.json:
        result = ListenerResult(change.changed, serving=False, address=DashboardAddress())
        ctx.screen.print_json("dashboard-disable", to_json_value(result))
    else:
        state = "disabled" if change.changed else "already disabled"
        ctx.screen.line(f"the permanent dashboard is {state} {change.scope}")


@dashboard.command()
@_person_argument
@click.option(
    "--scope",
    "scopes",
    type=click.Choice(SCOPES),
    multiple=True,
    help="Scope to grant (default: the person's current ones, or else read). Repeatable.",
)
@click.option(
    "--serial",
    callback=_parse_serial,
    help="Use this existing client certificate of PERSON instead of making one.",
)
@click.option("-o", "--output", default="", metavar="FILE", help="File (default: PERSON.p12).")
@click.option("--lifetime", type=DURATION, help="Validity of a new certificate (default: 365d).")
@click.option(
    "--password-file", metavar="FILE", help="Read the p12 password from FILE (default: random)."
)
@owner_option
@pass_session
def grant(
    ctx: CLIContext,
    *,
    person: str,
    scopes: tuple[Scope, ...],
    serial: str,
    output: str,
    lifetime: Duration | None,
    password_file: str | None,
    owner: str,
) -> None:
    """Let a person log in, or change the person's scopes.

    This makes a key and a certificate for the browser, unless PERSON already has one with access.
    For another device or a renewal, name a new file with -o.
    """
    if serial and (output or lifetime or password_file):
        raise click.UsageError("--serial cannot be used with -o, --lifetime or --password-file")
    api = ctx.create_api_client()
    grants = api.call(wire.ListDashboardGrants()).grants
    own = [entry for entry in grants if entry.person == person and entry.state != "revoked"]
    request = wire.GrantDashboardAccess(
        person,
        scopes or (own[-1].scopes if own else ("read",)),
        serial=serial,
        lifetime_s=lifetime.s if lifetime else 0,
        owner=owner,
    )
    address = _build_address(ctx, _fetch_endpoints(ctx))
    url = address.url
    has_access = any(entry.state == "active" for entry in own)
    is_new_file = bool(output) and not os.path.lexists(user_files.expand_user_path(output))
    if serial or (has_access and not is_new_file):
        access = api.call(request)
        result = GrantResult(access.changed, access.grants, url)
    else:
        result = _make_certificate(ctx, request, output, password_file, url)
    if ctx.json:
        ctx.screen.print_json("dashboard-grant", to_json_value(result))
    else:
        _print_grant_result(ctx, person, result, address)


def _make_certificate(
    ctx: CLIContext,
    request: wire.GrantDashboardAccess,
    output: str,
    password_file: str | None,
    url: str,
) -> GrantResult:
    from broker.common.certfiles import certificate_formats as formats  # noqa: PLC0415 (slow import)

    _, paths = choose_output_files("p12", output, request.person, has_key=True)
    password = (
        read_secret_from_file_or_stdin(password_file, "New password", is_new=True)
        if password_file
        else formats.generate_pkcs12_password()
    )
    key = formats.generate_key("p256")
    csr = formats.build_csr(key, request.person)
    access = ctx.create_api_client().call(msgspec.structs.replace(request, csr=csr))
    assert access.issued is not None
    file = formats.build_pkcs12(access.issued, key, request.person, password, modern=False)
    write_certificate_output_files(paths, [file])
    ctx.screen.report_all(access.problems)
    return GrantResult(
        access.changed, access.grants, url, str(paths[0]), "" if password_file else password
    )


def _print_grant_result(
    ctx: CLIContext, person: str, result: GrantResult, address: DashboardAddress
) -> None:
    newest = max(result.grants, key=lambda entry: entry.not_after)
    verb = "has" if result.changed else "already has"
    ctx.screen.line(
        f"{person} {verb} dashboard access ({', '.join(newest.scopes)}) until "
        f"{format_date(newest.not_after)}"
    )
    rows = (("bookmark", result.url), ("file", result.file), ("password", result.password))
    ctx.screen.print_label_value_pairs([row for row in rows if row[1]])
    if address.records and not address.repairs:
        urls = " or ".join(address.node_urls.values())
        ctx.screen.print_note(f"without a DNS record for the bookmark, use {urls}")
    if result.file:
        ctx.screen.line()
        ctx.screen.line(f"Import the file on {person}'s device, then restart the browser:")
        ctx.screen.print_label_value_pairs(IMPORT_STEPS)
        ctx.screen.print_note("the file has the only copy of the key; delete it after importing it")
        ctx.screen.print_note(
            t"the device must also trust the root: {ctx.format_command('trust page')}"
        )
    else:
        command = ctx.format_command(f"dashboard grant {person} -o FILE.p12")
        ctx.screen.print_note(t"for another certificate: {command}")
    if not result.url:
        _warn_disabled(ctx)


@dashboard.command()
@_person_argument
@click.option("--serial", callback=_parse_serial, help="Withdraw only from this certificate.")
@revoking.DRY_RUN_OPTION
@revoking.WAIT_OPTION
@pass_session
def withdraw(ctx: CLIContext, *, person: str, serial: str, dry_run: bool, wait: Duration) -> int:
    """End a person's access to the dashboard.

    The certificates stay valid for other services. For a lost device, use `certmesh device revoke`.
    """
    subject = f"certificate {serial} of {person}" if serial else person
    if dry_run:
        return _preview_withdrawal(ctx, person, serial, subject)
    if not ask_yes_no(ctx, f"Withdraw the dashboard access of {subject}?"):
        ctx.screen.print_note("nothing was changed")
        return Exit.FAILED
    access = ctx.create_api_client().call(wire.WithdrawDashboardAccess(person, serial))
    if not ctx.json:
        state = "can no longer log in" if access.changed else "already has no access"
        ctx.screen.line(f"{subject} {state}{'' if serial else ' by certificate'}")
    reporter = enforcement.Report(ctx, wait.ms)
    report = reporter.finish(["key_holders"], person)
    if ctx.json:
        result = WithdrawResult(access.changed, access.grants)
        ctx.screen.print_json("dashboard-withdraw", to_json_value(result) | report)
    return reporter.get_exit_status()


def _preview_withdrawal(ctx: CLIContext, person: str, serial: str, subject: str) -> int:
    listed = ctx.create_api_client().call(wire.ListDashboardGrants()).grants
    grants = [one for one in listed if one.person == person]
    if not any(serial in ("", one.serial) for one in grants):
        raise NotFoundError(
            f"{subject} has no dashboard access by certificate",
            hint=ctx.format_command("dashboard list"),
        )
    payload = {"grants": [to_json_value(one) for one in grants if one.state == "active"]}
    text = f"would withdraw the dashboard access of {subject}"
    is_active = any(one.state == "active" and serial in ("", one.serial) for one in grants)
    return revoking.finish_dry_run(ctx, text, "dashboard-withdraw", payload, would_change=is_active)


@dashboard.command("list")
@pass_session
def list_(ctx: CLIContext) -> None:
    """Show the dashboard's URL and who may log in."""
    grants = ctx.create_api_client().call(wire.ListDashboardGrants()).grants
    address = _build_address(ctx, _fetch_endpoints(ctx))
    if ctx.json:
        ctx.screen.print_json("dashboard-list", to_json_value(ListResult(address, grants)))
        return
    if address.url:
        _print_address(ctx, address)
        ctx.screen.line()
    else:
        _warn_disabled(ctx)
    if not grants:
        ctx.screen.print_note(t"nobody has access: {ctx.format_command(GRANT_EXAMPLE)}")
        return
    now = wall_clock_s()
    ctx.screen.print_table(
        ("PERSON", "SCOPES", "STATE", "EXPIRES IN", "SERIAL", "GRANTED BY"),
        [
            (
                entry.person,
                ", ".join(entry.scopes),
                entry.state,
                format_due_in(entry.not_after, now) if entry.state == "active" else "-",
                entry.serial,
                entry.granted_by,
            )
            for entry in grants
        ],
    )


def _fetch_endpoints(ctx: CLIContext) -> ACMEEndpointsView:
    """Return the CA nodes and the DNS name that they share, which ACME uses too."""
    return ctx.create_api_client().call(GetACMEEndpoints())


def _build_address(ctx: CLIContext, endpoints: ACMEEndpointsView) -> DashboardAddress:
    if not (listen_at := ctx.settings.listen.dashboard_https):
        return DashboardAddress()
    _, port = split_host_and_port(listen_at)
    addresses = {node.host: node.addresses[0] for node in endpoints.holders if node.addresses}
    node_urls = {host: f"https://{join_host_port(at, port)}/" for host, at in addresses.items()}
    repairs = tuple(
        ctx.format_command(f"host names {host} --add {addresses[host]}")
        for host in endpoints.address_missing
    )
    if endpoints.own_name and len(endpoints.holders) == 1 and not ctx.json:
        # The network resolves this name already, and no standby needs the shared one.
        return DashboardAddress(f"https://{endpoints.own_name}:{port}/", node_urls, repairs=repairs)
    if not endpoints.name:
        return DashboardAddress(next(iter(node_urls.values()), ""), node_urls, repairs=repairs)
    records = tuple(format_address_record(endpoints.name, at) for at in addresses.values())
    return DashboardAddress(f"https://{endpoints.name}:{port}/", node_urls, records, repairs)


def _print_address(ctx: CLIContext, address: DashboardAddress) -> None:
    rows: list[tuple[str, Wording]] = [("bookmark", address.url)]
    rows += [("needs in DNS", record) for record in address.records]
    rows += [(f"{host} only", url) for host, url in address.node_urls.items()]
    rows += [("certificate needs", command) for command in address.repairs]
    ctx.screen.print_label_value_pairs(rows)


def _warn_disabled(ctx: CLIContext) -> None:
    ctx.screen.warn(
        ProblemCode.DASHBOARD_DISABLED,
        t"the dashboard is not enabled: {ctx.format_command('dashboard enable')}",
    )
