"""`certmesh backup`: create, list, verify and restore backups."""

import select
from pathlib import Path
from typing import Any

import click
import msgspec

from broker.cli.commands.backup.copies import copies
from broker.cli.commands.backup.restore import (
    create_temporary_node_home,
    find_nonlocal_listen_addresses,
    prepare_node_home_for_rehearsal,
    prepare_node_home_for_restore,
    verify_or_restore_backup,
)
from broker.cli.commands.backup.schedule import schedule
from broker.cli.commands.host.replacement import suggest_file
from broker.cli.context import SETTINGS_FILE, CLIContext
from broker.cli.node import subprocesses
from broker.cli.node.home import NodeHome, check_not_enrolled
from broker.cli.node.options import add_node_options, pop_node_options
from broker.cli.options import CommandGroup, pass_session
from broker.cli.terminal import prompt
from broker.cli.terminal.json_output import to_json_value
from broker.cli.truststore.download import parse_pin
from broker.cli.user_files import expand_user_path, stage_output_in_data_dir
from broker.common import path_checks
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.display.formatting import format_count, format_rfc3339, group_digits
from broker.common.errors import BusyError, ConflictError, UnavailableError
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Command, Sentence
from broker.common.settings.loading import names_database
from broker.wire.cluster.backup import (
    BackupListView,
    BackupView,
    ListBackups,
    RestoreParams,
    RestoreResult,
    TakeBackup,
)
from broker.wire.hosts.replacement import format_step
from broker.wire.monitoring.problems import ProblemCode

CREATE_TIMEOUT_MS = 600_000
BUSY_WAIT_MS = 120_000
BUSY_RETRY_MS = 1_000
DIGEST_PREFIX_LENGTH = 16

pin_option = click.option(
    "--pin",
    default="",
    metavar="HEX",
    callback=lambda _context, _option, text: parse_pin(text) if text else "",
    help="The CA's SHA-256 fingerprint, if the kit has none or an earlier one.",
)


@click.group(cls=CommandGroup, commands=(schedule, copies))
def backup() -> None:
    """Create, list, verify and restore CA backups."""


@backup.command()
@click.option(
    "-o",
    "--output",
    default="",
    metavar="FILE",
    help="Output file (default: in the backup directory).",
)
@pass_session
def create(ctx: CLIContext, *, output: str) -> None:
    """Create an encrypted backup.

    The backup contains everything except the private keys of leaf certificates, and can be
    decrypted with the recovery kit. It is read back and verified before it gets its final name.
    """
    view = (
        _create_backup_at(ctx, expand_user_path(output).absolute())
        if output
        else _request_backup(ctx, "")
    )
    if ctx.json:
        ctx.screen.print_json("backup-create", to_json_value(view))
        return
    entry = view.backup
    ctx.screen.line(f"{entry.path}")
    if ctx.verbose:
        ctx.screen.line(
            f"journal entry {entry.sequence}, term {entry.term}, {entry.size_bytes} bytes, "
            f"sha256 {entry.digest[:DIGEST_PREFIX_LENGTH]}, verified"
        )
    else:
        ctx.screen.line("backup written and verified")
    for name in view.removed:
        ctx.screen.print_note(f"deleted old backup {name}")


def _request_backup(ctx: CLIContext, path: str) -> BackupView:
    """Create a backup, after waiting for one that the node has started by itself."""
    api = ctx.create_api_client(CREATE_TIMEOUT_MS)
    deadline_ms = boottime_ms() + ctx.get_timeout_ms_or_default(BUSY_WAIT_MS)
    while True:
        try:
            return api.call(TakeBackup(path=path))
        except BusyError:
            if boottime_ms() >= deadline_ms:
                raise
        select.poll().poll(BUSY_RETRY_MS)


