"""A node survives file descriptor exhaustion and garbage sent to its local sockets."""

import contextlib
import random
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import zmq

from broker.common.clock import boottime_ms
from tests.support.faults.real_node import RealNode
from tests.support.polling import assert_stays_true, eventually
from tests.support.ports import reserve_ports
from tests.system.faults.open_files import count_open_fds

PORT = reserve_ports()
FD_LIMIT = 1024
"""The minimum that supervisord requires, and the default on many systems."""
FLOOD_MS = 3_000
CLIENTS_MAX = 3 * FD_LIMIT
GREETING = b"\xff" + b"\0" * 8 + b"\x7f\x03\x01NULL" + b"\0" * 48
pytestmark = [pytest.mark.faults, pytest.mark.mesh]


@pytest.fixture(scope="module")
def fd_limited_node() -> Iterator[RealNode]:
    """A running node whose processes are limited to `FD_LIMIT` open files each."""
    node = RealNode.create(PORT)
    try:
        command = [sys.executable, "-m", "broker.cli", "--home", str(node.home), "up"]
        limited = ["sh", "-c", f'ulimit -n {FD_LIMIT} && exec "$@"', "sh", *command]
        subprocess.run(limited, check=True, capture_output=True)
        eventually(node.is_status_ok, within_s=60)
        yield node
    finally:
        node.stop_and_delete()


@contextlib.contextmanager
def auto_closing_socket_list() -> Iterator[list[socket.socket]]:
    """Yield a list for sockets, and close them all on exit."""
    sockets: list[socket.socket] = []
    try:
        yield sockets
    finally:
        for sock in sockets:
            sock.close()


def flood_unix_socket(path: Path, sockets: list[socket.socket]) -> int:
    """Open connections to a Unix socket for `FLOOD_MS` and return how many attempts failed."""
    until_ms, failed = boottime_ms() + FLOOD_MS, 0
    while boottime_ms() < until_ms and len(sockets) < CLIENTS_MAX:
        sock = socket.socket(socket.AF_UNIX)
        sock.setblocking(False)
        try:
            sock.connect(str(path))
        except OSError:
            failed += 1
            sock.close()
        else:
            sockets.append(sock)
    return failed


def test_broker_low_on_descriptors_rejects_new_clients_and_survives(
    fd_limited_node: RealNode,
) -> None:
    """Otherwise libzmq would abort the process. Connected clients are still served."""
    before = fd_limited_node.get_program_pids()
    path = fd_limited_node.home / "run" / "broker.sock"
    idle = count_open_fds(before["broker"])
    with auto_closing_socket_list() as sockets:
        refused = flood_unix_socket(path, sockets)
        assert refused > 0
        assert idle + 100 < count_open_fds(before["broker"]) < FD_LIMIT
        assert not path.exists()
        # Served by the console, which connected before the flood. The flood lasts for seconds.
        eventually(fd_limited_node.is_status_ok)
        assert not path.exists()
        assert fd_limited_node.get_program_pids() == before
    eventually(path.exists)
    eventually(lambda: count_open_fds(before["broker"]) <= idle + 2)
    eventually(fd_limited_node.is_status_ok)
    assert fd_limited_node.get_program_pids() == before
    assert fd_limited_node.log("broker").count("descriptors are in use") == 1


def test_clients_that_never_handshake_do_not_block_the_broker(fd_limited_node: RealNode) -> None:
    """Clients that never finish the ZeroMQ handshake are dropped, so restarted workers can connect.

    They are dropped within seconds.
    """
    path = fd_limited_node.home / "run" / "control.sock"
    with auto_closing_socket_list() as sockets:
        flood_unix_socket(path, sockets)
        assert not path.exists()
        eventually(path.exists)
        fd_limited_node.run_supervisorctl("restart", "heartbeat")
        eventually(lambda: "heartbeat" in fd_limited_node.get_program_pids())
        eventually(fd_limited_node.is_status_ok)


