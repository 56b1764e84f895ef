"""Simulate a power cut by undoing the unsynced changes that `disk.c` logged.

A write is durable once its file has been synced, and a directory entry once its directory has been
synced. All other changes are undone, newest first, which leaves the state that is guaranteed to be
on disk. A random subset is then reapplied, because it might have reached the disk anyway: directory
changes in order up to some point, as in a journaling file system, and data sectors in any order.
"""

import os
from dataclasses import dataclass
from pathlib import Path
from random import Random

SECTOR = 512
NUMERIC_FIELDS = 5


@dataclass
class FileSystemChange:
    """One logged file system change.

    For a change to a directory entry, `inode` is the inode of the directory.
    """

    kind: str
    inode: int
    offset: int
    size: int
    before: bytes
    after: bytes
    path: str
    other: str
    safe: bool = False


@dataclass(frozen=True)
class PowerCutResult:
    """Counts of the changes that were logged and of those that the power cut lost."""

    changes: int
    lost_writes: int
    lost_names: int


def simulate_power_cut(log_dir: Path, home: Path, rng: Random | None = None) -> PowerCutResult:
    """Put `home` into the state that a power cut would leave. Its processes must have exited.

    Args:
        log_dir: The directory that holds the shim's change log, which is emptied.
        home: The directory whose changes were logged.
        rng: Chooses which unsynced changes survive. If None, all of them are lost.
    """
    changes = [
        each
        for each in _read_change_log(log_dir / "journal")
        if f"{each.path}/".startswith(f"{home}/")
    ]
    _flag_synced_changes_as_durable(changes)
    lost = [change for change in changes if not change.safe]
    files = _FilesByInode(home, log_dir)
    try:
        for number, change in reversed([*enumerate(lost)]):
            _undo_change(change, files, log_dir / f"limbo-{number}")
        if rng is not None:
            _redo_random_changes(lost, files, log_dir, rng)
    finally:
        files.close()
        _clear_change_log(log_dir)
    writes = sum(change.kind in "wt" for change in lost)
    return PowerCutResult(len(changes), writes, len(lost) - writes)


class _FilesByInode:
    """Open descriptors for all files by inode, which stay valid across renames and unlinks."""

    def __init__(self, *directories: Path) -> None:
        self._open: dict[int, int] = {}
        for path in (path for log_dir in directories for path in log_dir.rglob("*")):
            if path.is_file() and not path.is_symlink():
                inode = path.stat().st_ino
                if inode not in self._open:
                    self._open[inode] = os.open(path, os.O_RDWR)

    def __getitem__(self, inode: int) -> int | None:
        return self._open.get(inode)

    def close(self) -> None:
        for descriptor in self._open.values():
            os.close(descriptor)


def _read_change_log(path: Path) -> list[FileSystemChange]:
    raw = path.read_bytes() if path.exists() else b""
    changes, at = [], 0
    while at < len(raw):
        end = raw.index(b"\0", at)
        fields = raw[at:end].decode().split(" ", NUMERIC_FIELDS + 1)
        kind, inode, offset, old, size, new, name = fields[0], *map(int, fields[1:6]), fields[6]
        after_name = raw.index(b"\0", end + 1)
        other = raw[end + 1 : after_name].decode()
        at = after_name + 1
        before, after = raw[at : at + old], raw[at + old : at + old + new]
        at += old + new
        changes.append(FileSystemChange(kind, inode, offset, size, before, after, name, other))
    return changes


def _flag_synced_changes_as_durable(changes: list[FileSystemChange]) -> None:
    synced: set[int] = set()
    for change in reversed(changes):
        if change.kind == "s":
            synced.add(change.inode)
            change.safe = True
        elif change.inode in synced:
            change.safe = True


def _undo_change(change: FileSystemChange, files: _FilesByInode, holding_path: Path) -> None:
    descriptor = files[change.inode]
    if change.kind in "wt" and descriptor is not None:
        os.pwrite(descriptor, change.before, change.offset)
        os.ftruncate(descriptor, change.size)
    elif change.kind == "c":
        _rename_if_possible(Path(change.path), holding_path)
    elif change.kind == "r":
        _rename_if_possible(Path(change.path), Path(change.other))
    elif change.kind == "u":
        _restore_unlinked_file(Path(change.other), Path(change.path))


def _restore_unlinked_file(kept: Path, path: Path) -> None:
    # Do not restore a directory that has since been removed. That is the worse of the two outcomes.
    if not os.path.lexists(path) and path.parent.exists():
        os.link(kept, path)


def _rename_if_possible(source: Path, target: Path) -> None:
    if os.path.lexists(source) and target.parent.exists():
        source.rename(target)


def _redo_random_changes(
    lost: list[FileSystemChange], files: _FilesByInode, log_dir: Path, rng: Random
) -> None:
    names_until = rng.randint(0, len(lost))
    for number, change in enumerate(lost):
        if change.kind in "wt":
            descriptor = files[change.inode]
            if descriptor is not None:
                _replay_write_partially(change, descriptor, rng)
        elif number < names_until:
            _redo_directory_change(change, log_dir / f"limbo-{number}")


def _replay_write_partially(change: FileSystemChange, descriptor: int, rng: Random) -> None:
    if change.kind == "t":
        if rng.random() < 0.5:
            os.ftruncate(descriptor, change.offset)
        return
    for at in range(0, len(change.after), SECTOR):
        if rng.random() < 0.5:
            os.pwrite(descriptor, change.after[at : at + SECTOR], change.offset + at)


def _redo_directory_change(change: FileSystemChange, holding_path: Path) -> None:
    if change.kind == "c":
        _rename_if_possible(holding_path, Path(change.path))
    elif change.kind == "r":
        _rename_if_possible(Path(change.other), Path(change.path))
    elif change.kind == "u":
        Path(change.path).unlink(missing_ok=True)


def _clear_change_log(log_dir: Path) -> None:
    (log_dir / "journal").open("wb").close()
    for path in (*log_dir.glob("kept-*"), *log_dir.glob("limbo-*")):
        if path.is_dir():
            for below in sorted(path.rglob("*"), reverse=True):
                below.rmdir() if below.is_dir() else below.unlink()
            path.rmdir()
        else:
            path.unlink()