def _create_backup_at(ctx: CLIContext, path: Path) -> BackupView:
    """Create a backup at `path`, even if the node itself cannot write there."""
    if ctx.node_option:
        return _request_backup(ctx, str(path))
    with stage_output_in_data_dir(
        path, ctx.paths.data, separate_users=ctx.paths.separate_users
    ) as staging_path:
        view = _request_backup(ctx, str(staging_path))
    if staging_path == path:
        return view
    entry = msgspec.structs.replace(view.backup, path=str(path))
    return msgspec.structs.replace(view, backup=entry)


@backup.command(name="list")
@pass_session
def list_(ctx: CLIContext) -> None:
    """List the backups on this host, newest first.

    A host that keeps a copy of the backup lists it, even while the CA or the node is down.
    """
    view = _fetch_backups(ctx)
    if ctx.json:
        ctx.screen.print_json("backup-list", to_json_value(view))
        return
    ctx.screen.print_table(
        ("FILE", "CREATED", "TERM", "ENTRY", "BYTES", "KIT", "PROBLEM"),
        [
            (
                entry.name,
                format_rfc3339(entry.created_at) if entry.created_at else "-",
                str(entry.term),
                str(entry.sequence),
                str(entry.size_bytes),
                _describe_kit(entry.kit_id, view.kit_id),
                entry.problem or "-",
            )
            for entry in view.backups
        ],
    )
    if not ctx.node_option and not view.backups and _is_member(ctx):
        ctx.screen.print_note("this host keeps no copy of the CA's backup; try the other hosts")
        return
    for entry in view.backups:
        if entry.is_copy:
            ctx.screen.line(f"copy: {entry.path}")
    if view.backups and view.next_at is None and all(entry.is_copy for entry in view.backups):
        return
    schedule = "no automatic backup is scheduled"
    if view.next_at is not None:
        schedule = (
            (f"next backup at {format_rfc3339(view.next_at)}")
            if view.next_at > wall_clock_s()
            else "a backup is due, but may wait until the node has been running for 5 minutes"
        )
    ctx.screen.print_note(f"stored in {view.directory}; {schedule}")


def _fetch_backups(ctx: CLIContext) -> BackupListView:
    try:
        return ctx.create_api_client().call(ListBackups())
    except UnavailableError:
        if ctx.node_option or not _is_member(ctx):
            raise
    return subprocesses.run_broker_subcommand(
        ctx.paths, "list-copies", ListBackups(), BackupListView, progress_text="reading the copies"
    )


def _is_member(ctx: CLIContext) -> bool:
    return path_checks.exists(ctx.paths.membership) and not path_checks.exists(ctx.paths.authority)


def _describe_kit(kit_id: str, current: str) -> str:
    if kit_id and current:
        return f"{kit_id} ({'current' if kit_id == current else 'old'})"
    return kit_id or "-"


@backup.command()
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option(
    "--kit-file", metavar="PATH|-", help="Recovery kit, to decrypt and verify the contents too."
)
@pin_option
@pass_session
def verify(ctx: CLIContext, file: Path, *, kit_file: str | None, pin: str) -> None:
    """Verify a backup file.

    Without the recovery kit, this checks only the file's integrity and its CA signature. Requires
    neither a node nor a network.
    """
    if pin and not kit_file:
        raise click.UsageError("--pin requires --kit-file")
    kit = prompt.read_recovery_kit(ctx, kit_file) if kit_file else ""
    with create_temporary_node_home() as paths:
        info = verify_or_restore_backup(
            paths, file, RestoreParams(kit=kit, verify_only=True, pin=pin)
        )
    _warn_of_unknown_origin(ctx, info)
    _print_backup_info(ctx, "backup-verify", info)


