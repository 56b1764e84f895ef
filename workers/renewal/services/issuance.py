"""Decides when a service needs a certificate, and asks the CA for it and its names."""

from enum import Enum, auto
from typing import override

from cryptography import x509

from broker.common import errors, path_checks
from broker.common.certfiles.key_types import get_key_type
from broker.common.certfiles.x509_fields import compute_sha256_fingerprint
from broker.common.clock import wall_clock_s
from broker.common.deploy.service import SavedService, ServiceDescription, ServiceStatus
from broker.common.units import compute_due_time
from broker.wire.certificates.guests import RenewServiceBody
from broker.wire.hosts.enrollment import IssuedCertificateChain
from workers.renewal import outcomes
from workers.renewal.certificate_deployer import CertificateDeployer
from workers.renewal.deployment import machine
from workers.renewal.reusable_certificate import CertificateDeploymentRequirements
from workers.renewal.services.context import NodeContext
from workers.renewal.services.supplier import CertificateSupplier, IssueCertificate, Request
from workers.shared.certificates.crl_lookup import CRL_FILE, is_serial_revoked
from workers.shared.certificates.versions import LiveCertificate
from workers.shared.push_renewal.report import format_error_with_hint

REFUSALS = (
    errors.ApprovalDeniedError,
    errors.ConflictError,
    errors.NameNotAllowedError,
    errors.PolicyRefusedError,
)
"""Answers after which asking for the same names again is pointless."""


class _State(Enum):
    """What a service's certificate needs."""

    CURRENT = auto()
    """Nothing, until it is due."""
    UNGRANTED = auto()
    """The CA has to grant the names before there can be a first certificate."""
    DUE = auto()
    """It is missing, old, revoked or from another CA, or `cert renew` asks for a new one."""
    UNDEPLOYED = auto()
    """It is good, but its deployment has failed or `cert add` asks for another."""


