"""Records the time of a primary's last tick, so that a restarted broker knows its downtime.

A record is valid only for the current boot, so it needs no fsync. A missing or old record is safe:
the broker then asks the other key holders whether it was replaced.

Rewriting a file on every tick wears an SD card. Supervisord therefore maps a page that it shares
with each broker that it forks, and such a broker writes the file only when it exits. Other programs
unmap the page before they run. A broker that was started in another way writes the file each time.
"""

import contextlib
import mmap
import os
import struct
import zlib
from pathlib import Path

from broker.common.runtime.boot_id import boot_id
from broker.common.units import Millis

FILE_NAME = "awake"
_DIGITS = 16
_RECORD = struct.Struct("qq")
"""A checksum of the run directory, in case one supervisord runs several brokers, and the time."""


class SharedPage:
    """Memory that outlives a broker for as long as its supervisord runs."""

    def __init__(self) -> None:
        self._memory: mmap.mmap | None = None

    def map(self) -> None:
        """Create the page. Processes that are forked afterward share it."""
        self._memory = mmap.mmap(-1, _RECORD.size)

    def unmap(self) -> None:
        """Give up this process's access to the page."""
        if self._memory is not None:
            self._memory.close()
            self._memory = None

    def store(self, run: Path, now_ms: Millis) -> bool:
        """Store the time of a tick, and return whether this process has the page."""
        if self._memory is not None:
            self._memory[:] = _RECORD.pack(zlib.crc32(bytes(run)), now_ms)
        return self._memory is not None

    def load(self, run: Path) -> Millis | None:
        """Return the stored time, or None if there is none for this node."""
        run_crc, tick_ms = _RECORD.unpack(self._memory) if self._memory is not None else (0, 0)
        return Millis(tick_ms) if tick_ms and run_crc == zlib.crc32(bytes(run)) else None


shared_page = SharedPage()


def record(run: Path, now_ms: Millis) -> None:
    """Record that the broker is running now."""
    if not shared_page.store(run, now_ms):
        _write_file(run, now_ms)


def flush(run: Path) -> None:
    """Write the last tick to the file, for a broker that another supervisord starts."""
    if (tick_ms := shared_page.load(run)) is not None:
        _write_file(run, tick_ms)


def read_downtime_ms(run: Path, now_ms: Millis) -> int | None:
    """Return the time since the broker's last tick, or None after a reboot or if unknown."""
    ticks_ms = (shared_page.load(run), _read_file(run))
    return min((now_ms - ms for ms in ticks_ms if ms is not None and ms <= now_ms), default=None)


def _read_file(run: Path) -> int | None:
    try:
        boot, text = (run / FILE_NAME).read_text(encoding="ascii").split()
        return int(text) if boot == boot_id() else None
    except OSError, ValueError:
        return None


def _write_file(run: Path, tick_ms: Millis) -> None:
    """Overwrite the record in place, because truncating the file would force a disk write."""
    with contextlib.suppress(OSError):
        descriptor = os.open(run / FILE_NAME, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.write(descriptor, f"{boot_id()} {tick_ms:>{_DIGITS}}".encode())
        finally:
            os.close(descriptor)
