"""`certmesh up` and `certmesh down`: start and stop this node's processes."""

import os
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from typing import NoReturn

import click

from broker.cli import settings_backup
from broker.cli.context import CLIContext
from broker.cli.doctor.files import restrict_exposed_secrets
from broker.cli.node import handover, primary_change_messages, supervisord_conf
from broker.cli.node.build_id import compute_build_id
from broker.cli.node.file_ownership import apply_file_ownership, check_process_users_match_settings
from broker.cli.node.first_start import wait_until_node_belongs_to_mesh
from broker.cli.node.home import ensure_runtime_directories, reject_read_only_directories
from broker.cli.node.readiness import (
    NodeReadiness,
)
from broker.cli.node.reload import update_broker_settings
from broker.cli.node.supervisor import Supervisor, build_supervisord_environment
from broker.cli.node.timer import leave_timer_mode
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.service import control, startup
from broker.cli.ssh import guard
from broker.cli.terminal.exit_status import NotReadyError
from broker.cli.terminal.progress import show_progress
from broker.common.clock import boottime_ms
from broker.common.duration import format_duration
from broker.common.errors import ConflictError, InternalError, MeshError
from broker.common.runtime import restart_note
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.process_handle import ProcessHandle
from broker.common.runtime.restart_backoff import ProcessStartHistory
from broker.common.runtime.unsafe_dirs import reject_dirs_other_users_could_create
from broker.common.text import abbreviate_list
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.processes.watchdog import get_service_names_for_process_groups

STOP_TIMEOUT_MS = 60_000


@click.command(cls=CommandWithGlobalOptions)
@click.option("--wait/--no-wait", default=True, help="Wait until the node is ready (default).")
@click.option(
    "--foreground",
    is_flag=True,
    help="Run supervisord in the foreground, for systemd and containers.",
)
@click.option(
    "--wait-for-mesh",
    "awaits_mesh",
    is_flag=True,
    help="With --foreground: first wait for init or join, or join with $CERTMESH_INVITE_FILE.",
)
@click.option(
    "--follow-logs", is_flag=True, help="With --foreground: copy all logs to standard output."
)
@pass_session
def up(
    ctx: CLIContext, *, wait: bool, foreground: bool, awaits_mesh: bool, follow_logs: bool
) -> int:
    """Start the node and wait until it is ready.

    If the node is already running, this only starts or stops processes to match [pool], [notify]
    and listen.acme. After an upgrade, it stops the old version first. --timeout limits the wait
    (default: 60s).
    """
    if (awaits_mesh or follow_logs) and not foreground:
        raise click.UsageError("--wait-for-mesh and --follow-logs require --foreground")
    if awaits_mesh and not wait_until_node_belongs_to_mesh(ctx):
        return Exit.OK
    if settings_backup.restore_if_empty(ctx.settings_file):
        ctx.invalidate_settings()
        ctx.screen.warn(
            ProblemCode.SETTINGS_RESTORED,
            f"{ctx.settings_file} was empty, possibly after a power failure; restored the "
            "settings from the last start",
        )
    reject_dirs_other_users_could_create(ctx.paths)
    reject_read_only_directories(ctx.paths)
    settings_backup.back_up_settings(ctx.settings_file)
    guard.warn_if_unmaintained(ctx)
    leave_timer_mode(ctx.paths)
    supervisor = Supervisor(ctx.paths)
    supervisord_conf.write_supervisord_conf(ctx.paths, ctx.settings)
    missing = supervisord_conf.find_missing_programs(ctx.paths, ctx.settings)
    if missing:
        ctx.screen.warn(
            ProblemCode.PROCESS_NOT_CONFIGURED,
            f"certmesh.toml requires {', '.join(missing)}, which your custom "
            f"{ctx.paths.supervisord} lacks; add it there, or delete that file and run this "
            "command again",
        )
    if foreground:
        _exec_supervisord(ctx, supervisor, follow_logs=follow_logs)
    started_ms = boottime_ms()
    if supervisor.resume_if_suspended():
        ctx.screen.warn(
            ProblemCode.PROCESS_RESUMED,
            "supervisord was suspended by a signal and has been resumed",
        )
    running = supervisor.list_programs() is not None and not _stop_node_if_version_differs(
        ctx, supervisor
    )
    changed = not running or _sync_processes_with_settings(ctx, supervisor)
    if not running:
        _start_supervisor(ctx, supervisor)
    try:
        readiness = _wait_for_readiness(ctx, supervisor) if wait else NodeReadiness("")
    except MeshError as error:
        # A failed start always exits with status 1, whatever the underlying error.
        raise NotReadyError(error.marked_detail, hint=error.marked_hint) from None
    _print_node_started(
        ctx, readiness, running=running, changed=changed, took_s=(boottime_ms() - started_ms) / 1000
    )
    return Exit.OK


