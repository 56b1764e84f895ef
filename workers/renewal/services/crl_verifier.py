"""Test that a reload has made a service load the current CRL.

A reload can report success and change nothing, as in nginx when another site's port is busy. The
test runs in a daemon thread, and is repeated until the service passes it. A service that has
never checked a CRL passes at once. One that has is also tested routinely. To learn which kind it
is, a service is tested whenever it starts to be served.
"""

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress

from msgspec.structs import replace

from broker.clock import boottime_ms
from broker.errors import MeshError
from broker.runtime.paths import Paths
from broker.wire.node import NodeEndpoint
from workers.renewal.logic import CRLTest
from workers.renewal.services.hooks import ServiceHooks
from workers.shared.certificates.store import CertificateStore

FindPrimary = Callable[[], NodeEndpoint | None]
ROUTINE_MS = 100_000


class CRLVerifier:
    """Only the CA can sign a test certificate, so the last result stands while it is away."""

    def __init__(self, paths: Paths, hooks: ServiceHooks, targets: Sequence[str]) -> None:
        self._paths, self._hooks, self._targets = paths, hooks, targets
        self._thread: threading.Thread | None = None
        self._result: CRLTest | None = None
        self._versions = "", ""
        self._started_after = self._finished_after = self._routine_due_ms = 0
        self._was_served_throughout, self._is_known = False, hooks.was_tested_while_served

    @property
    def is_testing_reload(self) -> bool:
        """Whether a reload may have repaired or broken a port, so that a command should wait."""
        hooks = self._hooks
        may_change = hooks.crl_test.fault or (hooks.crl_test.readers and hooks.is_crl_unverified)
        return bool(may_change) and self._finished_after != hooks.reload_count

    @property
    def has_result(self) -> bool:
        return self._result is not None

    def advance(
        self, find_primary: FindPrimary, store: CertificateStore, *, is_served: bool
    ) -> bool:
        """Record a finished test or start one. Return whether the service needs a reload."""
        hooks = self._hooks
        is_watched = hooks.crl_test.readers or hooks.crl_test.excused
        is_due = hooks.is_crl_unverified or (is_watched and boottime_ms() >= self._routine_due_ms)
        if not is_served:
            self._was_served_throughout = False
            self._update_is_known()
        is_due = is_due or (is_served and not self._is_known)
        is_running = self._thread is not None and self._thread.is_alive()
        if not self.has_result and (is_running or not is_due):
            return False
        result, self._result, self._thread = self._result, None, None  # it may still be exiting
        tested, self._versions = self._versions, hooks.read_crl_versions()
        self._finished_after, self._started_after = self._started_after, hooks.reload_count
        if result and (tested, self._finished_after) == (self._versions, hooks.reload_count):
            loaded, current = tested
            # The test needs the very newest CRL, which is not loaded if it revokes nothing more.
            if result.fault and hooks.is_crl_unverified and loaded != current:
                if hooks.request_crl_reload():
                    return True
                result = replace(result, fault=hooks.crl_test.fault)  # the routine test decides
            self._routine_due_ms = boottime_ms() + ROUTINE_MS
            hooks.record_crl_test(result)
            self._update_is_known()
        elif primary := find_primary():
            if (names := hooks.choose_names_to_test(store.load_live_certificate())) is None:
                return False
            self._was_served_throughout = is_served
            arguments = (primary, names)
            self._thread = threading.Thread(target=self._test, args=arguments, daemon=True)
            self._thread.start()
        return False

    def _update_is_known(self) -> None:
        if self._is_known != self._was_served_throughout:
            self._is_known = self._was_served_throughout
            self._hooks.record_tested_while_served(value=self._is_known)

    def _test(self, primary: NodeEndpoint, sans: Sequence[str]) -> None:
        from workers.renewal.services import crl_check  # noqa: PLC0415 (saves memory until it is needed)

        hooks, last, (loaded, current) = self._hooks, self._hooks.crl_test, self._versions
        with suppress(MeshError, OSError):
            expects_newest = (
                hooks.is_crl_unverified or loaded == current or hooks.has_missed_revocations()
            )
            self._result = crl_check.probe_service(
                self._paths, primary, self._targets, sans, last, expects_newest=expects_newest
            )
