"""Test that a reload has made a service load the current CRL.

A reload can report success and change nothing, as in nginx when another site's port is busy. The
test runs in a daemon thread, and is repeated until the service passes it. A service that has
never checked a CRL passes at once. One that has is also tested routinely. To learn which kind it
is, a service is tested whenever it starts to be served.
"""

import threading
from collections.abc import Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from broker.clock import boottime_ms
from broker.deploy.service import LOAD_RECORD_FILE, ServiceCertificateConfig
from broker.errors import MeshError
from broker.host.service_files import SERVICES_DIR
from broker.runtime.files import replace_file_without_fsync
from broker.wire.json_files import decode_json
from broker.wire.node import NodeEndpoint
from workers.renewal.services.context import NodeContext
from workers.renewal.services.hooks import ServiceHooks
from workers.renewal.services.site_logic import CRLTest
from workers.shared.certificates.store import CertificateStore
from workers.shared.certificates.versions import LiveCertificate

ROUTINE_MS = 100_000


class _Record(msgspec.Struct, frozen=True):
    is_crl_unverified: bool = False
    crl_test: CRLTest = CRLTest()
    was_tested_while_served: bool = False
    tested_names: tuple[str, ...] = ()


class CRLVerifier:
    """Only the CA can sign a test certificate, so the last result stands while it is away."""

    def __init__(
        self, node: NodeContext, config: ServiceCertificateConfig, hooks: ServiceHooks
    ) -> None:
        self._node, self._config = node, config
        self._paths, self._hooks, self._targets = node.paths, hooks, config.probes
        self._file = node.paths.certificates / SERVICES_DIR / config.label / "sites.json"
        self._record = _Record()
        for file in (self._file.with_name(LOAD_RECORD_FILE), self._file):
            with suppress(OSError, MeshError):
                self._record = decode_json(file.read_bytes(), _Record)
        self._save()
        hooks.on_reload = self._note_reload
        self._thread: threading.Thread | None = None
        self._result: CRLTest | None = None
        self._versions = "", ""
        self._started_after = self._finished_after = self._routine_due_ms = 0
        self._was_served_throughout, self._is_known = False, self._record.was_tested_while_served

    @property
    def is_testing_reload(self) -> bool:
        """Whether a reload may have repaired or broken a port, so that a command should wait."""
        hooks = self._hooks
        may_change = self._record.crl_test.fault or (
            self._record.crl_test.readers and self._record.is_crl_unverified
        )
        return bool(may_change) and self._finished_after != hooks.reload_count

    @property
    def has_result(self) -> bool:
        return self._result is not None

    def advance(self, store: CertificateStore, *, is_served: bool) -> bool:
        """Record a finished test or start one. Return whether the service needs a reload."""
        hooks = self._hooks
        is_watched = self._record.crl_test.readers or self._record.crl_test.excused
        is_due = self._record.is_crl_unverified or (
            is_watched and boottime_ms() >= self._routine_due_ms
        )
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
            if result.fault and self._record.is_crl_unverified and loaded != current:
                if hooks.request_crl_reload():
                    return True
                result = replace(
                    result, fault=self._record.crl_test.fault
                )  # the routine test decides
            self._routine_due_ms = boottime_ms() + ROUTINE_MS
            self._save(is_crl_unverified=bool(result.fault), crl_test=result)
            self._update_is_known()
        elif primary := self._node.find_primary():
            if (names := self._choose_names(store.load_live_certificate())) is None:
                return False
            self._was_served_throughout = is_served
            arguments = (primary, names)
            self._thread = threading.Thread(target=self._test, args=arguments, daemon=True)
            self._thread.start()
        return False

    @property
    def fault(self) -> str:
        return self._record.crl_test.fault

    def begin_cert_add(self) -> None:
        self._save(crl_test=self._record.crl_test.excuse(self._config.reset_crl_test))

    def _note_reload(self) -> None:
        if self._targets and self._hooks.has_had_trust_files():
            self._save(is_crl_unverified=True)
        else:
            self._save(is_crl_unverified=False, crl_test=CRLTest())

    def _choose_names(self, live: LiveCertificate | None) -> tuple[str, ...] | None:
        if live is not None:
            self._save(tested_names=live.sans)
            return live.sans
        return (self._record.tested_names or None) if self._hooks.needs_only_copies() else None

    def _save(self, **changes: object) -> None:
        self._record = replace(self._record, **changes)
        with suppress(OSError):
            replace_file_without_fsync(self._file, msgspec.json.encode(self._record))

    def _update_is_known(self) -> None:
        if self._is_known != self._was_served_throughout:
            self._is_known = self._was_served_throughout
            self._save(was_tested_while_served=self._is_known)

    def _test(self, primary: NodeEndpoint, sans: Sequence[str]) -> None:
        from workers.renewal.services import crl_check  # noqa: PLC0415 (saves memory until it is needed)

        hooks, last, (loaded, current) = self._hooks, self._record.crl_test, self._versions
        with suppress(MeshError, OSError):
            expects_newest = (
                self._record.is_crl_unverified
                or loaded == current
                or hooks.has_missed_revocations()
            )
            self._result = crl_check.probe_service(
                self._paths, primary, self._targets, sans, last, expects_newest=expects_newest
            )
