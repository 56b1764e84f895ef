"""`certmesh ps`: list this node's processes, falling back to supervisord if the broker is down.

Exit status: 0 healthy; 3 if a process is down or awaiting restart, or the broker is unreachable; 4
if nothing is running.
"""

import click

from broker.cli.context import CLIContext
from broker.cli.node import process_status
from broker.cli.node.supervisor import Supervisor
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.common.clock import wall_clock_s
from broker.common.display import vocabulary
from broker.common.duration import format_age, format_duration
from broker.common.errors import ForbiddenError, MeshError
from broker.common.runtime.exit_codes import Exit
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.node import ListWorkers, WorkersView, WorkerView
from broker.wire.processes.watchdog import SupervisedProcessEntry

HEADINGS = (
    "PROCESS",
    "STATE",
    "PID",
    "RESTARTS",
    "UPTIME",
    "LAST SUCCESS",
    "NEXT RUN",
    "NOTE",
)
LATE_THRESHOLD_MS = 1000
BROKER_TIMEOUT_MS = 6000
"""Short, so that a hung broker does not delay the fallback to supervisord."""

Row = tuple[str, ...]


@click.command(cls=CommandWithGlobalOptions)
@pass_session
def ps(ctx: CLIContext) -> int:
    """List this node's processes and their states.

    A process is shown as "not started" until it registers with the broker, which takes a few
    seconds after either one starts. Exit status: 0 healthy, 3 a process is down or the broker is
    unreachable, 4 not running.
    """
    view, broker_error = _fetch_processes(ctx)
    down = process_status.list_down_processes(view)
    if ctx.json:
        source = "supervisord" if broker_error else "broker"
        ctx.screen.print_json_at_end(
            "ps", to_json_value(view) | {"source": source, "down": list(down)}
        )
    else:
        now = wall_clock_s()
        rows = [_format_broker_row(view, now, responded=not broker_error)]
        ctx.screen.print_table(
            HEADINGS, rows + [_format_worker_row(worker, now) for worker in view.workers]
        )
    if broker_error:
        ctx.screen.warn(
            ProblemCode.PROCESS_DOWN,
            f"{broker_error}; showing the state reported by supervisord",
            "broker",
        )
    return Exit.ATTENTION if down or broker_error else Exit.OK


def _fetch_processes(ctx: CLIContext) -> tuple[WorkersView, str]:
    """Return the process list and an error text, which is empty if the broker responded.

    Raises:
        MeshError: Nothing is running, or the node belongs to another user.
    """
    try:
        return ctx.create_api_client(BROKER_TIMEOUT_MS).call(ListWorkers()), ""
    except ForbiddenError:
        raise
    except MeshError as error:
        view = process_status.fetch_from_supervisord(Supervisor(ctx.paths), ctx.paths)
        if view is None:
            raise
        return view, f"cannot reach the broker ({error.detail})"


def _format_broker_row(view: WorkersView, now: int, *, responded: bool) -> Row:
    process = view.broker
    state = "ready" if responded else (process.state if process else "-")
    return (
        "broker",
        vocabulary.get_word(vocabulary.PROCESSES, state),
        str(view.broker_pid) if view.broker_pid else "-",
        str(process.restarts) if process else "-",
        format_duration(view.broker_uptime_ms / 1000) if view.broker_pid else "-",
        "now" if responded else "-",
        "-",
        _describe_last_exit(process, now) if process else "",
    )


def _format_worker_row(worker: WorkerView, now: int) -> Row:
    return (
        worker.instance,
        _describe_worker_state(worker),
        str(worker.pid) if worker.pid else "-",
        str(worker.restarts),
        format_duration(worker.uptime_ms / 1000) if worker.uptime_ms else "-",
        format_age(worker.last_success_at, now),
        _format_next_run(worker),
        "; ".join(
            filter(
                None,
                (
                    ""
                    if worker.supervisor in process_status.DOWN_STATES
                    else worker.last_error or worker.state,
                    _describe_last_exit(worker, now),
                ),
            )
        ),
    )


def _describe_worker_state(worker: WorkerView) -> str:
    """Combine the states reported by the broker and by supervisord into one label."""
    word = vocabulary.get_process_label(worker.liveness, worker.supervisor).word
    detail = vocabulary.get_word(vocabulary.PROCESSES, worker.supervisor)
    return word if worker.supervisor in ("", "RUNNING") or detail == word else f"{word} ({detail})"


def _format_next_run(worker: WorkerView) -> str:
    """Format the time until the worker's next iteration, or how overdue it is."""
    if worker.next_start_ms is not None:
        return f"start in {format_duration(worker.next_start_ms / 1000)}"
    if worker.next_run_ms is None:
        return "-"
    left_ms = worker.next_run_ms - worker.silent_ms
    if left_ms > -LATE_THRESHOLD_MS:
        return format_duration(max(0, left_ms) / 1000)
    # A worker that meets its heartbeat deadline is in a long iteration, such as a long poll.
    return "now" if worker.liveness == "ready" else f"late {format_duration(-left_ms / 1000)}"


def _describe_last_exit(worker: WorkerView | SupervisedProcessEntry, now: int) -> str:
    """Describe how the previous instance of the process exited, or return "" if there was none."""
    if not worker.last_exit or not (
        worker.restarts or worker.next_start_ms is not None or not worker.pid
    ):
        return ""
    when = f", {format_age(worker.last_exit_at, now)}" if worker.last_exit_at is not None else ""
    return f"last exit: {worker.last_exit}{when}" if worker.pid else f"{worker.last_exit}{when}"
