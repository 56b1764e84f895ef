"""The processes page with a status tile per process, and each process's page with its log."""

import asyncio
from collections.abc import Iterator, Mapping

import msgspec
from msgspec.structs import replace

from broker.common.display import vocabulary
from broker.common.errors import NotFoundError
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command
from broker.common.units import UnixSeconds
from broker.wire.monitoring.metrics import GetMetrics, Metric, MetricsView
from broker.wire.node import ListWorkers, WorkersView, WorkerView
from workers.console.site.logtail import read_log_tail
from workers.console.site.page_spec import Content, DashboardPageSpec
from workers.console.site.process_history import BROKER, SAMPLES, UNKNOWN, ProcessLivenessHistory
from workers.shared.httpserver.routes import BrokerRequester, HTTPRequest


class ProcessStatusTile(msgspec.Struct, frozen=True):
    """Display data for one process. Times are in seconds, or None if unknown.

    `waiting` is the number of unleased work items for its service, or None if it has no queue.
    `ours` is false if the local supervisord does not manage it. `restart_by` is the operator who
    requested a pending restart, and `last_exit` describes how the previous run exited.
    """

    name: str
    word: str
    tone: str
    strip: tuple[str, ...]
    restarts: int
    uptime_s: int
    silent_s: int | None = None
    last_success_at: UnixSeconds | None = None
    next_run_s: int | None = None
    state: str = ""
    error: str = ""
    waiting: int | None = None
    ours: bool = True
    restart_by: str = ""
    last_exit: str = ""
    last_exit_at: UnixSeconds | None = None


def build_process_list_page_spec(history: ProcessLivenessHistory) -> DashboardPageSpec:
    async def build_page_context(_request: HTTPRequest, broker: BrokerRequester) -> Content:
        return {"tiles": await _fetch_process_tiles(broker, history)}

    return DashboardPageSpec(
        path="/processes",
        title="Processes",
        template="processes.html",
        compose=build_page_context,
        roster=False,
    )


def build_process_detail_page_spec(
    history: ProcessLivenessHistory, paths: Paths
) -> DashboardPageSpec:
    async def build_page_context(request: HTTPRequest, broker: BrokerRequester) -> Content:
        name = request.parameters["name"]
        all_tiles = await _fetch_process_tiles(broker, history)
        tile = next((candidate for candidate in all_tiles if candidate.name == name), None)
        if tile is None:
            raise NotFoundError(
                f"this host has no process named {name}", hint=Command("certmesh ps")
            )
        return {"tile": tile, "log": await asyncio.to_thread(read_log_tail, paths.log, name)}

    return DashboardPageSpec(
        path="/processes/{name}",
        title="Process",
        template="process.html",
        compose=build_page_context,
        scope="admin",
        roster=False,
    )


async def _fetch_process_tiles(
    broker: BrokerRequester, history: ProcessLivenessHistory
) -> list[ProcessStatusTile]:
    view = await broker.ask(ListWorkers(), WorkersView)
    samples = (await broker.ask(GetMetrics(), MetricsView)).readings
    depth = Metric.BROKER_QUEUE_DEPTH.name
    queues = {sample.labels[0]: int(sample.value) for sample in samples if sample.metric == depth}
    return list(build_process_tiles(view, history, queues))


def build_process_tiles(
    view: WorkersView, history: ProcessLivenessHistory, queues: Mapping[str, int]
) -> Iterator[ProcessStatusTile]:
    """Yield tiles for the broker and then the workers by name. `queues` has the queue depths."""
    strips = history.get_samples_by_process()
    unknown = (UNKNOWN,) * SAMPLES
    restart_requests = {restart.program: restart.operator for restart in view.restarts}
    yield ProcessStatusTile(
        name=BROKER,
        word=vocabulary.PROCESSES["ready"].word,
        tone=vocabulary.PROCESSES["ready"].tone,
        strip=strips.get(BROKER, unknown),
        restarts=view.broker.restarts if view.broker else 0,
        uptime_s=view.broker_uptime_ms // 1000,
        ours=view.broker is not None,
        restart_by=restart_requests.get(BROKER, ""),
        last_exit=view.broker.last_exit if view.broker else "",
        last_exit_at=view.broker.last_exit_at if view.broker else None,
    )
    for worker in sorted(view.workers, key=lambda worker: worker.instance):
        tile = _build_worker_status_tile(
            worker, strips.get(worker.instance, unknown), restart_requests.get(worker.instance, "")
        )
        yield replace(tile, waiting=queues.get(worker.service))


def _build_worker_status_tile(
    worker: WorkerView, strip: tuple[str, ...], restart_by: str
) -> ProcessStatusTile:
    in_backoff = worker.next_start_ms is not None
    supervisor = "BACKOFF" if in_backoff else worker.supervisor
    label = vocabulary.get_process_label(worker.liveness, supervisor)
    return ProcessStatusTile(
        name=worker.instance,
        word=label.word,
        tone=label.tone,
        strip=strip,
        restarts=worker.restarts,
        uptime_s=worker.uptime_ms // 1000,
        silent_s=worker.silent_ms // 1000,
        last_success_at=worker.last_success_at,
        next_run_s=None if worker.next_run_ms is None else worker.next_run_ms // 1000,
        state="" if worker.state == "ready" else worker.state,
        error=worker.last_error or (worker.last_exit if in_backoff else ""),
        ours=bool(worker.supervisor),
        restart_by=restart_by,
        last_exit=worker.last_exit,
        last_exit_at=worker.last_exit_at,
    )
