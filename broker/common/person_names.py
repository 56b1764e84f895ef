"""Turn a person's name, as it was typed, into the key that is stored or the text of an error."""

import unicodedata

from broker.common.display.formatting import find_unprintable

QUOTED_LENGTH_MAX = 80


def replace_spaces(name: str) -> str:
    """Turn every space into an ordinary one. A Japanese keyboard types U+3000, for example."""
    if name.isascii():
        return name
    return "".join(" " if unicodedata.category(char) == "Zs" else char for char in name)


def normalize(name: str) -> str:
    return replace_spaces(name).strip().lower()


def quote(name: str) -> str:
    """Quote a name for an error, with each invisible character as its code point."""
    shown = replace_spaces(name[:QUOTED_LENGTH_MAX])
    while char := find_unprintable(shown):
        shown = shown.replace(char, f"<U+{ord(char):04X}>")
    return f"'{shown}'"
