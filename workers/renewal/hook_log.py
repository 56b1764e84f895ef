"""Log of this node's most recent hook runs, stored as one JSON object per line."""

import msgspec

from broker.common.runtime import locks
from broker.common.runtime.files import write_atomic
from broker.common.runtime.paths import Paths
from broker.wire.console_api import HookRun
from workers.renewal.outcomes import append_and_trim_hook_log_lines


class HookRunLog:
    """Reads and writes `hook-runs.ndjson`, which holds the 500 most recent runs."""

    def __init__(self, paths: Paths) -> None:
        self._lock = paths.hook_lock
        self._path = paths.hook_log_file

    def append_run(self, run: HookRun) -> None:
        """Append one run. Safe for concurrent workers."""
        with locks.lock_file(self._lock):
            lines = append_and_trim_hook_log_lines(self._read_log_lines(), msgspec.json.encode(run))
            write_atomic(self._path, b"\n".join(lines) + b"\n")

    def _read_log_lines(self) -> list[bytes]:
        try:
            return self._path.read_bytes().splitlines()
        except FileNotFoundError:
            return []
