"""Send a service's files to the root helper (`common.deploy.helper`), and wait for its result."""

import contextlib
import socket
from pathlib import Path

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


def send(
    address: str, request: DeployRequest, reload_ms: int, waiter: HookProcessWaiter
) -> DeployResult:
    """Have the helper at the socket `address` carry out a request.

    Raises:
        WorkerShuttingDownError: A stop was requested before the helper answered.
    """
    name = Path(address).stem
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            waiter.extend_heartbeat_deadline(START_MS)
            connection.settimeout(START_MS / 1000)
            connection.connect(address)
            connection.sendall(msgspec.json.encode(request))
            connection.shutdown(socket.SHUT_WR)
            # The helper may reload the running parts of a unit, start the failed ones, and then
            # run a command.
            work_ms = FETCH_MS if request.fetch else 3 * reload_ms
            raw = _receive(connection, boottime_ms() + START_MS + work_ms, waiter)
        return decode_json(raw, DeployResult)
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
            if _has_left_reader_behind(raw):
                break
    return raw


def _has_left_reader_behind(raw: bytes) -> bool:
    """Systemd keeps the connection open for as long as any process of the helper is left."""
    try:
        return decode_json(raw, DeployResult).is_stalled
    except MalformedMessageError:
        return False
