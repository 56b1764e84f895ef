"""Runs a broker without supervisord for crash tests, with clients that send raw frames.

Clients choose their own request IDs, so an unanswered request can be resent with the same ID after
the broker restarts.
"""

import contextlib
import os
import secrets
import select
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import zmq

from broker.common.clock import boottime_ms
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.runtime.sockets import connect_dealer
from broker.common.settings.loading import load_settings
from broker.server.ledger.ledger import Ledger
from broker.server.subcommands.create import create_mesh
from broker.wire.base import Request
from broker.wire.codec import WIRE_VERSION, decode_reply_envelope, encode
from broker.wire.ids import Service
from broker.wire.messages import ReplyEnvelope, RequestEnvelope
from broker.wire.processes.liveness import RegisterWorker
from tests.support.faults.shim.preload_libraries import merge_environments
from tests.support.mesh.mesh_params import create_mesh_params
from tests.support.polling import PATIENCE_S
from tests.support.ports import reserve_ports
from tests.system.faults.injectors.failpoint import arm_failpoint, build_failpoint_environment

ROOT = Path(__file__).parents[3]
PASSPHRASE = "thickness islamic barman banknote"
PORT = reserve_ports(3)
SETTINGS = f"""
[node]
name = "atlas"
addresses = ["127.0.0.1"]
[listen]
enroll = "127.0.0.1:{PORT}"
mesh = "127.0.0.1:{PORT + 1}"
workers = "127.0.0.1:{PORT + 2}"
[ca]
kdf_memory = 8388608
kdf_passes = 1
[discovery]
mdns = false
[backup]
every = "0s"
[renewal]
attempt_every = "0s"
[broker]
worker_dead_after = "120s"
"""
TIMEOUT_S = 60.0
"""A generous timeout for operations that take well under a second on an idle machine."""


class BrokerDiedError(Exception):
    """The broker exited while a client was communicating with it."""


@dataclass
class BrokerHome:
    """A node home directory that contains a mesh, with no running processes."""

    paths: Paths

    @classmethod
    def create_with_new_mesh(cls, below: Path | None = None) -> BrokerHome:
        """Create a mesh in a short temporary directory."""
        parent = below or Path(tempfile.gettempdir())
        directory = Path(tempfile.mkdtemp(prefix="cmc-", dir=parent))
        home = cls.at(directory)
        settings = load_settings(home.paths.settings)
        create_mesh(settings, home.paths, create_mesh_params("home", PASSPHRASE, settings=settings))
        return home

    @classmethod
    def at(cls, directory: Path) -> BrokerHome:
        """Return the home at this directory, writing a settings file if it has none."""
        settings_file = directory / "certmesh.toml"
        if not settings_file.exists():
            settings_file.write_text(SETTINGS)
        return cls(resolve_node_paths(settings_file, load_settings(settings_file)))

    def copy_to_new_directory(self) -> BrokerHome:
        """Copy the home to a new temporary directory."""
        directory = Path(tempfile.mkdtemp(prefix="cmc-", dir=self.paths.home.parent))
        sockets = shutil.ignore_patterns("*.sock", "cmc-*")
        shutil.copytree(
            self.paths.home, directory, dirs_exist_ok=True, symlinks=True, ignore=sockets
        )
        return self.at(directory)

    @contextlib.contextmanager
    def open_ledger_copy(self) -> Iterator[Ledger]:
        """Yield a copy of the on-disk ledger, so that the broker still recovers the original."""
        with tempfile.TemporaryDirectory(dir="/tmp", prefix="cml-") as directory:
            for name in ("ledger.db", "ledger.db-wal"):
                source = self.paths.data / name
                if source.exists():
                    shutil.copy(source, Path(directory) / name)
            ledger = Ledger.open(Path(directory) / "ledger.db", node="atlas")
            try:
                yield ledger
            finally:
                ledger.close()

    def log(self) -> str:
        """Return the broker's log output."""
        path = self.paths.home.with_suffix(".log")
        return path.read_text(errors="replace") if path.exists() else ""

    def delete_directory_and_log(self) -> None:
        """Delete the home and its log."""
        self.paths.home.with_suffix(".log").unlink(missing_ok=True)
        shutil.rmtree(self.paths.home, ignore_errors=True)


