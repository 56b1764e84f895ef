"""pidfd_open(2), also on a Python that was built without it, as the one in the packages is."""

import ctypes
import errno
import os

_SYSCALL_NUMBERS = {"x86_64": 434, "aarch64": 434}


def open_process(pid: int) -> int:
    """Return a close-on-exec descriptor that becomes readable when the process exits.

    Raises:
        OSError: The process does not exist, or the kernel or the container lacks the call.
    """
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    if (number := _SYSCALL_NUMBERS.get(os.uname().machine)) is None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    libc = ctypes.CDLL(None, use_errno=True)
    descriptor: int = libc.syscall(*map(ctypes.c_long, (number, pid, 0)))
    if descriptor < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return descriptor
