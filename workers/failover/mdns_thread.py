"""Background thread that keeps the mDNS announcement and the service browser running.

The failover loop sets the desired announcement and reads the discovered services. The announcement
is a lease: it is withdrawn unless the loop renews it, for example when the broker is down or the
loop hangs. If the browser fails, the error is logged and reported, and the backend is restarted
with backoff. No zeroconf exception terminates the thread.
"""

import contextlib
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Self

from broker.common.clock import boottime_ms
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.units import Millis, compute_backoff_ms
from broker.wire.cluster.failover_probes import DiscoveredMDNSService, MDNSAnnouncement
from workers.failover.probe_rules import add_discovered_service

if TYPE_CHECKING:
    from workers.failover.mdns import MDNSBackend

IDLE_MS_MAX = 10_000
"""Longest sleep. The failover loop and the backend normally wake the thread sooner."""
RECOVERY_STEP_MS = 250
RESOLVES_PER_STEP = 4
REFRESH_MS = 60_000
ADDRESS_CHECK_INTERVAL_MS = 14_000
"""Every third round, which is as often as the broker looks for a new address to announce."""
BACKOFF_MS_MIN = 1_000
BACKOFF_MS_MAX = 60_000
CLOSE_TIMEOUT_S = 0.8
"""Time allowed for mDNS goodbye packets on exit. The process must exit within one second."""