class BrokerForkServer:
    """A client of the fork server in `inside/nursery.py`; runs one broker at a time."""

    def __init__(self, environment: Mapping[str, str] | None = None) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="cmn-", dir="/tmp")
        self._failpoint = Path(self._directory.name) / "failpoint"
        extra_environment = merge_environments(
            build_failpoint_environment(self._failpoint), environment or {}
        )
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.system.faults.inside.nursery"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,  # a buffer could read the exit status with the PID, and hide it from select
            cwd=ROOT,
            env={**os.environ, **extra_environment},
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._stdin, self._stdout = self._process.stdin, self._process.stdout
        self._pid = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self.close()

    @property
    def broker_exit_notification_fd(self) -> int:
        """A file descriptor that becomes readable when the broker exits."""
        return self._stdout.fileno()

    @property
    def pid(self) -> int:
        """The broker's PID, or 0 if none is running."""
        return self._pid

    def start(self, home: BrokerHome) -> None:
        """Start a broker on `home`."""
        assert self._pid == 0, "a broker is already running"
        self._stdin.write(f"{home.paths.settings}\n".encode())
        self._pid = int(self._stdout.readline())

    def arm_failpoint(self, point: str, nth: int = 1) -> None:
        """Make the broker kill itself the `nth` time from now that it reaches `point`."""
        arm_failpoint(self._failpoint, point, nth)

    def disarm_failpoint(self) -> None:
        """Disarm the failpoint."""
        self._failpoint.unlink(missing_ok=True)

    def has_broker_exited(self) -> bool:
        """Return whether the broker has exited and `wait` has not collected its status yet."""
        return bool(self._pid) and bool(
            select.select([self.broker_exit_notification_fd], [], [], 0)[0]
        )

    def wait(self, within_s: float = TIMEOUT_S) -> int:
        """Wait for the broker to exit and return its status (-9 for SIGKILL)."""
        if not select.select([self.broker_exit_notification_fd], [], [], within_s)[0]:
            raise AssertionError(f"broker {self._pid} is still running after {within_s} s")
        self._pid = 0
        return int(self._stdout.readline())

    def kill_broker(self) -> int:
        """SIGKILL the broker, unless it has already exited, and return its status."""
        with contextlib.suppress(ProcessLookupError):
            os.kill(self._pid, signal.SIGKILL)
        return self.wait()

    def stop(self) -> int:
        """Send SIGTERM to the broker and return its exit status."""
        with contextlib.suppress(ProcessLookupError):
            os.kill(self._pid, signal.SIGTERM)
        return self.wait()

    def close(self) -> None:
        """Kill the broker, if any, and stop the fork server."""
        if self._pid:
            self.kill_broker()
        self._stdin.close()
        self._process.wait(PATIENCE_S)
        self._stdout.close()
        self._directory.cleanup()


class RawZMQClient:
    """A raw ZeroMQ client that registers as one service with one broker process."""

    def __init__(self, home: BrokerHome, nursery: BrokerForkServer, service: Service) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._nursery = nursery
        identity = f"{service}/{service}/{secrets.token_hex(4)}".encode()
        self._requests = connect_dealer(self._context, home.paths.requests_socket, identity)
        self._control = connect_dealer(self._context, home.paths.control_socket, identity)
        ready = RegisterWorker(
            service, service.value, secrets.token_hex(4), os.getpid(), WIRE_VERSION
        )
        try:
            self._register_with_broker(ready)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the sockets without sending `Goodbye`."""
        self._context.destroy(linger=0)

    def send_without_waiting(self, request_id: bytes, request: Request) -> None:
        """Send a request; raise `BrokerDiedError` if no broker is connected."""
        call = RequestEnvelope(request_id, 30_000, request)  # type: ignore[arg-type]  # any request type
        self._wait_for_socket(self._requests, zmq.POLLOUT, TIMEOUT_S)
        try:
            self._requests.send_multipart(encode(call), zmq.NOBLOCK)
        except zmq.Again:
            raise BrokerDiedError from None

    def collect_replies(self, wait_ms: int = 0) -> list[ReplyEnvelope]:
        """Return the replies that have arrived or arrive within `wait_ms`."""
        answers: list[ReplyEnvelope] = []
        while self._requests.poll(0 if answers else wait_ms):
            answers.append(decode_reply_envelope(self._requests.recv_multipart(zmq.NOBLOCK)))
        return answers

    def ask(
        self, request_id: bytes, request: Request, within_s: float = TIMEOUT_S
    ) -> ReplyEnvelope:
        """Send a request and wait for its reply.

        Raises:
            BrokerDiedError: The broker exited without replying.
            AssertionError: The broker is running but did not reply in time.
        """
        self.send_without_waiting(request_id, request)
        deadline_ms = boottime_ms() + within_s * 1000
        while boottime_ms() < deadline_ms:
            self._wait_for_socket(self._requests)
            for answer in self.collect_replies():
                if answer.request_id == request_id:
                    return answer
            if self._nursery.has_broker_exited():
                raise BrokerDiedError
        raise AssertionError(f"no answer to {type(request).__name__}")

    def _register_with_broker(self, ready: RegisterWorker) -> None:
        deadline_ms = boottime_ms() + TIMEOUT_S * 1000
        self._wait_for_socket(self._control, zmq.POLLOUT, TIMEOUT_S)
        if self._nursery.has_broker_exited():
            raise BrokerDiedError
        call = RequestEnvelope(secrets.token_bytes(16), 30_000, ready)
        self._control.send_multipart(encode(call), zmq.NOBLOCK)
        while boottime_ms() < deadline_ms:
            self._wait_for_socket(self._control)
            if self._control.poll(0):
                self._control.recv_multipart()
                return
            if self._nursery.has_broker_exited():
                raise BrokerDiedError
        raise AssertionError("no answer to READY")

    def _wait_for_socket(
        self, socket: zmq.Socket[bytes], flag: int = zmq.POLLIN, within_s: float = 1.0
    ) -> None:
        """Wait until the socket is ready or the broker exits."""
        poller = zmq.Poller()
        poller.register(socket, flag)
        poller.register(self._nursery.broker_exit_notification_fd, zmq.POLLIN)
        poller.poll(int(within_s * 1000))
