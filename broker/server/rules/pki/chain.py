"""Parse DER certificates and verify their issuers.

These functions raise `ValueError` with a readable reason. Callers translate it into the appropriate
error, such as a damaged file or a rejected bundle.
"""

import functools
import hashlib
import warnings
from datetime import UTC, datetime

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from broker.common.certfiles.x509_fields import PARSE_ERRORS

STRICT_ERRORS: tuple[type[Exception], ...] = (UserWarning, *PARSE_ERRORS)
CHECK_ERRORS: tuple[type[Exception], ...] = (InvalidSignature, *PARSE_ERRORS)
CACHED_BYTES_MAX = 4_096
"""Larger certificates are not cached, so that untrusted clients cannot fill memory."""
NOT_SIGNED_BY_ROOT = "it was not signed by the root certificate of this mesh"
NOT_YET_VALID = "it is not valid yet"


def encode_public_key_info(key: CertificatePublicKeyTypes) -> bytes:
    """Return the DER SubjectPublicKeyInfo of `key`."""
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def compute_key_identifier(spki: bytes) -> bytes:
    """Return the key identifier of an SPKI: SHA-256 over its DER (RFC 7093 section 2, method 4)."""
    return hashlib.sha256(spki).digest()


def convert_to_utc_datetime(seconds: int) -> datetime:
    """Convert Unix time to the timezone-aware datetime that cryptography expects."""
    return datetime.fromtimestamp(seconds, UTC)


def convert_to_naive_utc_datetime(seconds: int) -> datetime:
    """Convert Unix time to the naive UTC datetime that cryptography's builder constructors expect.

    The builders' fluent methods accept aware datetimes, but the constructors are faster.
    """
    return convert_to_utc_datetime(seconds).replace(tzinfo=None)


def parse_der_certificate(der: bytes) -> x509.Certificate:
    """Parse a DER certificate. Results are cached, since CA certificates are read constantly.

    Raises:
        ValueError: The DER is invalid, has trailing bytes, or has a malformed extension or key.
    """
    return (
        _parse_certificate_cached(der) if len(der) <= CACHED_BYTES_MAX else _parse_certificate(der)
    )


@functools.lru_cache(maxsize=64)
def _parse_certificate_cached(der: bytes) -> x509.Certificate:
    return _parse_certificate(der)


def _parse_certificate(der: bytes) -> x509.Certificate:
    try:
        # Reject what the library only warns about, such as a negative serial or an overlong name.
        with warnings.catch_warnings(action="error", category=UserWarning):
            certificate = x509.load_der_x509_certificate(der)
            # These are parsed lazily; force errors to surface here instead of in a later caller.
            certificate.public_key()
            _ = certificate.extensions, certificate.subject, certificate.issuer
    except STRICT_ERRORS:
        raise ValueError("it is not a valid X.509 certificate") from None
    if not has_canonical_signature_encoding(der, certificate.signature):
        raise ValueError("its signature is not a whole number of bytes")
    return certificate


def has_canonical_signature_encoding(der: bytes, signature: bytes) -> bool:
    """Return whether the signature BIT STRING at the end of a signed object has no unused bits.

    The library ignores a wrong unused-bits count, which the signature does not cover. Without this
    check, one object could have several encodings and thus several fingerprints.
    """
    return der[-len(signature) - 1] == 0


def check_issued_by(child: x509.Certificate, parent: x509.Certificate) -> None:
    """Verify that `child` was issued and signed by `parent`.

    Raises:
        ValueError: The issuer name differs or the signature is invalid.
    """
    try:
        child.verify_directly_issued_by(parent)
    except CHECK_ERRORS:
        raise ValueError(NOT_SIGNED_BY_ROOT) from None


def check_is_intermediate_of(issuing: x509.Certificate, root: x509.Certificate) -> None:
    """Raise `ValueError` unless `root` signed `issuing` for a key other than its own."""
    check_issued_by(issuing, root)
    if issuing.public_key() == root.public_key():
        raise ValueError("it has the root's key")


def get_subject_key_identifier(der: bytes) -> bytes:
    """Return a CA certificate's subject key identifier, which is the AKI of what it signs.

    Raises:
        ValueError: The certificate is invalid or has no subject key identifier.
    """
    extensions = parse_der_certificate(der).extensions
    try:
        return extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.digest
    except PARSE_ERRORS:
        raise ValueError("it has no subject key identifier") from None


def was_leaf_issued_by_key_id(leaf: bytes, key_id: bytes) -> bool:
    """Return whether a leaf certificate was issued by the CA with key identifier `key_id`.

    The leaf must belong to this mesh. This runs for every member, so it searches the DER for the
    32-byte hash instead of parsing the leaf's AKI.
    """
    return key_id in leaf


def is_newer_certificate(der: bytes, than: bytes) -> bool:
    """Return whether `der` has a later notBefore than `than`. Both must be valid DER."""
    not_before = parse_der_certificate(der).not_valid_before_utc
    return not_before > parse_der_certificate(than).not_valid_before_utc


def check_is_ca(certificate: x509.Certificate) -> None:
    """Verify that `certificate` is a CA certificate with a P-256 key.

    Raises:
        ValueError: It lacks keyCertSign or the CA flag (RFC 5280 4.2.1.3 and 4.2.1.9), or has
            another key type.
    """
    try:
        basic = certificate.extensions.get_extension_for_class(x509.BasicConstraints).value
        usage = certificate.extensions.get_extension_for_class(x509.KeyUsage).value
    except PARSE_ERRORS:
        raise ValueError("it is not a CA certificate") from None
    if not basic.ca or not usage.key_cert_sign:
        raise ValueError("it is not a CA certificate")
    get_p256_public_key(certificate)


def check_validity_period(certificate: x509.Certificate, now: int) -> None:
    """Verify that `now` is within the validity period, inclusive (RFC 5280 4.1.2.5).

    Raises:
        ValueError: The certificate has expired or is not valid yet.
    """
    if convert_to_utc_datetime(now) > certificate.not_valid_after_utc:
        raise ValueError("it has expired")
    if convert_to_utc_datetime(now) < certificate.not_valid_before_utc:
        raise ValueError(NOT_YET_VALID)


def get_p256_public_key(certificate: x509.Certificate) -> ec.EllipticCurvePublicKey:
    """Return the P-256 public key of a mesh CA certificate.

    Raises:
        ValueError: The key is of another type.
    """
    key = certificate.public_key()
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise ValueError("its key is not an ECDSA P-256 key")  # noqa: TRY004 (bad input value)
    return key
