"""Base classes of everything that crosses a process or node boundary."""

from collections.abc import Callable
from typing import Any, override

import msgspec

from broker.wire.command_spans import Commands, Marked
from broker.wire.ids import Count, Text


def with_schema_name[C: type](name: str) -> Callable[[C], C]:
    """Return a class decorator that sets a struct's name in the OpenAPI and JSON schemas.

    Schema names must not change, even if the Python class is renamed.
    """

    def rename(cls: C) -> C:
        cls.__name__ = name
        return cls

    return rename


def copy_fields[S: msgspec.Struct](kind: type[S], source: msgspec.Struct, /, **given: object) -> S:
    """Return a `kind` with the values `given`, and its other fields as they are in `source`.

    This converts between a body and a message that inherits from it. A field that `source` lacks
    must be given, even if it has a default.
    """
    copied = {name: getattr(source, name) for name in kind.__struct_fields__ if name not in given}
    return kind(**copied, **given)


class RedactedRepr:
    """A mixin whose repr hides all fields, to keep secrets out of logs and tracebacks."""

    __slots__ = ()

    @override
    def __repr__(self) -> str:
        return f"{type(self).__name__}(...)"

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        """Return no fields, so that `rich` does not print the secrets that `repr` hides."""
        return []


class Body(msgspec.Struct, frozen=True):
    """An untagged struct: part of a message, or a JSON body exchanged between nodes."""


class Message(msgspec.Struct, frozen=True, tag_field="kind"):
    """A struct that is identified on the wire by its `kind` tag."""


class Request(Message, frozen=True):
    """A message from a worker or the CLI to the broker. It gets exactly one reply."""


class Reply(Message, frozen=True):
    """The broker's answer to a request."""


class Event(Message, frozen=True):
    """A broadcast from the broker. A lost event only delays work until the next poll."""


class JournalRecord(Message, frozen=True):
    """The payload of one journal entry: an immutable record of something that happened."""


class Ack(Reply, frozen=True, tag="ack"):
    """The request succeeded and has no result."""


class ErrorReply(Reply, frozen=True, tag="fault"):
    """An error reply: the wire form of a `MeshError`.

    `already` is true if the requested state already holds, so nothing is wrong. `reason` tells
    apart errors with the same code, and may be empty. `names` are the certificate names that were
    refused.
    """

    code: Text
    detail: Text
    hint: Text = ""
    retry_after_ms: Count = 0
    already: bool = False
    reason: Text = ""
    names: tuple[Text, ...] = ()
    detail_commands: Commands = None
    hint_commands: Commands = None

    marked_detail = Marked("detail")

    marked_hint = Marked("hint")
