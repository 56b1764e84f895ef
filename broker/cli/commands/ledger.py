"""`certmesh ledger`: move the ledger between SQLite and PostgreSQL."""

import click
import msgspec

from broker.cli.commands.up import start_node, stop_for_restart, wait_until_ready
from broker.cli.context import CLIContext
from broker.cli.node import subprocesses
from broker.cli.node.reload import restart_would_lock_ca
from broker.cli.node.settings_file import add_toml_key, read_settings_text, remove_toml_key
from broker.cli.options import CommandGroup, pass_session
from broker.cli.settings_storage import write_settings_file
from broker.cli.terminal.json_output import to_json_value
from broker.common import path_checks
from broker.common.errors import MeshError
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Command
from broker.common.settings.validation import validate_database_url
from broker.wire.authority.cross_sign_and_migrate import (
    LedgerMigrationParams,
    LedgerMigrationResult,
)
from broker.wire.cluster.failover import ListStandbys
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.processes.helper_error import HelperProcessErrorOutput

FILE_DESTINATION = "file"


@click.group(cls=CommandGroup)
def ledger() -> None:
    """Manage this node's database (the ledger).

    It is stored in a local file or on a PostgreSQL server.
    """


@ledger.command("migrate")
@click.argument("place")
@pass_session
def migrate(ctx: CLIContext, *, place: str) -> int:
    """Move the ledger to PostgreSQL or to a local file.

    PLACE is a postgresql:// URL, or `file`. The command checks the destination, stops the node,
    copies and verifies every row, updates certmesh.toml and restarts the node. The old data is
    kept. If the migration fails, the node continues with the old ledger.
    """
    address = "" if place == FILE_DESTINATION else place
    try:
        validate_database_url(address)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    if path_checks.exists(ctx.paths.membership) and address == ctx.settings.broker.database:
        if ctx.json:
            ctx.screen.print_json("ledger-migrate", to_json_value(LedgerMigrationResult(0, "", 0)))
        else:
            ctx.screen.line("the ledger is already stored there; nothing was changed")
        return Exit.OK
    _run_migrate_subprocess(ctx, LedgerMigrationParams(address, only_look=True))
    if address:
        _confirm_failover_risk(ctx)
    was_running = stop_for_restart(ctx)
    try:
        result = _run_migrate_subprocess(ctx, LedgerMigrationParams(address))
        _point_settings_at_new_database(ctx, address)
    except MeshError:
        if was_running:
            start_node(ctx)
        raise
    if was_running:
        start_node(ctx)
        wait_until_ready(ctx)
    _print_migration_result(ctx, result, place)
    return Exit.OK


def _confirm_failover_risk(ctx: CLIContext) -> None:
    """Warn about standbys that could take over during the migration, and confirm if interactive."""
    try:
        view = ctx.create_api_client().call(ListStandbys())
    except MeshError:
        return  # the node is already stopped, so any failover has happened
    ready = [one.host for one in view.lines if one.state == "ready" and one.host != view.host]
    if not ready:
        return
    is_certain = view.primary == view.host and restart_would_lock_ca(ctx.create_api_client())
    verb = "will" if is_certain else "may"
    ctx.screen.warn(
        ProblemCode.LEDGER_FAILOVER_POSSIBLE,
        t"{', '.join(ready)} {verb} become primary while this node is stopped, and changes made "
        t"there would not be migrated; stop them first with: {Command('certmesh down')}",
    )
    if ctx.is_interactive:
        ctx.confirm("Continue anyway?")


def _run_migrate_subprocess(
    ctx: CLIContext, params: LedgerMigrationParams
) -> LedgerMigrationResult:
    paths = ctx.paths
    payload = msgspec.json.encode(params)
    progress_text = (
        "checking the source and destination" if params.only_look else "copying the ledger"
    )
    process = subprocesses.run_python_module_in_subprocess(
        "broker", paths, "migrate", str(paths.settings), stdin=payload, progress_text=progress_text
    )
    try:
        if process.status == 0:
            return msgspec.json.decode(process.output, type=LedgerMigrationResult)
        raise msgspec.json.decode(process.output, type=HelperProcessErrorOutput).to_exception()
    except msgspec.MsgspecError, UnicodeDecodeError:
        raise subprocesses.build_helper_crash_error("broker", process.status, paths) from None


def _point_settings_at_new_database(ctx: CLIContext, address: str) -> None:
    """Point the settings at the new ledger, and rename the old file so that it is not reused."""
    paths = ctx.paths
    text = remove_toml_key(read_settings_text(paths.settings), "broker", "database")
    if address:
        text = add_toml_key(text, "broker", "database", address)
    write_settings_file(paths.settings, text.encode())
    if address:
        paths.ledger.rename(paths.ledger.with_name(f"{paths.ledger.name}.migrated"))


def _print_migration_result(
    ctx: CLIContext, result: LedgerMigrationResult, destination: str
) -> None:
    if ctx.json:
        ctx.screen.print_json("ledger-migrate", to_json_value(result))
        return
    location = "in a local file" if destination == FILE_DESTINATION else "on the PostgreSQL server"
    ctx.screen.line(f"the ledger is now {location}")
    ctx.screen.line(
        f"verified {result.rows} journal entries, the hash chain and {result.tables} tables"
    )
