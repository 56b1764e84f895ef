"""Helpers for copying a node's files to a temporary directory while the broker is running."""

import shutil
import signal
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

from broker.common import path_checks
from broker.common.errors import BusyError, StorageError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.files import ensure_private_directory
from broker.server.authority.keys.vault import OLD_SUFFIX
from broker.server.ledger.sqlite.copy import append_suffix

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


@contextmanager
def create_temporary_work_directory() -> Iterator[Path]:
    """Yield a temporary 0700 directory that is removed afterward, even on SIGTERM or SIGINT.

    SIGTERM unwinds the stack like SIGINT, and both are blocked while the directory is created and
    removed. Call this only from the main thread.
    """
    previous_handler = signal.signal(signal.SIGTERM, _exit_on_signal)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    workdir = Path(tempfile.mkdtemp(prefix="certmesh-drill-"))
    try:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        yield workdir
    finally:
        try:
            # This runs the handler of a signal that has just arrived, which may raise here.
            signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        finally:
            shutil.rmtree(workdir)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        signal.signal(signal.SIGTERM, previous_handler)


def _exit_on_signal(_number: int, _frame: FrameType | None) -> None:
    raise SystemExit(Exit.INTERRUPTED)


def copy_ca_key_directory(live: Path, copy: Path) -> int:
    """Copy the files of a CA key directory with their modes, and return the number of files.

    `<directory>.old` is copied too, because it holds the keys after an interrupted replacement.

    Raises:
        BusyError: A file disappeared, as during a rollover.
        StorageError: The copy failed.
    """
    count = 0
    for suffix in ("", f".{OLD_SUFFIX}"):
        source = append_suffix(live, suffix)
        target = append_suffix(copy, suffix)
        try:
            count += _copy_files(source, target) if path_checks.is_dir(source) else 0
        except FileNotFoundError:
            raise BusyError(
                "the CA keys changed while they were copied", hint="try again"
            ) from None
        except OSError as error:
            raise StorageError(f"cannot copy {source}: {error.strerror}") from None
    return count


def _copy_files(source: Path, target: Path) -> int:
    ensure_private_directory(target)
    files = [path for path in source.iterdir() if path_checks.is_file(path)]
    for path in files:
        shutil.copy(path, target / path.name)
    return len(files)
