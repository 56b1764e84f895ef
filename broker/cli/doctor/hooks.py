"""Check that every hook can run on this installation and that its last run succeeded."""

import stat
from collections.abc import Iterator

from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.cli.node.hook_runs import describe_failure, read_runs_of_current_hooks
from broker.cli.service import hook_problems
from broker.cli.service.control import find_installed_systemd_unit
from broker.cli.service.hook_problems import HookProblem
from broker.common import path_checks
from broker.common.duration import format_age
from broker.common.settings.hooks import STAGES, list_hook_executables, list_non_executable_hooks
from broker.wire.console_api import HookRun

LINE_LENGTH_MAX = 200


def check_hooks(node: DoctorContext) -> Iterator[Finding]:
    """Check the hooks in certmesh.toml and hooks.d, and the last run of each."""
    problems = dict(_find_problems(node))
    runs = {run.hook: run for run in read_runs_of_current_hooks(node.paths, node.settings)}
    for name, problem in problems.items():
        yield Finding(f"hook {name}", "fail", problem.reason, problem.hint)
    for name, run in runs.items():
        if name in problems:
            continue
        age = format_age(run.at, node.now)
        if run.failed:
            detail = f"last run {describe_failure(run)}, {age}{_format_last_output_line(run)}"
            yield Finding(f"hook {name}", "fail", detail, node.format_command(f"hook test {name}"))
        else:
            yield Finding(f"hook {name}", "ok", f"last run ok, {age}")
    idle = list_non_executable_hooks(node.paths.home)
    for name, reason in idle:
        yield Finding(f"hook {name}", "fail", "never runs", reason)
    if not (node.settings.hook or problems or runs or idle):
        yield Finding("hooks", "skip", "no deploy hooks are configured")


def _find_problems(node: DoctorContext) -> Iterator[tuple[str, HookProblem]]:
    """Yield the name of each hook that will fail at its next run, and why."""
    ctx = node.cli
    settings = node.settings
    is_timer = path_checks.exists(node.paths.timer)
    unit = find_installed_systemd_unit(ctx.home)
    for hook in settings.hook:
        if problem := (
            hook_problems.find_problem(ctx, settings, hook, unit, is_timer=is_timer)
            or hook_problems.find_missing_permission(ctx, settings, hook)
        ):
            yield hook.name, problem
    for stage in STAGES:
        for name, file in list_hook_executables(node.paths.home, stage):
            for path in (file, file.parent):
                if path.stat().st_mode & (stat.S_IWGRP | stat.S_IWOTH):
                    reason = f"it is skipped because other users can write to {path}"
                    yield name, HookProblem(reason, f"chmod go-w {path}")


def _format_last_output_line(run: HookRun) -> str:
    lines = run.output.strip().splitlines()
    return f': "{lines[-1][:LINE_LENGTH_MAX]}"' if lines else ""
