"""`certmesh drill`: simulate failures on a copy of the node's data.

Exit status: 0 passed, 3 passed with warnings, 1 failed. Live data is never changed: a broker
subprocess copies what it needs to a private temporary directory and works there.
"""

import contextlib
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import click
import msgspec

from broker.cli.commands.backup.restore import run_restore_drill
from broker.cli.commands.drill.failover_forecast import FailoverForecast
from broker.cli.context import CLIContext
from broker.cli.node.readiness import accepts_tcp_connections
from broker.cli.node.subprocesses import build_helper_crash_error, run_python_module_in_subprocess
from broker.cli.options import CommandGroup, pass_session
from broker.cli.terminal import check_output
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.prompt import read_recovery_kit
from broker.common import path_checks
from broker.common.clock import wall_clock_s
from broker.common.display import survival
from broker.common.duration import format_duration
from broker.common.errors import MeshError, NoMeshError
from broker.common.runtime.exit_codes import Exit
from broker.common.settings.advertised_addresses import join_host_port, split_host_and_port
from broker.common.settings.shared import FEATURES, get_value
from broker.wire.cluster.failover import (
    Drill,
    DrillVerdict,
    ListStandbys,
    RecordDrillResult,
    StandbyListView,
)
from broker.wire.console_api import DrillCheckResult, DrillReport, build_check
from broker.wire.node import GetNode, StatusView


@click.group(cls=CommandGroup)
def drill() -> None:
    """Test failure recovery on a copy of the node's data.

    With -v, a drill also lists the steps that passed.
    """


@drill.command("primary-loss")
@pass_session
def primary_loss(ctx: CLIContext) -> int:
    """Test whether the mesh would survive losing its primary.

    Run this on a standby if possible, to check that its copy of the CA key can be unlocked. Exit
    status: 0 passed, 3 passed with warnings, 1 failed.
    """
    require_mesh_membership(ctx)
    ctx.screen.print_note("running the drill on a copy; live data is not changed")
    report = run_drill_subprocess(ctx, "rehearse", "simulating a failover")
    forecast, forecast_steps = _forecast_failover(ctx, report)
    steps = (*report.steps, *forecast_steps)
    if forecast is not None and not (ctx.json or ctx.verbose):
        steps = _omit_effects_of_missing_standby(steps)
    status = compute_drill_exit_status(steps)
    summary = _summarize_primary_loss_drill(forecast, steps, status)
    if ctx.json:
        ctx.screen.print_json(
            "drill-primary-loss", _build_primary_loss_drill_json(report, forecast, steps, status)
        )
    else:
        print_drill_steps(ctx, steps, summary)
    record_drill_result(ctx, "primary-loss", status, summary)
    return status


def _omit_effects_of_missing_standby(
    steps: tuple[DrillCheckResult, ...],
) -> tuple[DrillCheckResult, ...]:
    if not any((step.name, step.state) == ("roster", "fail") for step in steps):
        return steps
    return tuple(step for step in steps if step.name not in {"succession", "takeover time"})


def _check_sign_in(status: StatusView) -> Iterator[DrillCheckResult]:
    """Warn if people cannot sign in through some key holder, which may be the one that is left."""
    for problem in status.problems:
        if problem.code.startswith("login."):
            yield build_check("sign-in", "warn", problem.marked_text, problem.marked_remedy)


@drill.command()
@pass_session
def expiry(ctx: CLIContext) -> int:
    """Test whether every certificate can be renewed in time.

    Simulates a renewal for each host, which reveals a CA that expires too soon or a name that the
    policy no longer allows. Run this on a CA host. Exit status: 0 passed, 3 passed with warnings, 1
    failed.
    """
    require_mesh_membership(ctx)
    ctx.screen.print_note("running the drill on a copy; live data is not changed")
    report = run_drill_subprocess(ctx, "rehearse-expiry", "simulating renewals")
    steps = (*report.steps, _check_members_outlast_ca_outage(ctx))
    return _print_and_record_drill_result(
        ctx, "expiry", steps, "every certificate can be renewed in time"
    )


def _check_members_outlast_ca_outage(ctx: CLIContext) -> DrillCheckResult:
    """Check that members would keep working for as long a CA outage as the policy requires."""
    try:
        outage = ctx.create_api_client().get("/v1/status?limit=1", StatusView).outage
    except MeshError as error:
        return build_check("continuity", "skip", error.detail, error.marked_hint)
    if outage is None:
        return build_check("continuity", "skip", "this information is available only on a CA host")
    remaining = format_duration(max(0, (outage.survives_until or 0) - wall_clock_s()))
    weakest = outage.deployment or outage.weakest
    first = f"the {outage.ends_first} of {weakest}" if weakest else "nothing"
    detail = f"{first} expires first, in {remaining} (budget {format_duration(outage.budget_s)})"
    hint = outage.marked_advice or ctx.format_command("host list --sort expiry")
    return build_check("continuity", "ok" if outage.met else "warn", detail, hint)


