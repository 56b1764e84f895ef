"""What `cert apply` prints. Advice that is the same for many services appears once."""

import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from broker.cli.commands.cert.services.declared import lists, plan, result
from broker.cli.commands.cert.services.declared.plan import Proposal
from broker.cli.commands.cert.services.ownership import Dropped
from broker.cli.commands.cert.services.step_context import Advice
from broker.cli.commands.cert.services.steps.entry import Kind
from broker.cli.commands.cert.services.steps.records import Action, Outcome, State, Step
from broker.cli.context import CLIContext
from broker.cli.terminal.json_output import to_json_value
from broker.common import sentences
from broker.common.display.formatting import format_count
from broker.common.errors import MeshError
from broker.common.sentences import Command, Sentence, Wording, with_sudo
from broker.common.text import abbreviate_list
from broker.wire.monitoring.problems import ProblemCode

LABELS_SHOWN_MAX = 8
_PLAIN_APPROVAL = re.compile(r"approval approve \w+\b(?! --share)")
"""In the primary's hint. `approval approve --from` cannot consent to a shared name."""
_KINDS: Mapping[Kind, result.ServiceKind] = {
    Kind.SITE: "site",
    Kind.GUARD: "guard",
    Kind.SERVICE: "service",
}


@dataclass(frozen=True, kw_only=True)
class Run:
    """What has come of a proposal.

    Attributes:
        outcomes: By label. A site that was held has none.
        held: The guarded sites whose opening was not confirmed.
        comparison: The lists as they are now.
    """

    proposal: Proposal
    comparison: lists.Comparison
    syncs: Sequence[lists.Change]
    outcomes: Mapping[str, Outcome] = field(default_factory=dict)
    held: Sequence[str] = ()
    dry_run: bool = False

    @classmethod
    def preview(cls, proposal: Proposal, unchanged: Iterable[Outcome]) -> Run:
        """Return a dry run. Its only outcomes are those of the services that need no change."""
        return cls(
            proposal=proposal,
            comparison=proposal.comparison,
            syncs=proposal.syncs,
            outcomes={outcome.label: outcome for outcome in unchanged},
            dry_run=True,
        )

    @property
    def completed(self) -> list[Step]:
        changes = self.proposal.changes
        return [step for step in changes if self.get_state(step) in {"done", "attention"}]

    @property
    def synced(self) -> list[lists.Change]:
        return [change for change in self.syncs if change.removed or change.added]

    @property
    def drifted(self) -> list[lists.Difference]:
        return [found for found in self.comparison.differences.values() if found.has_drift]

    @property
    def has_drift(self) -> bool:
        is_edited = any(step.is_edited for step in self.proposal.steps)
        return is_edited or len(self.completed) < len(self.proposal.changes) or bool(self.drifted)

    def get_state(self, step: Step) -> result.ServiceState:
        if step.label in self.held:
            return "held"
        outcome = self.outcomes.get(step.label)
        if step.action is Action.NONE and (outcome is None or outcome.state is State.DONE):
            return "unchanged"
        return outcome.state.value if outcome else "planned"


def print_plan(ctx: CLIContext, proposal: Proposal) -> None:
    """With --json, the plan goes to stderr, so that a question still follows what it is about."""
    for line in proposal.format_lines():
        (ctx.screen.print_note if ctx.json else ctx.screen.line)(line)
    _print_advice(ctx, ((step.label, one) for step in proposal.changes for one in step.remarks))


def print_result(ctx: CLIContext, run: Run, notes: Iterable[Wording] = ()) -> int:
    """Print what is left to do, then the summary, and return the exit status."""
    _print_advice(ctx, _iter_advice(run))
    _print_advice(ctx, ((label, _advise_opening(ctx, run, label)) for label in run.held))
    _print_lists(ctx, run)
    for note in notes:
        ctx.screen.print_note(note)
    file = run.proposal.file
    if prunable := run.proposal.prunable:
        command = with_sudo(ctx.format_command(plan.format_arguments(file, "--prune")))
        ctx.screen.print_note(
            t"{file.name} no longer has {abbreviate_list(prunable, LABELS_SHOWN_MAX)}, which it "
            t"created; to remove what it has dropped, run: {command}"
        )
    for service in run.proposal.kept:
        ctx.screen.print_note(_explain_kept(ctx, service))
    document = _build_document(ctx, run)
    if ctx.json:
        ctx.screen.print_json_at_end("cert-apply", to_json_value(document))
    else:
        ctx.screen.line(_summarize(run, document))
    return document.exit_status