@backup.command()
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option(
    "--kit-file",
    metavar="PATH|-",
    help="Read the recovery kit from a file or stdin (default: prompt).",
)
@click.option("--dry-run", is_flag=True, help="Decrypt and verify the backup without restoring it.")
@click.option(
    "--rehearse",
    is_flag=True,
    help="Restore a copy that you can start and inspect, and that contacts no host.",
)
@click.option(
    "--new-passphrase-file",
    metavar="PATH|-",
    help="Add a new CA passphrase, if the old one is lost.",
)
@click.option("--unsigned", is_flag=True, help="Accept a backup made while the CA was locked.")
@pin_option
@add_node_options
@pass_session
def restore(ctx: CLIContext, /, **args: Any) -> int:
    """Restore a CA host from a backup and the recovery kit.

    Never overwrites an existing node. After `certmesh up`, the restored node asks all hosts for
    changes since the backup before it serves requests. It replaces the old machine, unless it
    finds that still running. To test a backup, use --rehearse.
    """
    options = pop_node_options(args)
    file = Path(args["file"])
    if args["rehearse"] and (args["dry_run"] or args["new_passphrase_file"]):
        raise click.UsageError("--rehearse cannot be used with --dry-run or --new-passphrase-file")
    check_not_enrolled(ctx.home)  # before prompting for the secret
    kit = prompt.read_recovery_kit(ctx, args["kit_file"])
    params = RestoreParams(kit=kit, verify_only=True, unsigned=args["unsigned"], pin=args["pin"])
    with create_temporary_node_home() as paths:
        info = verify_or_restore_backup(paths, file, params)
    if not info.signed and not args["unsigned"]:
        raise ConflictError(
            "this backup is unsigned because the CA was locked when it was created",
            hint="if you trust its origin, add --unsigned",
        )
    if options.node_name not in ("", info.host):
        raise ConflictError(
            f"this is a backup of {info.host}, so the restored host cannot be {options.node_name}",
            hint="omit --node-name: a host that holds the CA key keeps its name",
        )
    _warn_of_unknown_origin(ctx, info)
    if args["rehearse"]:
        params = msgspec.structs.replace(params, verify_only=False, rehearse=True)
        home = prepare_node_home_for_rehearsal(ctx.home, info.host, options)
        _print_rehearsal(ctx, _restore_into(home, file, params))
        return Exit.OK
    if info.services:
        ctx.screen.warn(
            ProblemCode.RESTORE_SERVICES_REVOKED,
            f"a restore revokes the certificates of the services on {info.host}, which you must "
            f"then add again: {', '.join(steps.service for steps in info.services)}",
        )
    for address in find_nonlocal_listen_addresses(info.settings, options):
        ctx.screen.warn(
            ProblemCode.BACKUP_FOREIGN_ADDRESS,
            t"{info.host} listened on {address}, which is not an address of this machine; use "
            t"--listen ADDRESS, or assign that address before running {Command('certmesh up')}. "
            t"Once restored, you can instead replace it everywhere in {ctx.home / SETTINGS_FILE}",
        )
    if args["dry_run"]:
        _print_backup_info(ctx, "backup-restore", info)
        return Exit.OK
    if names_database(info.settings):
        ctx.screen.print_note(
            "if the PostgreSQL database has survived, start a standby instead of restoring; it has "
            "every later change"
        )
    ctx.screen.print_note(
        f"once you start this node, it replaces the old {info.host}, or holds if it finds that "
        "still running; to only test the backup, use --rehearse"
    )
    question = (
        f"Restore {info.host} of mesh {info.mesh_name} (journal entry {info.sequence}) on "
        "this machine?"
    )
    ctx.confirm(question)
    source = args["new_passphrase_file"]
    params = msgspec.structs.replace(
        params,
        verify_only=False,
        new_passphrase=prompt.read_secret_from_file_or_stdin(source, "New passphrase", is_new=True)
        if source
        else "",
    )
    home = prepare_node_home_for_restore(ctx.home, info.settings, info.host, options)
    _print_backup_info(ctx, "backup-restore", _restore_into(home, file, params))
    return Exit.OK


