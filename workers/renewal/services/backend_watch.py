"""Notice that the application behind a proxy's site stays down.

The proxy then still serves its certificate, and every visitor gets status 502. The result only goes
into the service's report, so it cannot fail or roll back a deployment.
"""

import socket
from collections.abc import Sequence
from functools import partial

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.deploy.service import ServiceDescription, ServiceStatus
from broker.common.host import tls_session
from broker.common.settings.probe_target import list_server_names, parse_tls_probe_target
from workers.renewal import probe
from workers.renewal.deployment.probe_policy import BOOT_MS, CHECK_INTERVAL_MS, get_next_check_ms
from workers.renewal.hook import HookProcessWaiter

CONNECT_TIMEOUT_S = 2.0
RESPONSE_TIMEOUT_S = 8.0
"""A proxy may wait a minute for a backend that is gone, so this much silence counts as down."""
GATEWAY_ERRORS = (b"HTTP/1.1 502", b"HTTP/1.1 504")
GRACE_S = 30
"""An application that is down for only one check was probably restarting."""
REQUEST_INTERVAL_MS = 240_000
"""A request through the proxy adds a line to its log and to the application's, so it is rarer."""


class BackendWatch:
    """Connects to a service's backend, or asks the proxy if only its container can reach that.

    Attributes:
        down_since: When the backend was first seen to be down, or 0.
        is_down: It was still down after `GRACE_S`.
    """

    def __init__(
        self, config: ServiceDescription, status: ServiceStatus, waiter: HookProcessWaiter
    ) -> None:
        self._waiter = waiter
        self._config = config
        self._due_ms = BOOT_MS
        setup = status.report.setup
        is_same = setup is not None and setup.backend == config.backend
        # The proxy refuses this host's request without asking the application.
        self._is_blind = config.has_list and config.has_proxy_in_container
        is_same &= not self._is_blind
        self.down_since = status.backend_down_since if is_same else 0
        self.is_down = is_same and status.report.is_backend_down

    def advance(self, names: Sequence[str]) -> None:
        """Check the backend if that is due. Call this only while the proxy serves `names`."""
        now_ms = boottime_ms()
        if self._is_blind or now_ms < self._due_ms:
            return
        is_up = self._check(names)
        if is_up:
            self.down_since = 0
            self.is_down = False
        elif is_up is False:
            self.down_since = self.down_since or wall_clock_s()
            self.is_down |= abs(wall_clock_s() - self.down_since) >= GRACE_S
        is_rare = self._config.has_proxy_in_container and not self.down_since
        interval_ms = REQUEST_INTERVAL_MS if is_rare else CHECK_INTERVAL_MS
        if not self.down_since:
            interval_ms = max(interval_ms, self._config.probe_interval_ms)
        self._due_ms = get_next_check_ms(now_ms, interval_ms)

    def _check(self, names: Sequence[str]) -> bool | None:
        """Check in a thread, so that the worker keeps sending its heartbeats."""
        results: list[bool | None] = [None]
        is_hidden = self._config.has_proxy_in_container
        check = partial(self._ask_proxy, names) if is_hidden else self._connect
        probe.run_together([lambda: results.append(check())], self._waiter)
        return results[-1]

    def _connect(self) -> bool:
        host, _, port = self._config.backend.rpartition(":")
        try:
            socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT_S).close()
        except OSError, OverflowError, UnicodeError:
            return False
        return True

    def _ask_proxy(self, names: Sequence[str]) -> bool | None:
        """Return whether the proxy reaches the application, or None if its answer does not say."""
        parsed = {target: parse_tls_probe_target(target) for target in self._config.probes}
        target = next((text for text, one in parsed.items() if one.protocol == "tcp"), None)
        if target is None:
            return None
        name = list_server_names(target, names)[0]
        session = tls_session.run(parsed[target], name, wait_s=RESPONSE_TIMEOUT_S)
        if session.outcome == "answered":
            return not session.response.startswith(GATEWAY_ERRORS)
        return False if session.outcome == "silent" else None