class MDNSThread:
    """Runs the `MDNSBackend` in a thread. All public methods except `close` are non-blocking."""

    def __init__(
        self,
        open_backend: Callable[[Callable[[], None]], MDNSBackend],
        lease_ms: int,
        backoff_ms: int = BACKOFF_MS_MIN,
    ) -> None:
        self._open_backend = open_backend
        self._lease_ms = lease_ms
        self._backoff_ms = backoff_ms
        self._failures = 0
        self._wake = threading.Event()
        self._lock = threading.Lock()
        self._closing = False
        self._desired: MDNSAnnouncement | None = None
        self._lease_expires_ms = Millis(0)
        self._pin = ""
        self._hints: dict[str, DiscoveredMDNSService] = {}
        self._last_error = ""
        self._backend: MDNSBackend | None = None
        self._announced: MDNSAnnouncement | None = None
        self._refresh_at_ms = self._open_at_ms = self._opened_at_ms = Millis(0)
        self._address_check_at_ms = Millis(0)
        self._thread = threading.Thread(target=self._run, name="radio", daemon=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def set_announcement(self, announcement: MDNSAnnouncement | None, pin: str) -> None:
        """Set the service to announce over mDNS (None for none), and postpone its expiry.

        `pin` is our root fingerprint, which identifies the mDNS records of our own CA.
        """
        with self._lock:
            self._desired = announcement
            self._pin = pin
            self._lease_expires_ms = Millis(boottime_ms() + self._lease_ms)
        self._wake.set()
        if not self._thread.ident and not self._closing:
            self._thread.start()  # started lazily, so there is no thread when mDNS is disabled

    def get_discovered_services(self) -> tuple[DiscoveredMDNSService, ...]:
        """Return the discovered services. They are unauthenticated."""
        with self._lock:
            return tuple(self._hints.values())

    def last_error(self) -> str:
        """Return the current discovery error, or an empty string."""
        with self._lock:
            return self._last_error

    def is_announcing(self) -> bool:
        return self._announced is not None

    def close(self) -> None:
        """Withdraw the announcement and stop the thread, waiting at most `CLOSE_TIMEOUT_S`."""
        self._closing = True
        self._wake.set()
        if self._thread.is_alive():
            self._thread.join(CLOSE_TIMEOUT_S)

    def _run(self) -> None:
        while not self._closing:
            self._wake.wait(self._compute_sleep_ms(boottime_ms()) / 1000)
            self._wake.clear()
            try:
                self._run_iteration(boottime_ms())
            except Exception as error:  # noqa: BLE001 (top of the thread: restart the backend)
                self._record_failure_and_schedule_retry(error)
        self._close_backend("stopping")

    def _compute_sleep_ms(self, now: Millis) -> int:
        """Return the time until the announcement expires, or a short one after a failure."""
        if self._failures:
            return RECOVERY_STEP_MS
        left_ms = IDLE_MS_MAX if self._announced is None else self._lease_expires_ms - now
        return max(0, min(left_ms, IDLE_MS_MAX))

    def _run_iteration(self, now: Millis) -> None:
        if self._backend is None and now < self._open_at_ms:
            return
        if self._backend is None:
            self._backend = self._open_backend(self._wake.set)
            self._opened_at_ms = now
            self._replace_discovered_services({})
        if not self._backend.is_alive():
            raise ConnectionError("the mDNS browser stopped unexpectedly")
        if self._have_local_addresses_changed(self._backend, now):
            self._close_backend("this machine's addresses changed")
            self._wake.set()
            return
        if self._failures and now - self._opened_at_ms >= self._compute_retry_delay_ms():
            self._clear_error_and_log_recovery()
        self._publish_or_withdraw_announcement(self._backend, now)
        self._process_service_changes(self._backend)

    def _have_local_addresses_changed(self, backend: MDNSBackend, now: Millis) -> bool:
        """Return whether this machine's addresses changed.

        The check takes about 1 ms, so it is rate limited.
        """
        if now < self._address_check_at_ms:
            return False
        self._address_check_at_ms = Millis(now + ADDRESS_CHECK_INTERVAL_MS)
        return backend.have_addresses_changed()

    def _publish_or_withdraw_announcement(self, backend: MDNSBackend, now: Millis) -> None:
        with self._lock:
            lease_expired = now >= self._lease_expires_ms
            desired = None if lease_expired else self._desired
        if desired is None and self._announced is not None:
            backend.withdraw()
            self._announced = None
            reason = "the broker is not responding" if lease_expired else "not an unlocked primary"
            log(EventName.PRIMARY_WITHDRAWN, reason=reason)
        elif desired is not None and desired != self._announced:
            backend.announce(desired)
            self._announced = desired
            self._refresh_at_ms = Millis(now + REFRESH_MS)
            log(EventName.PRIMARY_ANNOUNCED, instance=desired.instance, txt=str(desired.txt))
        elif self._announced is not None and now >= self._refresh_at_ms:
            self._refresh_at_ms = Millis(now + REFRESH_MS)
            backend.reannounce()

    def _process_service_changes(self, backend: MDNSBackend) -> None:
        for _ in range(RESOLVES_PER_STEP):
            change = backend.pop_service_change()
            if change is None:
                return
            name, present = change
            hint = _try_resolve_service(backend, name) if present else None
            others = {key: value for key, value in self._hints.items() if key != name}
            self._replace_discovered_services(
                others if hint is None else add_discovered_service(others, name, hint, self._pin)
            )
            if hint is not None and name not in others:
                log(EventName.PEER_DISCOVERED, instance=hint.instance)
        self._wake.set()  # more changes may be queued; check for a stop or withdrawal first

    def _replace_discovered_services(self, hints: dict[str, DiscoveredMDNSService]) -> None:
        with self._lock:
            self._hints = hints

    def _clear_error_and_log_recovery(self) -> None:
        """Clear the mDNS error state after the backend starts working again."""
        with self._lock:
            self._last_error = ""
        self._failures = 0
        log(EventName.DISCOVERY_RECOVERED)

    def _record_failure_and_schedule_retry(self, error: Exception) -> None:
        reason = f"discovery failed: {type(error).__name__}: {error}"[:300]
        with self._lock:
            self._last_error = reason
        self._failures += 1
        delay_ms = self._compute_retry_delay_ms()
        self._open_at_ms = Millis(boottime_ms() + delay_ms)
        log(EventName.DISCOVERY_FAILED, reason=reason, retry_in_ms=delay_ms)
        self._close_backend(reason)

    def _compute_retry_delay_ms(self) -> int:
        return compute_backoff_ms(self._failures - 1, self._backoff_ms, BACKOFF_MS_MAX)

    def _close_backend(self, reason: str) -> None:
        backend = self._backend
        self._backend = None
        was_announced = self._announced is not None
        self._announced = None
        if backend is not None:
            with contextlib.suppress(Exception):
                backend.close()
        if was_announced:
            log(EventName.PRIMARY_WITHDRAWN, reason=reason)


def _try_resolve_service(backend: MDNSBackend, name: str) -> DiscoveredMDNSService | None:
    """Resolve a service name. Return None if a malformed record makes zeroconf raise."""
    try:
        return backend.resolve(name)
    except Exception as error:  # noqa: BLE001 (a hostile record can make zeroconf raise anything)
        log(EventName.DISCOVERY_FAILED, level="debug", name=name, reason=repr(error))
        return None
