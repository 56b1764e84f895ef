"""Remove secrets from text before it leaves the machine. Does no I/O.

Two passes are needed: one removes this node's known secret values, and the other removes anything
that matches a secret's pattern. Fingerprints, serials and hashes are hex and are kept, because a
report is useless without them.
"""

import base64
import re
from collections.abc import Iterable

VALUE_LENGTH_MIN = 8
"""Redacting shorter values would also remove parts of ordinary words."""

_SECRET_PATTERNS: tuple[tuple[re.Pattern[str], str], ...] = (
    (
        re.compile(
            r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)",
            re.DOTALL,
        ),
        "[private key]",
    ),
    (re.compile(r"\bcm1:[A-Za-z0-9_=-]+"), "[invite]"),
    (re.compile(r"\bcmt_[A-Za-z0-9_-]+"), "[token]"),
    (re.compile(r"\botpauth://[^\s\"']+"), "[TOTP]"),
    (re.compile(r"(?<=://)[^/@\s\"']+@"), "[login]@"),
    (re.compile(r"\b(Bearer|Basic)\s+[^\s\"']+"), r"\1 [removed]"),
    (
        re.compile(
            r"(?i)((?:pass(?:word|phrase|wd)?|secret|token|credential|authorization)"
            r"[\"']?\s*[=:]\s*[\"']?)[^\s\"',}]+"
        ),
        r"\1[removed]",
    ),
    # certmesh secrets are at least 16 random bytes in base64url: digits, upper and lower case.
    (
        re.compile(
            r"(?<![\w/.-])(?=[\w-]*[0-9])(?=[\w-]*[A-Z])(?=[\w-]*[a-z])[A-Za-z0-9_-]{22,}(?![\w/.-])"
        ),
        "[random]",
    ),
)


def redact_secrets(text: str, secrets: Iterable[bytes] = ()) -> str:
    """Return `text` with the values in `secrets`, and anything that looks secret, removed."""
    for form in sorted(
        {form for value in secrets for form in _list_secret_encodings(value)}, key=len
    )[::-1]:
        text = text.replace(form, "[removed]")
    for pattern, replacement in _SECRET_PATTERNS:
        text = pattern.sub(replacement, text)
    return text


def _list_secret_encodings(value: bytes) -> Iterable[str]:
    """Return the forms in which a secret may appear: text, single words, hex and base64."""
    encoded = base64.b64encode(value).decode()
    text = value.decode(errors="ignore").strip()
    forms = [text, *text.split(), value.hex(), encoded, encoded.rstrip("=")]
    forms.append(encoded.translate(str.maketrans("+/", "-_")).rstrip("="))
    return (form for form in forms if len(form) >= VALUE_LENGTH_MIN and "-----" not in form)
