"""Search files, command lines, environments and recorded traffic for leaked secrets.

Each secret is searched for as raw bytes, hex, base32, a Python bytes repr, and base64 at all three
alignments.
"""

import base64
import os
import threading
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

ENCODING_BYTES_MIN = 12
"""Shorter encodings would match by chance."""
POLL_INTERVAL_S = 0.1


@dataclass(frozen=True)
class TrackedSecret:
    """A secret and the locations where it is allowed to appear.

    Attributes:
        name: The label used in test failures.
        data: The secret value.
        files: The files or directories that may contain it, relative to a node's home.
        channels: The kinds of recorded traffic that may contain it.
    """

    name: str
    data: bytes = field(repr=False)
    files: tuple[str, ...] = ()
    channels: tuple[str, ...] = ()

    def get_searchable_encodings(self) -> set[bytes]:
        """Return the encodings of the secret to search for."""
        raw = self.data
        found = {raw, raw.hex().encode(), raw.hex().upper().encode(), repr(raw)[2:-1].encode()}
        found.add(base64.b32encode(raw).rstrip(b"="))
        for offset in range(3):
            # Base64 output depends on alignment, and its first and last characters depend on the
            # surrounding data.
            text = base64.b64encode(bytes(offset) + raw)
            inner = text[4 if offset else 0 :].rstrip(b"=")[:-1]
            found |= {inner, inner.replace(b"+", b"-").replace(b"/", b"_")}
        return {form for form in found if len(form) >= ENCODING_BYTES_MIN}


def find_leaks_in_bytes(data: bytes, secrets: Iterable[TrackedSecret]) -> set[str]:
    """Return the names of the secrets that appear in `data`."""
    plain = data.replace(b"\n", b"")
    return {
        secret.name
        for secret in secrets
        if any(form in data or form in plain for form in secret.get_searchable_encodings())
    }


def find_leaks_in_files(home: Path, secrets: Iterable[TrackedSecret]) -> set[tuple[str, str]]:
    """Return (secret name, file) for each secret found in a file that may not contain it."""
    known, found = tuple(secrets), set()
    for path in home.rglob("*"):
        if path.is_symlink() or not path.is_file():
            continue
        name = str(path.relative_to(home))
        try:
            data = path.read_bytes()
        except FileNotFoundError:
            continue  # a running node has renamed its temporary file
        for leak in find_leaks_in_bytes(data, known):
            secret = next(one for one in known if one.name == leak)
            if not any(
                name == allowed or name.startswith(f"{allowed}/") for allowed in secret.files
            ):
                found.add((leak, name))
    return found


def find_leaks_in_recordings(
    directory: Path, secrets: Iterable[TrackedSecret]
) -> set[tuple[str, str]]:
    """Return (secret name, recording) for each secret seen on a channel that may not carry it."""
    known, found = tuple(secrets), set()
    for path in sorted(directory.iterdir()):
        kind = path.name.partition("-")[0]
        for leak in find_leaks_in_bytes(path.read_bytes(), known):
            if kind not in next(one for one in known if one.name == leak).channels:
                found.add((leak, path.name))
    return found


class ProcessLeakMonitor:
    """Collects the command lines and environments of processes that contain a marker string."""

    def __init__(self, marker: str) -> None:
        self._marker = marker.encode()
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._poll_process_cmdlines, name="process watch")
        self._seen: dict[bytes, str] = {}

    @property
    def seen(self) -> dict[bytes, str]:
        """A copy of what the thread has collected so far."""
        return self._seen.copy()

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def find_leaks(self, secrets: Iterable[TrackedSecret]) -> set[tuple[str, str]]:
        """Return (secret name, process) for each secret found in a command line or environment."""
        known = tuple(secrets)
        return {
            (leak, process)
            for data, process in self.seen.items()
            for leak in find_leaks_in_bytes(data, known)
        }

    def _poll_process_cmdlines(self) -> None:
        while not self._stop.wait(POLL_INTERVAL_S):
            for data, process in _process_cmdlines_and_environments():
                if self._marker in data:
                    self._seen[data] = process


def _process_cmdlines_and_environments() -> Iterator[tuple[bytes, str]]:
    for entry in os.scandir("/proc"):
        if not entry.name.isdigit() or int(entry.name) == os.getpid():
            continue
        try:
            cmdline = Path(entry.path, "cmdline").read_bytes()
            environment = Path(entry.path, "environ").read_bytes()
        except OSError:
            continue  # the process has exited or belongs to another user
        shown = cmdline.replace(b"\x00", b" ").decode(errors="replace")[:160]
        yield cmdline, shown
        # Node processes have the marker, which is the recording directory, in their environment.
        yield environment, f"environment of {shown}"
        yield cmdline + environment, shown