def _warn_of_unknown_origin(ctx: CLIContext, info: RestoreResult) -> None:
    if info.opened and info.origin == "unknown":
        ctx.screen.warn(
            ProblemCode.BACKUP_ORIGIN_UNKNOWN,
            t"the kit alone cannot prove that this backup is of your CA; to rule out a forgery, "
            t"add --pin with the root's sha256; "
            t"{Command('certmesh ca show', on='a host that you trust')}",
        )


def _restore_into(home: NodeHome, file: Path, params: RestoreParams) -> RestoreResult:
    try:
        return verify_or_restore_backup(home.paths, file, params)
    except ConflictError:
        raise  # another process is using this home, so its files must not be removed
    except BaseException:
        home.undo_config_file_changes()
        raise


def _print_rehearsal(ctx: CLIContext, info: RestoreResult) -> None:
    """Leave out the steps that finish a restore, because they would change the real mesh."""
    commands = ("up", "host list", "device list", "audit show", "ca destroy --rehearsal")
    next_steps = [ctx.format_command(command) for command in commands]
    if ctx.json:
        info = msgspec.structs.replace(info, services=(), steps=(), replacement=())
        _print_json(ctx, "backup-restore", info, next_steps)
        return
    _print_summary(ctx, info)
    ctx.screen.line()
    ctx.screen.line(
        f"restored {info.host} as a rehearsal, which contacts no host and issues nothing"
    )
    ctx.screen.line("start it, look at its records, and then end it:")
    for line in next_steps:
        ctx.screen.line(t"  {line}")


def _print_json(
    ctx: CLIContext, command: str, info: RestoreResult, next_steps: list[Sentence]
) -> None:
    payload = {name: value for name, value in to_json_value(info).items() if name != "settings"}
    ctx.screen.print_json(command, payload | {"next": next_steps})


def _print_summary(ctx: CLIContext, info: RestoreResult) -> None:
    origin = f"{info.mesh_name}, created on {info.host} at {format_rfc3339(info.created_at)}"
    rows = [
        ("backup of", origin),
        ("sha256", group_digits(info.pin)),
        ("signed", "yes, by the CA in the backup" if info.signed else "no: the CA was locked"),
    ]
    if info.verify_only or ctx.verbose:
        rows += [("recovery kit", info.kit_id), ("content", _describe_backup_contents(info))]
    if ctx.verbose:
        rows.append(("journal", f"entry {info.sequence}, term {info.term}"))
    ctx.screen.print_label_value_pairs(rows)


def _print_backup_info(ctx: CLIContext, command: str, info: RestoreResult) -> None:
    next_steps = (
        [] if info.verify_only else [ctx.format_command("up"), ctx.format_command("status")]
    )
    if ctx.json:
        _print_json(ctx, command, info, next_steps)
        return
    screen = ctx.screen
    _print_summary(ctx, info)
    if info.verify_only:
        return
    screen.line()
    screen.line(
        f"restored {info.host} on this machine; before it serves, it polls the hosts and looks for "
        f"the old {info.host}"
    )
    if not info.unlocks:
        screen.line(t"the CA is locked; after each start, run: {Command('certmesh ca unlock')}")
    for line in next_steps:
        screen.line(t"  {line}")
    if names_database(info.settings):
        screen.line(
            "its ledger is now a file; when it is the primary, start each standby, and then:"
        )
        screen.line("  remove the `database` line from its certmesh.toml, and restart it")
    if info.replacement:
        screen.line("to finish, once the node is up and your programs have their configuration:")
    for step in info.replacement:
        screen.line(t"  {format_step(step)}")
    for comment in suggest_file(info.replacement):
        screen.line(comment)


def _describe_backup_contents(info: RestoreResult) -> str:
    if not info.opened:
        return "not decrypted (no recovery kit given)"
    return (
        f"{info.rows} journal entries, {format_count(info.members, 'host')}; "
        "keys and hash chain verified"
    )
