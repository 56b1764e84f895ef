"""Read and write audit log exports: JSON Lines with enough data to recompute the hash chain.

An export is untrusted input. The hashes show whether the lines belong together, and the displayed
values of each line must match the hashed ones.
"""

import os
import secrets
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

import msgspec

from broker.cli.file_extensions import require_format_fits
from broker.cli.terminal import user_input
from broker.cli.user_files import (
    switch_to_user_who_can_create_file,
    switch_to_user_who_can_replace_file,
)
from broker.common.display.audit_export import ExportedAuditEntry, encode_export_line
from broker.common.display.formatting import format_rfc3339
from broker.common.errors import MalformedMessageError, StorageError
from broker.common.runtime.files import fsync_directory
from broker.common.sentences import Command
from broker.common.text import EncodingError, iter_numbered_decoded_lines
from broker.wire.cluster.audit import AuditLogEntry

__all__ = ["encode_export_line", "open_export_output", "read_audit_export_entries"]

FILE_MODE = 0o600


def read_audit_export_entries(path: Path) -> Iterator[AuditLogEntry]:
    """Yield the entries of an exported audit log.

    Raises:
        MalformedMessageError: A line is invalid, or its displayed time differs from its timestamp.
        StorageError: The file cannot be read.
    """
    try:
        with user_input.open_stream(path) as file:
            for number, text in iter_numbered_decoded_lines(file):
                if text.strip():
                    yield _parse_entry(text, number)
    except EncodingError as error:
        raise MalformedMessageError(f"{path}: {error}") from None
    except user_input.UnreadableError as error:
        raise StorageError(error.message) from None


@contextmanager
def open_export_output(path: Path | None) -> Iterator[IO[bytes]]:
    """Open the export destination: stdout, or a file that is written atomically."""
    if path is None:
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()
        return
    require_format_fits(path, "jsonl")
    staged = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    try:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW
        with switch_to_user_who_can_replace_file(path):
            descriptor = os.open(staged, flags, FILE_MODE)
        with os.fdopen(descriptor, "wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        with switch_to_user_who_can_create_file(path):
            staged.replace(path)
            fsync_directory(path.parent)
    except OSError as error:
        raise StorageError(
            f"cannot write {path}: {error.strerror or error}",
            hint="choose another path with -o, or omit -o to write to stdout",
        ) from None
    finally:
        with switch_to_user_who_can_create_file(path), suppress(OSError):
            staged.unlink(missing_ok=True)


def _parse_entry(text: str, number: int) -> AuditLogEntry:
    try:
        line = msgspec.json.decode(text, type=ExportedAuditEntry)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, ValueError) as error:
        raise MalformedMessageError(
            f"line {number} is not a valid audit log entry: {error}",
            hint=t"use a file written by `{Command('certmesh audit export')}`",
        ) from None
    if line.time != format_rfc3339(line.at):
        raise MalformedMessageError(
            f"line {number}: the displayed time does not match the timestamp"
        )
    return line
