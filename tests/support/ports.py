"""Hands out TCP ports that no other test uses, in this process or another.

The range lies below Linux's ephemeral ports, so an outgoing connection cannot take a port before a
test binds it. A reservation locks the ports' bytes in a shared file, and ends with the process.
"""

import fcntl
import functools
import os
import socket

FIRST, END = 20_000, 32_768

_reserved: set[int] = set()
"""A process's own locks do not conflict with each other."""


def reserve_ports(count: int = 10) -> int:
    """Reserve `count` consecutive free ports and return the first."""
    for first in range(FIRST, END - count, count):
        ports = range(first, first + count)
        if _reserved.isdisjoint(ports) and _try_to_lock(ports):
            _reserved.update(ports)
            if all(map(_is_free, ports)):
                return first
    raise RuntimeError("all test ports are reserved; stop the other test runs")


def _try_to_lock(ports: range) -> bool:
    try:
        fcntl.lockf(_open_lock_file(), fcntl.LOCK_EX | fcntl.LOCK_NB, len(ports), ports.start)
    except BlockingIOError, PermissionError:
        return False
    return True


@functools.cache
def _open_lock_file() -> int:
    path = f"/tmp/certmesh-test-ports-{os.getuid()}"  # noqa: S108 (the file stays empty)
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
