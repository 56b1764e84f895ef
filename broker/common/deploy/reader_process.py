"""Touch a source's files in a child process, which is abandoned if their mount does not answer.

A process that waits for NFS runs no signal handler, and only a fatal signal ends it. One whose
request a FUSE server has accepted survives even SIGKILL, and as a thread it would keep its whole
process from exiting. The child therefore holds none of its parent's descriptors, and is named after
the path, so that no process of the same user starts another reader while it is stuck.
"""

import gc
import hashlib
import os
import select
import signal
import threading
import warnings
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import msgspec

from broker.common.clock import monotonic_ms
from broker.common.deploy.source_faults import Cause, SourceRefusedError
from broker.common.errors import FileRejectedError

TIMEOUT_MS = 10_000
_CHUNK_BYTES = 1 << 16
_SIGKILL_MASK = 1 << (signal.SIGKILL - 1)
_HINT = "repair the mount that has it; if that is a FUSE mount, restart its program"


class StalledError(SourceRefusedError):
    """The file system did not answer in time."""

    def __init__(self, detail: str) -> None:
        super().__init__("slow", detail, hint=_HINT)


class _Refusal(msgspec.Struct, frozen=True):
    cause: Cause
    detail: str
    hint: str = ""


def call[T](path: str | Path, function: Callable[[], T], returns: type[T]) -> T:
    """Return what `function` does. It may do file I/O, but must take no lock.

    Raises:
        FileRejectedError: `function` has raised that.
        StalledError: `function` did not return in time, or an earlier reader of `path` is stuck.
    """
    name = "cm-read-" + hashlib.sha256(os.fsencode(path)).hexdigest()[:7]
    if _is_stuck(name):
        raise StalledError(f"{path} has not answered an earlier read yet")
    try:
        raw = _run(name, function)
    except TimeoutError:
        raise StalledError(f"{path} did not answer within {TIMEOUT_MS / 1000:g} s") from None
    except OSError as error:
        raise FileRejectedError(f"cannot start a reader for {path}: {error.strerror}") from None
    try:
        refusal, value = msgspec.msgpack.decode(raw, type=tuple[_Refusal | None, msgspec.Raw])
    except msgspec.DecodeError:
        raise FileRejectedError(f"the process that read {path} has crashed") from None
    if refusal is not None:
        raise SourceRefusedError(refusal.cause, refusal.detail, hint=refusal.hint)
    return msgspec.msgpack.decode(value, type=returns)


def _run(name: str, function: Callable[[], object]) -> bytes:
    reading, writing = os.pipe()
    with os.fdopen(reading, "rb", buffering=0):
        try:
            with warnings.catch_warnings(action="ignore"):  # about other threads' locks
                pid = os.fork()
            if pid == 0:
                _serve(name, function, writing)
        finally:
            os.close(writing)
        try:
            raw = _receive(reading)
        except BaseException:
            os.kill(pid, signal.SIGKILL)
            threading.Thread(target=_reap, args=(pid,), name=name, daemon=True).start()
            raise
    _reap(pid)
    return raw


def _serve(name: str, function: Callable[[], object], pipe: int) -> NoReturn:
    try:
        gc.disable()  # a finalizer would close a descriptor whose number has been reused
        os.closerange(0, pipe)
        os.closerange(pipe + 1, os.sysconf("SC_OPEN_MAX"))
        # The parent's handlers must not run here. The alarm ends a child whose parent has died.
        signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals() - {signal.SIGALRM})
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(2 * TIMEOUT_MS // 1000 + 1)
        with suppress(OSError):
            Path("/proc/thread-self/comm").write_text(name)
        with os.fdopen(pipe, "wb") as sink:
            sink.write(msgspec.msgpack.encode(_attempt(function)))
    finally:
        os._exit(0)


def _attempt(function: Callable[[], object]) -> tuple[_Refusal | None, object]:
    try:
        return None, function()
    except FileRejectedError as error:
        cause: Cause = error.cause if isinstance(error, SourceRefusedError) else "unreadable"
        return _Refusal(cause, error.detail, error.hint), None
    except OSError as error:
        return _Refusal("unreadable", f"cannot read {error.filename}: {error.strerror}"), None


def _receive(pipe: int) -> bytes:
    deadline_ms = monotonic_ms() + TIMEOUT_MS
    poller = select.poll()
    poller.register(pipe, select.POLLIN)
    raw = bytearray()
    while poller.poll(max(0, deadline_ms - monotonic_ms())):
        if not (chunk := os.read(pipe, _CHUNK_BYTES)):
            return bytes(raw)
        raw += chunk
    raise TimeoutError


def _reap(pid: int) -> None:
    with suppress(ChildProcessError):
        os.waitpid(pid, 0)


def _is_stuck(name: str) -> bool:
    """Return whether this user has a reader of that name that was killed and has not exited."""
    # With ProtectProc, /proc does not show a worker even its own children.
    if any(thread.name == name for thread in threading.enumerate()):
        return True
    for pid in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208 (only the names)
        with suppress(OSError):
            status = Path("/proc", pid, "status").read_text(errors="replace")
            if status.startswith(f"Name:\t{name}\n") and _is_own_and_dying(status):
                return True
    return False


def _is_own_and_dying(status: str) -> bool:
    fields = {key: rest.split() for key, _, rest in (x.partition(":") for x in status.splitlines())}
    pending = int(fields["SigPnd"][0], 16) | int(fields["ShdPnd"][0], 16)
    is_own = int(fields["Uid"][0]) == os.getuid()
    return is_own and fields["State"][0] != "Z" and bool(pending & _SIGKILL_MASK)
