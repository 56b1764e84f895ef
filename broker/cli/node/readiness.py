"""Check whether a node is ready: all programs run, the API responds and the mesh port is open."""

import socket
from pathlib import Path

import msgspec

from broker.cli.api.client import APIClient
from broker.cli.node.subprocesses import read_log_tail
from broker.cli.node.supervisor import SupervisedProgram, Supervisor
from broker.common.errors import MeshError, UnavailableError
from broker.common.runtime.paths import Paths
from broker.common.settings.advertised_addresses import WILDCARD_ADDRESSES, join_host_port
from broker.common.settings.sections import Settings
from broker.wire.ids import Service
from broker.wire.node import GetNode, ListWorkers, NodeEndpoint, NodeView, WorkerView
from broker.wire.processes.watchdog import KEY_HOLDER_GROUPS

CONNECT_TIMEOUT_S = 1.0
CONFIG_ERROR_STATUS = 78
FAILED_STATES = frozenset({"FATAL", "UNKNOWN"})
"""Excludes STOPPED, which supervisord reports for everything right after it starts, and EXITED,
because it restarts those programs immediately."""
STARTED_STATES = frozenset({"RUNNING", "STARTING"})
"""supervisord reports STARTING for a full second. A worker that has registered is running."""
LOOPBACK = "127.0.0.1"
"""Used to reach a listener on all addresses; this works even if IPv6 is disabled."""
CORE_PROCESSES = "broker and console"


class NodeReadiness(msgspec.Struct, frozen=True):
    """The result of one readiness check. `waiting_for` is empty if the node is ready."""

    waiting_for: str
    programs: int = 0
    locked: bool = False
    blocking_log: Path | None = None


def check_readiness(supervisor: Supervisor, api: APIClient, settings: Settings) -> NodeReadiness:
    """Check once whether the node is ready, and report what it is still waiting for.

    Raises:
        UnavailableError: A program has failed, so waiting will not help.
    """
    programs = supervisor.list_programs()
    if programs is None:
        return NodeReadiness("supervisord")
    for program in programs:
        if program.state in FAILED_STATES:
            raise UnavailableError(
                f"{program.name} has stopped "
                f"({_describe_program_exit_reason(program)})\n{read_log_tail(program.log)}",
                hint=f"see {program.log}",
            )
        if backoff_ms := supervisor.backoff_remaining_ms(program):
            raise UnavailableError(
                f"{program.name} keeps exiting; next restart in {backoff_ms / 1000:.0f} "
                f"s\n{read_log_tail(program.log)}",
                hint=f"see {program.log}",
            )
    for program in programs:
        # A member stops the key-holder programs, so check those only once the role is known.
        if program.state not in STARTED_STATES and program.group not in KEY_HOLDER_GROUPS:
            return NodeReadiness(
                _format_program_name_and_state(program), len(programs), blocking_log=program.log
            )
    return _check_readiness_via_api(api, settings, programs)


def _check_readiness_via_api(
    api: APIClient, settings: Settings, programs: tuple[SupervisedProgram, ...]
) -> NodeReadiness:
    try:
        node = api.call(GetNode())
        workers = api.call(ListWorkers())
    except MeshError as error:
        cause = "" if error.retryable else f" ({error.code})"  # no response is normal at startup
        return NodeReadiness(f"{CORE_PROCESSES}{cause}", len(programs))
    locked = node.ca == "locked" and not node.rehearsal
    if node.role == "member":  # the watchdog is about to stop the key-holder programs
        programs = tuple(program for program in programs if program.group not in KEY_HOLDER_GROUPS)
    # Skip remote workers such as `nas/remote-renewal-0`, which run on another host.
    local_workers = [process for process in workers.workers if "/" not in process.instance]
    pending, log = _find_first_unready_program(local_workers, programs)
    if pending:
        return NodeReadiness(pending, len(programs), locked, log)
    if node.mesh is None or (locked and node.role in ("primary", "standby")):
        return NodeReadiness("", len(programs), locked)
    return _check_port_and_certificate(node, settings, programs, local_workers)


def _check_port_and_certificate(
    node: NodeView,
    settings: Settings,
    programs: tuple[SupervisedProgram, ...],
    local_workers: list[WorkerView],
) -> NodeReadiness:
    locked = node.ca == "locked"
    gateway = next(
        (process for process in programs if process.name.startswith(Service.GATEWAY)), None
    )
    closed_ports = [
        name for name in (settings.listen.mesh,) if name and not accepts_tcp_connections(name)
    ]
    if closed_ports and node.held:
        # The ports stay closed until the operator intervenes, so report the reason instead of
        # waiting.
        raise UnavailableError(
            t"the processes are running, but {node.host} is not serving as the CA: "
            t"{node.marked_held}"
        )
    if gateway is not None and closed_ports:
        return NodeReadiness(f"the mesh port {closed_ports[0]}", len(programs), locked, gateway.log)
    if node.expires_at is None and _is_awaiting_first_renewal_check(local_workers):
        return NodeReadiness("the check of this host's certificate", len(programs), locked)
    return NodeReadiness("", len(programs), locked)


def _find_first_unready_program(
    workers: list[WorkerView], programs: tuple[SupervisedProgram, ...]
) -> tuple[str, Path | None]:
    """Return a description and the log of the first program that is not ready yet."""
    logs = {program.name: program.log for program in programs}
    for worker in workers:
        if worker.liveness in ("absent", "dead"):
            return f"{worker.instance} to register with the broker", logs.get(worker.instance)
    registered = {"broker", *(worker.instance for worker in workers)}
    for program in programs:
        if program.state != "RUNNING" and program.name not in registered:
            return _format_program_name_and_state(program), program.log
    return "", None


def _format_program_name_and_state(program: SupervisedProgram) -> str:
    return f"the {program.name} process ({program.state})"


def _is_awaiting_first_renewal_check(workers: list[WorkerView]) -> bool:
    """Return whether no renewal worker has reported on the certificate on disk yet."""
    renewal_workers = [worker for worker in workers if worker.service == Service.RENEWAL]
    return bool(renewal_workers) and not any(
        renewer.last_success_at or renewer.last_error for renewer in renewal_workers
    )


def accepts_tcp_connections(endpoint: str) -> bool:
    """Return whether a TCP connection to `address:port` succeeds."""
    address, _, port = endpoint.rpartition(":")
    host = address.strip("[]")
    try:
        with socket.create_connection(
            (LOOPBACK if host in WILDCARD_ADDRESSES else host, int(port)), CONNECT_TIMEOUT_S
        ):
            return True
    except OSError, ValueError, OverflowError:
        return False


def is_mesh_port_reachable(endpoint: NodeEndpoint) -> bool:
    """Return whether another node accepts connections at any of its addresses."""
    return any(
        accepts_tcp_connections(join_host_port(address, endpoint.mesh_port))
        for address in endpoint.addresses
    )


def _describe_program_exit_reason(program: SupervisedProgram) -> str:
    if program.status == CONFIG_ERROR_STATUS:
        return "status 78: invalid settings"
    return program.reason or f"{program.state}, status {program.status}"


def choose_log_to_show_after_timeout(paths: Paths, blocking_log: Path | None) -> Path:
    """Return the log to show after a timeout: the blocking program's, or else the broker's."""
    return blocking_log or paths.log / "broker.log"
