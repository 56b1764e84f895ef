"""Send a service's files to the root helper (`common.deploy.helper`), and wait for its result."""

import contextlib
import socket
from collections.abc import Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple

import msgspec

from broker.common import path_checks
from broker.common.clock import boottime_ms
from broker.common.deploy import reader_process
from broker.common.deploy.messages import DeployRequest, DeployResult
from broker.common.errors import MalformedMessageError
from broker.wire.json_files import decode_json
from workers.renewal.hook import HookProcessWaiter
from workers.shared.peers.threaded_calls import WorkerShuttingDownError

START_MS = 60_000
"""How long systemd may take to start the helper, on a slow machine that is booting."""
FETCH_MS = 2 * reader_process.TIMEOUT_MS
"""How long it may take to read a source's certificate and key."""
RESULT_BYTES_MAX = 65_536
REUSE_MS = 20_000
"""An older helper gets no further request, because systemd limits how long each may run."""


class _Connection(NamedTuple):
    stream: socket.socket
    opened_ms: int


_idle: ContextVar[dict[str, _Connection] | None] = ContextVar("idle", default=None)


@contextlib.contextmanager
def reuse_connections() -> Iterator[None]:
    """Let one helper process serve the requests of this block."""
    idle: dict[str, _Connection] = {}
    try:
        with _idle.set(idle):
            yield
    finally:
        for connection in idle.values():
            connection.stream.close()


def send(
    address: str, request: DeployRequest, reload_ms: int, waiter: HookProcessWaiter
) -> DeployResult:
    """Have the helper at the socket `address` carry out a request.

    Raises:
        WorkerShuttingDownError: A stop was requested before the helper answered.
    """
    name = Path(address).stem
    try:
        with contextlib.ExitStack() as cleanup:
            waiter.extend_heartbeat_deadline(START_MS)
            connection = _take_idle(address) or _connect(address)
            stream = cleanup.enter_context(connection.stream)
            stream.settimeout(START_MS / 1000)
            stream.sendall(msgspec.json.encode(request) + b"\n")
            # The helper may reload the running parts of a unit, start the failed ones, and then
            # run a command.
            work_ms = FETCH_MS if request.fetch else 3 * reload_ms
            raw = _receive(stream, boottime_ms() + START_MS + work_ms, waiter)
            result = decode_json(raw, DeployResult)
            if not result.step and (idle := _idle.get()) is not None:
                idle[address] = connection
                cleanup.pop_all()
            return result
    except (FileNotFoundError, ConnectionRefusedError, PermissionError) as error:
        problem = (
            f"cannot connect to the root helper: {error.strerror}; run sudo systemctl enable --now "
            f"{name}.socket, or the line that this prints: sudo certmesh cert show {request.label}"
        )
    except OSError, MalformedMessageError:
        problem = f"the root helper did not answer; see journalctl -u '{name}@*'"
    return DeployResult("copy", problem)


def describe_if_stopped(address: str) -> str:
    """Return a problem if systemd has removed the socket. Connecting would start a process."""
    if not address or path_checks.exists(Path(address)):
        return ""
    return (
        "the root helper is stopped, so new certificates and CRLs cannot be deployed; run sudo "
        f"systemctl enable --now {Path(address).stem}.socket"
    )


def _take_idle(address: str) -> _Connection | None:
    connection = (_idle.get() or {}).pop(address, None)
    if connection and boottime_ms() - connection.opened_ms >= REUSE_MS:
        connection.stream.close()
        return None
    return connection


def _connect(address: str) -> _Connection:
    with contextlib.ExitStack() as cleanup:
        stream = cleanup.enter_context(socket.socket(socket.AF_UNIX))
        stream.settimeout(START_MS / 1000)
        stream.connect(address)
        cleanup.pop_all()
    return _Connection(stream, boottime_ms())


def _receive(connection: socket.socket, deadline_ms: int, waiter: HookProcessWaiter) -> bytes:
    connection.setblocking(False)  # noqa: FBT003 (positional only)
    raw = b""
    while len(raw) < RESULT_BYTES_MAX and (left_ms := deadline_ms - boottime_ms()) > 0:
        if waiter.stopping():
            raise WorkerShuttingDownError
        waiter.wait(left_ms, connection.fileno())
        with contextlib.suppress(BlockingIOError):
            if not (chunk := connection.recv(RESULT_BYTES_MAX)):
                break
            raw += chunk
            if raw.endswith(b"\n"):
                break
    return raw
