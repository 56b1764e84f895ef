"""A self-rotating log file, for the one process whose output supervisord does not capture."""

import os
from pathlib import Path

BYTES_MAX = 5 * 1024 * 1024


class LogFile:
    """Appends to `path`, and rotates it to `<name>.1` once it exceeds `bytes_max`."""

    def __init__(self, path: Path, bytes_max: int = BYTES_MAX) -> None:
        self._path = path
        self._bytes_max = bytes_max
        self._descriptor = self._open()

    def fileno(self) -> int:
        """Return the descriptor to append to, rotating the file first if it is too large."""
        if os.fstat(self._descriptor).st_size > self._bytes_max:
            os.replace(self._path, f"{self._path}.1")  # noqa: PTH105 (the target is a plain string)
            os.close(self._descriptor)
            self._descriptor = self._open()
        return self._descriptor

    def close(self) -> None:
        os.close(self._descriptor)

    def _open(self) -> int:
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW
        return os.open(self._path, flags, 0o600)
