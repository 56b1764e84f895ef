"""Read and write backup files as streams of encrypted chunks, one chunk at a time.

A backup is written under a temporary name with mode 0600 and gets its final name only after it has
been read back. Entry names must match an allowlist, so extraction never writes outside the target
directory.
"""

import hashlib
import os
import re
import shutil
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import BinaryIO

import msgspec

from broker.common.errors import BackupRejectedError, MeshError, StorageError
from broker.common.runtime.files import (
    FILE_MODE,
    chmod_if_supported,
    ensure_private_directory,
    fsync_directory,
)
from broker.common.units import UnixSeconds
from broker.server.rules.pki import backup_format
from broker.wire.base import Body
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct

LENGTH_BYTES = 4
ENTRY_HEADER_BYTES_MAX = 4096
LEDGER = "ledger.db"
MEMBERSHIP = "membership.json"
SETTINGS = "certmesh.toml"
AUTHORITY = "ca"
ARCHIVE = "ledger.archive"
"""Archived journal rows. Absent from backups of new meshes and of earlier releases."""
STAGED_PREFIX = "."
STAGED_SUFFIX = ".new"
WORKDIR_PREFIX = "backup.new-"
_ALLOWED_ENTRY_NAMES = re.compile(
    r"(?:ledger\.(?:db|archive)|membership\.json|certmesh\.toml"
    r"|ca(?:\.[\w-]{1,80})?/[a-z0-9_-][a-z0-9_.-]{0,63})\Z"
)


class BackupEntryHeader(Body, frozen=True):
    """Header of one file in the backup stream. The file's content follows it."""

    name: str
    size: int
    digest: bytes


class EncryptingWriter(msgspec.Struct):
    """Writes bytes as encrypted chunks and tracks the size and digest of the output."""

    target: BinaryIO
    sealer: backup_format.ChunkCipher
    size: int = 0
    _buffer: bytearray = msgspec.field(default_factory=bytearray)
    _digest: "hashlib._Hash" = msgspec.field(default_factory=hashlib.sha256)

    @property
    def ciphertext_sha256(self) -> str:
        """SHA-256 of the ciphertext written so far."""
        return self._digest.hexdigest()

    def write(self, data: bytes) -> None:
        """Buffer the data, then encrypt and write each complete chunk."""
        self._buffer += data
        # Hold back one chunk, because the last chunk must be marked as such.
        while len(self._buffer) > backup_format.CHUNK_BYTES:
            self._write_chunk(bytes(self._buffer[: backup_format.CHUNK_BYTES]), last=False)
            del self._buffer[: backup_format.CHUNK_BYTES]

    def finish(self) -> None:
        """Write the final chunk."""
        self._write_chunk(bytes(self._buffer), last=True)
        self._buffer.clear()

    def _write_chunk(self, chunk: bytes, *, last: bool) -> None:
        sealed = self.sealer.encrypt_chunk(chunk, last=last)
        self.target.write(sealed)
        self._digest.update(sealed)
        self.size += len(sealed)


class DecryptingReader(msgspec.Struct):
    """Reads from encrypted chunks, authenticating each before returning any of its bytes."""

    source: BinaryIO
    sealer: backup_format.ChunkCipher
    remaining: int
    _buffer: bytearray = msgspec.field(default_factory=bytearray)

    def read(self, size: int) -> bytes:
        """Return exactly `size` bytes.

        Raises:
            BackupRejectedError: A chunk is corrupt or the stream is truncated.
        """
        while len(self._buffer) < size:
            if not self.remaining:
                raise BackupRejectedError("the backup content is truncated")
            chunk_size = min(self.remaining, backup_format.CHUNK_BYTES + backup_format.TAG_BYTES)
            self.remaining -= chunk_size
            self._buffer += self.sealer.open(self.source.read(chunk_size), last=not self.remaining)
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data

    @property
    def is_at_end(self) -> bool:
        return not self.remaining and not self._buffer


