"""Closes the ledgers that a test keeps open until its last line.

Since Python 3.13, an unclosed SQLite connection emits a warning, which fails the test. Ledgers that
the product opens are not tracked, so its leaks are still detected.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from broker.server.ledger.ledger import Ledger

_tests: list[list[Ledger]] = []


def close_after_test(ledger: Ledger) -> Ledger:
    """Register `ledger` to be closed with the test's `home`, or else with the session."""
    if _tests:
        _tests[-1].append(ledger)
    return ledger


@contextmanager
def close_registered_ledgers_on_exit() -> Iterator[None]:
    """Close the ledgers registered during the block on exit."""
    _tests.append([])
    try:
        yield
    finally:
        for ledger in _tests.pop():
            # A connection from another thread must be closed by that thread.
            with suppress(sqlite3.ProgrammingError):
                ledger._backend.close()
