"""Turn advice on options into advice on a file's keys, since the next run would undo an edit."""

import dataclasses
import json
from collections.abc import Iterable, Sequence

from broker.cli.commands.cert.services.declared import keys
from broker.cli.commands.cert.services.step_context import Advice
from broker.cli.commands.cert.services.steps.entry import Entry, Kind
from broker.cli.commands.cert.services.steps.records import Outcome, Step
from broker.common.sentences import Sentence, Wording
from broker.wire import stored_wording


class FileWording:
    def __init__(self, entries: Iterable[Entry]) -> None:
        self._kinds = {entry.label: entry.kind for entry in entries}
        self._keys = {name: key for kind in Kind for name, key in keys.list_for(kind).items()}

    def adapt(self, text: Wording) -> Sentence:
        edited = stored_wording.replace_edits(Sentence(text), self._format_edit)
        return stored_wording.replace_options(edited, self._format_key)

    def adapt_step(self, step: Step) -> Step:
        return dataclasses.replace(step, remarks=self._adapt_advice(step.remarks))

    def adapt_outcome(self, outcome: Outcome) -> Outcome:
        if outcome.error:
            outcome.error.marked_hint = self.adapt(outcome.error.marked_hint)
        return dataclasses.replace(outcome, advice=self._adapt_advice(outcome.advice))

    def _adapt_advice(self, advice: Sequence[Advice]) -> tuple[Advice, ...]:
        return tuple(one._replace(text=self.adapt(one.text)) for one in advice)

    def _format_key(self, name: str, value: str) -> str:
        """Return "" for an option that no file has."""
        if (key := self._keys.get(name)) is None:
            return ""
        if key.is_flag:
            return f"`{name} = true`"
        if not value:
            return f"`{name}`"
        return f"`{name} = {value if value.isdecimal() else json.dumps(value)}`"

    def _format_edit(self, label: str, name: str, value: str) -> str:
        kind = self._kinds.get(label)
        if kind is None or name not in keys.list_for(kind):
            return ""
        return f"set {self._format_key(name, value)} in [{kind.value}.{label}]"
