"""The real console on a node's API socket, in front of an in-process broker.

A command's requests pass through HTTP, the route table, the broker's handlers and the ledger, as in
production. No workers or periodic tasks run unless `before_request` runs them.
"""

import asyncio
import secrets
import select
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from broker.common.errors import DeadlineError
from broker.common.runtime.metrics import MetricsRecorder
from broker.server.engine.core.batch import Batch
from broker.wire.base import ErrorReply, Reply, Request
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import InProcessBroker, convert_reply_to_error
from tests.support.workers.replication_wait import polling_without_delay
from workers.console.service import ConsoleService
from workers.shared.httpserver.limits import HTTPServerLimits

JOB_POLL_S = 0.05
JOB_POLLS_MAX = 1200
STOP_TIMEOUT_S = 30


class InProcessRequester:
    """A worker's broker client. It waits for replies that depend on background jobs."""

    def __init__(
        self,
        broker: InProcessBroker,
        before_request: Callable[[], object] = lambda: None,
        service: Service = Service.CONSOLE,
    ) -> None:
        self._broker = broker
        self._before_request = before_request
        self._service = service
        self._identity = b""
        self.meter = MetricsRecorder()

    async def ask[R: Reply](
        self,
        request: Request,
        kind: type[R],
        *,
        timeout_ms: int = 0,
        request_id: bytes | None = None,
    ) -> R:
        del timeout_ms  # a busy machine must not fail a test
        self._before_request()
        reply = self._send(request, request_id or secrets.token_bytes(16))
        if isinstance(reply, ErrorReply):
            raise convert_reply_to_error(reply)
        assert isinstance(reply, kind), reply
        return reply

    def _send(self, request: Request, request_id: bytes) -> Reply:
        broker = self._broker
        if broker.subsystems.processes.workers.get_worker_service(self._identity) is None:
            self._identity = broker.register_worker(self._service, f"real-{self._service}")
        calls = [(self._identity, request, request_id)]
        for _ in range(JOB_POLLS_MAX):
            for entry in broker.dispatch_request_batch(calls, self._finish_jobs):
                if entry.caller.request_id == request_id:
                    return entry.reply
            calls = []
            select.select([broker.subsystems.core.background.wakeup], [], [], JOB_POLL_S)
        raise DeadlineError(f"the broker never replied to {type(request).__name__}")

    def _finish_jobs(self, batch: Batch) -> None:
        for callback, result in self._broker.subsystems.core.background.pop_completed_jobs():
            callback(batch, result)


@contextmanager
def running_console(
    broker: InProcessBroker, before_request: Callable[[], object] = lambda: None
) -> Iterator[ConsoleService]:
    """Serve the admin API of `broker` until the block ends, so that commands can reach it."""
    paths = broker.paths
    for directory in (paths.api_socket.parent, paths.log):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not paths.settings.exists():
        paths.settings.write_text(
            f'[node]\nname = "{broker.settings.node.name}"\n'
            "[ca]\nkdf_memory = 8388608\nkdf_passes = 1\n"
        )

    async def start() -> ConsoleService:
        console = ConsoleService(
            broker.settings, paths, InProcessRequester(broker, before_request), HTTPServerLimits()
        )
        console._open_admin_api_socket()  # the dashboard and metrics ports stay closed
        return console

    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, name="console", daemon=True)
    thread.start()
    try:
        console = asyncio.run_coroutine_threadsafe(start(), loop).result(STOP_TIMEOUT_S)
        try:
            with polling_without_delay():
                yield console
        finally:
            asyncio.run_coroutine_threadsafe(console.close(), loop).result(STOP_TIMEOUT_S)
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join(STOP_TIMEOUT_S)
        loop.close()
