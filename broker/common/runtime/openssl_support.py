"""How long the OpenSSL project publishes security fixes for each series, by its release policy."""

from datetime import date
from typing import NamedTuple


class Series(NamedTuple):
    """`ends_on` is the first day on which the series counts as unsupported."""

    name: str
    ends_on: date
    is_long_term: bool = False


SERIES = (
    Series("3.5", date(2030, 4, 8), is_long_term=True),
    Series("3.6", date(2026, 11, 1)),
    Series("4.1", date(2027, 11, 1)),
)
"""Oldest first."""


def find(version: str) -> Series | None:
    """Return the series of a version such as `3.5.9`, or None if it is not in the table."""
    return next((series for series in SERIES if version.startswith(f"{series.name}.")), None)