def _exec_supervisord(ctx: CLIContext, supervisor: Supervisor, *, follow_logs: bool) -> NoReturn:
    if supervisor.list_programs() is not None:  # check before _prepare changes file ownership
        raise ConflictError(
            f"the node in {ctx.home} is already running", hint=ctx.format_command("down")
        )
    _prepare_home_dirs_and_ownership(ctx)
    restart_note.discard(ctx.paths)
    ProcessStartHistory(ctx.home).reset_all_backoffs()
    os.chdir(ctx.home)
    argv = supervisor.build_foreground_command()
    if restricted := restrict_exposed_secrets(ctx.paths, ctx.settings):
        ctx.screen.warn(
            ProblemCode.FILE_EXPOSED,
            f"made {abbreviate_list(restricted)} private again; other users had access, as after "
            "a mount with Kubernetes fsGroup",
        )
    if follow_logs:
        argv.append("--follow-logs=json" if ctx.json else "--follow-logs=text")
    sys.stdout.flush()
    os.execve(argv[0], argv, build_supervisord_environment())  # noqa: S606 (runs this Python interpreter)


def _stop_node_if_version_differs(ctx: CLIContext, supervisor: Supervisor) -> bool:
    """Stop the node if it is running a different version, and return whether it was stopped.

    Restarting programs one at a time is unsafe, because their wire protocols may differ.
    """
    running_build = supervisor.fetch_build_id()
    if (
        not running_build
        or running_build == compute_build_id()
        or not supervisord_conf.is_supervisord_conf_generated(ctx.paths)
    ):
        return False
    ctx.screen.print_note(
        f"restarting the node to switch to the installed version {compute_build_id()}"
    )
    return stop_for_restart(ctx)


def _sync_processes_with_settings(ctx: CLIContext, supervisor: Supervisor) -> bool:
    """Start and stop processes of a running node to match its settings. Return whether any were."""
    changed: Sequence[str] = ()
    if supervisord_conf.is_supervisord_conf_generated(ctx.paths):
        check_process_users_match_settings(supervisor, ctx.settings, ctx.format_command("down"))
        update_broker_settings(ctx)
        changed = get_service_names_for_process_groups(supervisor.apply_config_changes())
        if changed:
            ctx.screen.print_note(
                f"started or stopped to match certmesh.toml: {', '.join(changed)}"
            )
    supervisor.restart_failed_programs()
    return bool(changed)


def _wait_for_readiness(ctx: CLIContext, supervisor: Supervisor) -> NodeReadiness:
    """Wait behind a spinner, or with -v print what is missing whenever that changes."""
    with nullcontext() if ctx.verbose else show_progress("starting the node"):
        return startup.poll_until_ready(ctx, supervisor)


def _print_node_started(
    ctx: CLIContext, readiness: NodeReadiness, *, running: bool, changed: bool, took_s: float
) -> None:
    if ctx.json:
        ctx.screen.print_json_at_end(
            "up",
            {
                "started": not running,
                "changed": changed,
                "programs": readiness.programs,
                "ca_locked": readiness.locked,
                "took_s": round(took_s, 3),
            },
        )
    else:
        state = "is already running" if running else f"started in {took_s:.1f} s"
        count = f": {readiness.programs} programs running" if readiness.programs else ""
        ctx.screen.line(f"node {state}{count}")
    if ctx.paths.is_rehearsal:
        ctx.screen.report(
            ProblemCode.RESTORE_REHEARSAL,
            t"this is a rehearsal of a restore, which contacts no host and issues nothing; to end "
            t"it: {ctx.format_command('ca destroy --rehearsal')}",
        )
    elif readiness.locked:
        unlock = ctx.format_command("ca unlock")
        ctx.screen.report(
            ProblemCode.CA_LOCKED, t"the CA is locked; to issue certificates: {unlock}"
        )
    elif readiness.programs and not ctx.json:
        primary_change_messages.print_other_node_is_primary_note(ctx, ctx.create_api_client())


