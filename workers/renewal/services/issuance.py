"""Decides when a service needs a certificate, and asks the CA for it and its names."""

from collections.abc import Callable

from cryptography import x509

from broker.common import errors
from broker.common.certfiles.key_types import get_key_type
from broker.common.certfiles.x509_fields import compute_sha256_fingerprint
from broker.common.clock import wall_clock_s
from broker.common.deploy.service import SavedService, ServiceDescription, ServiceStatus
from broker.common.units import compute_due_time
from broker.wire.enrollment import IssuedCertificateChain
from broker.wire.guests import RenewServiceBody
from workers.renewal import outcomes
from workers.renewal.certificate_deployer import CertificateDeployer
from workers.renewal.services.context import NodeContext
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

IssueCertificate = Callable[[str, RenewServiceBody], IssuedCertificateChain]
"""Takes a service label and a request, and returns the certificate that the CA issues."""


class Issuance:
    """Requests one service's certificates, and remembers the CA's answer about its names.

    `ServiceStatus` describes the attributes.
    """

    def __init__(
        self,
        node: NodeContext,
        saved: SavedService,
        deployer: CertificateDeployer,
        status: ServiceStatus,
    ) -> None:
        self._node, self._deployer = node, deployer
        self._config, self._command = saved
        self._crl_file = node.paths.trust / CRL_FILE
        is_requested = status.request_id != saved.request.request_id
        self.refusal = "" if is_requested else status.refusal
        self.is_withdrawn = status.is_withdrawn and not is_requested
        self.wants_names = bool(saved.request.names) and (is_requested or status.wants_names)
        self.names_error: errors.MeshError | None = None

    def awaits_approval(self) -> bool:
        return isinstance(self.names_error, errors.ApprovalPendingError)

    def request_changed_certificate(
        self, issue: IssueCertificate, newest: LiveCertificate | None
    ) -> IssuedCertificateChain | None:
        """Ask for the requested names, and for a certificate unless `newest` already has them."""
        names = self._command.names if self.wants_names else ()
        same = newest.serial if newest and _matches_key_type_and_cn(newest, self._config) else ""
        issued, self.names_error = None, None
        try:
            issued = self.request(issue, same, names)
        except errors.RenewalNotDueError:
            pass
        except errors.MeshError as error:
            if self._command.names_only and isinstance(error, REFUSALS):
                self.refusal = format_error_with_hint(error)[: outcomes.DETAIL_LENGTH_MAX]
            elif newest is None or not set(names) <= set(newest.sans):
                self.names_error = error
                if isinstance(error, errors.ApprovalDeniedError | errors.NameNotAllowedError):
                    self.withdraw_if_new()
                if not isinstance(error, (*REFUSALS, errors.NotFoundError)):
                    return None
        self.wants_names = False
        return issued

    def request_first(self, issue: IssueCertificate) -> IssuedCertificateChain | None:
        """Ask without names. Return None while a client's default name awaits approval."""
        self.names_error = None
        try:
            return self.request(issue)
        except errors.ApprovalPendingError as error:
            self.names_error = error
            return None

    def withdraw_if_new(self) -> None:
        """Give up, unless the service has had a certificate that it may still depend on."""
        has_link = self._deployer.store.live_symlink_path.is_symlink()
        self.is_withdrawn = not has_link and self._deployer.describe_state() is None

    def request(
        self, issue: IssueCertificate, unless_names_match: str = "", names: tuple[str, ...] = ()
    ) -> IssuedCertificateChain:
        config = self._config
        csr = self._deployer.store.prepare_csr(reuse_s=outcomes.PENDING_REUSE_S)
        body = RenewServiceBody(csr, config.dns_common_name, unless_names_match, names, config.use)
        issued = issue(config.label, body)
        if not self.wants_names:
            self.names_error = None  # an earlier refusal is no longer news
        return issued

    def is_renewal_due(self, live: LiveCertificate | None, fraction: float) -> bool:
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
        return wall_clock_s() >= compute_due_time(live.not_before, live.not_after, fraction)


def _load_leaf(certificate: LiveCertificate) -> x509.Certificate:
    return x509.load_pem_x509_certificate(certificate.cert.read_bytes())


def _matches_key_type_and_cn(certificate: LiveCertificate, config: ServiceDescription) -> bool:
    """Return whether a certificate's key type and common name match the service's settings."""
    leaf = _load_leaf(certificate)
    names = [name.value for name in leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)]
    allowed = certificate.sans if config.dns_common_name else (config.label,)
    return get_key_type(leaf.public_key()) == config.key and all(n in allowed for n in names)
