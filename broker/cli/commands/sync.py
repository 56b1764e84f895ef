"""`certmesh sync`: run the periodic work once on a member that keeps no processes running."""

import contextlib
import shlex
from collections.abc import Iterator
from pathlib import Path

import click
from msgspec.structs import replace

from broker.cli.context import CLIContext
from broker.cli.node import timer
from broker.cli.node.certificates import LeafSummary, read_leaf_summary
from broker.cli.node.confirm_mesh_destruction import load_own_membership
from broker.cli.node.hook_runs import describe_failure, read_runs, read_runs_of_current_hooks
from broker.cli.node.supervisor import Supervisor
from broker.cli.options import DURATION, CommandWithGlobalOptions, pass_session
from broker.common import path_checks
from broker.common.clock import wall_clock_s
from broker.common.duration import Duration, format_duration_floor
from broker.common.errors import ConflictError, MeshError, SettingsError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.common.runtime.unsafe_dirs import reject_dirs_other_users_could_create
from broker.common.sentences import Command
from broker.wire.monitoring.problems import Problem, ProblemCode, build_warning, list_texts
from broker.wire.processes.timer import INTERVAL_S_MAX, SyncParameters, SyncResult


@click.command(cls=CommandWithGlobalOptions)
@click.option(
    "--every",
    type=DURATION,
    help="Tell the CA how often this command runs (default: as before, at first 15m).",
)
@pass_session
def sync(ctx: CLIContext, *, every: Duration | None) -> int:
    """Renew what is due, fetch the CRL, and exit.

    This runs a host from a timer, with no process between runs. Revocations and a new primary
    reach it at its next run. It prints nothing if nothing changed, and does nothing while the node
    is running. --timeout limits the run (default: 10m).

    Exit status: 0 everything is current, 3 something needs attention (such as a failed hook or
    service), 4 no CA answered.
    """
    check_node_can_run_from_timer(ctx, every)
    paths = ctx.paths
    if not path_checks.exists(paths.membership):
        raise ctx.build_api_unreachable_error()
    reject_dirs_other_users_could_create(paths)
    timeout_ms = ctx.get_timeout_ms_or_default(timer.RUN_TIMEOUT_MS)
    with timer.hold_timer_run_lock(paths, timeout_ms):
        if Supervisor(paths).find_process() is not None:
            if ctx.is_interactive:
                down = ctx.format_command("down")
                ctx.screen.print_note(t"the node is running; for timer mode, first run {down}")
            _report(ctx, None, [])
            return Exit.OK
        every_s = (
            every.s
            if every
            else timer.read_sync_timer_interval_s(paths) or timer.DEFAULT_INTERVAL_S
        )
        timer.record_timer_run_and_interval(paths, every_s)
        before = _read_live_certificates_and_crl(paths)
        started_at = wall_clock_s()
        with timer.run_cycle(paths, SyncParameters(every_s, timeout_ms)) as result:
            after = _read_live_certificates_and_crl(paths)
    leaf = _read_own_certificate(ctx)
    attention = (*_describe_failed_hooks(ctx, started_at), *_check_interval(leaf, every_s))
    _report(
        ctx,
        replace(result, attention=(*result.attention, *attention)),
        sorted(path for path in after if after[path] != before.get(path)),
    )
    # The CA rejects an expired certificate in the handshake, which looks like no answer.
    if not result.reached and not (leaf and leaf.not_after < wall_clock_s()):
        return Exit.UNREACHABLE
    return Exit.ATTENTION if result.attention or attention or not result.reached else Exit.OK


def check_node_can_run_from_timer(ctx: CLIContext, every: Duration | None) -> None:
    """Reject an unusable interval, a node that holds the CA key, and `[users]`."""
    if every is not None and not 1 <= every.s <= INTERVAL_S_MAX:
        raise click.UsageError("--every must be between 1s and 1d")
    if not path_checks.exists(ctx.settings_file):
        return
    if path_checks.exists(ctx.paths.authority / "keys.sealed"):
        raise ConflictError(
            "this host holds the CA key, so it must keep running; only a plain member can run "
            "from a timer",
            hint=t"{ctx.format_command('up')}; to make a standby a plain member, "
            t"{Command('certmesh standby remove HOST', on='the primary')}",
        )
    if ctx.settings.users.uses_separate_accounts:
        raise SettingsError(
            "timer mode runs all processes as one user, but certmesh.toml sets [users]",
            hint=t"remove [users], or run {ctx.format_command('up')}",
        )


def _read_live_certificates_and_crl(paths: Paths) -> dict[Path, bytes]:
    """Return the contents of the CRL and of every live certificate."""
    contents = {}
    for file in (paths.trust / "crl.pem", *paths.data.glob("**/live/cert.pem")):
        with contextlib.suppress(OSError):
            contents[file] = file.read_bytes()
    return contents


def _read_own_certificate(ctx: CLIContext) -> LeafSummary | None:
    """Return the host certificate, or None if it is damaged, which the run itself reports."""
    try:
        host = load_own_membership(ctx).host
        return read_leaf_summary(ctx.paths.certificates / host / "live" / "cert.pem")
    except OSError, MeshError:
        return None


def _check_interval(leaf: LeafSummary | None, every_s: int) -> Iterator[Problem]:
    if leaf is not None and 0 < (left_s := leaf.not_after - wall_clock_s()) < every_s:
        yield build_warning(
            ProblemCode.SYNC_INTERVAL_TOO_LONG,
            f"this host's certificate expires in {format_duration_floor(left_s)}, before the next "
            f"run in {format_duration_floor(every_s)}: choose a shorter --every",
        )


def _describe_failed_hooks(ctx: CLIContext, started_at: int) -> Iterator[Problem]:
    """Yield a warning for each hook whose last run failed. A test can clear it, but not cause it.

    The command of a service certificate is reported only by the run in which it failed.
    """
    current = read_runs_of_current_hooks(ctx.paths, ctx.settings)
    recent = [run for run in read_runs(ctx.paths) if run.at >= started_at]
    last = {run.hook: run for run in (*current, *recent) if not (run.dry_run and run.failed)}
    for name, run in last.items():
        if run.failed:
            log = ctx.format_command(f"hook log --full {shlex.quote(name)}")
            yield build_warning(
                ProblemCode.HOOK_FAILED,
                t"hook {name} {describe_failure(run)} on {run.event}: {log}",
                name,
            )


def _report(ctx: CLIContext, result: SyncResult | None, changed: list[Path]) -> None:
    """Print the outcome of `certmesh sync`. `result` is None if there was no run."""
    attention = result.attention if result else ()
    if ctx.json:
        fields = {
            "ran": result is not None,
            "reached": bool(result and result.reached),
            "updated": [str(file) for file in changed],
            "attention": list_texts(attention),
        }
        ctx.screen.print_json_at_end("sync", fields)
    else:
        for file in changed:
            ctx.screen.line(f"updated {file}")
    ctx.screen.report_all(attention)