def _explain_kept(ctx: CLIContext, service: Dropped) -> Sentence:
    reason = "a command created it, and not a file"
    if service.other_files:
        reason = f"it was also applied from {abbreviate_list(service.other_files)}"
    command = with_sudo(ctx.format_command(f"cert remove {service.label}"))
    return Sentence(t"{service.label} stays, because {reason}; to remove it, run: {command}")


def format_error(error: MeshError) -> Sentence:
    return sentences.join("; ", filter(None, (error.marked_detail, error.marked_hint)))


def _iter_advice(run: Run) -> Iterator[tuple[str, Advice]]:
    """Yield each outcome's error and advice. Several waiting requests share one command."""
    waiting = {label for label, outcome in run.outcomes.items() if _awaits_approval(outcome)}
    approve = Command(f"certmesh approval approve --from {run.proposal.host}", on="the CA")
    together = Sentence(t"their new names need approval; {approve}; then repeat this command")
    for label, outcome in run.outcomes.items():
        if outcome.error:
            is_shared = label in waiting and len(waiting) > 1
            text = together if is_shared else format_error(outcome.error)
            yield label, Advice(text, ProblemCode.SERVICE_PROBLEM)
        yield from ((label, advice) for advice in outcome.advice)


def _awaits_approval(outcome: Outcome) -> bool:
    hint = outcome.error.hint if outcome.error else ""
    return outcome.state is State.WAITING and bool(_PLAIN_APPROVAL.search(hint))


def _advise_opening(ctx: CLIContext, run: Run, label: str) -> Advice:
    command = with_sudo(ctx.format_command(f"cert edit {label} --unset allow"))
    return Advice(
        Sentence(
            t"the site stays as it was, because nobody has confirmed its opening, which --yes "
            t"cannot do; correct its allow in {run.proposal.file.name}, or to open it, run: "
            t"{command}"
        ),
        ProblemCode.SERVICE_PROBLEM,
    )


def _print_advice(ctx: CLIContext, pairs: Iterable[tuple[str, Advice]]) -> None:
    groups: dict[Advice, list[str]] = {}
    for label, advice in pairs:
        groups.setdefault(advice, []).append(label)
    for advice, labels in groups.items():
        sys.stdout.flush()  # in a pipe, stderr would overtake it
        text = Sentence(t"{abbreviate_list(labels, LABELS_SHOWN_MAX)}: {advice.text}")
        if advice.code:
            ctx.screen.warn(advice.code, text, labels[0] if len(labels) == 1 else "")
        else:
            ctx.screen.print_note(text)
        if advice.lines and not ctx.json:
            ctx.screen.print_multiline(advice.lines.expandtabs(4))
    sys.stdout.flush()


def _print_lists(ctx: CLIContext, run: Run) -> None:
    code = ProblemCode.SERVICE_PROBLEM
    _print_advice(
        ctx, ((one.label, Advice(format_error(one.error), code)) for one in run.syncs if one.error)
    )
    if failure := run.comparison.failure:
        ctx.screen.warn(code, t"the lists were not compared with the file: {format_error(failure)}")
    planned = {change.label: change for change in run.syncs} if run.dry_run else {}
    left = [found for found in run.drifted if not _is_settled_by(found, planned.get(found.label))]
    for found in left:
        ctx.screen.warn(code, f"{found.label}: {_describe_drift(found)}", found.label)
        for advice in found.iter_advice():
            ctx.screen.print_note(t"  {advice}")
    if run.comparison.plan_sync() and not run.proposal.syncs:
        arguments = plan.format_arguments(run.proposal.file, "--sync-lists")
        command = with_sudo(ctx.format_command(arguments))
        ctx.screen.print_note(t"if the file is right, and not the lists, run: {command}")


