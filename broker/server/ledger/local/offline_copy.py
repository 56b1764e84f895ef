"""A file with the node-local values that a key holder needs while its database is unreachable.

These values decide whom the host's services refuse, so they must stay readable and keep following
the primary. The database remains their home: the file only runs ahead of it during an outage, and
is written back on the next transaction. No value is secret.
"""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from broker.common.runtime.files import write_atomic
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log

KEYS = frozenset({"bundle", "crl", "handover", "happenings", "still-revoked"})


class _Contents(msgspec.Struct, frozen=True):
    values: dict[str, bytes] = {}
    is_ahead: bool = False


class OfflineCopy:
    """The values of `KEYS`, in memory and in a file. A missing or damaged file has none."""

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            self._contents = msgspec.msgpack.decode(path.read_bytes(), type=_Contents)
        except OSError, msgspec.MsgspecError, UnicodeDecodeError:
            self._contents = _Contents()

    @property
    def values(self) -> Mapping[str, bytes]:
        return self._contents.values

    @property
    def is_ahead(self) -> bool:
        """Whether it has a value that the database lacks."""
        return self._contents.is_ahead

    def save(self, values: Mapping[str, bytes], *, is_ahead: bool) -> None:
        """Replace all values. If the disk is full, they are kept only in memory."""
        contents = _Contents(dict(values), is_ahead)
        if contents == self._contents:
            return
        self._contents = contents
        try:
            write_atomic(self._path, msgspec.msgpack.encode(contents))
        except OSError as error:
            log(EventName.STORAGE_FAILED, detail=f"cannot write {self._path}: {error.strerror}")
            with suppress(OSError):
                self._path.unlink()  # an outdated copy would readmit clients after a restart
