"""Wait for a node that has been started, and explain why it does not become ready."""

import select

from broker.cli.context import CLIContext
from broker.cli.node.readiness import (
    NodeReadiness,
    check_readiness,
    choose_log_to_show_after_timeout,
)
from broker.cli.node.subprocesses import read_log_tail
from broker.cli.node.supervisor import Supervisor
from broker.cli.service import control
from broker.cli.service.unit import SystemdUnit
from broker.common.clock import boottime_ms
from broker.common.errors import DeadlineError

START_TIMEOUT_MS = 60_000
POLL_INTERVAL_MS = 100
"""Programs take seconds to start, so this interval adds no noticeable delay."""


def poll_until_ready(
    ctx: CLIContext, supervisor: Supervisor, timeout_ms: int = START_TIMEOUT_MS
) -> NodeReadiness:
    """Return once the node is ready.

    Raises:
        MeshError: The unit or a program has failed, or the time is up. The error has the cause.
    """
    deadline = boottime_ms() + ctx.get_timeout_ms_or_default(timeout_ms)
    api = ctx.create_api_client()
    last_missing = ""
    sleeper = select.poll()
    unit = control.find_installed_systemd_unit(ctx.home)
    while True:
        readiness = check_readiness(supervisor, api, ctx.settings)
        if not readiness.waiting_for:
            return readiness
        if unit is not None and not readiness.programs and supervisor.find_process() is None:
            control.raise_if_unit_failed(unit)
        if ctx.verbose and readiness.waiting_for != last_missing:
            last_missing = readiness.waiting_for
            ctx.screen.print_note(f"waiting for {last_missing}")
        if boottime_ms() > deadline:
            raise _build_startup_timeout_error(ctx, readiness, unit)
        sleeper.poll(POLL_INTERVAL_MS)


def _build_startup_timeout_error(
    ctx: CLIContext, readiness: NodeReadiness, unit: SystemdUnit | None
) -> DeadlineError:
    """Build the startup timeout error, with a pointer to the relevant log or unit."""
    if unit is not None and not readiness.programs:
        return DeadlineError(f"{unit.name} did not start", hint=f"systemctl status {unit.name}")
    log = choose_log_to_show_after_timeout(ctx.paths, readiness.blocking_log)
    return DeadlineError(
        f"timed out waiting for {readiness.waiting_for}\n{read_log_tail(log)}",
        hint=f"see {log}, or wait longer with --timeout",
    )
