"""Compare memory and CPU time with the last release's, and the renewal rate with step-ca's too."""

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from bench import baseline, peer
from bench.https_load_generator import HTTPSClient, connect_https_client, measure_requests_per_s
from bench.loopback_nodes import BenchNode, running_primary_and_member, wait_for_first_copy
from bench.member_clients import UNTHROTTLED, make_renewal_body, open_member_connections
from bench.process_usage import (
    live_processes_cpu_time_s,
    read_anonymous_memory_mb,
    read_children_cpu_time_s,
    read_memory_mb,
)
from bench.report import BenchmarkResult, summarize_samples
from bench.resource_usage import WARM_UP_S
from broker.wire.routes import mesh_routes

CLIENTS = 16
BATCHES = 24
RENEWALS = 3
TURNS = ((0, 1) * 4, (1, 0) * 4)
"""Each member renews in four turns only, because it is throttled beyond 16 certificates."""
IDLE_SAMPLES = 3
IDLE_SAMPLE_S = 60
LISTS = 21
STARTS = 9


class Pair(NamedTuple):
    """The same node in this release's mesh and in the last release's."""

    new: BenchNode
    old: BenchNode


def compare() -> list[BenchmarkResult]:
    """Run a primary and two members of each release at the same time, from their packages."""
    new_python, old_python = baseline.get_pythons()
    run_mesh = partial(running_primary_and_member, UNTHROTTLED, members=("birch", "cedar"))
    with (
        run_mesh(python=new_python, network="10.99.0") as new,
        run_mesh(python=old_python, network="10.99.1") as old,
    ):
        primaries, members, containers = (Pair(*nodes) for nodes in zip(new, old, strict=True))
        for member in (*members, *containers):
            wait_for_first_copy(member)
        with containers.new.restarted_as_in_container(), containers.old.restarted_as_in_container():
            threading.Event().wait(WARM_UP_S)
            idle = _compare_idle_cost(primaries, members, containers)
        lists = _compare_in_turns(primaries, _measure_list_cpu_s, LISTS)
        starts = _compare_in_turns(members, _measure_start_cpu_s, STARTS)
        return [
            *idle,
            summarize_samples("cert_list_cpu_ratio", lists, "", at_most=0.82),
            summarize_samples("start_cpu_ratio", starts, "", at_most=0.92),
            *_compare_renewals(*primaries),
        ]


def _compare_idle_cost(primaries: Pair, members: Pair, containers: Pair) -> list[BenchmarkResult]:
    roles = (
        ("primary", primaries, read_memory_mb, 1, 1),
        ("member", members, read_memory_mb, 1, 1),
        ("container", containers, read_anonymous_memory_mb, 0.89, 0.6),
    )
    pids = [node.read_supervisord_pid() for node in (*primaries, *members, *containers)]
    cpu_s: dict[int, list[float]] = {pid: [] for pid in pids}
    for _ in range(IDLE_SAMPLES):
        before_s = {pid: live_processes_cpu_time_s(pid) for pid in pids}
        threading.Event().wait(IDLE_SAMPLE_S)
        for pid in pids:
            cpu_s[pid].append(live_processes_cpu_time_s(pid) - before_s[pid])
    results = []
    for role, pair, read_mb, memory_target, cpu_target in roles:
        new, old = (node.read_supervisord_pid() for node in pair)
        memory = [read_mb(new) / read_mb(old)]
        cpu = _divide(cpu_s[new], cpu_s[old])
        results += [
            summarize_samples(f"{role}_memory_ratio", memory, "", at_most=memory_target),
            summarize_samples(f"{role}_cpu_ratio", cpu, "", at_most=cpu_target),
        ]
    return results


def _compare_in_turns(
    pair: Pair, measure: Callable[[BenchNode], float], rounds: int
) -> list[float]:
    """Return each round's ratio. The releases take turns to go first."""
    samples: tuple[list[float], list[float]] = [], []
    for number in range(rounds):
        for side in (1, 0) if number % 2 else (0, 1):
            samples[side].append(measure(pair[side]))
    return _divide(*samples)


def _measure_command_cpu_s(node: BenchNode, *args: str) -> float:
    before_s = read_children_cpu_time_s()
    node.certmesh(*args)
    return read_children_cpu_time_s() - before_s


def _measure_list_cpu_s(node: BenchNode) -> float:
    return _measure_command_cpu_s(node, "cert", "list")


def _measure_start_cpu_s(node: BenchNode) -> float:
    """Count `up`, which waits for supervisord's imports, and the processes that it leaves."""
    node.certmesh("down")
    command_s = _measure_command_cpu_s(node, "up")
    return command_s + live_processes_cpu_time_s(node.read_supervisord_pid())


def _compare_renewals(*primaries: BenchNode) -> list[BenchmarkResult]:
    """Renew in short alternating rounds, so that other load slows all servers alike."""
    members = [node.enroll_stand_in_members(CLIENTS * BATCHES) for node in primaries]
    rates: tuple[list[float], list[float]] = [], []
    cpu_s: tuple[list[float], list[float]] = [], []
    pids = [node.read_supervisord_pid() for node in primaries]
    step_ca_rates = []
    with _connected_to_step_ca() as step_ca_callers:
        for number in range(BATCHES):
            batches = [enrolled[number::BATCHES] for enrolled in members]
            with contextlib.ExitStack() as stack:
                callers = [
                    stack.enter_context(open_member_connections(node, batch, number))
                    for node, batch in zip(primaries, batches, strict=True)
                ]
                for side in TURNS[number % 2]:
                    hosts = [member.host for member in batches[side]]
                    bodies = [[make_renewal_body(host) for _ in range(RENEWALS)] for host in hosts]
                    before_s = live_processes_cpu_time_s(pids[side])
                    rates[side].append(
                        measure_requests_per_s(callers[side], mesh_routes.RENEW.path, bodies)
                    )
                    cpu_s[side].append(live_processes_cpu_time_s(pids[side]) - before_s)
            step_ca_rates.append(_measure_rekeys_per_s(step_ca_callers))
    return [
        summarize_samples("rekey_cpu_ratio", _divide(*cpu_s), "", at_most=0.93),
        summarize_samples("renewal_ratio", _divide(*rates), "", at_least=1),
        summarize_samples("renewals_per_s", rates[0], "/s"),
        summarize_samples("step_ca_renewals_per_s", step_ca_rates, "/s"),
    ]


@contextlib.contextmanager
def _connected_to_step_ca() -> Iterator[list[HTTPSClient]]:
    with peer.running_step_ca() as step_ca, contextlib.ExitStack() as stack:
        contexts = [step_ca.make_mtls_client_context(f"m{index}") for index in range(CLIENTS)]
        callers = [connect_https_client(peer.PORT, c, "127.0.0.1", "127.0.0.1") for c in contexts]
        for caller in callers:
            stack.enter_context(caller.tls_socket)
        yield callers


def _measure_rekeys_per_s(callers: Sequence[HTTPSClient]) -> float:
    csrs = [[peer.make_csr_pem("peer") for _ in range(RENEWALS)] for _ in callers]
    bodies = [list(map(peer.make_rekey_request_body, own)) for own in csrs]
    return measure_requests_per_s(callers, "/1.0/rekey", bodies)


def _divide(new: Sequence[float], old: Sequence[float]) -> list[float]:
    return [now / before for now, before in zip(new, old, strict=True)]
