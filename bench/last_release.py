"""Compare idle cost and renewal rate with the last release's, and the rate with step-ca's."""

import contextlib
import threading
from collections.abc import Iterator, Sequence

from bench import baseline, peer
from bench.https_load_generator import HTTPSClient, connect_https_client, measure_requests_per_s
from bench.loopback_nodes import BenchNode, running_primary_and_member, wait_for_first_copy
from bench.member_clients import UNTHROTTLED, make_renewal_body, open_member_connections
from bench.process_usage import live_processes_cpu_time_s, read_process_tree_pss_mb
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


def compare() -> list[BenchmarkResult]:
    """Run a primary and a member of each release at the same time, on the same Python."""
    with (
        baseline.install() as python,
        running_primary_and_member(UNTHROTTLED, python=python, network="10.99.1") as old,
        running_primary_and_member(UNTHROTTLED, network="10.99.0") as new,
    ):
        for _, member in (old, new):
            wait_for_first_copy(member)
        return [*_compare_idle_cost(new, old), *_compare_renewals(new[0], old[0])]


def _compare_idle_cost(
    new: Sequence[BenchNode], old: Sequence[BenchNode]
) -> Iterator[BenchmarkResult]:
    pids = [node.read_supervisord_pid() for node in (*new, *old)]
    cpu_s: dict[int, list[float]] = {pid: [] for pid in pids}
    threading.Event().wait(WARM_UP_S)
    for _ in range(IDLE_SAMPLES):
        before_s = {pid: live_processes_cpu_time_s(pid) for pid in pids}
        threading.Event().wait(IDLE_SAMPLE_S)
        for pid in pids:
            cpu_s[pid].append(live_processes_cpu_time_s(pid) - before_s[pid])
    for role, now, before in zip(("primary", "member"), pids[:2], pids[2:], strict=True):
        memory = read_process_tree_pss_mb(now) / read_process_tree_pss_mb(before)
        yield summarize_samples(f"{role}_memory_ratio", [memory], "", at_most=1)
        cpu = _divide(cpu_s[now], cpu_s[before])
        yield summarize_samples(f"{role}_cpu_ratio", cpu, "", at_most=1)


def _compare_renewals(*primaries: BenchNode) -> list[BenchmarkResult]:
    """Renew in short alternating rounds, so that other load slows all servers alike."""
    members = [node.enroll_stand_in_members(CLIENTS * BATCHES) for node in primaries]
    rates: tuple[list[float], list[float]] = [], []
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
                    rates[side].append(
                        measure_requests_per_s(callers[side], mesh_routes.RENEW.path, bodies)
                    )
            step_ca_rates.append(_measure_rekeys_per_s(step_ca_callers))
    return [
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
