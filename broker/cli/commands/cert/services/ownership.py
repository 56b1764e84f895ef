"""Root's records of the services that a file has created, which are all that `--prune` removes.

A record is written before its service, so that a kill loses none, and ends with that service.
"""

import os
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.common.errors import MalformedMessageError, StorageError
from broker.common.proxy import site_records
from broker.wire.json_files import decode_json


class _Record(msgspec.Struct, frozen=True):
    """The node that has the service, and the files that had it when they were last applied."""

    home: str
    files: tuple[str, ...]


def list_prunable(home: Path, file: Path, declared: Collection[str]) -> list[str]:
    """Return the services that `file` has dropped, and that no other file has."""
    with run_as_root_if_started_as_root():
        return [
            label
            for label, record in _iter_records(home)
            if label not in declared and _has(record, file) and not _list_others(record, file)
        ]


def record(home: Path, file: Path, declared: Collection[str], new: Collection[str]) -> None:
    """Note which services `file` has now, and that it is about to create those in `new`."""
    try:
        with run_as_root_if_started_as_root():
            before = dict(_iter_records(home))
            for label, old in (before | dict.fromkeys(new, _Record(str(home), ()))).items():
                others = _list_others(old, file)
                files = sorted((*others, str(file))) if label in declared else others
                updated = _Record(old.home, tuple(files))
                if files and updated != before.get(label):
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


def _has(found: _Record, file: Path) -> bool:
    return any(_is_same(recorded, file) for recorded in found.files)


def _list_others(found: _Record, file: Path) -> list[str]:
    """Leave out files that are gone, so that a file that was renamed keeps its services."""
    return [path for path in found.files if os.path.lexists(path) and not _is_same(path, file)]
