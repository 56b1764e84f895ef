"""A broker that runs in a thread with real sockets, including the port for remote workers.

Worker grants come from the `grants` dictionary instead of the ledger. `call_in_broker_thread` runs
a function in the broker's thread between loop iterations.
"""

import socket
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from types import TracebackType
from typing import Any, Self, cast

import zmq

from broker.client import BrokerClient
from broker.client.remote import RemoteEndpoint
from broker.common.runtime.signals import StopSignal
from broker.common.runtime.sockets import (
    bind_control_router,
    bind_event_publisher,
    bind_request_router,
)
from broker.common.runtime.zmq_curve_keys import CurveKeyPair, generate_key_pair
from broker.server.engine.core.logic.remote_grant import RemoteWorkerGrant
from broker.server.engine.core.loop import BrokerLoop
from broker.server.engine.processes.remote_socket import open_remote_worker_listener
from broker.server.periodic import PeriodicTasks
from broker.server.subsystems import Subsystems
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.polling import PATIENCE_S, eventually
from tests.support.ports import reserve_ports

LOOPBACK = "127.0.0.1"


class LoopWakeup:
    """A replacement for `StopSignal` that can also run callbacks in the broker's thread."""

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._reader.settimeout(0)
        self.callbacks: deque[Callable[[], None]] = deque()
        self.stop = False

    def fileno(self) -> int:
        """Return the descriptor for the poller."""
        return self._reader.fileno()

    def requested(self) -> bool:
        """Run the queued callbacks and return whether the loop should stop."""
        self._reader.recv(512)
        while self.callbacks:
            self.callbacks.popleft()()
        return self.stop

    def wake(self) -> None:
        self._writer.send(b"\0")

    def close(self) -> None:
        self._reader.close()
        self._writer.close()


class ThreadedBroker:
    """A broker in a background thread that can be restarted on the same home and port.

    Entering the context manager starts it.
    """

    def __init__(self, home: Path, **sections: Any) -> None:
        self._sections = {"listen": {"workers": f"{LOOPBACK}:{reserve_ports(1)}"}, **sections}
        self._home = home
        self._thread: threading.Thread | None = None
        self.grants: dict[str, RemoteWorkerGrant] = {}
        self.broker: InProcessBroker | None = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()

    def start(self) -> None:
        """Start the broker and wait for its loop. The remote worker port may not be open yet."""
        self._wakeup = LoopWakeup()
        started: Future[None] = Future()
        self._thread = threading.Thread(target=self._serve, args=(started,), daemon=True)
        self._thread.start()
        try:
            started.result(PATIENCE_S)
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """Stop the broker without notifying its workers, as SIGKILL would."""
        if self._thread is None:
            return
        self._wakeup.stop = True
        self._wakeup.wake()
        self._thread.join(PATIENCE_S)
        assert not self._thread.is_alive(), "the broker thread did not stop"
        self._wakeup.close()
        self._thread = None

    def call_in_broker_thread[T](self, function: Callable[[Subsystems], T]) -> T:
        """Run a function on the subsystems in the broker's thread and return its result."""
        result: Future[T] = Future()
        broker = self.broker
        assert broker is not None

        def run_callback() -> None:
            try:
                result.set_result(function(broker.subsystems))
            except BaseException as error:  # noqa: BLE001 (re-raised in the test's thread)
                result.set_exception(error)

        self._wakeup.callbacks.append(run_callback)
        self._wakeup.wake()
        return result.result(PATIENCE_S)

    def wait_for_remote_worker_port(self) -> tuple[int, str]:
        """Wait for the remote worker port to open and return (port, server public key)."""
        port = eventually(
            lambda: self.call_in_broker_thread(
                lambda subsystems: subsystems.processes.remote_port.port
            )
        )
        return port, self.call_in_broker_thread(
            lambda subsystems: subsystems.processes.remote_port.server_key
        )

    def authorize_worker_key(
        self, host: str = "nas", pair: CurveKeyPair | None = None
    ) -> CurveKeyPair:
        """Authorize a CURVE key pair for the remote workers of `host` and return the pair."""
        pair = pair or generate_key_pair()
        grant = RemoteWorkerGrant(f"{len(self.grants):032x}", host, "ab" * 16, pair.public)
        self.grants[pair.public] = grant
        return pair

    def endpoint(self, pair: CurveKeyPair, server_key: str = "") -> RemoteEndpoint:
        """Return the endpoint that a remote worker with this key pair connects to."""
        port, own = self.wait_for_remote_worker_port()
        return RemoteEndpoint((LOOPBACK,), port, server_key or own, pair)

    def create_remote_worker_client(
        self, pair: CurveKeyPair, instance: str = "remote-renewal-0", **endpoint_options: str
    ) -> BrokerClient:
        """Return a broker client for a remote worker."""
        return BrokerClient(
            self.endpoint(pair, **endpoint_options), Service.REMOTE_RENEWAL, instance
        )

    def create_local_client(self, service: Service, instance: str = "") -> BrokerClient:
        """Return a broker client for a process on the broker's machine."""
        assert self.broker is not None
        return BrokerClient(self.broker.paths, service, instance or service.value)

    def workers(self) -> dict[str, str]:
        """Return the liveness state of each worker, keyed by instance name."""
        return self.call_in_broker_thread(
            lambda subsystems: {
                w.instance: w.liveness for w in subsystems.processes.workers.list_all_workers()
            }
        )

    def _serve(self, started: Future[None]) -> None:
        try:
            if self.broker is None:
                self.broker = InProcessBroker.create_with_new_mesh(self._home, **self._sections)
            else:
                # The old SQLite connection belongs to the previous thread, so open a new one.
                self.broker.replace_subsystems_and_dispatcher(
                    InProcessBroker.open_ledger_and_build_subsystems(
                        self.broker.settings, self.broker.paths
                    )
                )
            self._run_broker_loop(self.broker, started)
        except BaseException as error:
            if not started.done():
                started.set_exception(error)
            raise

    def _run_broker_loop(self, broker: InProcessBroker, started: Future[None]) -> None:
        subsystems, paths = broker.subsystems, broker.paths
        subsystems.processes.grant_of = self.grants.get
        paths.run.mkdir(mode=0o700, exist_ok=True)
        with zmq.Context() as context:
            control = bind_control_router(context, paths.control_socket)
            requests = bind_request_router(context, paths.requests_socket)
            events = bind_event_publisher(context, paths.events_socket)
            with (
                control,
                requests,
                events,
                open_remote_worker_listener(subsystems.processes) as remote,
            ):
                loop = BrokerLoop(
                    broker.dispatcher,
                    PeriodicTasks(subsystems),
                    control=control,
                    requests=requests,
                    events=events,
                    remote=remote,
                )
                started.set_result(None)
                loop.run(cast("StopSignal", self._wakeup))
        subsystems.core.ledger.close()