def write_files_to_backup_stream(stream: EncryptingWriter, files: Mapping[str, Path]) -> None:
    """Write files to the stream. `files` maps entry names to source paths."""
    for name, path in files.items():
        entry = encode_untagged_struct(
            BackupEntryHeader(name, path.stat().st_size, compute_file_sha256(path))
        )
        stream.write(len(entry).to_bytes(LENGTH_BYTES) + entry)
        with path.open("rb") as file:
            while chunk := file.read(backup_format.CHUNK_BYTES):
                stream.write(chunk)
    stream.finish()


def extract_backup_files(stream: DecryptingReader, directory: Path) -> tuple[str, ...]:
    """Extract the files into `directory` with mode 0600, fsync them and return their names.

    Raises:
        BackupRejectedError: An entry is corrupt, duplicated or not allowed in a backup.
    """
    names: list[str] = []
    while not stream.is_at_end:
        entry = _read_entry_header(stream)
        if entry.name in names:
            raise BackupRejectedError(f"the backup contains {entry.name} twice")
        target = directory / entry.name
        if target.parent != directory:
            ensure_private_directory(target.parent)
        _extract_entry(stream, entry, target)
        names.append(entry.name)
    return tuple(names)


def write_encrypted_backup_body(
    path: Path, key: bytes, files: Mapping[str, Path]
) -> tuple[int, str]:
    """Create `path` with the encrypted files, and return the body's size and digest."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, FILE_MODE)
    with os.fdopen(descriptor, "wb") as file:
        chmod_if_supported(file.fileno(), FILE_MODE)
        file.write(backup_format.MAGIC)
        stream = EncryptingWriter(file, backup_format.ChunkCipher(key))
        write_files_to_backup_stream(stream, files)
    return stream.size, stream.ciphertext_sha256


def write_signed_trailer(
    path: Path, header: backup_format.BackupHeader, signed: backup_format.SignedHeader
) -> None:
    """Write the trailer after the body, replacing any existing one, and fsync the file."""
    with path.open("r+b") as file:
        file.seek(len(backup_format.MAGIC) + header.body_bytes)
        file.truncate()
        file.write(backup_format.encode_trailer(signed))
        file.flush()
        os.fsync(file.fileno())


def read_signed_trailer(path: Path) -> tuple[backup_format.SignedHeader, int]:
    """Return the signed header from the file's trailer and the size of the body in bytes.

    Raises:
        BackupRejectedError: The file is truncated or is not a backup.
        StorageError: The file cannot be read.
    """
    try:
        with path.open("rb") as file:
            magic = file.read(len(backup_format.MAGIC))
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - backup_format.TRAILER_BYTES_MAX))
            tail = file.read(backup_format.TRAILER_BYTES_MAX)
    except OSError as error:
        raise StorageError(f"cannot read {path}: {error.strerror}") from None
    if magic != backup_format.MAGIC:
        raise BackupRejectedError(f"{path.name} is not a backup made by certmesh")
    signed, length = backup_format.parse_trailer(tail)
    return signed, size - len(backup_format.MAGIC) - length


def check_body_digest(path: Path, header: backup_format.BackupHeader, size: int) -> None:
    """Check the body's size and digest against the header, without parsing the body.

    Raises:
        BackupRejectedError: The size or the digest does not match.
    """
    digest = hashlib.sha256()
    for chunk in _iter_body_chunks(path, size):
        digest.update(chunk)
    if size != header.body_bytes or digest.hexdigest() != header.digest:
        raise BackupRejectedError(
            f"the content of {path.name} is damaged: its digest does not match",
            hint="use a different backup",
        )


def extract_backup(
    path: Path, header: backup_format.BackupHeader, key: bytes, directory: Path
) -> tuple[str, ...]:
    """Decrypt and extract a backup into a private directory, and return the file names.

    Raises:
        BackupRejectedError: The backup is corrupt or was encrypted with another key.
        StorageError: Reading or writing failed.
    """
    try:
        with path.open("rb") as file:
            file.seek(len(backup_format.MAGIC))
            return extract_backup_files(
                DecryptingReader(file, backup_format.ChunkCipher(key), header.body_bytes), directory
            )
    except OSError as error:
        raise StorageError(
            f"cannot unpack {path}: {error.strerror}", hint="free up disk space"
        ) from None


def compute_file_sha256(path: Path) -> bytes:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def format_filename_time(at: int) -> str:
    """Format a Unix time for use in a backup file name."""
    return datetime.fromtimestamp(at, UTC).strftime("%Y%m%dT%H%M%SZ")


def get_backup_staging_path(final: Path) -> Path:
    """Return the temporary path used while the backup is being written."""
    return final.with_name(f"{STAGED_PREFIX}{final.name}{STAGED_SUFFIX}")


def remove_interrupted_files(work_parent: Path, directory: Path) -> None:
    """Remove files left by a killed backup process. Only one at a time uses these directories."""
    for workdir in work_parent.glob(f"{WORKDIR_PREFIX}*"):
        shutil.rmtree(workdir, ignore_errors=True)
    for path in directory.glob(get_backup_staging_path(directory / "*.cmbackup").name):
        path.unlink(missing_ok=True)


def rename_staged_backup(staged: Path) -> Path:
    """Durably rename a staged backup to its final name, and return the new path."""
    name = staged.name.removeprefix(STAGED_PREFIX).removesuffix(STAGED_SUFFIX)
    final = staged.rename(staged.with_name(name))
    fsync_directory(final.parent)
    return final


def _iter_body_chunks(path: Path, size: int) -> Iterator[bytes]:
    try:
        with path.open("rb") as file:
            file.seek(len(backup_format.MAGIC))
            while size > 0 and (chunk := file.read(min(size, backup_format.CHUNK_BYTES))):
                size -= len(chunk)
                yield chunk
    except OSError as error:
        raise StorageError(f"cannot read {path}: {error.strerror}") from None


def _read_entry_header(stream: DecryptingReader) -> BackupEntryHeader:
    size = int.from_bytes(stream.read(LENGTH_BYTES))
    if not 0 < size <= ENTRY_HEADER_BYTES_MAX:
        raise BackupRejectedError("the backup contains an unreadable file header")
    try:
        entry = decode_untagged_struct(stream.read(size), BackupEntryHeader)
    except MeshError as error:
        if isinstance(error, BackupRejectedError):
            raise
        raise BackupRejectedError("the backup contains an unreadable file header") from None
    if not _ALLOWED_ENTRY_NAMES.match(entry.name) or entry.size < 0:
        raise BackupRejectedError("the backup contains an unexpected file")
    return entry


def _extract_entry(stream: DecryptingReader, entry: BackupEntryHeader, target: Path) -> None:
    digest = hashlib.sha256()
    remaining = entry.size
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW
    with os.fdopen(os.open(target, flags, FILE_MODE), "wb") as file:
        while remaining:
            chunk = stream.read(min(remaining, backup_format.CHUNK_BYTES))
            remaining -= len(chunk)
            digest.update(chunk)
            file.write(chunk)
        file.flush()
        os.fsync(file.fileno())
    if digest.digest() != entry.digest:
        raise BackupRejectedError(f"{entry.name} does not match its digest in the backup")


class BackupParams(Body, frozen=True):
    """Input of the `backup` subprocess.

    `target` is the backup's final path. If its file name was generated, `moment` is the timestamp
    in that name. The timestamp is advanced if needed, so that a later backup always has a later
    one. Backups that run at the same time need a different `work_directory` on the data disk.
    """

    target: str
    moment: UnixSeconds = UnixSeconds(0)
    work_directory: str = ""


class StagedBackup(Body, frozen=True):
    """Output of the `backup` subprocess: the staged file's path and its unsigned header."""

    staged: str
    header: bytes
