"""Injects process faults: SIGKILL, SIGSTOP and SIGTERM of programs, supervisord or whole nodes.

Faults that supervisord or the watchdog must repair have a no-op heal. The time limits allow for a
busy machine; the report shows the measured times.
"""

import contextlib
import os
import re
import signal
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random

from tests.support.faults.real_node import RealNode
from tests.support.polling import eventually
from tests.system.faults.harness.injector import ActiveFault

MODULE = re.compile(r"\0-m\0(?:workers\.)?(?P<program>\w+)\0")
REPLACED_S = 120.0
"""A newly started watchdog gives a broker that it has not heard from a minute to start."""
GONE_S = 20.0
SHORT_S = (0.1, 1.2)
"""Shorter than every liveness deadline, so the frozen process must not be replaced."""
MOMENT_S = (0.02, 0.9)
OUTAGE_S = (7.0, 12.0)
"""Longer than the harness meshes' grace period plus the probes that follow it."""


@dataclass(frozen=True)
class ProcessFaultInjector:
    """Injects a process fault by calling a given function on one node.

    The mesh must have at least `nodes` nodes.
    """

    name: str
    weight: int
    settles_s: float
    does: Callable[[RealNode, Random], ActiveFault]
    nodes: int = 1

    def is_applicable(self, nodes: Sequence[RealNode]) -> bool:
        """Return whether there are enough nodes."""
        return len(nodes) >= self.nodes

    def inject(self, nodes: Sequence[RealNode], rng: Random) -> ActiveFault:
        """Inject the fault into a random node, preferring the first one."""
        node = nodes[0] if rng.random() < 0.6 else rng.choice(nodes)
        return self.does(node, rng)


def find_running_programs(node: RealNode) -> dict[int, str]:
    """Return the program name of each child of supervisord by PID, read from /proc.

    Querying supervisord would take a second each time, and it may be the broken process.
    """
    supervisord_pid = _read_supervisord_pid(node)
    try:
        children = (
            Path(f"/proc/{supervisord_pid}/task/{supervisord_pid}/children").read_text().split()
        )
    except OSError:
        return {}
    return {int(pid): name for pid in children if (name := _read_program_name(pid))}


def _read_program_name(pid: str) -> str:
    """Return a process's program name; empty if it has not started one yet or has exited.

    This reads the command line, because /proc shows supervisord's environment for a fork.
    """
    try:
        found = MODULE.search(Path(f"/proc/{pid}/cmdline").read_text())
    except OSError:
        return ""
    return found["program"] if found else ""


