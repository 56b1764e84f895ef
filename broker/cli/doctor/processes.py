"""Check that the broker and workers are running, responding and using the current settings."""

from collections.abc import Iterator

import msgspec

from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding, RestartProgramsFix
from broker.cli.node import process_status
from broker.cli.node.reload_plan import find_programs_with_stale_settings
from broker.cli.node.supervisor import NOT_RUNNING_STATES, Supervisor
from broker.cli.node.timer import read_sync_timer_interval_s
from broker.cli.service import control
from broker.common.duration import format_age, format_duration
from broker.common.errors import MeshError
from broker.common.sentences import FormatCommand
from broker.common.text import abbreviate_list
from broker.wire.node import ListWorkers, WorkersView

NAME = "processes"


class NodeProcessStatus(msgspec.Struct, frozen=True):
    """The state of the node's processes, according to supervisord and the broker.

    Attributes:
        view: The process list, or None if the node is not running.
        broker_error: Why the broker did not respond; empty if it did.
        given_up: Programs that supervisord no longer restarts.
        is_stopped: supervisord was suspended by a signal.
        outdated: Programs whose settings differ from the settings file.
    """

    view: WorkersView | None
    broker_error: str = ""
    given_up: tuple[str, ...] = ()
    is_stopped: bool = False
    outdated: tuple[str, ...] = ()


def check_processes(node: DoctorContext) -> Iterator[Finding]:
    """Check the processes through the broker, or through supervisord if the broker is down."""
    if node.supervised_programs is None and (every_s := read_sync_timer_interval_s(node.paths)):
        yield _check_sync_timer_runs_on_schedule(node, every_s)
        return
    if node.supervised_programs is None:
        unit = control.find_installed_systemd_unit(node.cli.home)
        if unit is not None and (advice := control.advise_on_failed_start(unit)):
            yield Finding(NAME, "fail", f"{unit.name} cannot start", advice)
            return
    yield from evaluate_processes(_collect_process_status(node), node.format_command)


def _check_sync_timer_runs_on_schedule(node: DoctorContext, every_s: int) -> Finding:
    """Warn if the scheduled `certmesh sync` has not run for more than twice its interval."""
    last_run = int(node.paths.timer.stat().st_mtime)
    age = format_age(last_run, node.now)
    detail = f"timer mode, every {format_duration(every_s)}; last run {age}"
    if node.now - last_run > 2 * every_s:
        return Finding(NAME, "warn", detail, node.format_command("service install --timer"))
    return Finding(NAME, "ok", detail)


def evaluate_processes(
    facts: NodeProcessStatus, format_command: FormatCommand
) -> Iterator[Finding]:
    """Yield findings for the broker, the workers and any outdated settings."""
    up = format_command("up")
    ps = format_command("ps")
    view = facts.view
    if facts.is_stopped:
        yield Finding(NAME, "fail", "supervisord was suspended by a signal", up)
        return
    if view is None:
        yield Finding(NAME, "fail", "the node is not running", up)
        return
    if facts.broker_error:
        yield Finding("broker", "fail", f"not responding: {facts.broker_error}", ps)
    else:
        yield Finding("broker", "ok", "responding")
    down = process_status.list_down_processes(view)
    if down:
        remedies = (RestartProgramsFix(facts.given_up),) if facts.given_up else ()
        yield Finding(NAME, "fail", f"down: {abbreviate_list(down)}", ps, remedies)
    else:
        yield Finding(NAME, "ok", f"{len(view.workers) + 1} running")
    if facts.outdated:
        detail = (
            f"{abbreviate_list(facts.outdated)}: still using the settings from before "
            "certmesh.toml changed"
        )
        yield Finding("settings in use", "warn", detail, format_command("reload"))


def _collect_process_status(node: DoctorContext) -> NodeProcessStatus:
    supervisor = Supervisor(node.paths)
    if _is_supervisord_suspended(supervisor):
        return NodeProcessStatus(None, is_stopped=True)
    given_up = tuple(
        entry.name for entry in node.supervised_programs or () if entry.state in NOT_RUNNING_STATES
    )
    outdated: tuple[str, ...] = ()
    if node.settings_error is None:
        stale = find_programs_with_stale_settings(supervisor, node.paths, node.settings)
        outdated = tuple(entry.program.name for entry in stale if entry.sections)
    try:
        view = node.call(ListWorkers())
    except MeshError as error:
        fallback_view = process_status.fetch_from_supervisord(supervisor, node.paths)
        return NodeProcessStatus(fallback_view, error.detail, given_up, outdated=outdated)
    return NodeProcessStatus(view, "", given_up, outdated=outdated)


def _is_supervisord_suspended(supervisor: Supervisor) -> bool:
    process = supervisor.find_process()
    return process is not None and process.is_suspended()