def _is_settled_by(found: lists.Difference, change: lists.Change | None) -> bool:
    return change is not None and set(found.missing) <= set(change.added)


def _describe_drift(found: lists.Difference) -> str:
    parts = [f"also has {plan.join_words(found.surplus)}"] if found.surplus else []
    if found.missing:
        parts.append(f"lacks {plan.join_words(found.missing)}")
    return f"compared with the file, its list {', and '.join(parts)}"


def _summarize(run: Run, document: result.FileApplied) -> str:
    states: list[str] = [service.state for service in document.services]
    if run.dry_run:
        parts = plan.count_actions(run.proposal.changes, ("to add", "to change", "to remove"))
        parts += plan.count_syncs(run.synced, "to sync")
    else:
        parts = plan.count_actions(run.completed, ("added", "changed", "removed"))
        parts += plan.count_syncs(run.synced, "synced")
    for state, word in (("waiting", "awaiting approval"), ("held", "held"), ("failed", "failed")):
        if count := states.count(state):
            parts.append(f"{count} {word}")
    unchanged = len(run.proposal.steps) - len(run.proposal.changes)
    if not parts:
        parts.append(f"no changes to {format_count(unchanged, 'service')}")
    elif unchanged:
        parts.append(f"{unchanged} unchanged")
    clauses = [f"{run.proposal.file.name}: {', '.join(parts)}"]
    if count := states.count("attention"):
        clauses.append(f"{format_count(count, 'needs', 'need')} attention")
    if document.kept:
        clauses.append(f"{abbreviate_list(document.kept, LABELS_SHOWN_MAX)} not pruned")
    if document.lists:
        clauses.append(format_count(len(document.lists), "list differs", "lists differ"))
    if run.dry_run and document.changed:
        clauses.append("nothing was changed")
    return "; ".join(clauses)


def _build_document(ctx: CLIContext, run: Run) -> result.FileApplied:
    changes = run.proposal.changes
    has_requested = any(run.get_state(step) == "waiting" and not step.exists for step in changes)
    has_changed = bool(changes) if run.dry_run else bool(run.completed) or has_requested
    return result.FileApplied(
        file=str(run.proposal.file),
        services=tuple(_describe_service(ctx, run, step) for step in run.proposal.steps),
        lists=None if run.comparison.failure else tuple(map(_describe_list, run.drifted)),
        synced=tuple(
            result.SyncedList(
                service=change.label,
                removed=change.removed,
                added=change.added,
                error=change.error.detail if change.error else "",
            )
            for change in run.syncs
        ),
        prunable=tuple(run.proposal.prunable),
        kept=tuple(service.label for service in run.proposal.kept),
        changed=has_changed or bool(run.synced),
        drift=run.has_drift,
        dry_run=run.dry_run,
    )


def _describe_service(ctx: CLIContext, run: Run, step: Step) -> result.AppliedService:
    outcome = run.outcomes.get(step.label)
    error = outcome.error if outcome else None
    advice = list(outcome.advice) if outcome else []
    if step.label in run.held:
        advice.append(_advise_opening(ctx, run, step.label))
    warnings = "; ".join(str(one.text) for one in advice if one.code)
    return result.AppliedService(
        service=step.label,
        kind=_KINDS[step.kind],
        action=step.action.value,
        state=run.get_state(step),
        names=step.names,
        gained=step.gained,
        lost=step.lost,
        urls=step.urls,
        backend=step.backend,
        changes=tuple(run.proposal.describe(step)),
        detail=error.detail if error else warnings,
        hint=error.hint if error else "",
        lines="".join(one.lines for one in dict.fromkeys((*step.remarks, *advice))),
    )


def _describe_list(found: lists.Difference) -> result.DifferingList:
    advice = map(Sentence, found.iter_advice())
    return result.DifferingList(
        service=found.label,
        surplus=found.surplus,
        addable=() if found.is_new else found.addable,
        withdrawn=found.left_out,
        commands=tuple(one.text[span.start : span.end] for one in advice for span in one.commands),
    )
