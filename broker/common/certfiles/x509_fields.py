"""X.509 parsing helpers that the broker, the workers and the CLI share."""

import hashlib
import warnings

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm

PARSE_ERRORS: tuple[type[Exception], ...] = (
    ValueError,
    TypeError,
    OverflowError,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.ExtensionNotFound,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)
"""The exceptions that cryptography raises for malformed DER. They have no common base class."""


def load_third_party_certificate(der: bytes) -> x509.Certificate:
    """Load another CA's certificate without warning about its serial number, which is often 0."""
    with warnings.catch_warnings(action="ignore"):
        return x509.load_der_x509_certificate(der)


def get_sans(certificate: x509.Certificate | x509.CertificateSigningRequest) -> tuple[str, ...]:
    """Return the DNS names and IP addresses of the SAN extension, as text."""
    try:
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except PARSE_ERRORS:
        return ()
    kinds = (x509.DNSName, x509.IPAddress)
    return tuple(str(name.value) for name in extension.value if isinstance(name, kinds))


def get_extension[E: x509.ExtensionType](certificate: x509.Certificate, kind: type[E]) -> E | None:
    """Return the value of an extension, or None if it is absent or malformed."""
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except PARSE_ERRORS:
        return None


def compute_sha256_fingerprint(der: bytes) -> str:
    """Return a certificate's hex SHA-256 fingerprint. Nodes pin the root's fingerprint."""
    return hashlib.sha256(der).hexdigest()


def format_serial(certificate: x509.Certificate) -> str:
    """Return the serial as the roster stores it, in lowercase hex without a prefix."""
    return f"{certificate.serial_number:x}"