class Issuance(CertificateSupplier):
    """Requests one service's certificates, and remembers the CA's answer about its names."""

    def __init__(
        self,
        node: NodeContext,
        saved: SavedService,
        deployer: CertificateDeployer,
        status: ServiceStatus,
    ) -> None:
        self._node = node
        self._deployer = deployer
        self._config, self._command = saved
        self._crl_file = node.paths.trust / CRL_FILE
        is_requested = status.request_id != saved.request.request_id
        self.refusal = "" if is_requested else status.refusal
        self.refusal_names = () if is_requested else status.refusal_names
        self.is_withdrawn = status.is_withdrawn and not is_requested
        self.wants_names = bool(saved.request.names) and (is_requested or status.wants_names)

    @override
    def supply(self, issue: IssueCertificate, request: Request, fraction: float) -> None:
        deployer = self._deployer
        state, newest = self._assess(request, fraction)
        may_change = self.wants_names or (request is Request.ADD and newest is not None)
        if may_change and (changed := self._request_changed_certificate(issue, newest)):
            self._deploy(changed)
        elif state is _State.UNDEPLOYED and newest is not None:
            deployer.redeploy(newest)
        elif state is _State.DUE:
            ask = self._request_first if newest is None else self._request
            try:
                issued = ask(issue)
            except errors.MeshError as error:
                if isinstance(error, errors.ApprovalDeniedError):  # of a client's default name
                    self._withdraw_if_new()
                # The rest of a new configuration applies even if the CA is unreachable.
                if request is Request.ADD and newest is not None:
                    deployer.redeploy(newest)
                raise
            if issued is not None:
                self._deploy(issued)

    @override
    def get_due_time(self, live: LiveCertificate, fraction: float) -> int:
        return compute_due_time(live.not_before, live.not_after, fraction)

    def _assess(self, request: Request, fraction: float) -> tuple[_State, LiveCertificate | None]:
        """Return the state, and the newest usable certificate."""
        max_age_s = outcomes.PENDING_REUSE_S if request is Request.RENEW else 0
        criteria = CertificateDeploymentRequirements(
            self._node.roots, (), fraction, self._crl_file, max_age_s, any_name=True
        )
        if undeployed := self._deployer.find_undeployed_certificate(criteria, wall_clock_s()):
            may_retry = machine.may_retry(self._deployer.state_file.read().progress, wall_clock_s())
            is_idle = request is Request.NONE and not may_retry
            return _State.CURRENT if is_idle else _State.UNDEPLOYED, undeployed
        live = self._deployer.store.load_live_certificate()
        if live is None and self.wants_names:
            return _State.UNGRANTED, None
        if request is Request.RENEW or self._is_renewal_due(live, fraction):
            return _State.DUE, live
        return _State.UNDEPLOYED if request is Request.ADD else _State.CURRENT, live

    def _deploy(self, issued: IssuedCertificateChain) -> None:
        roots = self._node.roots
        self._deployer.install_and_deploy(issued.leaf, issued.issuing, *roots, cross=issued.cross)
        self._deployer.store.prune_old_versions()

    def _request_changed_certificate(
        self, issue: IssueCertificate, newest: LiveCertificate | None
    ) -> IssuedCertificateChain | None:
        """Ask for the requested names, and for a certificate unless `newest` already has them."""
        names = self._command.names if self.wants_names else ()
        same = newest.serial if newest and _matches_key_type_and_cn(newest, self._config) else ""
        issued = None
        self.names_error = None
        try:
            issued = self._request(issue, same, names)
        except errors.RenewalNotDueError:
            pass
        except errors.MeshError as error:
            if self._command.names_only and isinstance(error, REFUSALS):
                self.refusal = format_error_with_hint(error)[: outcomes.DETAIL_LENGTH_MAX]
                self.refusal_names = error.names
            elif newest is None or not set(names) <= set(newest.sans):
                self.names_error = error
                if isinstance(error, errors.ApprovalDeniedError | errors.NameNotAllowedError):
                    self._withdraw_if_new()
                if not isinstance(error, (*REFUSALS, errors.NotFoundError)):
                    return None
        self.wants_names = False
        return issued

    def _request_first(self, issue: IssueCertificate) -> IssuedCertificateChain | None:
        """Ask without names. Return None while a client's default name awaits approval."""
        self.names_error = None
        try:
            return self._request(issue)
        except errors.ApprovalPendingError as error:
            self.names_error = error
            return None

    def _withdraw_if_new(self) -> None:
        """Give up, unless the service has had a certificate that it may still depend on."""
        has_link = path_checks.is_symlink(self._deployer.store.live_symlink_path)
        self.is_withdrawn = not has_link and self._deployer.describe_state() is None

    def _request(
        self, issue: IssueCertificate, unless_names_match: str = "", names: tuple[str, ...] = ()
    ) -> IssuedCertificateChain:
        config = self._config
        csr = self._deployer.store.prepare_csr(reuse_s=outcomes.PENDING_REUSE_S)
        body = RenewServiceBody(csr, config.dns_common_name, unless_names_match, names, config.use)
        issued = issue(config.label, body)
        if not self.wants_names:
            self.names_error = None  # an earlier refusal is no longer news
        return issued

    def _is_renewal_due(self, live: LiveCertificate | None, fraction: float) -> bool:
        if live is None or is_serial_revoked(self._crl_file, int(live.serial, 16)):
            return True
        if live.has_older_intermediate_than(self._node.store.load_live_certificate()):
            return True
        if get_key_type(_load_leaf(live).public_key()) != self._config.key:
            return True
        pins = live.trusted_root_fingerprints()
        expected = tuple(map(compute_sha256_fingerprint, self._node.roots))
        # During a CA rollover, a service must trust both roots and chain to the active one.
        if pins[:1] != expected[:1] or set(pins) != set(expected):
            return True
        return wall_clock_s() >= self.get_due_time(live, fraction)


def _load_leaf(certificate: LiveCertificate) -> x509.Certificate:
    return x509.load_pem_x509_certificate(certificate.cert.read_bytes())


def _matches_key_type_and_cn(certificate: LiveCertificate, config: ServiceDescription) -> bool:
    """Return whether a certificate's key type and common name match the service's settings."""
    leaf = _load_leaf(certificate)
    names = [name.value for name in leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)]
    allowed = certificate.sans if config.dns_common_name else (config.label,)
    return get_key_type(leaf.public_key()) == config.key and all(n in allowed for n in names)
