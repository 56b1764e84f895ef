"""Persistent record of which hooks were started for an event, and whether they finished.

A hook may restart the node, which kills the hook. Running it again at every start would cause a
restart loop. A hook is therefore started at most `TRIES_MAX` times for one certificate or one state
of the CRLs. If it was interrupted every time, it is treated as done. A hook that succeeded is not
repeated when an interrupted deployment is resumed.
"""

from collections.abc import Iterable

import msgspec

from broker.common.errors import MalformedMessageError
from broker.common.runtime import locks
from broker.common.runtime.files import replace_file_without_fsync
from broker.common.runtime.paths import Paths
from broker.wire.json_files import decode_json

TRIES_MAX = 3
"""More than one, because an operator may also restart the node while a slow hook is running."""
RECORDS_MAX = 64


class HookAttempt(msgspec.Struct, frozen=True):
    """Whether a hook has started and finished for one occurrence of an event (`occasion`).

    `tries` counts its starts since it last finished.
    """

    occasion: str
    hook: str
    tries: int = 0
    ended: bool = False


class HookAttemptsFile(msgspec.Struct, frozen=True):
    """The contents of `hooks-begun.json`."""

    begun: tuple[HookAttempt, ...] = ()


class HookAttemptStore:
    """Reads and writes `hooks-begun.json`.

    Safe for concurrent workers; writes may raise OSError.
    """

    def __init__(self, paths: Paths) -> None:
        self._lock = paths.hook_lock
        self._path = paths.hook_log_file.with_name("hooks-begun.json")

    def get(self, occasion: str, hook: str) -> HookAttempt:
        """Return a hook's attempt record for one occurrence of an event, or an empty record."""
        same = (
            entry
            for entry in self._read_all_attempts()
            if _is_same_hook_and_trigger(entry, HookAttempt(occasion, hook))
        )
        return next(same, HookAttempt(occasion, hook))

    def record_start(self, attempt: HookAttempt) -> None:
        """Record that a hook is about to be started."""
        self._upsert_attempt(HookAttempt(attempt.occasion, attempt.hook, attempt.tries + 1))

    def record_finish(self, occasion: str, hook: str, *, succeeded: bool) -> None:
        """Record that a hook finished.

        This resets its count of starts, so a failed hook can always be retried.
        """
        self._upsert_attempt(HookAttempt(occasion, hook, ended=succeeded))

    def clear_finished_attempts(self, events: Iterable[str]) -> None:
        """Remove the records of finished hooks for these events.

        Interrupted hooks keep their counts.
        """
        with locks.lock_file(self._lock):
            prefixes = tuple(events)
            self._write_all_attempts(
                entry
                for entry in self._read_all_attempts()
                if entry.tries or not entry.occasion.startswith(prefixes)
            )

    def _upsert_attempt(self, attempt: HookAttempt) -> None:
        with locks.lock_file(self._lock):
            self._write_all_attempts(
                [
                    *(
                        entry
                        for entry in self._read_all_attempts()
                        if not _is_same_hook_and_trigger(entry, attempt)
                    ),
                    attempt,
                ]
            )

    def _write_all_attempts(self, attempts: Iterable[HookAttempt]) -> None:
        # No fsync: after a power failure, a hook may run one extra time.
        replace_file_without_fsync(
            self._path, msgspec.json.encode(HookAttemptsFile(tuple(attempts)[-RECORDS_MAX:]))
        )

    def _read_all_attempts(self) -> tuple[HookAttempt, ...]:
        try:
            return decode_json(self._path.read_bytes(), HookAttemptsFile).begun
        except OSError, MalformedMessageError:
            return ()


def _is_same_hook_and_trigger(entry: HookAttempt, other: HookAttempt) -> bool:
    return (entry.occasion, entry.hook) == (other.occasion, other.hook)
