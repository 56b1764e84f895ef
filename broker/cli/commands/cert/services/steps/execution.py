"""Carry out planned steps together, and say what has come of each."""

import sys
from collections.abc import Sequence

import click

from broker.cli.commands.cert.services import deployment, lockstep, names, remove
from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.commands.cert.services.changes import ServiceChange
from broker.cli.commands.cert.services.guard import guarding, result
from broker.cli.commands.cert.services.lockstep import Task
from broker.cli.commands.cert.services.sites import defaults, publishing
from broker.cli.commands.cert.services.step_context import StepContext
from broker.cli.commands.cert.services.steps import health
from broker.cli.commands.cert.services.steps.records import Outcome, State, Step
from broker.cli.context import CLIContext
from broker.cli.terminal import interrupts
from broker.cli.terminal.usage_error import UsageError
from broker.common.deploy.service import ServiceDescription
from broker.common.errors import ConflictError, MeshError
from broker.common.proxy import site_records
from broker.common.proxy.fragments.base import Lines
from broker.common.proxy.usability.verdicts import Verdict
from broker.common.runtime.exit_codes import Exit
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.stored_wording import read_commands


def carry_out(ctx: CLIContext, steps: Sequence[Step]) -> list[Outcome]:
    """Return an outcome for each step. An interrupt is raised once the proxies are as they were."""
    sys.stdout.flush()
    ordered = sorted(steps, key=lambda step: step.label)  # two commands then lock in one order
    with interrupts.raise_once():
        results = lockstep.run_all(ctx, [step.start() for step in ordered if step.start])
    outcomes = {outcome.label: outcome for outcome in results if isinstance(outcome, Outcome)}
    outcomes |= {outcome.label: outcome for outcome in health.assess(ctx, steps)}
    return [outcomes[step.label] for step in steps]


def convert(error: lockstep.Failure) -> MeshError:
    """An option that does not fit is one service's fault, and no misuse of the command."""
    if isinstance(error, click.UsageError):
        return ConflictError(
            error.marked_message if isinstance(error, UsageError) else error.message
        )
    return error


def conclude(ctx: StepContext, service: ServiceFiles, task: Task[int]) -> Task[Outcome]:
    """Run a task that returns the exit status of the service's own command."""
    label = service.label
    try:
        code = yield from task
    except lockstep.FAILURES as error:
        status = service.read_status()
        is_held_back = status.wants_names and status.report.step == "issue"  # as by a rate limit
        state = State.WAITING if status.awaits_approval or is_held_back else State.FAILED
        return Outcome(label=label, state=state, advice=ctx.take_advice(), error=convert(error))
    state = State.DONE if code == Exit.OK else State.ATTENTION
    return Outcome(label=label, state=state, advice=ctx.take_advice())


def deploy(
    ctx: StepContext, service: ServiceFiles, config: ServiceDescription, change: ServiceChange
) -> Task[int]:
    names.clear_withdrawn(ctx, service, config.place)
    defaults.delete_unwritten_record(ctx, service.label)
    deployed = yield from deployment.deploy(ctx, service, config, change)
    return deployment.print_outcome(ctx, deployed, checks_dns=False)


def publish(ctx: StepContext, site: publishing.Prepared) -> Task[int]:
    names.clear_withdrawn(ctx, site.service, site.config.place)
    deployed = yield from publishing.carry_out(ctx, site)
    assert deployed.change.site is not None
    _warn_if_unusable(ctx, deployed.change.site.verdict)
    return deployment.print_outcome(ctx, deployed, checks_dns=False)


def guard(
    ctx: StepContext, site: guarding.Prepared, allowed: tuple[str, ...], exposed: set[str]
) -> Task[int]:
    _, found = yield from guarding.carry_out(ctx, site, allowed, exposed)
    if found.lines:
        warn_of_open_site(ctx, site, found.lines[0])
    if site.other_end:
        ctx.screen.warn(ProblemCode.SITE_BROKEN, site.other_end)
    _warn_if_unusable(ctx, found.site.verdict)
    return result.print_problems(ctx, site.service, found)


def warn_of_open_site(ctx: StepContext, site: guarding.Prepared, lines: Lines) -> None:
    plan = site.plan
    ctx.screen.warn(
        ProblemCode.CHECK_AVOIDABLE,
        f"{plan.new.names[0]} is still open; add this {lines.place}, then "
        f"{result.describe_activation(plan.current.proxy)}, and repeat this command",
    )
    ctx.screen.print_multiline(lines.text.expandtabs(4).rstrip() + "\n")


def _warn_if_unusable(ctx: StepContext, verdict: Verdict) -> None:
    if verdict.problem:
        text = read_commands(f"{verdict.problem}; {verdict.step}")
        ctx.screen.warn(ProblemCode.SERVICE_PROBLEM, text)
    elif verdict.untested:
        ctx.screen.print_note(f"the site was not tested, because {verdict.untested}")


def delete(
    ctx: StepContext,
    service: ServiceFiles,
    config: ServiceDescription | None,
    command: str,
    *,
    keep_files: bool,
) -> Task[int]:
    was_issued = service.read_leaf() is not None
    deleted = yield from remove.delete(ctx, service, config, command, keep_files=keep_files)
    remove.print_removal(ctx, service.label, config, deleted.emptied, stays_valid=was_issued)
    return Exit.ATTENTION if site_records.read_own(ctx.home, service.label) else Exit.OK