@drill.command()
@click.argument(
    "file", required=False, type=click.Path(exists=True, dir_okay=False, path_type=Path)
)
@click.option("--kit-file", metavar="PATH|-", help="Recovery kit, required to decrypt the backup.")
@pass_session
def restore(ctx: CLIContext, *, file: Path | None, kit_file: str | None) -> int:
    """Test restoring the newest backup, or FILE.

    Restores the backup into a temporary directory and verifies its journal. Exit status: 0 passed,
    3 passed with warnings, 1 failed. With FILE, the warning that no backup is on another disk does
    not change the status, so that a script can go on to copy the file.
    """
    require_mesh_membership(ctx)
    kit = read_recovery_kit(ctx, kit_file) if kit_file else ""
    ctx.screen.print_note("running the drill on a copy; live data is not changed")
    steps = tuple(run_restore_drill(ctx, file, kit))
    summary = "this mesh can be restored"
    if not kit:
        summary = "the backup is intact, but decryption was not tested"
    elif any((step.name, step.state) == ("elsewhere", "warn") for step in steps):
        summary = "the backup works, but would not survive the loss of this disk"
    advisory = ("elsewhere",) if file else ()
    return _print_and_record_drill_result(ctx, "restore", steps, summary, advisory)


def _print_and_record_drill_result(
    ctx: CLIContext,
    kind: Drill,
    steps: tuple[DrillCheckResult, ...],
    success_text: str,
    advisory: Sequence[str] = (),
) -> int:
    """Print and record the result of a drill, and return its exit status.

    The steps named in `advisory` are shown, but affect neither the status nor the verdict.
    """
    status = compute_drill_exit_status([step for step in steps if step.name not in advisory])
    failures, warnings = check_output.count_failures_and_warnings(steps)
    counts = (
        f": {check_output.format_problem_counts(failures, warnings)}"
        if failures or warnings
        else ""
    )
    summary = f"{success_text if status is not Exit.FAILED else 'the drill failed'}{counts}"
    if ctx.json:
        payload = {
            "verdict": exit_status_to_drill_verdict(status),
            "steps": [to_json_value(step) for step in steps],
        }
        ctx.screen.print_json(f"drill-{kind}", payload)
    else:
        print_drill_steps(ctx, steps, summary)
    record_drill_result(ctx, kind, status, summary)
    return status


def _forecast_failover(
    ctx: CLIContext, report: DrillReport
) -> tuple[FailoverForecast | None, tuple[DrillCheckResult, ...]]:
    """Ask the broker for its forecast, which is None if it gives none."""
    try:
        api = ctx.create_api_client()
        view = api.call(ListStandbys())
        status = api.get("/v1/status?limit=1", StatusView)
    except MeshError as error:
        return None, (build_check("succession", "fail", error.detail, error.marked_hint),)
    if status.takeover is None or status.takeover.succession is None:
        detail = "the broker gives no forecast; it may still be running an older release"
        return None, (build_check("succession", "fail", detail, ctx.format_command("up")),)
    forecast = FailoverForecast(
        view,
        report,
        wall_clock_s(),
        status.takeover,
        database_loss=survival.explain_database_loss(status),
        problems=status.problems,
    )
    steps = (
        *forecast.iter_drill_results(),
        *_check_standby_ports(ctx, view),
        *_check_sign_in(status),
    )
    return forecast, steps


def _check_standby_ports(ctx: CLIContext, view: StandbyListView) -> Iterator[DrillCheckResult]:
    """Connect to the ports that each standby has opened. It cannot see a firewall itself."""
    features = [f for f in FEATURES.values() if f.listener and f.is_on(ctx.settings)]
    standbys = {line.host: line for line in view.lines if line.state == "ready"}
    if not features or not standbys.keys() - {view.host}:
        return
    for holder in ctx.create_api_client().call(GetNode()).key_holders:
        if holder.host not in standbys:
            continue
        reported = {gap.feature for gap in standbys[holder.host].gaps}
        for feature in (feature for feature in features if feature.name not in reported):
            port = split_host_and_port(get_value(ctx.settings, feature.listener))[1]
            name = f"{feature.name} on {holder.host}"
            if any(accepts_tcp_connections(join_host_port(a, port)) for a in holder.addresses):
                yield build_check(name, "ok", f"port {port} accepts connections")
            else:
                detail = f"port {port} is unreachable from here, so {feature.title} may be lost"
                hint = f"open TCP port {port} in the firewall of {holder.host}"
                yield build_check(name, "warn", detail, hint)


