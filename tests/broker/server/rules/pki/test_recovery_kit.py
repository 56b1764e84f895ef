"""Formatting and parsing of the printed recovery secret."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.common import kit_text
from broker.common.errors import BadPassphraseError
from broker.server.rules.pki.recovery_kit import (
    derive_recovery_public_key,
    format_recovery_secret,
    parse_recovery_secret,
)

SECRET = bytes(range(32))
ALPHABET = "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567"


@given(st.binary(min_size=32, max_size=32))
def test_recovery_secret_round_trips(secret: bytes) -> None:
    assert parse_recovery_secret(format_recovery_secret(secret)) == secret


@pytest.mark.parametrize("place", range(56))
def test_single_wrong_character_is_reported_as_typo(place: int) -> None:
    letters = format_recovery_secret(SECRET).replace("-", "")
    for wrong in ALPHABET.replace(letters[place], ""):
        with pytest.raises(BadPassphraseError, match="typo"):
            parse_recovery_secret(letters[:place] + wrong + letters[place + 1 :])


def test_transposed_characters_are_reported_as_typo() -> None:
    letters = format_recovery_secret(SECRET).replace("-", "")
    index = next(n for n in range(55) if letters[n] != letters[n + 1])
    swapped = letters[:index] + letters[index + 1] + letters[index] + letters[index + 2 :]
    with pytest.raises(BadPassphraseError, match="typo"):
        parse_recovery_secret(swapped)


def test_parse_recovery_secret_ignores_case_whitespace_and_lookalike_digits() -> None:
    text = format_recovery_secret(SECRET)
    assert parse_recovery_secret(text.lower().replace("-", "  ")) == SECRET
    assert parse_recovery_secret(text.replace("-", "\n", 7)) == SECRET
    assert (
        parse_recovery_secret(text.replace("O", "0").replace("I", "1").replace("B", "8")) == SECRET
    )


def test_recovery_secret_is_extracted_from_the_full_text_of_the_recovery_kit() -> None:
    groups = format_recovery_secret(SECRET).split("-")
    rows = "\n".join("    " + " ".join(groups[n : n + 7]) for n in (0, 7))
    pin = "ab2c " * 16
    kit = f"recovery kit\n\nsha256  {pin}\n\nsecret\n{rows}\n\nKeep it safe with your gold.\n"
    assert parse_recovery_secret(kit) == SECRET


@pytest.mark.parametrize("text", ["", "hello", "AAAA-BBBB", "A" * 55, "A" * 57, "ab" * 4000])
def test_error_for_text_without_a_recovery_secret_describes_the_expected_format(text: str) -> None:
    with pytest.raises(BadPassphraseError, match="fourteen groups"):
        parse_recovery_secret(text)


def test_parse_error_does_not_leak_recovery_secret() -> None:
    letters = format_recovery_secret(SECRET).replace("-", "")
    with pytest.raises(BadPassphraseError) as caught:
        parse_recovery_secret("Z" + letters[1:])
    assert letters[4:12] not in caught.value.detail + caught.value.hint


def test_recovery_public_key_matches_known_vector() -> None:
    """Existing backups must stay readable by later releases."""
    stated = "f3821f25c25cd1b064626e830e2ea7277c8cc44aef2ada2a849f89d5e008c623"
    assert derive_recovery_public_key(SECRET) == stated


@pytest.mark.parametrize("prefix", ["> ", ">>", "> >\u00a0", "\u200b"])
def test_recovery_secret_is_extracted_from_quoted_mail(prefix: str) -> None:
    text = format_recovery_secret(SECRET).replace("-", " ")
    mail = "".join(f"{prefix}{line}\n" for line in ("secret", text[:34], text[35:]))
    assert parse_recovery_secret(mail) == SECRET


KEPT = bytes(range(100, 132))
GROUPS = format_recovery_secret(KEPT).split("-")
FIRST = " ".join(GROUPS[:7])
SECOND = " ".join(GROUPS[7:])


@pytest.mark.parametrize(
    "text",
    [
        f"my kit\n{FIRST} {SECOND}".replace("O", "0"),
        "\N{EN DASH}".join(GROUPS),
        ", ".join(GROUPS),
        f"| {FIRST} |\n| {SECOND} |",
        f"1. _{FIRST}_\n2. _{SECOND}_",
        f"<p>{FIRST}<br>{SECOND}</p>",
        f"kit={''.join(GROUPS)};",
        f"wrapped by a mailer: {FIRST[:12]}\n{FIRST[12:]} {SECOND}",
        "this line goes with some more text\n" * 500 + f"{FIRST}\n{SECOND}",
        f"{FIRST} {SECOND}\nand once more\n{FIRST} {SECOND}",
    ],
    ids=lambda text: text[:12],
)
def test_secret_is_found_as_people_keep_it(text: str) -> None:
    assert kit_text.parse(text).secret == KEPT


def test_typo_inside_notes_is_reported_as_typo() -> None:
    with pytest.raises(BadPassphraseError, match="typo"):
        parse_recovery_secret(f"my kit: | {FIRST} |\n| {SECOND[:-1]}9 |")


def test_page_without_its_secret_is_no_typo() -> None:
    with pytest.raises(BadPassphraseError, match="fourteen groups"):
        parse_recovery_secret(f"sha256 {'ab2c ' * 16}\nsecret\n")


def test_two_kits_are_refused_with_their_lines() -> None:
    with pytest.raises(BadPassphraseError, match="lines 2, 4"):
        parse_recovery_secret(f"old\n{format_recovery_secret(SECRET)}\nnew\n{FIRST}\n{SECOND}")
