"""Picks up the certificates that another program renews, and notices when it has stopped.

This polls the program's files, because its hooks may fail to run or not exist.
"""

from typing import Final, NamedTuple, override

from cryptography import x509

from broker.common.certfiles.x509_fields import get_sans
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.deploy import source_faults, source_keys
from broker.common.deploy.messages import DeployResult, MovedSource, Source
from broker.common.deploy.service import CommandRequest, ServiceStatus
from broker.common.deploy.source_certificate import list_covered, list_uncovered
from broker.wire.certificates.deployments import SourceFault
from workers.renewal.certificate_deployer import CertificateDeployer
from workers.renewal.deployment import machine
from workers.renewal.services import source_choice
from workers.renewal.services.hooks import ServiceHooks
from workers.renewal.services.reports import Fault
from workers.renewal.services.supplier import CertificateSupplier, IssueCertificate, Request
from workers.shared.certificates.keyless_store import KeylessStore
from workers.shared.certificates.versions import LiveCertificate

POLL_S: Final = 600
RETRY_S: Final = 30
"""A refused pair may only be half written, so it is read again this soon at first."""


class _Stall(NamedTuple):
    """The result of a read that timed out, which stands in for the next ones."""

    result: DeployResult
    retry_at_ms: int


class SourceSupplier(CertificateSupplier):
    """Deploys each new pair of a source. A refusal is a fault once it has lasted for `grace_s`."""

    def __init__(
        self,
        source: Source,
        command: CommandRequest,
        deployer: CertificateDeployer,
        hooks: ServiceHooks,
        status: ServiceStatus,
        grace_s: int,
    ) -> None:
        assert isinstance(deployer.store, KeylessStore)
        self._source = source
        self._deployer = deployer
        self._store = deployer.store
        self._hooks = hooks
        self._grace_s = grace_s
        self.source_fault_at = status.source_fault_at
        self._stall: _Stall | None = None
        self._takes_source = command.takes_source
        earlier = status.report.source.fault if status.report.source else None
        self._fault = _wrap(earlier) if earlier else None

    @override
    def supply(self, issue: IssueCertificate, request: Request, fraction: float) -> None:
        versions = self._store.list_versions()
        stored = [version.fullchain.read_bytes() for version in versions]
        result = self._fetch(tuple(map(source_keys.compute_id, stored)), request)
        fullchain = result.fullchain.encode()
        is_new = bool(fullchain) and [fullchain] != stored[-1:]
        is_chosen = request is Request.ADD and self._takes_source
        if is_new and not is_chosen and (objection := self._compare(fullchain)):
            result = source_faults.refuse(objection)
        elif result.step and (move := self._describe_move(result.moved)):
            result = source_faults.refuse(move)
        self._note_refusal(result, is_awaited=request is not Request.NONE or not versions)
        if is_new and not result.step:
            self._deployer.deploy_new(lambda: self._store.install_chain(fullchain))
            self._store.prune_old_versions()
        elif again := self._choose_redeployment(versions, request):
            self._deployer.redeploy(again)
        if not result.step:
            self._fault = self._find_shortcoming(result.moved)

    @override
    def get_due_time(self, live: LiveCertificate, fraction: float) -> int:
        overdue_at = source_faults.compute_overdue_time(live.not_before, live.not_after)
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
            self.source_fault_at = 0
            self._fault = None
            return
        latest = now if is_awaited else now + self._grace_s
        self.source_fault_at = min(self.source_fault_at or latest, latest)
        if now >= self.source_fault_at:
            self._fault = Fault("failed", result.step, result.detail, of_source=result.fault)

    def _choose_redeployment(
        self, versions: list[LiveCertificate], request: Request
    ) -> LiveCertificate | None:
        """Return a stored certificate to deploy again. `cert renew` leaves a good one alone."""
        live = self._store.load_live_certificate()
        now = wall_clock_s()
        newest = versions[-1] if versions and versions[-1].not_after > now else live
        if request is Request.ADD:
            return newest
        state = self._deployer.state_file.read()
        is_undeployed = newest != live or state.health.needs_retry
        may_retry = request is Request.RENEW or machine.may_retry(state.progress, now)
        return newest if is_undeployed and may_retry else None

    def _compare(self, fullchain: bytes) -> SourceFault | None:
        """Return why a new pair must not replace the deployed one."""
        if (live := self._store.load_live_certificate()) is None:
            return None
        leaf = x509.load_pem_x509_certificate(fullchain)
        offered = source_choice.CertificateTerms(
            int(leaf.not_valid_before_utc.timestamp()),
            int(leaf.not_valid_after_utc.timestamp()),
            list_covered(self._source.names, get_sans(leaf)),
        )
        deployed = source_choice.CertificateTerms(live.not_before, live.not_after, live.sans)
        return source_choice.find_objection(
            self._store.host, self._source, offered, deployed, wall_clock_s()
        )

    def _describe_move(self, moved: MovedSource | None) -> SourceFault | None:
        """Other files are worth following only if their pair outlasts the deployed one."""
        live = self._store.load_live_certificate()
        if moved is None or (live is not None and moved.not_after <= live.not_after):
            return None
        return source_faults.describe_move(self._store.host, self._source, moved)

    def _find_shortcoming(self, moved: MovedSource | None) -> Fault | None:
        """Return what is wrong with the pair that was accepted last."""
        newest = self._store.list_versions()[-1]
        if wall_clock_s() >= source_faults.compute_overdue_time(
            newest.not_before, newest.not_after
        ):
            overdue = source_faults.describe_overdue(self._source, newest.not_after)
            return _wrap(self._describe_move(moved) or overdue)
        if missing := list_uncovered(self._source.names, newest.sans):
            return _wrap(
                source_faults.describe_missing_names(self._store.host, self._source, missing)
            )
        return None


def _wrap(fault: SourceFault) -> Fault:
    return Fault("failed", "issue", fault.text, of_source=fault)
