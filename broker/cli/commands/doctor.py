"""`certmesh doctor`: diagnose problems with this node and suggest fixes."""

import click

from broker.cli.commands.cert.services import source_use
from broker.cli.context import CLIContext
from broker.cli.doctor import health, revocation
from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import (
    Finding,
    MakeDirectoryFix,
    Remedy,
    RestartProgramsFix,
    RestrictPermissionsFix,
)
from broker.cli.doctor.runner import CHECKS, run_checks
from broker.cli.node.supervisor import Supervisor
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal import check_output
from broker.common import path_checks
from broker.common.display.formatting import format_count
from broker.common.errors import MeshError, NoMeshError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.files import ensure_private_directory
from broker.wire.monitoring.problems import ProblemCode

NAME_COLUMN_WIDTH = 16
"""Fixed width of the check name column, so that each result can be printed as it arrives."""


@click.command(cls=CommandWithGlobalOptions)
@click.option("--fix", is_flag=True, help="Apply safe fixes automatically and report them.")
@click.option(
    "--skip",
    "skipped",
    multiple=True,
    type=click.Choice(list(CHECKS)),
    metavar="CHECK",
    help=f"Skip a check. Repeatable: {', '.join(CHECKS)}.",
)
@pass_session
def doctor(ctx: CLIContext, *, fix: bool, skipped: tuple[str, ...]) -> int:
    """Diagnose problems with this host and suggest fixes.

    Works while the node is stopped. With -v, it also lists the checks that passed or were skipped.

    Exit status: 0 no problems, 3 warnings or failures, 6 no node found.
    """
    if not path_checks.is_dir(ctx.home) or not any(ctx.home.iterdir()):
        raise NoMeshError(f"no certmesh node found in {ctx.home}", hint=ctx.suggest_node())
    doctor_ctx = DoctorContext(ctx, source_use.find_direct_use)
    fixed = _apply_fixes(doctor_ctx, skipped) if fix else []
    if fixed:
        doctor_ctx = DoctorContext(ctx, source_use.find_direct_use)
    findings = []
    for finding in run_checks(doctor_ctx, skipped):
        findings.append(finding)
        if not ctx.json and (ctx.verbose or _is_worth_showing(finding)):
            shown = finding if ctx.verbose else finding.shorten()
            check_output.print_check_result(ctx.screen, shown, NAME_COLUMN_WIDTH)
    return _print_summary(ctx, findings, fixed)


def _is_worth_showing(finding: Finding) -> bool:
    if finding.name == revocation.NAME:
        return True  # silence must not suggest that a site refuses revoked certificates
    if finding.state == "skip":
        return bool(finding.hint) or finding.name == health.NAME
    return finding.state != "ok"


def _apply_fixes(doctor_ctx: DoctorContext, skipped: tuple[str, ...]) -> list[str]:
    """Run the checks, apply their remedies, and describe those that succeeded."""
    remedies = [
        remedy for finding in run_checks(doctor_ctx, skipped) for remedy in finding.remedies
    ]
    return [remedy.description for remedy in remedies if _try_apply_remedy(remedy, doctor_ctx)]


def _try_apply_remedy(remedy: Remedy, doctor_ctx: DoctorContext) -> bool:
    screen = doctor_ctx.cli.screen
    try:
        apply_remedy(remedy, doctor_ctx)
    except (OSError, MeshError) as error:
        screen.warn(ProblemCode.DOCTOR_FIX_FAILED, f"fix failed: {remedy.description} ({error})")
        return False
    screen.print_note(f"fixed  {remedy.description}")
    return True


def _print_summary(ctx: CLIContext, results: list[Finding], fixed: list[str]) -> int:
    failures, warnings = check_output.count_failures_and_warnings(results)
    if ctx.json:
        entries = [
            {
                "check": finding.name,
                "state": finding.state,
                "detail": finding.detail,
                "hint": finding.hint,
            }
            for finding in results
        ]
        counts = {"failures": failures, "warnings": warnings}
        ctx.screen.print_json("doctor", counts | {"mended": fixed, "findings": entries})
    else:
        if not ctx.verbose:
            states = [finding.state for finding in results]
            ctx.screen.line(
                f"{format_count(states.count('ok'), 'check')} passed, "
                f"{states.count('skip')} skipped; add -v to list them"
            )
        ctx.screen.line(
            check_output.format_problem_counts(failures, warnings)
            if failures or warnings
            else "no problems found"
        )
    return Exit.ATTENTION if failures or warnings else Exit.OK


def apply_remedy(remedy: Remedy, doctor_ctx: DoctorContext) -> None:
    """Apply one remedy.

    Raises:
        OSError: The file belongs to another user, or an I/O error occurred.
    """
    match remedy:
        case RestrictPermissionsFix(path, mode):
            # The path may have been replaced by a symlink since the check; do not follow it.
            if not path_checks.is_symlink(path):
                path.chmod(mode)
        case MakeDirectoryFix(path):
            ensure_private_directory(path)
        case RestartProgramsFix():
            Supervisor(doctor_ctx.paths).restart_failed_programs()
