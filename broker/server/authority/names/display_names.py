"""Choose how each person's name is shown: as it was typed, and unlike anybody else's.

An earlier release or a merge can store two people whose names look alike. They stay two people.
"""

import unicodedata
from collections import Counter
from collections.abc import Sequence
from functools import reduce
from operator import and_

from broker.common import folding
from broker.server.authority.names import owners
from broker.server.ledger.ledger import Ledger

NAMES_MAX = 1_500
"""With this limit, the names fit in a message beside a full list of owners."""
DIFFERENCES_MAX = 2


class DisplayNames:
    """The names that are not shown as they are stored, read again when the journal grows."""

    def __init__(self) -> None:
        self._version = ""
        self._names: dict[str, str] = {}

    def get(self, ledger: Ledger, now: int) -> dict[str, str]:
        if self._version != ledger.mesh_state_cache_key:
            self._names = _read(ledger, now)
            self._version = ledger.mesh_state_cache_key
        return self._names


def _read(ledger: Ledger, now: int) -> dict[str, str]:
    typed = ledger.list_typed_names()
    marked = {}
    for group in _group_look_alikes(ledger, now):
        for person, difference in zip(group, _describe_differences(group), strict=True):
            marked[person] = f"{typed.pop(person, person)} ({difference})"
    newest_first = reversed(typed.items())
    return dict([*marked.items(), *newest_first][:NAMES_MAX])


def _group_look_alikes(ledger: Ledger, now: int) -> list[list[str]]:
    groups: dict[str, list[str]] = {}
    for person in ledger.list_stored_people():
        groups.setdefault(folding.fold(person), []).append(person)
    alike = [group for group in groups.values() if len(set(map(str.lower, group))) > 1]
    if not alike:
        return []
    shown = owners.list_people(ledger, now).union(ledger.list_device_owners_not_ended())
    current = (sorted(shown.intersection(group)) for group in alike)
    return [group for group in current if len(group) > 1]


def _describe_differences(group: Sequence[str]) -> list[str]:
    """Name the characters that set each name apart, or else spell out all the names."""
    common = reduce(and_, map(Counter, group))
    texts = [_describe_characters(Counter(person) - common) for person in group]
    if len(set(texts)) == len(texts):
        return texts
    return [ascii(person).replace(" ", "\N{OPEN BOX}") for person in group]


def _describe_characters(extra: Counter[str]) -> str:
    names = [
        "an extra space" if char == " " else unicodedata.name(char, ascii(char)).lower()
        for char in extra
        if char == " " or not char.isascii()
    ]
    return f"with {' and '.join(names[:DIFFERENCES_MAX])}" if names else "plain spelling"
