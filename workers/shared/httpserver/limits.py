"""Resource limits for an HTTP server: timeouts, connection quotas and log throttling."""

import resource
from collections import Counter, OrderedDict
from typing import NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from broker.common.runtime.throttle import PerKeyIntervalThrottle

RESERVED_DESCRIPTORS = 128
"""File descriptors reserved for listeners, the broker client, the event loop and files (about 25 in
practice), and for evicted connections that are still closing."""
CONNECTIONS_MIN = 8

LOG_INTERVAL_MS = 60_000
SOURCES_MAX = 32
"""Maximum sources that get their own log line per minute, so that a /24 cannot flood the log."""
OTHERS = "others"


class HTTPServerLimits(msgspec.Struct, frozen=True):
    """The resource limits of one HTTP server.

    New connections (`arrivals_*`) and requests (`requests_*`) are rate limited per source with a
    token bucket: an initial burst, then one per interval. An interval of 0 disables the limit.
    `close_timeout_s` bounds closing a connection, including the TLS shutdown. asyncio has no such
    bound if the peer closed first while reading was paused.

    `authenticated` is room for connections that have presented a valid client certificate. Those
    do not count toward `connections`, which can therefore stay small.

    `header_bytes` covers the request line and all headers. certmesh clients send under 1 KiB.
    """

    body_bytes: int = 65_536
    per_source: int = 64
    connections: int = 512
    in_flight: int = 128
    backlog: int = 256
    handshake_s: float = 10.0
    header_s: float = 10.0
    body_s: float = 30.0
    answer_s: float = 30.0
    close_timeout_s: float = 5.0
    keepalive_s: float = 75.0
    drain_s: float = 3.0
    arrivals_burst: int = 128
    arrivals_every_ms: int = 0
    requests_burst: int = 400
    requests_every_ms: int = 0
    authenticated: int = 0
    header_line_bytes: int = 8190
    header_bytes: int = 32_768
    header_count: int = 64


def cap_connections_to_fd_limit(limits: HTTPServerLimits, server_count: int) -> HTTPServerLimits:
    """Lower the per-server connection limit to fit this process's file descriptor limit.

    The server must reject connections before the process runs out of descriptors. It still needs
    some for the broker client, the log and new certificates. Authenticated connections get the
    descriptors that remain.
    """
    soft, _hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return limits
    available = max(CONNECTIONS_MIN, (soft - RESERVED_DESCRIPTORS) // server_count)
    connections = min(limits.connections, available)
    remaining = max(0, soft - RESERVED_DESCRIPTORS - server_count * connections)
    return replace(
        limits, connections=connections, authenticated=min(limits.authenticated, remaining)
    )


class EvictableConnection(Protocol):
    """The state of a connection that `ConnectionQuota` uses to choose one to evict."""

    @property
    def is_handshaking(self) -> bool:
        """Whether the TLS handshake is still in progress."""
        ...

    @property
    def is_idle(self) -> bool:
        """Whether no request is being handled."""
        ...

    def is_overdue(self, now_ms: int) -> bool:
        """Return whether the connection has sent no request within its grace period."""
        ...


class ConnectionQuota[G: EvictableConnection]:
    """Counts a server's connections by source group, and picks one to evict when it is full.

    No group may exceed its quota. A full server still admits a connection if another group holds at
    least two more than the new client's, or if some connection has sent no request in time.
    Attackers with many addresses therefore evict each other and cannot lock out other clients for
    long.

    Args:
        per_group: Maximum connections per source group.
        total: Maximum connections overall.
    """

    def __init__(self, per_group: int, total: int) -> None:
        self._per_group = per_group
        self._total = total
        self._by_group: dict[str, OrderedDict[G, None]] = {}
        self.count = 0

    def is_below_quota(self, group: str, held_elsewhere: int = 0) -> bool:
        return self.count_connections_in_group(group) + held_elsewhere < self._per_group

    def count_connections_in_group(self, group: str) -> int:
        return len(self._by_group.get(group, ()))

    @property
    def is_full(self) -> bool:
        """Whether a connection must be evicted before another can be admitted."""
        return self.count >= self._total

    def add(self, group: str, connection: G) -> None:
        self._by_group.setdefault(group, OrderedDict())[connection] = None
        self.count += 1

    def remove(self, group: str, connection: G) -> None:
        """Remove a connection. Removing it again has no effect."""
        connections = self._by_group.get(group)
        if connections is None or connection not in connections:
            return
        del connections[connection]
        self.count -= 1
        if not connections:
            del self._by_group[group]

    def choose_connection_to_evict(self, group: str, now_ms: int) -> G | None:
        """Choose a connection to evict for a new client of `group`, or None to reject the client.

        If the largest group holds at least two more connections than `group`, choose its oldest
        connection that is still handshaking, or else its oldest idle one. A connection with a
        request in progress is never evicted. If no group is that large, choose any overdue
        connection.
        """
        largest = max(self._by_group.values(), key=len, default=None)
        if largest is None or len(largest) < self.count_connections_in_group(group) + 2:
            all_connections = (
                connection for connections in self._by_group.values() for connection in connections
            )
            return next(
                (connection for connection in all_connections if connection.is_overdue(now_ms)),
                None,
            )
        handshaking = next(
            (connection for connection in largest if connection.is_handshaking), None
        )
        return handshaking or next(
            (connection for connection in largest if connection.is_idle), None
        )


class AuthenticatedQuota[G: EvictableConnection]:
    """Counts the connections that have presented a valid client certificate. None is evicted.

    One certificate gets at most `per_certificate` of them, so that a revoked host with many
    addresses cannot take the room of all others.
    """

    def __init__(self, per_certificate: int, total: int) -> None:
        self._per_certificate = per_certificate
        self._total = total
        self._connections: dict[G, tuple[str, str]] = {}
        self._by_serial: Counter[str] = Counter()
        self._by_group: Counter[str] = Counter()

    def __len__(self) -> int:
        return len(self._connections)

    def count_connections_in_group(self, group: str) -> int:
        return self._by_group[group]

    def try_add(self, group: str, serial: str, connection: G) -> bool:
        """Add a connection if there is room for it, and return whether there was."""
        if len(self) >= self._total or self._by_serial[serial] >= self._per_certificate:
            return False
        self._connections[connection] = group, serial
        self._by_group[group] += 1
        self._by_serial[serial] += 1
        return True

    def remove(self, connection: G) -> None:
        """Remove a connection, if it was added."""
        keys = self._connections.pop(connection, ())
        for counter, key in zip((self._by_group, self._by_serial), keys, strict=False):
            counter[key] -= 1
            if not counter[key]:
                del counter[key]


class RejectionSummary(NamedTuple):
    """A log summary saying that `source` was rejected `times` times since it was last logged."""

    source: str
    times: int


class RejectionLogThrottle:
    """Limits log entries for one kind of rejection to one per source per minute, with a count.

    Sources beyond `SOURCES_MAX` share one entry, so that clients cannot flood the log.
    """

    def __init__(self) -> None:
        self._throttle = PerKeyIntervalThrottle(SOURCES_MAX + 1)

    def count_rejection_and_get_log_entry(
        self, source: str, now_ms: int
    ) -> RejectionSummary | None:
        """Count a rejection. Return the entry to log, or None if it is too soon."""
        if source not in self._throttle:
            self._throttle.prune_expired(now_ms, LOG_INTERVAL_MS)
            if len(self._throttle) >= SOURCES_MAX:
                source = OTHERS
        times = self._throttle.count_occurrences_unless_throttled(source, now_ms, LOG_INTERVAL_MS)
        return RejectionSummary(source, times) if times else None
