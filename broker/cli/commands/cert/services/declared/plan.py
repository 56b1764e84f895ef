"""What `cert apply` is about to do, and its words for that."""

import shlex
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import click

from broker.cli.commands.cert.services.declared import lists
from broker.cli.commands.cert.services.ownership import Dropped
from broker.cli.commands.cert.services.steps.entry import Entry, Kind
from broker.cli.commands.cert.services.steps.records import Action, OptionChange, Step
from broker.common.display.formatting import format_count
from broker.common.text import abbreviate_list

_SIGNS = {Action.ADD: "+", Action.CHANGE: "~", Action.REMOVE: "-"}
_EXPLAINED_OPTIONS = {"allow", "network"}
_OPENING = "OPENS TO EVERYONE on its networks, and ends its list"
_SHARERS_MIN = 3
_ANYWHERE = "every address, also on the internet"


@dataclass(frozen=True, kw_only=True)
class Proposal:
    """Everything that one answer agrees to.

    Attributes:
        steps: Also those of the services that match the file.
        syncs: What --sync-lists does.
        prunable: The services that only --prune would remove.
        kept: The services that the file has dropped, and that stay in spite of --prune.
    """

    host: str
    file: Path
    entries: Sequence[Entry]
    steps: Sequence[Step]
    comparison: lists.Comparison
    syncs: Sequence[lists.Change]
    prunable: Sequence[str]
    kept: Sequence[Dropped] = ()

    @property
    def changes(self) -> list[Step]:
        return [step for step in self.steps if step.action is not Action.NONE]

    def describe(self, step: Step) -> list[str]:
        """Return the clauses that say what a step does."""
        match step.action:
            case Action.ADD:
                return [self._describe_addition(step)]
            case Action.CHANGE:
                return list(self._iter_changes(step)) or ["is set up again"]
            case Action.REMOVE:
                return [_describe_removal(step)]
            case Action.NONE:
                return []

    def format_lines(self) -> list[str]:
        """Return a line for each service, and one for each change that many of them share."""
        shared = self._find_shared()
        rows = [
            (_SIGNS[step.action], step.label, own)
            for step in self.changes
            if (own := [clause for clause, key in self._pair_clauses(step) if key not in shared])
        ]
        rows += [("~", change.label, _describe_sync(change)) for change in self.syncs]
        width = max((len(label) for _, label, _ in rows), default=0)
        rows += [
            ("~", labels, [clause for clause, others in shared.items() if others == labels])
            for labels in dict.fromkeys(shared.values())
        ]
        return [f"{sign} {label:<{width}}  {'; '.join(clauses)}" for sign, label, clauses in rows]

    def _find_shared(self) -> dict[str, str]:
        """Return the labels, as text, for each clause that many have. An opening keeps its line."""
        sharers: dict[str, list[str]] = {}
        for step in self.changes:
            for _, clause in self._pair_clauses(step) if step.action is Action.CHANGE else ():
                sharers.setdefault(clause, []).append(step.label)
        return {
            clause: ", ".join(labels)
            for clause, labels in sharers.items()
            if len(labels) >= _SHARERS_MIN and clause != _OPENING
        }

    def _pair_clauses(self, step: Step) -> Iterator[tuple[str, str]]:
        """Pair each clause with the form that others can share, which has SITE for the label."""
        general = replace(
            step,
            gained=_generalize(step.gained, step.label),
            lost=_generalize(step.lost, step.label),
        )
        return zip(self.describe(step), self.describe(general), strict=True)

    def format_question(self) -> str:
        """Return the question about all but the openings, or "" if there is nothing else."""
        steps = [step for step in self.changes if not step.is_opening]
        if not (count := len(steps) + len(self.syncs)):
            return ""
        what = "this change" if count == 1 else f"these {count} changes"
        if removed := [step.label for step in steps if step.action is Action.REMOVE]:
            what += f" (removing {abbreviate_list(removed)})"
        reloads = dict.fromkeys(step.reload for step in steps if step.reload)
        return f"Apply {join_words([what, *reloads])}?"

    def _describe_addition(self, step: Step) -> str:
        names = ", ".join(step.urls or step.names) or "its granted names"
        if step.kind is Kind.SERVICE:
            return f"a certificate for {names}" + (f", in {step.place}" if step.place else "")
        subject = f"a guard for {names}" if step.kind is Kind.GUARD else names
        text = f"{subject} from {step.backend}"
        entry = next(entry for entry in self.entries if entry.label == step.label)
        if entry.options.get("is_backend_unverified"):
            text += " (not verified)"
        text += f", for {self._describe_audience(step)}"
        return text + (f", from {_ANYWHERE}" if "any" in step.networks_gained else "")

    def _describe_audience(self, step: Step) -> str:
        if not step.has_list:
            return "everyone"
        if (found := self.comparison.differences.get(step.label)) is None:
            return "those on its list"
        if names := found.addable if found.is_new else found.admitted:
            return join_words(names)
        if found.addable:
            return "nobody, because its earlier list is empty, and `allow` fills only a new one"
        return "nobody yet"

    def _iter_changes(self, step: Step) -> Iterator[str]:
        if step.is_opening:
            yield _OPENING
        elif step.has_list and (step.starts_list or _has_changed(step, "allow")):
            found = self.comparison.differences.get(step.label)
            is_empty = found and not (found.addable if found.is_new else found.admitted)
            yield f"admits {'' if is_empty else 'only '}{self._describe_audience(step)}"
        if step.gained:
            yield f"gains the {_name_all('name', step.gained)}"
        if step.lost:
            yield f"gives up the {_name_all('name', step.lost)}, and replaces its certificate"
        if step.networks_gained:
            yield f"also admits {_format_networks(step.networks_gained)}"
        if step.networks_lost and "any" not in step.networks_gained:
            yield f"no longer admits {_format_networks(step.networks_lost)}"
        if _has_changed(step, "network") and not (step.networks_gained or step.networks_lost):
            yield "admits the same networks, by another rule"
        others = (option for option in step.options if option.key not in _EXPLAINED_OPTIONS)
        yield from map(_describe_option, others)
        yield from step.repairs