@click.command(cls=CommandWithGlobalOptions)
@pass_session
def down(ctx: CLIContext) -> int:
    """Stop the node.

    Stops the workers, then the broker, and waits for them to exit. Succeeds if the node is not
    running.
    """
    started_ms = boottime_ms()
    successor = primary_change_messages.find_ready_standby(ctx.create_api_client())
    stopped = stop_node(ctx)
    if ctx.json:
        took_s = (boottime_ms() - started_ms) / 1000
        ctx.screen.print_json(
            "down", {"stopped": stopped, "changed": stopped, "took_s": round(took_s, 3)}
        )
    elif not stopped:
        ctx.screen.line(f"the node in {ctx.home} was not running")
    else:
        ctx.screen.line(f"node stopped in {format_duration((boottime_ms() - started_ms) / 1000)}")
        if successor:
            ctx.screen.print_note(f"{successor} will take over as primary")
        from broker.cli.node import local_names  # noqa: PLC0415 (`up` is faster without)

        if names := local_names.list_announced(ctx.paths, ctx.settings):
            ctx.screen.print_note(
                f"while it is stopped, {abbreviate_list(names)} will not resolve; clients forget "
                "a .local name within two minutes"
            )
    return Exit.OK


def stop_node(ctx: CLIContext) -> bool:
    """Stop this node's processes and wait for them to exit. Return whether any were running.

    Raises:
        InternalError: The processes did not exit in time.
    """
    restart_note.discard(ctx.paths)
    return _stop_processes(ctx)


def stop_for_restart(ctx: CLIContext) -> bool:
    """Stop the node as `stop_node` does, but keep its role if it will be able to sign."""
    handover.step_down_if_restart_locks(ctx)
    with restart_note.posted(ctx.paths):
        return _stop_processes(ctx)


def _stop_processes(ctx: CLIContext) -> bool:
    if control.stop_with_systemd(ctx):
        return True
    process = Supervisor(ctx.paths).find_process()
    if process is None:
        return False
    _terminate_supervisord(ctx, process)
    return True


def start_node(ctx: CLIContext) -> None:
    """Start the node again after it was stopped, without waiting for it to be ready.

    Raises:
        InternalError: supervisord failed to start.
    """
    ctx.screen.print_note("restarting the node")
    supervisord_conf.write_supervisord_conf(ctx.paths, ctx.settings)
    _start_supervisor(ctx, Supervisor(ctx.paths))


def wait_until_ready(ctx: CLIContext) -> None:
    """Wait for a started node to be ready. Raise DeadlineError on timeout."""
    _wait_for_readiness(ctx, Supervisor(ctx.paths))


def _start_supervisor(ctx: CLIContext, supervisor: Supervisor) -> None:
    """Start the node through systemd if it has a unit, and directly only if it has none."""
    if control.start_with_systemd(ctx):
        return
    _prepare_home_dirs_and_ownership(ctx)
    restart_note.discard(ctx.paths)
    supervisor.start()


def _prepare_home_dirs_and_ownership(ctx: CLIContext) -> None:
    """Create missing directories and give each file to the user that needs it."""
    ensure_runtime_directories(ctx.paths)
    apply_file_ownership(ctx.paths, ctx.settings)


def _terminate_supervisord(ctx: CLIContext, process: ProcessHandle) -> None:
    """Send supervisord the termination signal and wait for it to exit."""
    ctx.screen.print_note("stopping workers, then the broker")
    process.terminate()
    timeout_ms = ctx.get_timeout_ms_or_default(STOP_TIMEOUT_MS)
    if not process.wait_for_exit(timeout_ms):
        raise InternalError(
            f"supervisord (pid {process.pid}) is still running after {timeout_ms / 1000:g} s",
            hint=f"see {ctx.paths.log}, or wait longer with --timeout",
        )