def send_signal_if_running(pid: int, what: signal.Signals) -> None:
    """Send a signal, ignoring a process that has already exited."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, what)


def _sleep_random_time(rng: Random, bounds: tuple[float, float]) -> None:
    threading.Event().wait(rng.uniform(*bounds))


def _wait_for_programs(node: RealNode, is_wanted: Callable[[str], bool]) -> dict[int, str]:
    """Wait for matching programs and return them by PID; empty only if the node is down.

    Raises:
        AssertionError: supervisord is running but no matching program appeared, so the fault would
            test nothing.
    """
    found: dict[int, str] = {}

    def found_program_or_node_is_down() -> bool:
        found.update(
            (pid, name) for pid, name in find_running_programs(node).items() if is_wanted(name)
        )
        return bool(found) or not _is_process_running(_read_supervisord_pid(node))

    eventually(found_program_or_node_is_down, within_s=REPLACED_S)
    return found


def _choose_random_running_program(node: RealNode, rng: Random, but: str = "") -> tuple[str, int]:
    """Choose a running program at random; the broker has three times the weight of the others."""
    running = sorted(
        (name, pid) for pid, name in _wait_for_programs(node, lambda name: name != but).items()
    )
    if not running:
        return "", 0
    return rng.choices(running, [3 if name == "broker" else 1 for name, _ in running])[0]


def _wait_for_broker_pid(node: RealNode) -> int:
    return next(iter(_wait_for_programs(node, lambda name: name == "broker")), 0)


def _heal_noop() -> None:
    """Do nothing: the node must recover on its own."""


def _kill_random_program(node: RealNode, rng: Random) -> ActiveFault:
    name, pid = _choose_random_running_program(node, rng)
    if pid:
        send_signal_if_running(pid, signal.SIGKILL)
    return ActiveFault(f"SIGKILL of {name or 'no process'} at {node.name}", _heal_noop)


def _terminate_random_program(node: RealNode, rng: Random) -> ActiveFault:
    name, pid = _choose_random_running_program(node, rng)
    if pid:
        send_signal_if_running(pid, signal.SIGTERM)
    return ActiveFault(f"SIGTERM of {name or 'no process'} at {node.name}", _heal_noop)


def _kill_broker(node: RealNode, rng: Random) -> ActiveFault:
    _sleep_random_time(rng, MOMENT_S)
    if pid := _wait_for_broker_pid(node):
        send_signal_if_running(pid, signal.SIGKILL)
    return ActiveFault(f"SIGKILL of {'the broker' if pid else 'nobody'} at {node.name}", _heal_noop)


def _kill_broker_repeatedly(node: RealNode, rng: Random) -> ActiveFault:
    """Kill the broker and its replacements several times in a row."""
    count, wanted = 0, rng.randint(2, 5)
    while count < wanted and (pid := _wait_for_broker_pid(node)):
        _sleep_random_time(rng, MOMENT_S)
        send_signal_if_running(pid, signal.SIGKILL)
        _wait_for_exit(pid)
        count += 1
    return ActiveFault(f"SIGKILL of {count} brokers in a row at {node.name}", _heal_noop)


def _kill_workers(node: RealNode, _rng: Random) -> ActiveFault:
    victims = _wait_for_programs(node, lambda name: name != "broker")
    for pid in victims:
        send_signal_if_running(pid, signal.SIGKILL)
    return ActiveFault(f"SIGKILL of all {len(victims)} workers at {node.name}", _heal_noop)


def _freeze_random_program_briefly(node: RealNode, rng: Random) -> ActiveFault:
    name, pid = _choose_random_running_program(node, rng)
    lasts_s = rng.uniform(*SHORT_S)
    if pid:
        send_signal_if_running(pid, signal.SIGSTOP)
        threading.Event().wait(lasts_s)
    return ActiveFault(
        f"SIGSTOP of {name or 'nobody'} at {node.name} for {lasts_s:.2f} s",
        lambda: _resume_process(pid),
    )


def _resume_process(pid: int) -> None:
    if pid:
        send_signal_if_running(pid, signal.SIGCONT)


def _freeze_until_replaced(node: RealNode, rng: Random) -> ActiveFault:
    """SIGSTOP a process indefinitely, so that the watchdog must replace it."""
    # Nothing monitors the watchdog.
    name, pid = _choose_random_running_program(node, rng, but="watchdog")
    if not pid:
        return ActiveFault(f"no process to freeze at {node.name}", _heal_noop)
    send_signal_if_running(pid, signal.SIGSTOP)
    return ActiveFault(
        f"SIGSTOP of {name} at {node.name}, until replaced", lambda: _wait_for_exit(pid)
    )


def _wait_for_exit(pid: int) -> None:
    """Wait for a process to exit; on timeout, send SIGCONT and raise."""
    try:
        eventually(lambda: not _is_process_running(pid), within_s=REPLACED_S)
    except AssertionError:
        send_signal_if_running(pid, signal.SIGCONT)
        raise


def _kill_supervisord(node: RealNode, _rng: Random) -> ActiveFault:
    pid = _read_supervisord_pid(node)
    children = find_running_programs(node)
    if pid:
        send_signal_if_running(pid, signal.SIGKILL)
    return ActiveFault(
        f"SIGKILL of supervisord at {node.name}",
        lambda: _start_node_after_exit(node, (pid, *children)),
    )


def _kill_all_node_processes(node: RealNode, _rng: Random) -> ActiveFault:
    pids = (_read_supervisord_pid(node), *find_running_programs(node))
    for pid in pids:
        if pid:
            send_signal_if_running(pid, signal.SIGKILL)
    return ActiveFault(
        f"SIGKILL of everything at {node.name}", lambda: _start_node_after_exit(node, pids)
    )


def _kill_node_past_grace_period(node: RealNode, rng: Random) -> ActiveFault:
    """Kill a node for longer than the grace period, forcing a failover if it is primary."""
    pids = (_read_supervisord_pid(node), *find_running_programs(node))
    for pid in filter(None, pids):
        send_signal_if_running(pid, signal.SIGKILL)
    lasts_s = rng.uniform(*OUTAGE_S)

    def heal() -> None:
        threading.Event().wait(lasts_s)
        _start_node_after_exit(node, pids)

    return ActiveFault(f"SIGKILL of everything at {node.name} for {lasts_s:.1f} s", heal)


def _stop_node_gracefully(node: RealNode, _rng: Random) -> ActiveFault:
    """Stop the node gracefully with `certmesh down`."""
    done = node.run("down", timeout=90)
    assert done.returncode == 0, (done.stdout, done.stderr)
    return ActiveFault(f"graceful stop of {node.name}", lambda: _start_node_after_exit(node, ()))


def _read_supervisord_pid(node: RealNode) -> int:
    try:
        return node.read_supervisord_pid()
    except OSError, ValueError:
        return 0


def _start_node_after_exit(node: RealNode, before: Sequence[int]) -> None:
    """Wait until the node's old processes (`before`) have exited, then run `certmesh up`."""
    eventually(lambda: not any(_is_process_running(pid) for pid in before if pid), within_s=GONE_S)
    done = node.run("up", timeout=120)
    assert done.returncode == 0, (done.stdout, done.stderr)


def _is_process_running(pid: int) -> bool:
    try:
        return "\nState:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return False


INJECTORS = (
    ProcessFaultInjector("kill", 8, 30, _kill_random_program),
    ProcessFaultInjector("kill-broker", 8, 30, _kill_broker),
    ProcessFaultInjector("kill-brokers", 2, 60, _kill_broker_repeatedly),
    ProcessFaultInjector("kill-workers", 3, 40, _kill_workers),
    ProcessFaultInjector("terminate", 3, 30, _terminate_random_program),
    ProcessFaultInjector("freeze-shortly", 4, 30, _freeze_random_program_briefly),
    ProcessFaultInjector("freeze", 2, 40, _freeze_until_replaced),
    ProcessFaultInjector("kill-supervisord", 2, 40, _kill_supervisord),
    ProcessFaultInjector("power-cut", 3, 60, _kill_all_node_processes),
    ProcessFaultInjector("outage", 2, 90, _kill_node_past_grace_period, nodes=2),
    ProcessFaultInjector("restart", 1, 60, _stop_node_gracefully),
)
