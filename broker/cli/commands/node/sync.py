"""`certmesh sync`: run the periodic work once on a member that keeps no processes running."""

import contextlib
from pathlib import Path

import click

from broker.cli.context import CLIContext
from broker.cli.node import timer
from broker.cli.node.supervisor import Supervisor
from broker.cli.options import DURATION, CommandWithGlobalOptions, pass_session
from broker.errors import ConflictError, SettingsError
from broker.runtime.duration import Duration
from broker.runtime.exit_codes import Exit
from broker.runtime.paths import Paths
from broker.runtime.unsafe_dirs import reject_dirs_other_users_could_create
from broker.wire.timer import INTERVAL_S_MAX, SyncParameters, SyncResult


@click.command(cls=CommandWithGlobalOptions)
@click.option(
    "--every",
    type=DURATION,
    help="Tell the CA how often this command runs (default: as before, at first 15m).",
)
@pass_session
def sync(ctx: CLIContext, *, every: Duration | None) -> int:
    """Renew what is due, fetch the CRL, and exit.

    This runs a member from a timer, with no process between runs. Revocations and a new primary
    reach it at its next run. It prints nothing if nothing changed, and does nothing while the node
    is running. --timeout limits the run (default: 10m).

    Exit status: 0 everything is current, 3 something needs attention, 4 no CA answered.
    """
    check_node_can_run_from_timer(ctx, every)
    paths = ctx.paths
    if not paths.membership.exists():
        raise ctx.build_api_unreachable_error()
    reject_dirs_other_users_could_create(paths)
    timeout_ms = ctx.get_timeout_ms_or_default(timer.RUN_TIMEOUT_MS)
    with timer.hold_timer_run_lock(paths, timeout_ms):
        if Supervisor(paths).find_process() is not None:
            if ctx.is_interactive:
                down = ctx.format_command("down")
                ctx.screen.print_note(f"the node is running; for timer mode, first run {down}")
            return _report(ctx, None, [])
        every_s = (
            every.s
            if every
            else timer.read_sync_timer_interval_s(paths) or timer.DEFAULT_INTERVAL_S
        )
        timer.record_timer_run_and_interval(paths, every_s)
        before = _read_live_certificates_and_crl(paths)
        with timer.run_cycle(paths, SyncParameters(every_s, timeout_ms)) as result:
            after = _read_live_certificates_and_crl(paths)
    return _report(ctx, result, sorted(path for path in after if after[path] != before.get(path)))


def check_node_can_run_from_timer(ctx: CLIContext, every: Duration | None) -> None:
    """Reject an unusable interval, a node that holds the CA key, and `[users]`."""
    if every is not None and not 1 <= every.s <= INTERVAL_S_MAX:
        raise click.UsageError("--every must be between 1s and 1d")
    if not ctx.settings_file.exists():
        return
    if (ctx.paths.authority / "keys.sealed").exists():
        raise ConflictError(
            "this node holds the CA key, so it must keep running; only a plain member can run "
            "from a timer",
            hint=f"{ctx.format_command('up')}; for a standby, certmesh standby remove HOST on the "
            "primary makes it a plain member",
        )
    if ctx.settings.users.uses_separate_accounts:
        raise SettingsError(
            "timer mode runs all processes as one user, but certmesh.toml sets [users]",
            hint=f"remove [users], or run {ctx.format_command('up')}",
        )


def _read_live_certificates_and_crl(paths: Paths) -> dict[Path, bytes]:
    """Return the contents of the CRL and of every live certificate."""
    contents = {}
    for file in (paths.trust / "crl.pem", *paths.data.glob("**/live/cert.pem")):
        with contextlib.suppress(OSError):
            contents[file] = file.read_bytes()
    return contents


def _report(ctx: CLIContext, result: SyncResult | None, changed: list[Path]) -> int:
    """Print the outcome of `certmesh sync` and return the exit status.

    `result` is None if there was no run.
    """
    attention = result.attention if result else ()
    if ctx.json:
        fields = {
            "ran": result is not None,
            "reached": bool(result and result.reached),
            "updated": [str(file) for file in changed],
            "attention": list(attention),
        }
        ctx.screen.print_json("sync", fields)
    else:
        for file in changed:
            ctx.screen.line(f"updated {file}")
        for warning in attention:
            ctx.screen.warn(warning)
    if result is not None and not result.reached:
        return Exit.UNREACHABLE
    return Exit.ATTENTION if attention else Exit.OK
