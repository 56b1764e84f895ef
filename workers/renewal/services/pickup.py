"""Picks up the certificates that another program renews, and notices when it has stopped.

This polls the program's files, because its hooks may fail to run or not exist.
"""

from typing import Final, NamedTuple

from typing_extensions import override

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.deploy import source_keys
from broker.common.deploy.messages import DeployResult, Source
from broker.common.deploy.service import ServiceStatus
from broker.common.display.formatting import format_rfc3339
from broker.common.units import DAY_S, compute_overdue_notice_s
from workers.renewal.certificate_deployer import CertificateDeployer
from workers.renewal.deployment import machine
from workers.renewal.services.hooks import ServiceHooks
from workers.renewal.services.reports import Fault
from workers.renewal.services.supplier import IssueCertificate, Request, Supplier
from workers.shared.certificates.keyless_store import KeylessStore
from workers.shared.certificates.versions import LiveCertificate

POLL_S: Final = 600
RETRY_S: Final = 30
"""A refused pair may only be half written, so it is read again this soon at first."""
NOTICE_S_MAX: Final = 21 * DAY_S
"""Many programs renew 30 days before the expiry, however long the certificate lasts."""


class _Stall(NamedTuple):
    """The result of a read that timed out, which stands in for the next ones."""

    result: DeployResult
    retry_at_ms: int


class Pickup(Supplier):
    """Deploys each new pair of a source. A refusal is a fault once it has lasted for `grace_s`."""

    def __init__(
        self,
        source: Source,
        deployer: CertificateDeployer,
        hooks: ServiceHooks,
        status: ServiceStatus,
        grace_s: int,
    ) -> None:
        assert isinstance(deployer.store, KeylessStore)
        self._source, self._deployer, self._store = source, deployer, deployer.store
        self._hooks, self._grace_s = hooks, grace_s
        self.source_fault_at = status.source_fault_at
        self._stall: _Stall | None = None
        self._fault: Fault | None = None

    @override
    def supply(self, issue: IssueCertificate, request: Request, fraction: float) -> None:
        versions = self._store.list_versions()
        stored = [version.fullchain.read_bytes() for version in versions]
        result = self._fetch(tuple(map(source_keys.compute_id, stored)), request)
        fullchain = result.fullchain.encode()
        self._note_refusal(result, is_awaited=request is not Request.NONE or not versions)
        if fullchain and [fullchain] != stored[-1:]:
            self._deployer.deploy_new(lambda: self._store.install_chain(fullchain))
            self._store.prune_old_versions()
        elif again := self._choose_redeployment(versions, request):
            self._deployer.redeploy(again)
        if fullchain:
            self._fault = self._describe_if_overdue(self._store.list_versions()[-1])

    @override
    def get_due_time(self, live: LiveCertificate, fraction: float) -> int:
        overdue_at = compute_overdue_time(live.not_before, live.not_after)
        return overdue_at if overdue_at > wall_clock_s() else wall_clock_s() + POLL_S

    @override
    def get_pause_ms_max(self) -> int:
        if not self.source_fault_at:
            return POLL_S * 1000
        return min(POLL_S, max(RETRY_S, (wall_clock_s() - self.source_fault_at) // 4)) * 1000

    @override
    def find_fault(self) -> Fault | None:
        return self._fault

    def _fetch(self, keep: tuple[str, ...], request: Request) -> DeployResult:
        """Read the source, unless it has just stalled. The other services wait during a read."""
        if self._stall and request is Request.NONE and boottime_ms() < self._stall.retry_at_ms:
            return self._stall.result
        result = self._hooks.fetch_source(keep)
        self._stall = _Stall(result, boottime_ms() + POLL_S * 1000) if result.is_stalled else None
        return result

    def _note_refusal(self, result: DeployResult, *, is_awaited: bool) -> None:
        """Until a refusal counts, an earlier fault stays, so that its alert does not end."""
        now = wall_clock_s()
        if not result.step:
            self.source_fault_at, self._fault = 0, None
            return
        latest = now if is_awaited else now + self._grace_s
        self.source_fault_at = min(self.source_fault_at or latest, latest)
        if now >= self.source_fault_at:
            self._fault = Fault("failed", result.step, result.detail)

    def _choose_redeployment(
        self, versions: list[LiveCertificate], request: Request
    ) -> LiveCertificate | None:
        """Return a stored certificate to deploy again. `cert renew` leaves a good one alone."""
        live, now = self._store.load_live_certificate(), wall_clock_s()
        newest = versions[-1] if versions and versions[-1].not_after > now else live
        if request is Request.ADD:
            return newest
        state = self._deployer.state_file.read()
        is_undeployed = newest != live or state.health.needs_retry
        may_retry = request is Request.RENEW or machine.may_retry(state.progress, now)
        return newest if is_undeployed and may_retry else None

    def _describe_if_overdue(self, newest: LiveCertificate) -> Fault | None:
        if wall_clock_s() < compute_overdue_time(newest.not_before, newest.not_after):
            return None
        path, day = self._source.certificate, format_rfc3339(newest.not_after)[:10]
        text = f"{path} expires on {day}, and its program should have renewed it by now"
        return Fault("failed", "issue", text)


def compute_overdue_time(not_before: int, not_after: int) -> int:
    return not_after - min(NOTICE_S_MAX, compute_overdue_notice_s(not_after - not_before))
