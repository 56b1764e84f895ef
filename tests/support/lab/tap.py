"""Create a TAP interface inside another network namespace."""

import ctypes
import fcntl
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

DEVICE = Path("/dev/net/tun")
_TUNSETIFF = 0x400454CA
_IFF_TAP, _IFF_NO_PI = 0x0002, 0x1000
_CLONE_NEWNET = 0x40000000


def create_tap_interface(name: str, namespace: Path) -> int:
    """Create the TAP interface `name` in `namespace` and return its file descriptor.

    Closing the descriptor removes the interface. Offloads are disabled, so the kernel computes all
    checksums and frames can be forwarded unchanged.
    """
    with _temporarily_enter_net_namespace(namespace):
        # The interface belongs to the namespace in which its descriptor was opened.
        tap_fd = os.open(DEVICE, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        request = struct.pack("16sH22x", name.encode(), _IFF_TAP | _IFF_NO_PI)
        fcntl.ioctl(tap_fd, _TUNSETIFF, request)
    except OSError:
        os.close(tap_fd)
        raise
    return tap_fd


@contextmanager
def _temporarily_enter_net_namespace(namespace: Path) -> Iterator[None]:
    """Switch the calling thread to another network namespace temporarily."""
    original = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        target = os.open(namespace, os.O_RDONLY | os.O_CLOEXEC)
        try:
            _enter_network_namespace(target)
        finally:
            os.close(target)
        try:
            yield
        finally:
            _enter_network_namespace(original)
    finally:
        os.close(original)


def _enter_network_namespace(namespace: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace, _CLONE_NEWNET) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"setns: {os.strerror(number)}")
