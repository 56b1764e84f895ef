"""Injects misbehaving clients at every socket of a node: random bytes and slow connections."""

import contextlib
import socket
import ssl
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random

import zmq

from tests.support.faults.real_node import RealNode
from tests.system.faults.harness.injector import ActiveFault, FaultInjector

CONNECT_S = 1.0
SHOTS = 24
SLOW = 16
"""Slow connections to open; the limit of 64 per source is shared with the workload."""
DRIP_S = 0.05
DRIP_MAX = 400
BYTES_MAX = 4096
LOCAL = ("broker.sock", "control.sock", "api.sock", "supervisor.sock")
ROUTERS = ("broker.sock", "control.sock")


class RandomBytesInjector:
    """Send random bytes to both TLS ports, inside TLS, to Unix sockets and as ZeroMQ frames."""

    name = "garbage"
    weight = 3
    settles_s = 30.0

    def is_applicable(self, nodes: Sequence[RealNode]) -> bool:
        """Return True: every node has sockets."""
        return bool(nodes)

    def inject(self, nodes: Sequence[RealNode], rng: Random) -> ActiveFault:
        """Send garbage to a random node; no healing is needed."""
        node = rng.choice(nodes)
        for _ in range(SHOTS):
            data = rng.randbytes(rng.randint(1, BYTES_MAX))
            with contextlib.suppress(OSError):
                _send_garbage_to_random_socket(node, data, rng)
        _send_random_zmq_frames(node, rng)
        return ActiveFault(f"garbage at every socket of {node.name}", _heal_noop)


class SlowConnectionInjector:
    """Hold connections open that stay silent or send a handshake or request byte by byte."""

    name = "slow-peers"
    weight = 2
    settles_s = 30.0

    def is_applicable(self, nodes: Sequence[RealNode]) -> bool:
        """Return True: every node has listeners."""
        return bool(nodes)

    def inject(self, nodes: Sequence[RealNode], rng: Random) -> ActiveFault:
        """Open slow connections to a random node and keep them until healed."""
        node = rng.choice(nodes)
        stopped = threading.Event()
        threads = [
            threading.Thread(
                target=_hold_slow_connection, args=(node, stopped, number), daemon=True
            )
            for number in range(SLOW)
        ]
        for thread in threads:
            thread.start()

        def heal() -> None:
            stopped.set()
            for thread in threads:
                thread.join(10)

        return ActiveFault(f"{SLOW} slow connections to {node.name}", heal)


def _heal_noop() -> None:
    """Do nothing: the fault leaves no state to undo."""


def _send_garbage_to_random_socket(node: RealNode, data: bytes, rng: Random) -> None:
    """Send bytes to a random socket of the node and disconnect."""
    match rng.randrange(4):
        case 0:
            with _connect_tcp(node, rng.randrange(2)) as plain:
                plain.sendall(data)
        case 1:
            with (
                _connect_tcp(node, 0) as plain,
                _make_unverified_tls_context().wrap_socket(plain) as tls,
            ):
                tls.sendall(data)
        case 2:
            with (
                _connect_tcp(node, 0) as plain,
                _make_unverified_tls_context().wrap_socket(plain) as tls,
            ):
                head = b"POST /v1/join HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n"
                tls.sendall(head % len(data) + data)
                tls.recv(BYTES_MAX)
        case _:
            with _connect_unix(node.home / "run" / rng.choice(LOCAL)) as local:
                local.sendall(data)


def _send_random_zmq_frames(node: RealNode, rng: Random) -> None:
    """Send random ZeroMQ messages of one to five frames to the broker's sockets."""
    with zmq.Context() as context:
        for name in ROUTERS:
            with context.socket(zmq.DEALER) as dealer:
                dealer.linger = 100
                dealer.sndtimeo = 200
                dealer.connect(f"ipc://{node.home / 'run' / name}")
                for count in range(1, 6):
                    frames = [rng.randbytes(rng.randint(0, 200)) for _ in range(count)]
                    with contextlib.suppress(zmq.Again):
                        dealer.send_multipart(frames)


def _hold_slow_connection(node: RealNode, stopped: threading.Event, number: int) -> None:
    hello = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(500)
    with contextlib.suppress(OSError), _connect_tcp(node, number % 2) as plain:
        connection: socket.socket = plain
        if number % 4 == 0:  # half of the enrollment port connections complete the handshake
            connection = _make_unverified_tls_context().wrap_socket(plain)
            hello = b"POST /v1/join HTTP/1.1\r\nHost: x\r\nX-Slow: " + b"x" * DRIP_MAX
        with contextlib.closing(connection):
            for at in range(DRIP_MAX):
                if stopped.wait(DRIP_S):
                    return
                if number % 3:
                    connection.sendall(hello[at : at + 1])


def _make_unverified_tls_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def _connect_tcp(node: RealNode, which: int) -> socket.socket:
    return socket.create_connection((node.address, node.port + which), timeout=CONNECT_S)


@contextlib.contextmanager
def _connect_unix(path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as local:
        local.settimeout(CONNECT_S)
        local.connect(str(path))
        yield local


INJECTORS: tuple[FaultInjector, ...] = (RandomBytesInjector(), SlowConnectionInjector())
