"""Read the parts of a mesh's CA certificates that a reissue can change.

All certificates for one intermediate key are ordered by their revision, which is part of the serial
number. notBefore cannot serve for that: hosts with a slow clock would reject the new certificate,
and one signed under a fast clock would never be superseded.
"""

import functools

from cryptography import x509

from broker.common.certfiles.x509_fields import PARSE_ERRORS

CRL_PATH = "/crl/"
SERIAL_RANDOM_BITS = 112
SERIAL_REVISION_FLAG = 1 << 152
"""Marks a serial with a revision: this bit, 40 bits of revision and 112 random bits (20 octets)."""


def make_reissue_serial(revision: int, random_serial: int) -> int:
    """Return the serial for an intermediate certificate. Revision 0 is a plain random serial."""
    if not revision:
        return random_serial
    random_part = random_serial % (1 << SERIAL_RANDOM_BITS)
    return SERIAL_REVISION_FLAG | revision << SERIAL_RANDOM_BITS | random_part


def get_ca_reissue_number(certificate: x509.Certificate) -> int:
    """Return an intermediate certificate's revision, which is 0 until its first reissue."""
    return max(0, certificate.serial_number - SERIAL_REVISION_FLAG) >> SERIAL_RANDOM_BITS


@functools.lru_cache(maxsize=8)
def is_later_reissue_of_same_ca_key(candidate: bytes, current: bytes) -> bool:
    """Return whether `candidate` is a later reissue for the key of `current`.

    Both are DER and may be empty. Signatures are not verified.
    """
    try:
        new, old = map(x509.load_der_x509_certificate, (candidate, current))
        return (
            get_ca_reissue_number(new) > get_ca_reissue_number(old)
            and new.public_key() == old.public_key()
        )
    except PARSE_ERRORS:
        return False


def get_name_constraints(
    certificate: x509.Certificate,
) -> x509.Extension[x509.NameConstraints] | None:
    """Return the name constraints extension, or None if the certificate has none."""
    try:
        return certificate.extensions.get_extension_for_class(x509.NameConstraints)
    except x509.ExtensionNotFound:
        return None


def has_critical_name_constraints(certificate: x509.Certificate) -> bool:
    extension = get_name_constraints(certificate)
    return extension is not None and extension.critical


def list_permitted_subtrees(certificate: x509.Certificate) -> tuple[str, ...]:
    """Return the permitted domains and networks of a mesh CA; () if it is unconstrained."""
    extension = get_name_constraints(certificate)
    subtrees = extension.value.permitted_subtrees if extension is not None else None
    return tuple(str(subtree.value) for subtree in subtrees or ())


def build_crl_url_for_issuer(crl_url: str, issuer_key_id: bytes) -> str:
    """Return the URL of the CRL that the CA with this subject key identifier signs."""
    return f"{crl_url}{CRL_PATH}{issuer_key_id.hex()}.crl"


def build_crl_distribution_point(crl_url: str, issuer_key_id: bytes) -> x509.CRLDistributionPoints:
    """Return the extension that points to the CRL of a certificate's issuer.

    It has one URL, because OpenSSL and Java do not try a second one if the first is down.
    """
    url = x509.UniformResourceIdentifier(build_crl_url_for_issuer(crl_url, issuer_key_id))
    return x509.CRLDistributionPoints([x509.DistributionPoint([url], None, None, None)])


def get_crl_url(certificate: x509.Certificate) -> str:
    """Return the policy's `crl_url` that a mesh certificate was issued with, or ""."""
    try:
        points = certificate.extensions.get_extension_for_class(x509.CRLDistributionPoints).value
    except x509.ExtensionNotFound:
        return ""
    return next((str(name.value).rpartition(CRL_PATH)[0] for name in points[0].full_name or ()), "")
