"""The context of one service among many, which neither prints nor asks."""

from dataclasses import dataclass, field
from typing import NamedTuple, override

from broker.cli.context import CLIContext
from broker.cli.terminal.output import Screen
from broker.common.sentences import Draft, Sentence, Wording
from broker.common.settings.sections import Settings


class Advice(NamedTuple):
    """A note, or with a `ProblemCode` a warning, and any `lines` of configuration to go below."""

    text: Wording
    code: str = ""
    lines: str = ""


@dataclass(frozen=True, slots=True)
class _Recorder(Screen):
    """Keeps notes and warnings. A step's outcome takes the place of its lines of results."""

    advice: list[Advice] = field(default_factory=list)

    @override
    def line(self, text: Draft = "") -> None:
        pass

    @override
    def print_note(self, text: Draft) -> None:
        if (sentence := Sentence(text)).text:
            self.advice.append(Advice(sentence))

    @override
    def warn(self, code: str, text: Draft, subject: str = "") -> None:
        self.advice.append(Advice(Sentence(text), code))

    @override
    def print_multiline(self, text: str) -> None:
        last = self.advice.pop() if self.advice else Advice("")
        self.advice.append(last._replace(lines=last.lines + text))


class StepContext(CLIContext):
    """Shares the settings of the command, whose one question has answered those of its steps."""

    def __init__(self, command: CLIContext) -> None:
        vars(self).update(vars(command), json=False, yes=True, no_input=True)
        self._command = command
        self._recorder = _Recorder(json=False, quiet=False, color="never")

    @property
    @override
    def screen(self) -> Screen:
        return self._recorder

    @property  # type: ignore[explicit-override]
    def settings(self) -> Settings:
        return self._command.settings

    @settings.setter
    def settings(self, settings: Settings) -> None:
        self._command.settings = settings

    @override
    def invalidate_settings(self) -> None:
        self._command.invalidate_settings()

    def take_advice(self) -> tuple[Advice, ...]:
        """Return what the step has said since the last call."""
        advice = tuple(self._recorder.advice)
        self._recorder.advice.clear()
        return advice
