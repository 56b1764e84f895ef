"""Find the connections that a proxy has accepted, and close them. Call this as root.

A socket is closed through a copy of its descriptor, so the proxy needs no reload, and the kernel no
support for `ss -K`. The proxy sees a client that has hung up.
"""

import ctypes
import errno
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import NamedTuple

from broker.common.disconnect.messages import CLIENT

Peer = tuple[IPv4Address | IPv6Address, int]

_PROC = Path("/proc")
_LISTEN = "0A"
_SYS_PIDFD_OPEN = 434
_SYS_PIDFD_GETFD = 438
"""Every architecture of the packages has these numbers. Linux has had both calls since 5.6."""
_DISCARD_ON_CLOSE = struct.pack("ii", 1, 0)
_GONE = {errno.ESRCH, errno.EBADF, errno.ENOTCONN}


class Accepted(NamedTuple):
    """A socket, and the process and descriptor that have it."""

    inode: int
    pid: int
    descriptor: int


def parse_client(client: str) -> Peer | None:
    if match := CLIENT.fullmatch(client):
        with suppress(ValueError):
            return _build_peer(match[1], int(match[2]))
    return None


def list_accepted(pid: int, port: int) -> dict[Peer, list[Accepted]]:
    """Return the connections that the program with this process has at a local port."""
    # The kernel can skip a row if the table changes while it is being read.
    peers = dict(_iter_table(pid, port)) | dict(_iter_table(pid, port))
    accepted: dict[Peer, list[Accepted]] = {}
    for process in _list_siblings(pid):
        for descriptor, inode in _iter_sockets(process):
            if peer := peers.get(inode):
                accepted.setdefault(peer, []).append(Accepted(inode, process, descriptor))
    return accepted


def close(accepted: Accepted) -> None:
    """End a connection in both directions, unless it has ended."""
    try:
        copy = _copy_descriptor(accepted)
        try:
            if os.fstat(copy).st_ino == accepted.inode:  # or else the number has been reused
                with socket.socket(fileno=os.dup(copy)) as connection:
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _DISCARD_ON_CLOSE)
                    connection.shutdown(socket.SHUT_RDWR)
        finally:
            os.close(copy)
    except OSError as error:
        if error.errno not in _GONE:
            raise


def _build_peer(address: str | bytes, port: int) -> Peer:
    parsed = ip_address(address)
    return getattr(parsed, "ipv4_mapped", None) or parsed, port


def _iter_table(pid: int, port: int) -> Iterator[tuple[int, Peer]]:
    """Yield the inode and peer of each connection to a port in a process's network namespace."""
    for table in (_PROC / str(pid) / "net").glob("tcp*"):
        for row in map(str.split, table.read_text(encoding="ascii").splitlines()[1:]):
            if row[1].endswith(f":{port:04X}") and row[3] != _LISTEN:
                digits, _, peer_port = row[2].partition(":")
                words = [int(digits[start : start + 8], 16) for start in range(0, len(digits), 8)]
                address = struct.pack(f"={len(words)}I", *words)
                yield int(row[9]), _build_peer(address, int(peer_port, 16))


def _list_siblings(pid: int) -> list[int]:
    """Return the processes with the same name in the same unit or container.

    After nginx has upgraded its binary, its old workers are no children of the new master.
    """
    wanted = _read_identity(_PROC / str(pid))
    siblings = []
    for directory in _PROC.glob("[0-9]*"):
        with suppress(FileNotFoundError, ProcessLookupError):
            if _read_identity(directory) == wanted:
                siblings.append(int(directory.name))
    return siblings


def _read_identity(directory: Path) -> tuple[bytes, bytes]:
    return (directory / "comm").read_bytes(), (directory / "cgroup").read_bytes()


def _iter_sockets(pid: int) -> Iterator[tuple[int, int]]:
    with suppress(FileNotFoundError, ProcessLookupError):
        for link in (_PROC / str(pid) / "fd").iterdir():
            with suppress(FileNotFoundError):
                kind, _, inode = str(link.readlink()).partition(":")
                if kind == "socket":
                    yield int(link.name), int(inode.strip("[]"))


def _copy_descriptor(accepted: Accepted) -> int:
    process = _call(_SYS_PIDFD_OPEN, accepted.pid, 0)
    try:
        return _call(_SYS_PIDFD_GETFD, process, accepted.descriptor, 0)
    finally:
        os.close(process)


def _call(*arguments: int) -> int:
    result: int = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
