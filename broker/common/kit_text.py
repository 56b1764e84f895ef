"""Write a recovery kit's secret, and find it again in whatever text people keep it in.

The secret is 32 random bytes, shown as base32 (RFC 4648 section 6) in groups of four. The last
group is a checksum. It tells the secret from the words around it, and a typo from the wrong kit.
"""

import base64
import hashlib
import re
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple, override

from broker.common.errors import BadPassphraseError
from broker.common.text import abbreviate_list, normalize_whitespace

SECRET_BYTES = 32
GROUP_CHARACTERS = 4
SECRET_CHARACTERS = 52
"""Length of 32 bytes in unpadded base32."""
KIT_CHARACTERS = SECRET_CHARACTERS + GROUP_CHARACTERS
CHECK_BYTES = 5
CHECK_LABEL = b"certmesh recovery check 1\x00"
TEXT_LENGTH_MAX = 1024 * 1024
PIN_DISTANCE_MAX = 4096
"""A fingerprint that is further from the secret belongs to another note."""

_LOOKALIKES = str.maketrans({"0": "O", "1": "I", "8": "B"})
"""These digits are not in the base32 alphabet, so they can be corrected unambiguously."""
_WORD = re.compile(r"[A-Z0-9]+")
_LONG_WORD = re.compile(r"[A-Z0-9]{3,}")
"""Leaves out what lists and markup put between the lines, such as `2.` and `<br>`."""
_HEX = re.compile(r"[0-9A-F]+")
_PIN = re.compile(r"SHA256[^A-Z0-9]+((?:[0-9A-F][^A-Z0-9]*){64})")


class Kit(NamedTuple):
    """What certmesh needs of a kit. `pin` is the CA's fingerprint, or "" if the text has none."""

    secret: bytes
    pin: str

    @override
    def __repr__(self) -> str:
        return f"Kit(pin={self.pin!r})"

    def format(self) -> str:
        """Return the kit alone, so that the notes around it are passed on to no other process."""
        pin = f"sha256 {self.pin}\n" if self.pin else ""
        return f"{pin}secret {format_secret(self.secret)}\n"


class _Run(NamedTuple):
    """Consecutive words that together are as long as a secret. `start` is its place in the text."""

    start: int
    letters: str
    is_grouped: bool


def format_secret(secret: bytes) -> str:
    """Format the secret as fourteen groups of four characters, the last being a checksum.

    Raises:
        ValueError: The secret is not 32 bytes long.
    """
    if len(secret) != SECRET_BYTES:
        raise ValueError(f"a recovery secret must be {SECRET_BYTES} bytes long")
    letters = base64.b32encode(secret).decode().rstrip("=") + _compute_checksum(secret)
    starts = range(0, len(letters), GROUP_CHARACTERS)
    return "-".join(letters[start : start + GROUP_CHARACTERS] for start in starts)


def parse(text: str) -> Kit:
    """Find the kit in a text. Case, and whatever is not a letter or digit, are ignored.

    Raises:
        BadPassphraseError: The text has no secret, one with a wrong checksum, or different ones.
            The error never reveals which character is wrong.
    """
    plain = normalize_whitespace(text[:TEXT_LENGTH_MAX]).upper()
    # Groups come first, because among all runs of a long text one may pass the checksum by chance.
    grouped = [run for run in _iter_runs(plain, _LONG_WORD) if run.is_grouped]
    found = _decode_all(grouped) or _decode_all(list(_iter_runs(plain, _WORD)))
    if not found:
        raise _explain_absence(plain, grouped)
    if len(found) > 1:
        lines = abbreviate_list(plain.count("\n", 0, starts[0]) + 1 for starts in found.values())
        raise BadPassphraseError(
            f"the text has {len(found)} different recovery kits, with secrets in lines {lines}",
            hint="give only this mesh's newest kit, in a file of its own or at the prompt",
        )
    ((secret, starts),) = found.items()
    return Kit(secret, _find_pin(plain, starts))


def _iter_runs(text: str, pattern: re.Pattern[str]) -> Iterator[_Run]:
    words = list(pattern.finditer(text))
    letters = "".join(word[0] for word in words)
    offsets = list(accumulate((len(word[0]) for word in words), initial=0))
    index_at = {offset: index for index, offset in enumerate(offsets)}
    for first, offset in enumerate(offsets):
        if (last := index_at.get(offset + KIT_CHARACTERS)) is not None:
            is_grouped = all((one - offset) % GROUP_CHARACTERS == 0 for one in offsets[first:last])
            yield _Run(words[first].start(), letters[offset : offset + KIT_CHARACTERS], is_grouped)


def _decode_all(runs: Sequence[_Run]) -> dict[bytes, list[int]]:
    """Return each valid secret with the places where it starts."""
    starts: dict[str, list[int]] = {}
    for run in runs:
        starts.setdefault(run.letters.translate(_LOOKALIKES), []).append(run.start)
    return {secret: starts[letters] for letters in starts if (secret := _decode(letters))}


def _explain_absence(text: str, grouped: Sequence[_Run]) -> BadPassphraseError:
    has_groups = any(not _HEX.fullmatch(run.letters) for run in grouped)  # not the fingerprint's
    if has_groups or sum(map(len, _WORD.findall(text))) == KIT_CHARACTERS:
        return BadPassphraseError(
            "the recovery kit contains a typo: its checksum does not match",
            hint="compare it with the printed kit, group by group; nothing was changed",
        )
    return BadPassphraseError(
        "no recovery kit found: expected fourteen groups of four letters and digits",
        hint="enter the lines below `secret` in the printed recovery kit",
    )


def _find_pin(text: str, starts: Sequence[int]) -> str:
    """Return the closest fingerprint above the secret, where a kit has it, or else one below."""
    pins = list(_PIN.finditer(text))
    places = {starts[0], starts[-1]}
    near = [
        (pin.start() > place, abs(pin.start() - place), pin[1])
        for pin in pins
        for place in places
        if abs(pin.start() - place) <= PIN_DISTANCE_MAX
    ]
    return "".join(_WORD.findall(min(near)[2])).lower() if near else ""


def _compute_checksum(secret: bytes) -> str:
    digest = hashlib.sha256(CHECK_LABEL + secret).digest()[:CHECK_BYTES]
    return base64.b32encode(digest).decode()[:GROUP_CHARACTERS]


def _decode(letters: str) -> bytes | None:
    """Decode a base32 secret; return None if it is invalid or its checksum is wrong."""
    # The last character encodes one bit of the secret; its other bits must be zero.
    if letters[SECRET_CHARACTERS - 1] not in "AQ":
        return None
    try:
        secret = base64.b32decode(letters[:SECRET_CHARACTERS] + "====")
    except ValueError:
        return None
    return secret if letters.endswith(_compute_checksum(secret)) else None
