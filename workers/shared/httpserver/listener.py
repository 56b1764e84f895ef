"""Creates listening sockets: TCP sockets that processes can share, and private Unix sockets."""

import contextlib
import errno
import os
import socket
import stat
from pathlib import Path
from weakref import WeakSet

from broker.common.errors import ConflictError, SettingsError, UnavailableError
from broker.common.host.addresses import resolve_wildcard_bind_address

SOCKET_MODE = 0o600
PORT_MAX = 65_535
_TCP_LISTENERS: WeakSet[socket.socket] = WeakSet()


def parse_host_and_port(text: str) -> tuple[str, int]:
    """Split `host:port` or `[v6]:port` into host and port.

    Raises:
        SettingsError: The address is malformed.
    """
    host, colon, port = text.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not (colon and host and port.isascii() and port.isdigit() and int(port) <= PORT_MAX):
        raise SettingsError(
            f'listen address "{text}" is not host:port',
            hint='use an address of this machine and a port, such as "[::]:7643"',
        )
    return host, int(port)


def open_tcp_listener(address: str, backlog: int, *, shared: bool = True) -> socket.socket:
    """Return a socket listening on `address`. `shared` sets SO_REUSEPORT.

    Raises:
        SettingsError: The address is malformed.
        OSError: The address cannot be bound. The caller reports this and retries.
    """
    host, port = parse_host_and_port(address)
    family, kind, protocol, _, target = socket.getaddrinfo(
        resolve_wildcard_bind_address(host), port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )[0]
    listener = socket.socket(family, kind, protocol)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, shared)
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        listener.bind(target)
        listener.listen(backlog)
    except OSError:
        listener.close()
        raise
    _TCP_LISTENERS.add(listener)
    return listener


def adopt_tcp_listener(descriptor: int, address: str) -> socket.socket | None:
    """Return an inherited socket if it listens on `address`, which may be empty.

    Otherwise the settings have changed, so close its port, also for the processes that share it.
    """
    listener = socket.socket(fileno=descriptor)
    if listener.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
        if address and listener.getsockname()[:2] == parse_host_and_port(address):
            _TCP_LISTENERS.add(listener)
            return listener
        with contextlib.suppress(OSError):  # another process was faster
            listener.shutdown(socket.SHUT_RDWR)
    listener.close()
    return None


def explain_listen_error(address: str, error: OSError, setting: str) -> UnavailableError:
    """Say why `address`, which comes from the named setting or option, cannot be opened."""
    reason = error.strerror or str(error)
    remedy = "stop the program that uses this port"
    if error.errno == errno.EADDRNOTAVAIL:
        reason = "this machine does not have that address"
        remedy = "add the address"
    return UnavailableError(
        f"cannot listen on {address}: {reason}", hint=f"{remedy}, or change {setting}"
    )


def list_open_ports() -> tuple[int, ...]:
    """Return the TCP ports that this process listens on."""
    return tuple(sorted({each.getsockname()[1] for each in _TCP_LISTENERS if each.fileno() >= 0}))


def open_unix_listener(path: Path, backlog: int) -> socket.socket:
    """Return a socket listening at `path` with mode 0600, removing any stale socket first.

    Raises:
        ConflictError: Another process is listening there, or the path is not a socket.
        OSError: The path cannot be bound.
    """
    _remove_stale_socket(path)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        # No client can connect before listen(), and the mode is set by then.
        listener.bind(os.fspath(path))
        path.chmod(SOCKET_MODE)
        listener.listen(backlog)
    except OSError:
        listener.close()
        raise
    return listener


def remove_socket_file_if_same_inode(path: Path, listener_inode: int) -> None:
    """Remove the socket file if it is still the one with this inode."""
    with contextlib.suppress(FileNotFoundError):
        if path.stat().st_ino == listener_inode:
            path.unlink()


def _remove_stale_socket(path: Path) -> None:
    with contextlib.suppress(FileNotFoundError):
        if not stat.S_ISSOCK(path.lstat().st_mode):
            raise ConflictError(
                f"{path} exists and is not a socket", hint="move or remove that file"
            )
        if _is_unix_socket_listening(path):
            raise ConflictError(
                f"another process is listening on {path}",
                hint="a node is already running from this home directory",
            )
        path.unlink()


def _is_unix_socket_listening(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(0)
        try:
            probe.connect(os.fspath(path))
        except ConnectionRefusedError:
            return False
        except BlockingIOError:  # the backlog is full, so a process is listening
            return True
    return True
