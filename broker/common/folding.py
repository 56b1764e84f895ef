"""Fold text that people read as the same into one form, to compare, search and sort it.

A folded name is never stored, and never decides access: that always compares the stored key.
"""

import re
import unicodedata

from broker.common.text import INVISIBLE_CHARS

_IGNORED = INVISIBLE_CHARS | {0x200C: None, 0x200D: None, 0x2019: "'"}
_ACCENTS = re.compile("[\u0300-\u036f\u05b0-\u05bc\u064b-\u0655]")
"""Also the optional vowels of Hebrew and Arabic. The marks of Thai or Hindi are not accents."""
_BASE_LETTERS = str.maketrans(
    {"æ": "ae", "đ": "d", "ð": "d", "ħ": "h", "ł": "l", "ø": "o", "œ": "oe", "þ": "th"}
    | {"\u0131": "i", "\u06cc": "\u064a", "\u06a9": "\u0643"}
)
"""Letters that Unicode does not decompose. The last are dotless i, and Persian yeh and kaf."""


def fold(text: str) -> str:
    """Remove differences of Unicode form, case, spacing and invisible characters.

    This is the compatibility caseless match of the Unicode Standard (section 3.13, D146).
    """
    if not text.isascii():
        text = unicodedata.normalize("NFKD", text.translate(_IGNORED))
        # A capital I with a dot folds to an i with a second dot, which no font shows.
        text = unicodedata.normalize("NFKC", text.casefold().replace("i\u0307", "i"))
    return " ".join(text.casefold().split())


def fold_accents(text: str) -> str:
    """Fold `text`, and also remove its accents. This is the form for searching and sorting."""
    folded = fold(text)
    if folded.isascii():
        return folded
    letters = _ACCENTS.sub("", unicodedata.normalize("NFD", folded))
    return unicodedata.normalize("NFC", letters.translate(_BASE_LETTERS))


def sort_key(text: str) -> tuple[str, str]:
    return fold_accents(text), text


def matches(query: str, *texts: str) -> bool:
    """Return whether each word of `query` occurs in one of `texts`."""
    words = fold_accents(query).split()
    row = fold_accents(" ".join(texts)) if words else ""
    return all(word in row for word in words)
