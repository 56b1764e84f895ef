"""Limit the routine connections that this process makes to each port.

Every service and site test holds a share of a port's budget. The shares that are in use divide
the budget equally, so none can starve another. Work that follows an event, such as a deployment or
a revocation, neither waits nor is charged.
"""

import threading
import weakref

from broker.common.clock import boottime_ms
from broker.common.deploy.service import ServiceDescription
from broker.common.host.addresses import is_local_address
from broker.common.settings.probe_target import parse_tls_probe_target

CONNECTION_COST_MS = 250
QUIET_CONNECTION_COST_MS = 900_000
"""For servers that log each connection. At up to three lines each, that is 12 lines an hour."""
CREDIT_MS = 30_000
"""A share may be this far ahead of its budget, which allows short bursts at a web server."""
QUIET_SERVERS = ("postfix", "dovecot", "postgresql", "mariadb", "mosquitto")

_shares: weakref.WeakSet[PortBudgetShare] = weakref.WeakSet()
_lock = threading.Lock()


class PortBudgetShare:
    """One user's part of a port's budget. Keep it for as long as the port is checked.

    It also enforces the service's `--probe-interval`. A short one raises a quiet port's budget.
    """

    def __init__(self, target: str, config: ServiceDescription | None = None) -> None:
        is_quiet_server = config is not None and config.server in QUIET_SERVERS
        self.is_quiet = is_quiet_server or parse_tls_probe_target(target).is_quiet
        self.port = _identify_port(target)
        self._interval_ms = config.probe_interval_ms if config else 0
        cost_ms = QUIET_CONNECTION_COST_MS if self.is_quiet else CONNECTION_COST_MS
        self._cost_ms = min(cost_ms, self._interval_ms or cost_ms)
        self.paid_ms = 0
        with _lock:
            _shares.add(self)

    @property
    def has_long_pauses(self) -> bool:
        return self.is_quiet or bool(self._interval_ms)

    @property
    def is_in_use(self) -> bool:
        return bool(self.paid_ms) and boottime_ms() < self.paid_ms + self._cost_ms

    def get_delay_ms(self) -> int:
        """Return how long the next routine check has to wait."""
        return max(0, self.paid_ms - CREDIT_MS - boottime_ms())

    def charge(self, connections: int) -> None:
        """Pay for a finished check. Do not count refused connections, which no server sees."""
        now_ms = boottime_ms()
        if not connections:
            self.paid_ms = min(self.paid_ms, now_ms)
            return
        others = sum(one is not self and one.is_in_use for one in _list_shares(self.port))
        start_ms = now_ms if self.get_delay_ms() else max(now_ms, self.paid_ms)
        cost_ms = connections * self._cost_ms * (others + 1)
        self.paid_ms = max(start_ms + cost_ms, now_ms + self._interval_ms)


def is_quiet(target: str) -> bool:
    """Return whether any user of a port knows that its server logs each connection."""
    return any(share.is_quiet for share in _list_shares(_identify_port(target)))


def _list_shares(port: tuple[str, int]) -> list[PortBudgetShare]:
    with _lock:
        return [share for share in _shares if share.port == port]


def _identify_port(target: str) -> tuple[str, int]:
    """All addresses of this host share a budget. So do host names, which are not resolved here."""
    parsed = parse_tls_probe_target(target)
    return "" if is_local_address(parsed.host) else parsed.host, parsed.port
