"""A FUSE mount that does not answer, in a mount namespace of the calling thread's own."""

import contextlib
import ctypes
import os
import struct
import subprocess
import sys
from pathlib import Path

import pytest

CLONE_NEWNS = 0x20000
MS_REC_PRIVATE = 0x4000 | 0x40000
_libc = ctypes.CDLL(None, use_errno=True)
_ACCEPT_AND_IGNORE = "import os\nwhile True: os.read(0, 1 << 20)"


def _check(status):
    if status:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@contextlib.contextmanager
def hang(directory: Path, *, is_killable: bool):
    """Cover a directory with the mount. A request that its server has accepted survives SIGKILL."""
    with contextlib.ExitStack() as stack:
        original = os.open("/proc/thread-self/ns/mnt", os.O_RDONLY)
        stack.callback(os.close, original)
        if not os.access("/dev/fuse", os.W_OK) or _libc.unshare(CLONE_NEWNS):
            pytest.skip("needs FUSE and a mount namespace")
        stack.callback(os.chdir, Path.cwd())
        stack.callback(_leave, original)
        _check(_libc.mount(None, b"/", None, ctypes.c_ulong(MS_REC_PRIVATE), None))
        device = os.open("/dev/fuse", os.O_RDWR)
        stack.callback(os.close, device)
        options = f"fd={device},rootmode=40000,user_id=0,group_id=0".encode()
        _check(_libc.mount(b"hung", bytes(directory), b"fuse", ctypes.c_ulong(0), options))
        unique = struct.unpack_from("<Q", os.read(device, 1 << 20), 8)[0]
        os.write(device, struct.pack("<IiQII56x", 80, 0, unique, 7, 31))  # the reply to FUSE_INIT
        if not is_killable:
            server = subprocess.Popen([sys.executable, "-c", _ACCEPT_AND_IGNORE], stdin=device)
            stack.callback(server.wait)
            stack.callback(server.kill)
        yield


def _leave(namespace):
    _check(_libc.unshare(0x200))  # CLONE_FS, which threads that were started meanwhile share
    _check(_libc.setns(namespace, CLONE_NEWNS))


def list_readers() -> list[int]:
    """Return the living processes in this thread's mount namespace that read a source."""
    own, found = Path("/proc/thread-self/ns/mnt").readlink(), []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            is_reader = (process / "comm").read_text().startswith("cm-read-")
            if is_reader and (process / "ns/mnt").readlink() == own:
                found.append(int(process.name))
    return found