def test_gateway_under_connection_flood_reserves_descriptors(fd_limited_node: RealNode) -> None:
    """The connection cap follows the process limit, so the broker stays reachable."""
    before = fd_limited_node.get_program_pids()
    idle = count_open_fds(before["gateway"])
    with auto_closing_socket_list() as sockets:
        for number in range(2, 20):
            for _ in range(64):
                sock = socket.socket()
                sockets.append(sock)
                sock.bind((f"127.0.0.{number}", 0))
                sock.setblocking(False)
                with contextlib.suppress(BlockingIOError):
                    sock.connect(("127.0.0.1", PORT + number % 2))
        eventually(lambda: count_open_fds(before["gateway"]) > idle + 500)
        assert_stays_true(lambda: count_open_fds(before["gateway"]) < FD_LIMIT - 20, for_s=1)
        eventually(fd_limited_node.is_status_ok)
    eventually(lambda: count_open_fds(before["gateway"]) <= idle + 2)
    assert fd_limited_node.get_program_pids() == before


def make_invalid_zmtp_bytes(rng: random.Random) -> bytes:
    """Return random bytes that are invalid ZMTP, sometimes after a valid prefix."""
    noise = rng.randbytes(rng.randrange(1, 400))
    shapes: list[Callable[[], bytes]] = [
        lambda: noise,
        lambda: b"GET / HTTP/1.1\r\nHost: a\r\n\r\n",
        lambda: GREETING[: rng.randrange(len(GREETING))],
        lambda: GREETING.replace(b"NULL", b"KURV") + noise,
        lambda: GREETING + noise,
        lambda: GREETING + b"\x04\x05READY" + noise,
        lambda: GREETING + b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x06DEALER\x02" + b"\xff" * 8,
        lambda: GREETING + b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x06DEALER" + noise,
    ]
    return rng.choice(shapes)()


def test_garbage_on_local_socket_affects_only_that_connection(fd_limited_node: RealNode) -> None:
    """Sends bad greetings, truncated frames and impossible lengths to all four sockets."""
    before = fd_limited_node.get_program_pids()
    rng = random.Random(39)
    for round_ in range(400):
        name = ("broker", "control", "events", "api")[round_ % 4]
        with socket.socket(socket.AF_UNIX) as sock, contextlib.suppress(OSError):
            sock.settimeout(2)
            sock.connect(str(fd_limited_node.home / "run" / f"{name}.sock"))
            sock.sendall(make_invalid_zmtp_bytes(rng))
    eventually(fd_limited_node.is_status_ok)
    assert fd_limited_node.get_program_pids() == before


def test_invalid_messages_are_dropped_and_logged_once(fd_limited_node: RealNode) -> None:
    """Bad frame counts, versions, nesting and text cause one log line per minute."""
    before = fd_limited_node.get_program_pids()
    rng = random.Random(16)
    bodies = [
        b"",
        b"\xc1",
        b"\x91" * 5000,
        b"\x81\xa4kind\xa5\xff\xfe\xfd\xfc\xfb",
        b"\xdf\xff\xff\xff\xff",
        b"\x81\xa4kind\xa4none",
    ]
    with zmq.Context() as context, context.socket(zmq.DEALER) as client:
        client.linger = 1000
        client.connect(f"ipc://{fd_limited_node.home}/run/broker.sock")
        for _ in range(1000):
            frames = [rng.choice([b"", b"\x01", b"\xff" * 9]), rng.choice(bodies)]
            client.send_multipart(frames[: rng.randrange(1, 3)] * rng.choice([1, 1, 3]))
    eventually(fd_limited_node.is_status_ok)
    assert fd_limited_node.get_program_pids() == before
    lines = [
        line
        for line in fd_limited_node.log("broker").splitlines()
        if "received an invalid message" in line
    ]
    assert len(lines) == 1
