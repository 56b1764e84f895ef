"""Parse hand-edited TOML, reporting every problem as an `InvalidTOMLError` with its location."""

import contextlib
import errno
import re
import tomllib
from pathlib import Path
from typing import Any

from broker.common.text import EncodingError, decode_text, normalize_whitespace

TYPOGRAPHIC_QUOTE = re.compile("[=\\[,][ \t]*([\u201c\u201d\u201e\u2018\u2019\u201a\u00ab\u00bb])")
"""Typographic quotes at the start of a value. They are valid in strings, so are not replaced."""


SETTINGS_BYTES_MAX = 1 << 20


class InvalidTOMLError(ValueError):
    """Unlike tomllib's error, this needs no position, which some faults do not have."""


def read_settings_bytes(path: Path) -> bytes:
    """Read a settings file, or raise `OSError` if it is unreadable or absurdly large."""
    with path.open("rb") as file:
        content = file.read(SETTINGS_BYTES_MAX + 1)
    if len(content) > SETTINGS_BYTES_MAX:
        reason = f"a settings file may have at most {SETTINGS_BYTES_MAX >> 20} MiB"
        raise OSError(errno.EFBIG, reason, str(path))
    return content


def read_toml_text(path: Path) -> str:
    """Read a settings file in any Unicode encoding.

    Raises:
        OSError: The file cannot be read.
        InvalidTOMLError: The file uses a legacy encoding. The message gives the line.
    """
    try:
        return decode_text(read_settings_bytes(path))
    except EncodingError as error:
        raise InvalidTOMLError(str(error)) from None


def parse_lenient_toml(text: str) -> dict[str, Any]:
    """Parse TOML, tolerating Unicode whitespace pasted from web pages.

    Raises:
        InvalidTOMLError: The text is not valid TOML.
    """
    try:
        return parse_strict_toml(text)
    except InvalidTOMLError as error:
        if (normalized := normalize_whitespace(text)) != text:
            with contextlib.suppress(InvalidTOMLError):
                return parse_strict_toml(normalized)
        raise InvalidTOMLError(f"{error}{_format_typographic_quote_hint(text)}") from None


def normalize_if_invalid(text: str) -> str:
    """Normalize whitespace if the text is not strictly valid TOML, so any parser can read it."""
    try:
        parse_strict_toml(text)
    except InvalidTOMLError:
        return normalize_whitespace(text)
    return text


def parse_strict_toml(text: str) -> dict[str, Any]:
    """Parse TOML without normalizing it.

    Raises:
        InvalidTOMLError: The text is invalid. This includes huge integers and excessive
        nesting, for which tomllib raises other exceptions.
    """
    try:
        return tomllib.loads(text)
    except ValueError as error:
        raise InvalidTOMLError(str(error)) from None
    except RecursionError:
        raise InvalidTOMLError("nested too deeply") from None


def _format_typographic_quote_hint(text: str) -> str:
    """Return an error suffix that points out a typographic quote, or "" if there is none."""
    match = TYPOGRAPHIC_QUOTE.search(text)
    if match is None:
        return ""
    line = text.count("\n", 0, match.start()) + 1
    return f'; line {line} has {match[1]} where TOML requires "'
