"""Finds an already issued certificate that can be deployed instead of requesting a new one.

After a failed hook or probe, the new certificate stays on disk next to the live one. It can be
deployed once the hook is fixed, so a hook that fails for days causes no additional issuance.

The candidate is the newest version after the live one whose certificate and key match. It must pass
the same checks as a new certificate: SANs, validity period, a chain to the currently trusted roots,
not revoked, and not due for renewal. During a CA rollover the roots differ, so a new certificate is
requested.
"""

from collections.abc import Iterator
from pathlib import Path

import msgspec
from cryptography import x509

from broker.common.certfiles.x509_fields import PARSE_ERRORS, compute_sha256_fingerprint
from broker.common.errors import MeshError
from broker.common.units import BACKDATE_S, UnixSeconds, compute_due_time
from workers.shared.certificates.crl_lookup import is_serial_revoked
from workers.shared.certificates.leaf_validation import check_leaf_is_valid_for_host
from workers.shared.certificates.store import CertificateStore, parse_version_number
from workers.shared.certificates.versions import LiveCertificate

VALIDATION_ERRORS: tuple[type[Exception], ...] = (MeshError, OSError, *PARSE_ERRORS)


class CertificateDeploymentRequirements(msgspec.Struct, frozen=True):
    """The requirements that a certificate must meet to be deployed on this node.

    Attributes:
        roots: The trusted roots in DER, with the pinned root first.
        sans: The required SANs.
        renew_at: The fraction of its lifetime after which a certificate is due for renewal.
        crl_file: PEM file of CRLs, which were verified when the file was written.
        max_age_s: Reject certificates older than this. 0 means no limit.
        any_name: Do not require the store's host name, because it is a service's label.
    """

    roots: tuple[bytes, ...]
    sans: tuple[str, ...]
    renew_at: float
    crl_file: Path
    max_age_s: int = 0
    any_name: bool = False


def find_newer_undeployed(
    store: CertificateStore, criteria: CertificateDeploymentRequirements, now: UnixSeconds
) -> LiveCertificate | None:
    """Return the newest deployable version that is newer than the live one, or None."""
    live = store.load_live_certificate()
    if live is None:
        return None
    newest = next(_iter_cert_versions_newer_than_live(store, live), None)
    return newest if newest is not None and is_certificate_reusable(newest, criteria, now) else None


def is_certificate_reusable(
    certificate: LiveCertificate, criteria: CertificateDeploymentRequirements, now: UnixSeconds
) -> bool:
    """Return whether a stored certificate passes all the checks for a new certificate."""
    if not set(criteria.sans) <= set(certificate.sans) or _is_due_for_renewal(
        certificate, criteria, now
    ):
        return False
    if certificate.trusted_root_fingerprints() != tuple(
        map(compute_sha256_fingerprint, criteria.roots)
    ):
        return False
    try:
        leaf = x509.load_pem_x509_certificate(certificate.cert.read_bytes())
        issuing, root, *_ = x509.load_pem_x509_certificates(certificate.chain.read_bytes())
        check_leaf_is_valid_for_host(
            leaf, (issuing, root), certificate.host, now, any_name=criteria.any_name
        )
    except VALIDATION_ERRORS:
        return False
    return not is_serial_revoked(criteria.crl_file, leaf.serial_number)


def _iter_cert_versions_newer_than_live(
    store: CertificateStore, live: LiveCertificate
) -> Iterator[LiveCertificate]:
    """Yield usable versions that were installed after the live one, newest first."""
    for name in reversed(store.list_version_names()):
        if parse_version_number(name) <= parse_version_number(live.version):
            return
        certificate = store.version(name)
        if certificate is not None and certificate.not_before >= live.not_before:
            yield certificate


def _is_due_for_renewal(
    certificate: LiveCertificate, criteria: CertificateDeploymentRequirements, now: UnixSeconds
) -> bool:
    issued_at = certificate.not_before + BACKDATE_S
    age_s = now - issued_at
    if criteria.max_age_s and age_s > criteria.max_age_s:
        return True
    return now >= compute_due_time(certificate.not_before, certificate.not_after, criteria.renew_at)
