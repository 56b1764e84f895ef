"""Keeps testing that the sites in `[check] sites` refuse a revoked certificate.

A check with the newest CRL protects nothing once a proxy has stopped asking it. The test runs in a
daemon thread, so that a slow site delays neither a renewal nor a stop.
"""

import threading
from contextlib import suppress

from broker.clock import boottime_ms
from broker.errors import MeshError
from broker.wire.base import Ack
from broker.wire.node import NodeEndpoint
from broker.wire.revocation_checks import ReportSites
from workers.shared.loop import WorkerContext

INTERVAL_MS, RETRY_MS, POLL_MS = 40_000, 10_000, 1_000


class SiteMonitor:
    """Only the CA can sign a test certificate, so nothing is reported while it is away."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._report: ReportSites | None = None
        self._due_ms = 0

    def run(self, ctx: WorkerContext) -> int | None:
        """Start a test or report its result. Return a short delay while one is running."""
        if self._thread is not None and not self._thread.is_alive():
            if self._report is not None:
                ctx.ask(self._report, Ack)
            is_fine = self._report and self._report.enforcing == ctx.settings.check.sites
            self._due_ms = boottime_ms() + (INTERVAL_MS if is_fine else RETRY_MS)
            self._thread = self._report = None
        if self._thread is None and boottime_ms() >= self._due_ms:
            mesh = ctx.node().mesh
            if mesh is not None and mesh.primary is not None:
                arguments = (ctx, mesh.primary)
                self._thread = threading.Thread(target=self._test, args=arguments, daemon=True)
                self._thread.start()
        return POLL_MS if self._thread else None

    def _test(self, ctx: WorkerContext, primary: NodeEndpoint) -> None:
        from workers.renewal.services import crl_check  # noqa: PLC0415 (the check is off by default)

        with suppress(MeshError, OSError):
            self._report = crl_check.probe_sites(ctx.settings, ctx.paths, primary)
