"""Run commits in a separate thread, so that a slow disk does not block readers.

The thread only executes `COMMIT`. While the caller waits, it can serve reads from a second
connection, which sees the previously committed state.
"""

import sqlite3
from concurrent.futures import ThreadPoolExecutor

from broker.common.runtime.wakeup import PollWakeupEvent
from broker.server.ledger.backend import ServeReads

FAST_COMMIT_S = 0.003
"""Most commits finish within this time. Reads are served only during slower ones."""


class BackgroundCommitter:
    """Runs commits in a single thread, which starts on first use."""

    def __init__(self, serve: ServeReads) -> None:
        self._serve = serve
        self._thread = ThreadPoolExecutor(1, "flusher")

    def commit(self, connection: sqlite3.Connection) -> None:
        """Commit the open transaction, serving reads meanwhile if it is slow."""
        future = self._thread.submit(flush, connection)
        try:
            future.result(FAST_COMMIT_S)
        except TimeoutError:
            wakeup = PollWakeupEvent()
            future.add_done_callback(lambda _: wakeup.set())
            self._serve(wakeup)
            future.result()


def flush(connection: sqlite3.Connection) -> None:
    connection.execute("COMMIT")