def _summarize_primary_loss_drill(
    forecast: FailoverForecast | None, steps: tuple[DrillCheckResult, ...], status: Exit
) -> str:
    failures, warnings = check_output.count_failures_and_warnings(steps)
    counts = check_output.format_problem_counts(failures, warnings)
    if status is Exit.FAILED or forecast is None:
        return f"this mesh would not survive the loss of its primary: {counts}"
    successor = forecast.successor_standby
    takeover_ms = forecast.takeover_ms
    assert successor is not None
    assert takeover_ms is not None
    prefix = f"this mesh would survive the loss of its primary: {successor.host} takes over within"
    lost = ", ".join(dict.fromkeys(gap.title for gap in successor.gaps))
    summary = (
        f"{prefix} {format_duration(takeover_ms / 1000)}{f', but without {lost}' if lost else ''}"
    )
    if forecast.outlook.needs_database:
        summary += ", if PostgreSQL stays available"
    return f"{summary}; {counts}" if warnings else summary


def _build_primary_loss_drill_json(
    report: DrillReport,
    forecast: FailoverForecast | None,
    steps: tuple[DrillCheckResult, ...],
    status: Exit,
) -> dict[str, object]:
    successor = forecast.successor_standby if forecast else None
    takeover_ms = forecast.takeover_ms if forecast else None
    payload = {name: value for name, value in to_json_value(report).items() if name != "steps"}
    return payload | {
        "verdict": exit_status_to_drill_verdict(status),
        "heir": successor.host if successor else None,
        "takeover_s": None if takeover_ms is None else takeover_ms / 1000,
        "steps": [to_json_value(step) for step in steps],
    }


def require_mesh_membership(ctx: CLIContext) -> None:
    """Raise NoMeshError unless this node is part of a mesh."""
    if not path_checks.exists(ctx.paths.membership):
        raise NoMeshError(
            f"the node in {ctx.home} is not part of a mesh",
            hint=t"{ctx.format_command('init NAME')} or {ctx.format_command('join INVITE')}",
        )


def run_drill_subprocess(ctx: CLIContext, subcommand: str, progress_text: str) -> DrillReport:
    """Run a drill subcommand of `python -m broker` and return its report.

    The temporary directory is created here, so that it is removed even if the subprocess is killed.
    """
    paths = ctx.paths
    with tempfile.TemporaryDirectory(prefix="certmesh-drill-") as temp_dir:
        args = (subcommand, str(paths.settings))
        process = run_python_module_in_subprocess(
            "broker", paths, *args, environ={"TMPDIR": temp_dir}, progress_text=progress_text
        )
    try:
        return msgspec.json.decode(process.output, type=DrillReport)
    except msgspec.MsgspecError, UnicodeDecodeError:
        raise build_helper_crash_error("broker", process.status, paths) from None


def compute_drill_exit_status(steps: Sequence[DrillCheckResult]) -> Exit:
    """Return exit status 1 if a step failed, 3 if one has a warning, and 0 otherwise."""
    failures, warnings = check_output.count_failures_and_warnings(steps)
    if failures:
        return Exit.FAILED
    return Exit.ATTENTION if warnings else Exit.OK


def exit_status_to_drill_verdict(status: Exit) -> DrillVerdict:
    """Map an exit status to "pass", "warn" or "fail"."""
    verdicts: dict[Exit, DrillVerdict] = {Exit.OK: "pass", Exit.ATTENTION: "warn"}
    return verdicts.get(status, "fail")


def record_drill_result(ctx: CLIContext, drill: Drill, status: Exit, summary: str) -> None:
    """Record the drill result on the node. Does nothing if the node is not running."""
    if ctx.print_request:
        return  # sending a write under --print-request would end the command
    with contextlib.suppress(MeshError):
        ctx.create_api_client().call(
            RecordDrillResult(drill, exit_status_to_drill_verdict(status), summary)
        )


def print_drill_steps(ctx: CLIContext, steps: Sequence[DrillCheckResult], summary: str) -> None:
    """Print the steps that did not pass, or all with -v, followed by the summary."""
    shown = [step for step in steps if ctx.verbose or step.state != "ok"]
    width = max((len(step.name) for step in shown), default=0)
    for step in shown:
        check_output.print_check_result(ctx.screen, step, width)
    ctx.screen.line(summary)
