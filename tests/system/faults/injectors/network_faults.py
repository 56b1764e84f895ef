"""Injects network faults between nodes: partitions, one-way cuts and latency.

Traffic from the workload clients is unaffected.
"""

import threading
from collections.abc import Sequence
from random import Random

from tests.support.faults.real_node import RealNode
from tests.system.faults.harness.injector import ActiveFault, FaultInjector
from tests.system.faults.harness.mesh import ProxiedNode

SLOW_S = (0.02, 0.3)
LONG = 0.25
"""Probability that a cut outlasts the failover grace period."""
LONG_S = (6.0, 9.0)


def _select_nodes_with_proxies(nodes: Sequence[RealNode]) -> list[ProxiedNode]:
    return [node for node in nodes if isinstance(node, ProxiedNode) and node.proxies]


class PartitionInjector:
    """Partition all nodes from each other, briefly or for longer than the grace period."""

    name = "partition"
    weight = 3
    settles_s = 90.0

    def is_applicable(self, nodes: Sequence[RealNode]) -> bool:
        """Return whether there are at least two nodes with proxies."""
        return len(_select_nodes_with_proxies(nodes)) > 1

    def inject(self, nodes: Sequence[RealNode], rng: Random) -> ActiveFault:
        """Cut the proxies of every node."""
        return _inject_partition_at_proxies(
            _select_nodes_with_proxies(nodes), "every node from every other", rng
        )


class OneWayPartitionInjector:
    """Block inbound connections to one node, which can still connect to the others."""

    name = "one-way"
    weight = 3
    settles_s = 90.0

    def is_applicable(self, nodes: Sequence[RealNode]) -> bool:
        """Return whether there are at least two nodes with proxies."""
        return len(_select_nodes_with_proxies(nodes)) > 1

    def inject(self, nodes: Sequence[RealNode], rng: Random) -> ActiveFault:
        """Cut the proxies of a random node."""
        node = rng.choice(_select_nodes_with_proxies(nodes))
        return _inject_partition_at_proxies([node], f"inbound connections to {node.name}", rng)


class LatencyInjector:
    """Add latency to all traffic between nodes."""

    name = "slow-links"
    weight = 2
    settles_s = 60.0

    def is_applicable(self, nodes: Sequence[RealNode]) -> bool:
        """Return whether there are at least two nodes with proxies."""
        return len(_select_nodes_with_proxies(nodes)) > 1

    def inject(self, nodes: Sequence[RealNode], rng: Random) -> ActiveFault:
        """Set a random delay on every proxy."""
        delay_s = rng.uniform(*SLOW_S)
        proxies = [proxy for node in _select_nodes_with_proxies(nodes) for proxy in node.proxies]
        for proxy in proxies:
            proxy.set_forwarding_delay(delay_s)

        def heal() -> None:
            for proxy in proxies:
                proxy.restore_normal_forwarding()

        return ActiveFault(f"every link {delay_s:.2f} s slower", heal)


def _inject_partition_at_proxies(
    nodes: Sequence[ProxiedNode], what: str, rng: Random
) -> ActiveFault:
    more_s = rng.uniform(*LONG_S) if rng.random() < LONG else 0.0
    proxies = [proxy for node in nodes for proxy in node.proxies]
    for proxy in proxies:
        proxy.cut()

    def heal() -> None:
        threading.Event().wait(more_s)
        for proxy in proxies:
            proxy.restore_normal_forwarding()

    return ActiveFault(f"cut {what}, {more_s:.1f} s longer than planned", heal)


INJECTORS: tuple[FaultInjector, ...] = (
    PartitionInjector(),
    OneWayPartitionInjector(),
    LatencyInjector(),
)
