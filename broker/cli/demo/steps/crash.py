"""Step 7: kill a worker and check that supervisord restarts only that process."""

import os
import signal

from broker.cli.demo.checks import fail_step_unless, poll_until
from broker.cli.demo.context import DemoContext
from broker.cli.demo.node import DemoNode, find_json_value
from broker.common.clock import boottime_ms

RESTART_TIMEOUT_S = 15.0
VICTIM = "renewal"


def kill_worker_and_wait_for_restart(ctx: DemoContext) -> str:
    """Send SIGKILL to a renewal worker on node-c and wait until it is ready again."""
    node = ctx.node_c
    before = _get_pids(node)
    victim = next((name for name in sorted(before) if name.startswith(VICTIM)), "")
    fail_step_unless(victim, f"no {VICTIM} process among {sorted(before)}")
    # A restarting process is reported with PID 0, and kill(0) would signal our own process group.
    fail_step_unless(before[victim] > 1, f"{victim} is not running")
    started_ms = boottime_ms()
    os.kill(before[victim], signal.SIGKILL)

    def has_worker_restarted() -> bool:
        worker = _get_workers(node).get(victim, {})
        alive = worker.get("liveness") == "ready" and worker.get("supervisor") in (
            "RUNNING",
            "STARTING",
        )
        return alive and worker.get("pid") not in (0, before[victim])

    poll_until(
        f"{victim} ready again",
        has_worker_restarted,
        RESTART_TIMEOUT_S,
        log=node.get_log_path(victim),
    )
    took_s = (boottime_ms() - started_ms) / 1000
    after = _get_pids(node)
    others = {name for name in before if name != victim and after.get(name) != before[name]}
    fail_step_unless(not others, f"other processes were also restarted: {sorted(others)}")
    restarts = poll_until(
        "the restart count to increase", lambda: _get_restart_count(node, victim), RESTART_TIMEOUT_S
    )
    return f"killed {victim} on node-c; it alone restarted, in {took_s:.1f} s (restart {restarts})"


def _get_workers(node: DemoNode) -> dict[str, dict[str, object]]:
    workers = find_json_value(node.run_cli_checked("ps"), "workers") or ()
    return {str(worker["instance"]): worker for worker in workers}


def _get_pids(node: DemoNode) -> dict[str, int]:
    result = node.run_cli_checked("ps")
    pids = {
        str(worker["instance"]): int(worker["pid"])
        for worker in find_json_value(result, "workers") or ()
    }
    return {**pids, "broker": int(find_json_value(result, "broker_pid") or 0)}


def _get_restart_count(node: DemoNode, instance: str) -> int | None:
    restarts = _get_workers(node).get(instance, {}).get("restarts")
    return restarts if isinstance(restarts, int) and restarts > 0 else None
