"""`certmesh worker`: authorize renewal workers that run on other machines."""

import click

from broker.cli.context import CLIContext
from broker.cli.options import CommandGroup, pass_session
from broker.cli.revocation import enforcement
from broker.cli.revocation import options as revoking
from broker.cli.terminal.arguments import HOST
from broker.cli.terminal.json_output import to_json_value
from broker.common.display.formatting import format_rfc3339
from broker.common.duration import Duration
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Command, on_host
from broker.wire.node import GetNode
from broker.wire.processes import remote_workers

KEY_PREFIX_LENGTH = 16


@click.group(cls=CommandGroup)
def worker() -> None:
    """Manage remote renewal workers."""


@worker.command()
@click.argument("host", type=HOST)
@click.option("--dry-run", is_flag=True, help="Show what would be done.")
@pass_session
def enroll(ctx: CLIContext, *, host: str, dry_run: bool) -> int:
    """Authorize HOST to run renewal workers for this CA.

    HOST must be enrolled. Afterward, set `pool.remote_renewal` on HOST and run `certmesh up` there.
    Its workers then generate a key, and the authorization is bound to that key. Any earlier
    authorization of HOST is revoked.
    """
    question = f"Allow the workers on {host} to renew certificates for this CA?"
    if not dry_run:
        ctx.confirm(question)
    api = ctx.create_api_client()
    view = api.call(remote_workers.AuthorizeRemoteWorker(host, dry_run=dry_run))
    listen = api.call(remote_workers.ListRemoteWorkers()).listen
    if ctx.json:
        payload = to_json_value(view) | {"listen": listen, "dry_run": dry_run}
        ctx.screen.print_json("worker-enroll", payload)
        return Exit.OK
    verb = "would be authorized" if dry_run else "will be authorized"
    ctx.screen.line(f"{view.host} {verb} as soon as its workers register their key")
    ctx.screen.print_note(
        on_host(
            view.host,
            t"set remote_renewal = 1 (or more) under [pool], then run {Command('certmesh up')}",
        )
    )
    if not listen:
        ctx.screen.print_note(
            t"this host does not listen for remote workers: set workers under [listen] (for "
            t"example 0.0.0.0:7645), then run {Command('certmesh restart')}"
        )
    if view.host == api.call(GetNode()).host:
        ctx.screen.print_note(
            f"{view.host} is the primary, so its remote workers stay idle until a failover"
        )
    return Exit.OK


@worker.command()
@click.argument("host", type=HOST)
@revoking.DRY_RUN_OPTION
@revoking.WAIT_OPTION
@pass_session
def revoke(ctx: CLIContext, *, host: str, dry_run: bool, wait: Duration) -> int:
    """Revoke the authorization of the workers on HOST.

    HOST remains enrolled. Its workers are rejected at their next request, and their jobs are
    reassigned.
    """
    if not dry_run:
        ctx.confirm(f"Revoke the authorization of the workers on {host}?")
    api = ctx.create_api_client()
    view = ctx.unless_done(
        lambda: api.call(remote_workers.RevokeRemoteWorker(host, dry_run=dry_run))
    )
    changed = view is not None
    if view is None:
        workers = api.call(remote_workers.ListRemoteWorkers()).workers
        view = next(entry for entry in workers if entry.host == host)
    if not ctx.json:
        verb = "would be" if dry_run and changed else "is"
        ctx.screen.line(f"the worker key of {view.host} {verb} revoked")
    reporter = enforcement.Report(ctx, wait.ms)
    report = {} if dry_run else reporter.finish(["key_holders"])
    if ctx.json:
        report |= {"changed": changed, "dry_run": dry_run}
        ctx.screen.print_json("worker-revoke", to_json_value(view) | report)
    return reporter.get_exit_status()


@worker.command("list")
@pass_session
def list_(ctx: CLIContext) -> None:
    """List remote worker authorizations, newest first."""
    view = ctx.create_api_client().call(remote_workers.ListRemoteWorkers())
    if ctx.json:
        ctx.screen.print_json("worker-list", to_json_value(view))
        return
    ctx.screen.print_table(
        ("HOST", "STATE", "CONNECTED", "RENEWALS", "KEY", "SINCE", "BY"),
        [
            (
                entry.host,
                entry.state,
                str(entry.connected) if entry.state == "bound" else "-",
                str(entry.renewals),
                entry.public_key[:KEY_PREFIX_LENGTH] or "-",
                format_rfc3339(entry.enrolled_at),
                entry.enrolled_by,
            )
            for entry in view.workers
        ],
    )
    message = f"listening for remote workers on {view.listen}"
    ctx.screen.print_note(
        message if view.listen else "this host is not listening for remote workers"
    )
