"""Detect two machines running as one host, such as a disk clone started next to the original.

Both have the same key and certificate, so authentication cannot tell them apart. However, each
broker start generates a random instance ID (`life` on the wire), and an old ID never reappears
after a restart. If two instance IDs keep alternating, there are two machines.
"""

from collections import deque

import msgspec

from broker.common.units import Millis

RESTART_GRACE_MS = 30_000
"""How long after a restart messages from the previous instance may still arrive."""
ALTERNATIONS_MIN = 3
"""Alternations that indicate a clone. A paused process that resumes after a restart causes two."""
ALTERNATION_WINDOW_MS = 300_000
INSTANCES_MAX = 4
HOSTS_MAX = 64


class _HostInstanceHistory(msgspec.Struct):
    """The broker instances seen for one host.

    Attributes:
        addresses: Address by instance ID, with the most recently seen instance last.
        first_seen_ms: By instance ID, when its address was first seen and when the instance itself
            was. A machine that restarts therefore keeps its seniority.
    """

    last_start_ms: Millis
    addresses: dict[str, str] = msgspec.field(default_factory=dict)
    first_seen_ms: dict[str, tuple[Millis, Millis]] = msgspec.field(default_factory=dict)
    alternations: deque[Millis] = msgspec.field(
        default_factory=lambda: deque(maxlen=ALTERNATIONS_MIN)
    )


class CloneDetector:
    """Tracks the broker instance IDs seen for up to `hosts_max` hosts."""

    def __init__(self, hosts_max: int = HOSTS_MAX) -> None:
        self._hosts: dict[str, _HostInstanceHistory] = {}
        self._hosts_max = hosts_max

    def record_message_from_host_instance(
        self, host: str, instance_id: str, address: str, now_ms: Millis
    ) -> None:
        """Record a message from one instance of `host`. Older releases send no instance ID."""
        if not instance_id:
            return
        history = self._hosts.setdefault(host, _HostInstanceHistory(now_ms))
        if instance_id not in history.addresses:
            history.last_start_ms = now_ms
            seen_at_address = [
                history.first_seen_ms[other_id][0]
                for other_id, other_address in history.addresses.items()
                if other_address == address
            ]
            history.first_seen_ms[instance_id] = (min(seen_at_address, default=now_ms), now_ms)
        elif (
            instance_id != next(reversed(history.addresses))
            and now_ms - history.last_start_ms > RESTART_GRACE_MS
        ):
            history.alternations.append(now_ms)
        previous_address = history.addresses.pop(instance_id, "")
        history.addresses[instance_id] = address or previous_address
        if len(history.addresses) > INSTANCES_MAX:
            oldest = next(iter(history.addresses))
            del history.addresses[oldest], history.first_seen_ms[oldest]
        if len(self._hosts) > self._hosts_max:
            del self._hosts[next(iter(self._hosts))]

    def find_cloned_hosts(self, now_ms: Millis) -> dict[str, tuple[str, ...]]:
        """Return the cloned hosts, each with the known addresses of both machines."""
        return {
            host: tuple(sorted(set(filter(None, [*history.addresses.values()][-2:]))))
            for host, history in self._hosts.items()
            if _has_alternating_instance_ids(history, now_ms)
        }

    def is_cloned(self, host: str, now_ms: Millis) -> bool:
        """Return whether two machines run as this host, in constant time."""
        history = self._hosts.get(host)
        return history is not None and _has_alternating_instance_ids(history, now_ms)

    def find_original_instance_id(
        self, host: str, now_ms: Millis, known_addresses: frozenset[str] = frozenset()
    ) -> str:
        """Return the instance ID of a cloned host's original machine, or "" if it is not cloned.

        The original is the machine that was seen first. If both were first seen at about the same
        time, as happens when this node has just started, prefer the one at one of the host's
        `known_addresses`.
        """
        if not self.is_cloned(host, now_ms):
            return ""
        history = self._hosts[host]
        older, younger = sorted(
            [*history.addresses][-2:], key=lambda instance_id: history.first_seen_ms[instance_id]
        )
        if history.first_seen_ms[younger][0] - history.first_seen_ms[older][0] > RESTART_GRACE_MS:
            return older
        return min(
            (older, younger),
            key=lambda instance_id: history.addresses[instance_id] not in known_addresses,
        )

    def get_last_seen_address(self, host: str, instance_id: str) -> str:
        """Return the address at which an instance was last seen, or "" if unknown."""
        history = self._hosts.get(host)
        return history.addresses.get(instance_id, "") if history is not None else ""


def _has_alternating_instance_ids(history: _HostInstanceHistory, now_ms: Millis) -> bool:
    return (
        len(history.alternations) == ALTERNATIONS_MIN
        and now_ms - history.alternations[0] <= ALTERNATION_WINDOW_MS
    )
