"""Which texts read the same."""

import pytest

from broker.common import folding
from broker.common.display.formatting import escape_for_terminal


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("Zoe Smith", " zoe \u00a0smith"),
        ("Renée", "RENE\u0301E"),
        ("anna", "\uff41n\u200dna"),
        ("İpek", "ipek"),
        ("o'neil", "O\u2019Neil"),
        ("νίκος", "νίκοσ"),
    ],
)
def test_look_alikes_fold_to_one_form(one, other):
    assert folding.fold(one) == folding.fold(other)


@pytest.mark.parametrize(
    ("word", "name"), [("σοφια", "Σοφία"), ("yilmaz", "Y\u0131lmaz"), ("soren", "Søren")]
)
def test_only_a_search_ignores_accents(word, name):
    assert folding.matches(word, "x", name)
    assert folding.fold(word) != folding.fold(name)


def test_search_needs_every_word_and_keeps_the_vowels_of_thai():
    assert not folding.matches("anna ben", "anna")
    assert not folding.matches("มี", "มา")


def test_joiner_is_escaped_only_where_it_is_no_spelling():
    assert escape_for_terminal("\u06cc\u200c\u0631 a\u200cb") == "\u06cc\u200c\u0631 a\\u200cb"
