"""Root's records of the services that files have had. `--prune` removes those that one created.

A record is written before its service, so that a kill loses none, and ends with that service.
"""

import os
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.common import path_checks
from broker.common.errors import MalformedMessageError, StorageError
from broker.common.proxy import site_records
from broker.wire.json_files import decode_json


class _Record(msgspec.Struct, frozen=True):
    """A service of the node in `home`.

    Attributes:
        files: Those that had it when they were last applied.
        dropped: Those that had it only before that.
        is_created: A file has created it, and not a command.
    """

    home: str
    files: tuple[str, ...]
    dropped: tuple[str, ...] = ()
    is_created: bool = True


class Dropped(NamedTuple):
    """A service that a file had and now lacks, and the `other_files` that have it."""

    label: str
    is_created: bool
    other_files: list[str]

    @property
    def is_prunable(self) -> bool:
        return self.is_created and not self.other_files


def list_dropped(home: Path, file: Path, declared: Collection[str]) -> list[Dropped]:
    with run_as_root_if_started_as_root():
        return [
            Dropped(label, found.is_created, _list_others(found.files, file))
            for label, found in _iter_records(home)
            if label not in declared and _has_had(found, file)
        ]


def record(home: Path, file: Path, declared: Collection[str], new: Collection[str]) -> None:
    """Note which services `file` has now, and that it is about to create those in `new`."""
    created = _Record(str(home), ())
    try:
        with run_as_root_if_started_as_root():
            before = dict(_iter_records(home))
            unrecorded = dict.fromkeys(declared, replace(created, is_created=False))
            for label, old in (unrecorded | before | dict.fromkeys(new, created)).items():
                if label not in declared and not _has_had(old, file):
                    continue
                files = _list_others(old.files, file)
                dropped = _list_others(old.dropped, file)
                (files if label in declared else dropped).append(str(file))
                updated = replace(old, files=tuple(sorted(files)), dropped=tuple(sorted(dropped)))
                if updated != before.get(label):
                    site_records.write_public_file(_locate(label), msgspec.json.encode(updated))
    except OSError as error:
        raise StorageError(
            f"cannot record which services {file} has: {error}; no service was changed",
            hint="correct that, and repeat this command",
        ) from None


def forget_if_gone(home: Path, service: ServiceFiles) -> None:
    """Keep a later service with this name from passing for one that a file has created."""
    path = _locate(service.label)
    if not os.path.lexists(path) or os.path.lexists(service.config_file):
        return
    with run_as_root_if_started_as_root(), suppress(OSError):
        if _read(home, path) and site_records.read_own(home, service.label) is None:
            site_records.delete_file(path)
            _get_directory().rmdir()
            site_records.DIRECTORY.rmdir()


def _get_directory() -> Path:
    return site_records.DIRECTORY / "declared"


def _locate(label: str) -> Path:
    return _get_directory() / f"{label}.json"


def _read(home: Path, path: Path) -> _Record | None:
    """A damaged record counts as none, so that its service stays."""
    try:
        found = decode_json(path.read_bytes(), _Record)
    except OSError, MalformedMessageError:
        return None
    return found if found.home == str(home) else None


def _iter_records(home: Path) -> Iterator[tuple[str, _Record]]:
    for path in sorted(_get_directory().glob("*.json")):
        if found := _read(home, path):
            yield path.stem, found


def _is_same(recorded: str, file: Path) -> bool:
    return os.path.realpath(recorded) == os.path.realpath(file)


def _has_had(found: _Record, file: Path) -> bool:
    return any(_is_same(recorded, file) for recorded in (*found.files, *found.dropped))


def _list_others(paths: Collection[str], file: Path) -> list[str]:
    """Leave out files that are gone, which hold no service."""
    return [path for path in paths if _may_exist(path) and not _is_same(path, file)]


def _may_exist(path: str) -> bool:
    try:
        return path_checks.exists(Path(path))
    except OSError:
        return True
