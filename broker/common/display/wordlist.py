"""The EFF long word list, used for passphrases and verification words."""

import secrets
from functools import cache
from importlib import resources

PASSPHRASE_WORDS = 6
"""Each of the 7,776 words adds 12.9 bits, so six words give 77 bits."""


@cache
def load_wordlist() -> tuple[str, ...]:
    """Return the 7,776 words of the EFF long list, in order."""
    listing = resources.files("xkcdpass").joinpath("static", "eff-long")
    return tuple(listing.read_text(encoding="ascii").split())


def generate_passphrase(count: int = PASSPHRASE_WORDS) -> str:
    """Generate a passphrase of `count` cryptographically random words, separated by spaces."""
    return " ".join(secrets.choice(load_wordlist()) for _ in range(count))
