"""`certmesh cert apply`: make this host's services match a file."""

import dataclasses
from collections.abc import Iterator, Sequence
from pathlib import Path

import click
from msgspec.structs import replace

from broker.cli.commands.cert.services import ownership
from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.commands.cert.services.declared import dns_advice, lists, plan, reading, report
from broker.cli.commands.cert.services.declared.plan import Proposal
from broker.cli.commands.cert.services.declared.wording import FileWording
from broker.cli.commands.cert.services.step_context import Advice
from broker.cli.commands.cert.services.steps import execution, health, planning
from broker.cli.commands.cert.services.steps.entry import Entry
from broker.cli.commands.cert.services.steps.records import Action, Outcome, Refusal, State, Step
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.common import sentences
from broker.common.errors import ConflictError, FileRejectedError, ForbiddenError, MeshError
from broker.common.sentences import Sentence, Wording, with_sudo
from broker.common.text import abbreviate_list
from broker.wire import stored_wording
from broker.wire.monitoring.problems import ProblemCode

_STILL_OPEN = Advice(
    "the site is still open to everyone, because it cannot get its list while its file is edited",
    ProblemCode.SERVICE_PROBLEM,
)


@click.command(
    "apply",
    cls=CommandWithGlobalOptions,
    epilog="`certmesh cert export` prints the file for the services that exist. --yes does not "
    "open a site that has a list.\n\n"
    "Exit status: 0 the host matches the file, 1 a service failed, 3 a dry run found a difference, "
    "a list differs or a site needs attention, 7 the file was refused, 9 waiting for approval or "
    "for the answer that opens a site.",
)
@click.argument("file", metavar="FILE")
@click.option("--dry-run", is_flag=True, help="Show the plan, and change nothing.")
@click.option(
    "--prune", is_flag=True, help="Remove the services that this file created and no longer has."
)
@click.option(
    "--sync-lists",
    is_flag=True,
    help="Take those off a site's list whom the file does not name. On the primary or a standby, "
    "also add those who were never taken off.",
)
@pass_session
def apply(ctx: CLIContext, *, file: str, dry_run: bool, prune: bool, sync_lists: bool) -> int:
    """Make this host's services match a file.

    FILE is TOML, with a table such as [sites.wiki] for each service, whose keys are the options of
    `cert add`. This shows the plan, asks once, and changes all the sites together. Services that
    the file does not have are left alone.
    """
    _require_root()
    services = ServiceFiles.open(ctx, ctx.create_api_client())
    proposal = _propose(ctx, services, Path(file).absolute(), prune=prune, sync_lists=sync_lists)
    report.print_plan(ctx, proposal)
    if dry_run:
        wording = FileWording(proposal.entries)
        unchanged = map(wording.adapt_outcome, health.assess(ctx, proposal.steps))
        return report.print_result(ctx, report.Run.preview(proposal, unchanged))

    if question := proposal.format_question():
        ctx.confirm(question)
    held = _confirm_openings(ctx, proposal)
    outcomes = _carry_out(ctx, services, proposal, held)
    synced: Sequence[lists.Change] = ()
    if proposal.syncs:
        synced = lists.sync(ctx.create_api_client(), services.host, proposal.comparison)
    run = report.Run(
        proposal=proposal,
        comparison=_compare_again(ctx, services, proposal, outcomes),
        syncs=synced,
        outcomes=outcomes,
        held=held,
    )
    gained = {name for step in run.completed for name in step.gained}
    return report.print_result(ctx, run, dns_advice.list_notes(ctx, services.directory, gained))


def _require_root() -> None:
    with run_as_root_if_started_as_root() as is_root:
        if not is_root:
            raise ForbiddenError("only root can apply a file", hint="repeat the command with sudo")


def _propose(
    ctx: CLIContext, services: ServiceFiles, file: Path, *, prune: bool, sync_lists: bool
) -> Proposal:
    entries, comparison = _read(ctx, services.host, file)
    if prune and not entries:
        raise FileRejectedError(
            f"{file} has no services, so --prune would remove all that it created; nothing was "
            "changed",
            hint=t"check the file; to remove a service, run: "
            t"{ctx.format_command('cert remove SERVICE')}",
        )
    dropped = ownership.list_dropped(ctx.home, file, {entry.label for entry in entries})
    prunable = [service.label for service in dropped if service.is_prunable]
    removed = prunable if prune else []
    steps, refusals = planning.plan(ctx, entries, removed, command=plan.format_arguments(file))
    if refusals and prunable and not prune:
        refusals = _advise_pruning(ctx, file, entries, prunable, refusals)
    if refusals:
        raise _build_refusal(file, entries, refusals)
    starting = {step.label for step in steps if step.starts_list}
    if comparison.failure and (starting or sync_lists):
        raise comparison.failure
    still_open = _find_still_open(entries, steps)
    steps = tuple(
        dataclasses.replace(step, remarks=(*step.remarks, _STILL_OPEN))
        if step.label in still_open
        else step
        for step in steps
    )
    comparison = plan.empty_unstarted(comparison, starting, still_open)
    return Proposal(
        host=services.host,
        file=file,
        entries=entries,
        steps=tuple(map(FileWording(entries).adapt_step, steps)),
        comparison=comparison,
        syncs=comparison.plan_sync() if sync_lists else (),
        prunable=[] if prune else prunable,
        kept=[service for service in dropped if prune and not service.is_prunable],
    )


