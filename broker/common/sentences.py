"""Text that knows where its commands are. No I/O.

A message is written once, with a plain `certmesh ...`, which is what JSON and logs contain. Each
reader needs something else before the arguments, such as `sudo` or `--home`. The writer therefore
marks each command, and `display.hints` formats it last:

    hint = Sentence(t"choose another host: {Command('certmesh host list')}")

A t-string keeps the marks of what it includes, and so do `+` and `join`. An f-string would lose
them, so the type check refuses a `Sentence` in one. Use `str` where only the text is wanted.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, NamedTuple, override

if TYPE_CHECKING:  # importing `string` would slow down every command
    from string.templatelib import Template

THIS_HOST = ("this host", "this node")
_CONVERSIONS: dict[str, Callable[[object], str]] = {"a": ascii, "r": repr, "s": str}


class CommandSpan(NamedTuple):
    """The place of a command line in a text, in code points, and the host to run it on.

    `host` is a name or a description such as `the primary`, and is empty if the text does not say.
    `is_host_after` means that `, on HOST` follows the command.
    """

    start: int
    end: int
    host: str = ""
    is_host_after: bool = False


type Wording = str | Sentence
"""A text that may have commands. A `str` has none."""
type Draft = Wording | Template
"""What can become a `Sentence`. Only parameters have this type."""


class Sentence:
    """An immutable text, and the spans of its commands in order."""

    __slots__ = ("commands", "text")
    text: str
    commands: tuple[CommandSpan, ...]

    def __init__(self, draft: Draft = "", commands: Iterable[CommandSpan] = ()) -> None:
        """Join the parts of `draft`. `commands` are those of a `str` that came with them."""
        if isinstance(draft, str):
            self.text = draft
            self.commands = tuple(_iter_valid(commands, len(draft)))
        else:
            whole = draft if isinstance(draft, Sentence) else join("", _iter_template(draft))
            self.text = whole.text
            self.commands = whole.commands

    @override
    def __str__(self) -> str:
        return self.text

    @override
    def __repr__(self) -> str:
        return f"Sentence({self.text!r}, {self.commands!r})"

    @override
    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Sentence):
            return NotImplemented
        return (self.text, self.commands) == (other.text, other.commands)

    @override
    def __hash__(self) -> int:
        return hash(self.text)

    def __len__(self) -> int:
        return len(self.text)

    def __add__(self, other: Draft) -> Sentence:
        return join("", (self, other))

    def __radd__(self, other: str) -> Sentence:
        return join("", (other, self))

    def cut(self, limit: int) -> Sentence:
        """Return the first `limit` characters. Half a command is left unmarked."""
        return Sentence(self.text[:limit], self.commands)

    def truncate(self, limit: int) -> Sentence:
        """Like `cut`, but end with "..." if something is missing."""
        return self if len(self) <= limit else self.cut(limit - 3) + "..."

    def format(self, **values: object) -> Sentence:
        """Fill in the placeholders of a constant, as `str.format` does."""
        return self.map_parts(lambda part: part.format(**values))

    def map_parts(self, change: Callable[[str], str]) -> Sentence:
        """Apply `change` to the prose, to each command line and to each host."""
        return self._map(change, change)

    def map_commands(self, change: Callable[[str], str]) -> Sentence:
        """Apply `change` to each command line."""
        return self._map(change, str)

    def assume_host(self, host: str) -> Sentence:
        """Mark the commands that name no other host as being for `host`. The text stays."""
        spans = (
            span._replace(host=host)
            if span.host in {"", *THIS_HOST} and not span.is_host_after
            else span
            for span in self.commands
        )
        return Sentence(self.text, spans)

    def _map(self, change_line: Callable[[str], str], change: Callable[[str], str]) -> Sentence:
        parts: list[Wording] = []
        position = 0
        for span in self.commands:
            line = change_line(self.text[span.start : span.end])
            moved = CommandSpan(0, len(line), change(span.host), span.is_host_after)
            parts += [change(self.text[position : span.start]), Sentence(line, [moved])]
            position = span.end
        return join("", (*parts, change(self.text[position:])))


class Command(Sentence):
    """One command line, such as `certmesh host list`, and the host to run it `on`, if any.

    That reads `on HOST: LINE`. With `host_last` it reads `LINE, on HOST`, which has to end its
    clause, and is not shown on that host itself.
    """

    __slots__ = ()

    def __init__(self, line: str, *, on: str = "", host_last: bool = False) -> None:
        before = f"on {on}: " if on and not host_last else ""
        after = f", on {on}" if on and host_last else ""
        span = CommandSpan(len(before), len(before + line), on, is_host_after=bool(after))
        super().__init__(before + line + after, [span])


type FormatCommand = Callable[[str], Sentence]
"""Turns arguments into a command. The CLI's version adds the user's `--home`."""


def format_command(arguments: str) -> Sentence:
    return Command(f"certmesh {arguments}")


def join(separator: str, drafts: Iterable[Draft]) -> Sentence:
    """Join texts as `str.join` does, and keep their commands."""
    texts = []
    commands: list[CommandSpan] = []
    offset = 0
    for part in map(Sentence, drafts):
        commands += (c._replace(start=c.start + offset, end=c.end + offset) for c in part.commands)
        texts.append(part.text)
        offset += len(part) + len(separator)
    return Sentence(separator.join(texts), commands)


def with_sudo(command: Wording) -> Sentence:
    """Return a command for root to run."""
    return Sentence(command).map_commands(lambda line: f"sudo {line}")


def on_host(host: str, draft: Draft) -> Sentence:
    """Begin with `on HOST: `, which applies to each command that names no other host."""
    return f"on {host}: " + assign_host(host, draft)


def assign_host(host: str, draft: Draft) -> Sentence:
    """Say where the commands run that name no other host, and leave the text as it is."""
    sentence = Sentence(draft)
    spans = (c._replace(host=host) if c.host in {"", *THIS_HOST} else c for c in sentence.commands)
    return Sentence(sentence.text, spans)


def _iter_template(template: Template) -> Iterator[Draft]:
    for part in template:
        if isinstance(part, str):
            yield part
            continue
        value = _CONVERSIONS[part.conversion](part.value) if part.conversion else part.value
        has_parts = isinstance(value, (Sentence, type(template)))
        yield value if has_parts else format(value, part.format_spec)


def _iter_valid(spans: Iterable[CommandSpan], length: int) -> Iterator[CommandSpan]:
    """Skip a span that is empty, overlaps another or leaves the text. A peer may send any."""
    position = 0
    for span in spans:
        if position <= span.start < span.end <= length:
            position = span.end
            yield span
