"""Model loss, delay and bandwidth on a one-way link, deterministically and without I/O."""

import random
from typing import Annotated

import msgspec
from msgspec import Meta

BACKLOG_MS_MAX = 500
"""The queue length of a rate-limited link. Frames beyond it are dropped."""

Fraction = Annotated[float, Meta(ge=0.0, le=1.0)]
NonNegative = Annotated[float, Meta(ge=0.0)]


class LinkQuality(msgspec.Struct, frozen=True):
    """The faults of a link. The default has none.

    Each frame is delayed by `delay_ms` plus a random fraction of `jitter_ms`, so jitter also
    reorders frames. A `rate_kbit` of 0 means unlimited. `no_multicast` passes only unicast and
    broadcast, like many access points. `shut` lists TCP destination ports to drop, like a host
    firewall that still allows replies to outbound connections.
    """

    cut: bool = False
    no_multicast: bool = False
    loss: Fraction = 0.0
    delay_ms: NonNegative = 0.0
    jitter_ms: NonNegative = 0.0
    duplicate: Fraction = 0.0
    rate_kbit: NonNegative = 0.0
    shut: tuple[int, ...] = ()


PERFECT = LinkQuality()
CUT = LinkQuality(cut=True)


class SimulatedLink:
    """One direction of a link. The same seed and frames always give the same results."""

    def __init__(self, seed: str) -> None:
        self._random = random.Random(seed)
        self._free_at_ms = 0.0
        self.quality = PERFECT
        self.passed = 0
        self.dropped = 0

    def delivery_delays_ms(self, size_bytes: int, now_ms: float) -> tuple[float, ...]:
        """Return the delay of each copy of a frame to deliver: zero, one or two copies.

        Dropped frames are counted here. The caller counts delivered frames.
        """
        quality = self.quality
        if quality is PERFECT:
            return (0.0,)
        if quality.cut or self._random.random() < quality.loss:
            self.dropped += 1
            return ()
        queued_ms = self._transmission_delay_ms(size_bytes, now_ms)
        if queued_ms > BACKLOG_MS_MAX:
            self.dropped += 1
            return ()
        copies = 2 if self._random.random() < quality.duplicate else 1
        return tuple(queued_ms + self._propagation_delay_ms() for _ in range(copies))

    def _transmission_delay_ms(self, size_bytes: int, now_ms: float) -> float:
        """Return the queueing and transmission delay of a frame on a rate-limited link."""
        if not self.quality.rate_kbit:
            return 0.0
        start_ms = max(now_ms, self._free_at_ms)
        end_ms = start_ms + size_bytes * 8 / self.quality.rate_kbit
        if end_ms - now_ms <= BACKLOG_MS_MAX:
            self._free_at_ms = end_ms
        return end_ms - now_ms

    def _propagation_delay_ms(self) -> float:
        return self.quality.delay_ms + self._random.random() * self.quality.jitter_ms