def _advise_pruning(
    ctx: CLIContext,
    file: Path,
    entries: Sequence[Entry],
    prunable: Sequence[str],
    refusals: Sequence[Refusal],
) -> tuple[Refusal, ...]:
    """Plan again with --prune, since the obstacle may be a service that the file has dropped."""
    arguments = plan.format_arguments(file, "--prune")
    remaining = planning.plan(ctx, entries, prunable, command=arguments).refusals
    hint = Sentence(
        t"{file.name} no longer has {abbreviate_list(prunable)}; to remove what it has dropped, "
        t"run: {with_sudo(ctx.format_command(arguments))}"
    )
    refused = {label for refusal in refusals for label in refusal.labels}
    advised = [refusal for refusal in remaining if refused.intersection(refusal.labels)]
    cured = refused.difference(*(refusal.labels for refusal in advised))
    for refusal in refusals:
        if labels := tuple(label for label in refusal.labels if label in cured):
            error = ConflictError(refusal.error.marked_detail, hint=hint)
            advised.append(Refusal(labels, error))
    return tuple(advised)


def _find_still_open(entries: Sequence[Entry], steps: Sequence[Step]) -> set[str]:
    """Return the sites that the file gives a list, and that an edit keeps without one."""
    guarded = {entry.label for entry in entries if lists.get_audience(entry) is not None}
    return guarded & {step.label for step in steps if step.is_edited and not step.has_list}


def _read(ctx: CLIContext, host: str, file: Path) -> tuple[Sequence[Entry], lists.Comparison]:
    """Compare the lists while reading, so that one run shows unknown people and other faults."""
    comparison = lists.Comparison(differences={})

    def check(entries: Sequence[Entry]) -> Iterator[tuple[str, str]]:
        nonlocal comparison
        comparison = lists.compare(ctx.create_api_client(), host, entries)
        for fault in comparison.faults:
            text = ctx.adapt_commands(_format_cause(fault)).text
            places = (entry.locate("allow") for entry in entries)
            place = next(place for place in places if text.startswith(f"{place}: "))
            yield place, text.removeprefix(f"{place}: ")

    entries = reading.read(ctx, file, check)
    return entries, comparison


def _build_refusal(
    file: Path, entries: Sequence[Entry], refusals: Sequence[Refusal]
) -> FileRejectedError:
    places = {entry.label: entry.locate() for entry in entries}
    wording = FileWording(entries)
    lines: list[Wording] = [f"{file} cannot be applied, so nothing was changed:"]
    for labels, error, settings in refusals:
        place = places.get(labels[0], str(file))
        subject = abbreviate_list(labels, report.LABELS_SHOWN_MAX)
        lines.append(Sentence(t"{place}: {subject}: {wording.adapt(_format_cause(error))}"))
        lines += (f"  {line}" for line in settings.expandtabs(4).splitlines())
    return FileRejectedError(
        sentences.join("\n  ", lines), hint="correct that, and repeat this command"
    )


def _format_cause(error: MeshError) -> Sentence:
    return stored_wording.strip_refusal_phrases(report.format_error(error))


def _confirm_openings(ctx: CLIContext, proposal: Proposal) -> list[str]:
    """Return the sites that stay guarded. Only a person can agree, whatever --yes says."""
    labels = [step.label for step in proposal.changes if step.is_opening]
    if not labels or not ctx.is_interactive:
        return labels
    question = f"Open {plan.join_words(labels)} to everyone, without a client certificate?"
    return [] if click.confirm(question, err=True) else labels


def _carry_out(
    ctx: CLIContext, services: ServiceFiles, proposal: Proposal, held: Sequence[str]
) -> dict[str, Outcome]:
    steps = [step for step in proposal.steps if step.label not in held]
    new = [step.label for step in steps if step.action is Action.ADD and not step.exists]
    ownership.record(ctx.home, proposal.file, {entry.label for entry in proposal.entries}, new)
    outcomes: dict[str, Outcome] = {}
    try:
        outcomes = {outcome.label: outcome for outcome in execution.carry_out(ctx, steps)}
    finally:
        removed = [s.label for s in steps if s.action is Action.REMOVE and _is_done(s, outcomes)]
        for label in (*new, *removed):
            ownership.forget_if_gone(ctx.home, replace(services, label=label))
    wording = FileWording(proposal.entries)
    return {label: wording.adapt_outcome(outcome) for label, outcome in outcomes.items()}


def _is_done(step: Step, outcomes: dict[str, Outcome]) -> bool:
    outcome = outcomes.get(step.label)
    return outcome is not None and outcome.state in {State.DONE, State.ATTENTION}


def _compare_again(
    ctx: CLIContext, services: ServiceFiles, proposal: Proposal, outcomes: dict[str, Outcome]
) -> lists.Comparison:
    if not (proposal.changes or proposal.syncs):
        return proposal.comparison
    comparison = lists.compare(ctx.create_api_client(), services.host, proposal.entries)
    starting = [s.label for s in proposal.steps if s.starts_list and not _is_done(s, outcomes)]
    still_open = _find_still_open(proposal.entries, proposal.steps)
    return plan.empty_unstarted(comparison, starting, still_open)
