"""Selects the one renewal worker that monitors this node's certificate.

Checking the certificate requires the X.509, hook and TLS code, which costs 8 MB per process. Only
the lock owner loads it up front, and the other workers just wait for leased work. The OS releases
the lock when its owner exits, and another worker acquires it in its next iteration.
"""

import fcntl
import os
from pathlib import Path

from workers.shared.loop import WorkerContext


class CertificateMonitorLock:
    """A lock held by the one renewal process that monitors this node's certificate.

    A hung process keeps the lock until it is killed. As a fallback, a worker without the lock also
    checks the certificate if the broker has no record of one for two consecutive iterations.
    Concurrent checks are harmless.

    Args:
        directory: The certificate directory. It is locked but never written to.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock: int | None = None
        self._certificate_was_missing = False

    def should_check_certificate(self, ctx: WorkerContext) -> bool:
        """Return whether this worker should check the node's certificate in this iteration.

        It should if it holds the lock, or if the broker has known of no certificate twice in a row.
        """
        if self.try_acquire_or_keep_lock():
            return True
        was_missing = self._certificate_was_missing
        self._certificate_was_missing = ctx.node().expires_at is None
        return was_missing and self._certificate_was_missing

    def try_acquire_or_keep_lock(self) -> bool:
        """Acquire the lock if it is free, and return whether this process may act as its owner."""
        return self._lock is not None or self._try_acquire()

    @property
    def is_held(self) -> bool:
        return self._lock is not None

    def close(self) -> None:
        """Release the lock."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def _try_acquire(self) -> bool:
        try:
            lock = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)
        except OSError:
            return True  # no certificate yet, or a disk error: both need a check
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(lock)
            return False
        self._lock = lock
        return True