def empty_unstarted(
    comparison: lists.Comparison, starting: Collection[str], still_open: Collection[str]
) -> lists.Comparison:
    """Count a missing list as an empty one, unless a step is to start it or its site stays open."""
    differences = {
        label: replace(found, is_new=found.is_new and label in starting)
        for label, found in comparison.differences.items()
        if label not in still_open
    }
    return replace(comparison, differences=differences)


def format_arguments(file: Path, *options: str) -> str:
    """Return the arguments of `certmesh` that repeat this run, with further options."""
    given = click.get_current_context().params
    flags = [f"--{name.replace('_', '-')}" for name in ("prune", "sync_lists") if given[name]]
    return shlex.join(("cert", "apply", str(file), *flags, *options))


def count_actions(steps: Sequence[Step], words: Sequence[str]) -> list[str]:
    """Return phrases such as "2 added". `words` are those for adding, changing and removing."""
    counts = (sum(step.action is action for step in steps) for action in _SIGNS)
    return [f"{count} {word}" for count, word in zip(counts, words, strict=True) if count]


def count_syncs(syncs: Sequence[lists.Change], word: str) -> list[str]:
    return [f"{format_count(len(syncs), 'list')} {word}"] if syncs else []


def join_words(words: Iterable[str]) -> str:
    *others, last = list(words) or [""]
    return f"{', '.join(others)} and {last}" if others else last


def _generalize(names: Sequence[str], label: str) -> tuple[str, ...]:
    return tuple(
        f"SITE{name.removeprefix(label)}" if name.startswith(f"{label}.") else name
        for name in names
    )


def _has_changed(step: Step, key: str) -> bool:
    return any(option.key == key for option in step.options)


def _name_all(noun: str, values: Sequence[str]) -> str:
    return f"{noun}{'s' if len(values) > 1 else ''} {join_words(values)}"


def _format_networks(networks: Sequence[str]) -> str:
    return _ANYWHERE if "any" in networks else join_words(networks)


def _describe_option(option: OptionChange) -> str:
    return f"{option.key}: {option.before or 'none'} -> {option.after or 'none'}"


def _describe_removal(step: Step) -> str:
    names = ", ".join(step.urls or step.names)
    subject = {Kind.SITE: "the site", Kind.GUARD: "the guard of", Kind.SERVICE: "the service"}
    text = f"removes {subject[step.kind]} {names or step.label}, with its key"
    return text + (" and its list" if step.has_list else "")


def _describe_sync(change: lists.Change) -> list[str]:
    clauses = [f"takes {join_words(change.removed)} off its list"] if change.removed else []
    if change.added:
        clauses.append(f"puts {join_words(change.added)} on its list")
    return clauses
