"""Which OpenSSL and SQLite `make lock` may choose."""

from collections.abc import Collection
from datetime import date

from broker.common.runtime import openssl_support
from contrib.packages.targets import BuildError

SQLITE_MIN = (3, 51, 3)
"""Earlier releases can corrupt a database in WAL mode when a checkpoint races with a write."""
SQLITE_WITHDRAWN = {"3.52.0"}


def choose_openssl_series(today: date) -> str:
    """Return the newest series whose long-term support has not ended."""
    for series in reversed(openssl_support.SERIES):
        if series.is_long_term and today < series.ends_on:
            return series.name
    raise BuildError(
        f"no known OpenSSL series has long-term support on {today}; add the current one and its "
        "end date to SERIES in broker/common/runtime/openssl_support.py"
    )


def choose_sqlite(versions: Collection[str]) -> str:
    """Return the newest version, and a withdrawn one only if all others are too old."""
    usable = [version for version in versions if _parse(version) >= SQLITE_MIN]
    if not usable:
        oldest = ".".join(map(str, SQLITE_MIN))
        raise BuildError(f"the channel has no build of SQLite {oldest} or newer without ICU")
    return max(usable, key=lambda version: (version not in SQLITE_WITHDRAWN, _parse(version)))


def _parse(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")))
