"""Stores a deployment's health and progress in `delivery.json`, also while the disk is full.

The health is at the top level, where the CLI and earlier releases read it. There is no fsync: if a
power failure loses the file, the hooks run again.
"""

import contextlib

import msgspec
from msgspec.structs import asdict, replace

from broker.common.errors import MalformedMessageError
from broker.common.runtime.files import replace_file_without_fsync
from broker.wire.json_files import decode_json
from workers.renewal.deployment.records import (
    DeploymentHealth,
    DeploymentProgress,
    DeploymentRecord,
)
from workers.shared.certificates.store import CertificateStore

NAME = "delivery.json"


class _StoredProgress(msgspec.Struct, frozen=True):
    """Releases up to 0.4.0 wrote the last two fields instead of the first."""

    progress: DeploymentProgress | None = None
    is_probing: bool = False
    roll_back_to: str = ""


class StateFile:
    """A state that cannot be written holds until it can, or until another process writes one."""

    def __init__(self, store: CertificateStore) -> None:
        self._store = store
        self._path = store.directory / NAME
        self._content = b""
        self._state = DeploymentRecord()
        self._is_saved = True

    def read(self) -> DeploymentRecord:
        try:
            with open(self._path, "rb", buffering=0) as file:  # noqa: PTH123 (runs often, and Path is slow)
                content = file.read()
        except OSError:
            content = b""
        if content.rstrip() != self._content.rstrip():
            self._state = self._decode(content)
            self._content = content
            self._is_saved = True
        elif not self._is_saved:
            self._flush()
        return self._state

    def write(self, state: DeploymentRecord) -> None:
        if state != self.read():
            self._state = state
            self._is_saved = False
            self._flush()

    def _flush(self) -> None:
        state = self._state
        content = msgspec.json.encode(asdict(state.health) | {"progress": state.progress})
        with contextlib.suppress(OSError):
            try:
                replace_file_without_fsync(self._path, content)
            except OSError:
                # This needs no inode and seldom a block, and other workers report from the file.
                content = content.ljust(len(self._content))
                self._overwrite(content)
            self._content = content
            self._is_saved = True

    def _overwrite(self, content: bytes) -> None:
        with self._path.open("r+b") as file:
            # Grow it with whitespace first, so that running out of space leaves valid JSON.
            file.seek(len(self._content))
            file.write(b" " * (len(content) - len(self._content)))
            file.seek(0)
            file.write(content)

    def _decode(self, content: bytes) -> DeploymentRecord:
        try:
            health = decode_json(content, DeploymentHealth)
            stored = decode_json(content, _StoredProgress)
        except MalformedMessageError:
            return DeploymentRecord()
        return (
            DeploymentRecord(health, stored.progress)
            if stored.progress
            else self._migrate(health, stored)
        )

    def _migrate(self, health: DeploymentHealth, stored: _StoredProgress) -> DeploymentRecord:
        versions = map(self._store.version, reversed(self._store.list_version_names()))
        not_after = next((v.not_after for v in versions if v and v.serial == health.serial), None)
        progress = DeploymentProgress(serial=health.serial, not_after=not_after, attempts=1)
        if stored.is_probing:
            progress = replace(
                progress,
                phase="waiting",
                previous=stored.roll_back_to,
                before=health,
                was_served=bool(health.in_use),
                reloaded_at=health.at,
            )
        elif health.in_use_until is None and not_after and not health.step:
            health = replace(health, in_use=health.serial, in_use_until=not_after)
        health = replace(health, is_final=health.is_final or health.state == "failed")
        if health.needs_retry:
            progress = replace(progress, was_served=health.is_final, retry_at=health.at)
        return DeploymentRecord(health, progress)
