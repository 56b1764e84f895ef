"""Protect the broker from file descriptor exhaustion by blocking new local connections.

libzmq aborts the process (SIGABRT) when an ipc listener has no descriptor for a new connection, and
unbinding the listener would close its existing connections. The socket files are therefore renamed
well before the limit, so new clients fail to connect and retry. Connections already in the kernel's
backlog are still accepted, at most `LOCAL_BACKLOG` per socket. A peer that does not complete the
handshake within `LOCAL_HANDSHAKE_MS` is disconnected.

Usage is estimated from the lowest free descriptor, which takes a microsecond and reaches the limit
exactly when none is left. Reopening uses the exact count, because a gap makes the estimate too low.
"""

import contextlib
import os
import resource
from collections.abc import Container, Iterator, Mapping
from pathlib import Path

import zmq

from broker.common.clock import boottime_ms
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.sockets import open_socket_event_monitor
from broker.common.units import Millis

PlainSocket = zmq.Socket[bytes]
RECHECK_INTERVAL_MS = 1_000
MONITOR_EVENTS_MAX = 1_000
HIGH_WATER_DIVISOR = 2
"""Block new connections once 1/N of the descriptor limit is in use. The rest is for the backlog."""
HYSTERESIS_DIVISOR = 16
"""Reopen once usage is 1/N of the limit below the blocking threshold. This prevents flapping."""
UNLIMITED = 1_048_576


class FDExhaustionGuard:
    """Hides the socket files while too many file descriptors are in use.

    `listeners` maps each socket file to the socket that is bound to it.
    """

    def __init__(
        self, context: zmq.Context[PlainSocket], listeners: Mapping[Path, PlainSocket]
    ) -> None:
        self._listeners = dict(listeners)
        self._monitors = tuple(
            open_socket_event_monitor(context, listener, zmq.Event.ACCEPTED)
            for listener in listeners.values()
        )
        self._anchor = os.open("/", os.O_PATH | os.O_CLOEXEC)
        soft, _hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        limit = UNLIMITED if soft == resource.RLIM_INFINITY else soft
        self._high = limit // HIGH_WATER_DIVISOR
        self._low = self._high - limit // HYSTERESIS_DIVISOR
        self.is_blocking = False
        self._next_check_ms = Millis(0)
        for path in self._listeners:
            # Left behind by a broker that was killed.
            _get_hidden_socket_path(path).unlink(missing_ok=True)

    @property
    def sockets(self) -> tuple[PlainSocket, ...]:
        """Monitor sockets that become readable when a connection is accepted."""
        return self._monitors

    def hide_or_restore_socket_files(self, ready: Container[object]) -> None:
        """Hide or restore the socket files according to current descriptor usage."""
        for monitor_socket in self._monitors:
            if monitor_socket in ready:
                _discard_socket_monitor_events(monitor_socket)
        if not self.is_blocking:
            if self._find_lowest_free_fd() >= self._high:
                self._block_connects_by_renaming_sockets()
        elif boottime_ms() >= self._next_check_ms:
            self._next_check_ms = Millis(boottime_ms() + RECHECK_INTERVAL_MS)
            if _count_open_fds() < self._low:
                self._restore_socket_files()

    def close(self) -> None:
        """Stop monitoring, and restore the socket files so that libzmq can remove them."""
        if self.is_blocking:
            self._restore_socket_files()
        for listener, monitor_socket in zip(self._listeners.values(), self._monitors, strict=True):
            listener.disable_monitor()
            monitor_socket.close(linger=0)
        os.close(self._anchor)

    def _find_lowest_free_fd(self) -> int:
        try:
            fd = os.dup(self._anchor)
        except OSError:  # no descriptor is left
            return UNLIMITED
        os.close(fd)
        return fd

    def _block_connects_by_renaming_sockets(self) -> None:
        self.is_blocking = True
        self._next_check_ms = Millis(boottime_ms() + RECHECK_INTERVAL_MS)
        for path in self._listeners:
            _rename_if_exists(path, _get_hidden_socket_path(path))
        log(
            EventName.LISTENER_DELAYED,
            listener="local",
            reason=f"more than {self._high} file descriptors are in use",
            hint="run `ss -xp` to see which processes are connected to the sockets in "
            "the run directory",
        )

    def _restore_socket_files(self) -> None:
        self.is_blocking = False
        for path in self._listeners:
            _rename_if_exists(_get_hidden_socket_path(path), path)
        log(
            EventName.LISTENER_OPENED,
            listener="local",
            address=str(next(iter(self._listeners)).parent),
        )


@contextlib.contextmanager
def open_fd_exhaustion_guard(
    context: zmq.Context[PlainSocket], listeners: Mapping[Path, PlainSocket]
) -> Iterator[FDExhaustionGuard]:
    """Create an `FDExhaustionGuard` and close it on exit."""
    guard = FDExhaustionGuard(context, listeners)
    try:
        yield guard
    finally:
        guard.close()


def _count_open_fds() -> int:
    """Count the open descriptors. Return `UNLIMITED` if none is left to list them with."""
    try:
        return len(os.listdir("/proc/self/fd"))  # noqa: PTH208 (only the count is needed)
    except OSError:
        return UNLIMITED


def _discard_socket_monitor_events(monitor_socket: PlainSocket) -> None:
    for _ in range(MONITOR_EVENTS_MAX):
        try:
            monitor_socket.recv_multipart(zmq.NOBLOCK)
        except zmq.Again:
            return


def _get_hidden_socket_path(path: Path) -> Path:
    return path.with_name(f".{path.name}.shut")


def _rename_if_exists(path: Path, target: Path) -> None:
    with contextlib.suppress(OSError):  # the socket file was deleted
        path.rename(target)
