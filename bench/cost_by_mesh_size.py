"""Benchmark the cost of each operation in meshes of a thousand to a million members."""

import contextlib
import statistics
from collections.abc import Callable

from bench.large_ledger import list_journaled_member_identities, temporary_large_mesh_home
from bench.report import OUT, BenchmarkResult, summarize_samples
from bench.standalone_broker import make_csr
from bench.svg_line_chart import draw_line_chart
from bench.timed_broker import open_timed_broker
from broker.wire.base import Request
from broker.wire.ids import Service
from broker.wire.renewal import RenewCallerCertificate
from broker.wire.roster import AuthenticatedPeer, GetMember, ListMembers, WhoAmI
from tests.support.mesh.renewal_harness import make_heartbeat_request

SIZES = (1_000, 10_000, 100_000, 1_000_000)
ROUNDS = 7
CALLS = 64
JOURNALED_MEMBERS = CALLS * (ROUNDS + 1)
"""Each member renews once, so each round needs its own members. The first round is a warm-up."""
PAGE = 50
PICTURE = OUT.parent / "growth.svg"

Make = Callable[[AuthenticatedPeer, str], Request]
OPERATIONS: dict[str, tuple[Service, Make]] = {
    "renew": (
        Service.GATEWAY,
        lambda peer, _pin: RenewCallerCertificate(peer, make_csr(peer.host)),
    ),
    "heartbeat": (Service.GATEWAY, make_heartbeat_request),
    "who am I": (Service.GATEWAY, lambda peer, _pin: WhoAmI(peer)),
    "look up": (Service.CONSOLE, lambda peer, _pin: GetMember(peer.host)),
    "a page of 50": (Service.CONSOLE, lambda _peer, _pin: ListMembers("m", PAGE)),
}


def measure_cost_by_mesh_size() -> list[BenchmarkResult]:
    """Measure how much the CPU time per request grows from the smallest mesh to the largest."""
    with contextlib.ExitStack() as stack:
        brokers = {}
        for size in SIZES:
            paths = stack.enter_context(temporary_large_mesh_home(size, JOURNALED_MEMBERS))
            brokers[size] = stack.enter_context(open_timed_broker(paths))
        peers = {
            size: list_journaled_member_identities(
                broker.in_process_broker.ledger, JOURNALED_MEMBERS
            )
            for size, broker in brokers.items()
        }
        costs: dict[str, dict[int, list[float]]] = {
            name: {size: [] for size in SIZES} for name in OPERATIONS
        }
        for number in range(ROUNDS + 1):
            for name, (service, make_request) in OPERATIONS.items():
                for size, broker in brokers.items():
                    pin = broker.pin
                    small = peers[size][number * CALLS : (number + 1) * CALLS]
                    cost = broker.cpu_time_per_request_us(
                        service, [make_request(peer, pin) for peer in small]
                    )
                    if number:
                        costs[name][size].append(cost)
    return _plot_and_summarize_costs(costs)


def _plot_and_summarize_costs(costs: dict[str, dict[int, list[float]]]) -> list[BenchmarkResult]:
    medians = {
        name: [statistics.median(samples[size]) for size in SIZES]
        for name, samples in costs.items()
    }
    draw_line_chart(PICTURE, "CPU time per operation, us", SIZES, medians)
    growth = {name: samples[-1] / samples[0] for name, samples in medians.items()}
    worst = max(growth, key=lambda name: growth[name])
    pairs = zip(costs[worst][SIZES[-1]], costs[worst][SIZES[0]], strict=True)
    rows = [
        summarize_samples(
            "cost_growth_1k_to_1m",
            [many / small for many, small in pairs],
            unit="x",
            better="lower",
            target=1.2,
            note=", ".join(f"{name} {growth[name]:.2f}" for name in growth),
        )
    ]
    for name, samples in costs.items():
        slug = name.replace(" ", "_")
        rows.append(
            summarize_samples(f"cost_{slug}_1m_us", samples[SIZES[-1]], unit="us", better="lower")
        )
    return rows
