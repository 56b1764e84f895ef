"""Cross-sign the next root with the old one, for clients that trust only the old root.

A service sends its leaf, the issuing certificate and the cross-signed certificate (RFC 4158 2.2). A
client that trusts the next root stops there. Other clients continue to the old root, until it
expires. They never see the next root itself, so the cross-signed certificate repeats its limits.
"""

import functools

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_der_private_key

from broker.common.certfiles.ca_certificate import (
    build_crl_distribution_point,
    get_name_constraints,
)
from broker.common.certfiles.pem import split_concatenated_der
from broker.common.certfiles.x509_fields import load_third_party_certificate
from broker.server.rules.pki.authority import build_ca_key_usage
from broker.server.rules.pki.chain import get_subject_key_identifier, parse_der_certificate

LIMITS = (x509.NameConstraints, x509.ExtendedKeyUsage)
CROSS_LABEL = "certmesh-root"
PATH_LENGTH_MIN = 2
"""Two CAs lie between the old root and a leaf: the next root and its issuing CA."""


def get_required_subject_for_next_root(root: bytes, *, bounded: bool = False) -> x509.Name | None:
    """Return the subject that the next root must reuse, or None if it can have a new one.

    Roots from older releases have a path length of 1. A self-issued certificate (same subject as
    its issuer) does not count toward the path length (RFC 5280 4.2.1.9). OpenSSL, Java, NSS and
    browsers implement this; Go and GnuTLS count it anyway and need the next root installed.

    Args:
        root: The current root.
        bounded: Whether an external root above it also limits the path length.
    """
    certificate = parse_der_certificate(root)
    return certificate.subject if bounded or not does_root_allow_two_intermediates(root) else None


def get_subject_shared_by_root_and_issuer(root: bytes, issuing: bytes) -> x509.Name | None:
    """Return the subject name that the root and issuing CA share, or None if they differ.

    A shared subject makes the issuing certificate self-issued, so it does not count toward an
    external root's path length constraint.
    """
    name = parse_der_certificate(issuing).subject
    return name if name == parse_der_certificate(root).subject else None


def does_root_allow_two_intermediates(root: bytes) -> bool:
    """Return whether a root's path length constraint allows two CAs below it."""
    basic = (
        parse_der_certificate(root).extensions.get_extension_for_class(x509.BasicConstraints).value
    )
    return basic.path_length is None or basic.path_length >= PATH_LENGTH_MIN


@functools.lru_cache(maxsize=8)
def find_earliest_not_after(der: bytes) -> int:
    """Return the earliest notAfter of one or more concatenated DER certificates."""
    certificates = map(load_third_party_certificate, split_concatenated_der(der))
    return int(min(cert.not_valid_after_utc for cert in certificates).timestamp())


def cross_sign_root(
    next_root: bytes,
    root: bytes,
    root_key: bytes,
    serial: int,
    crl_url: str = "",
    *,
    domain: str = "",
) -> bytes:
    """Cross-sign `next_root` with the old root and return the certificate as DER.

    `root` is the old root's certificate and `root_key` its PKCS #8 key. With `crl_url`, the result
    names the old root's CRL, for clients that check every certificate below their root. `domain`
    is one that the old root and every CA above it permit.

    Raises:
        ValueError: The key does not match the old root.
    """
    subject = parse_der_certificate(next_root)
    issuer = parse_der_certificate(root)
    key = load_root_key(issuer, root_key)
    public = subject.public_key()
    assert isinstance(public, ec.EllipticCurvePublicKey), "mesh roots always have EC keys"
    root_id = get_subject_key_identifier(root)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject.subject)
        .issuer_name(issuer.subject)
        .public_key(public)
        .serial_number(serial)
        .not_valid_before(subject.not_valid_before_utc)
        .not_valid_after(min(subject.not_valid_after_utc, issuer.not_valid_after_utc))
        .add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
        .add_extension(build_ca_key_usage(), critical=True)
        .add_extension(
            x509.SubjectKeyIdentifier(get_subject_key_identifier(next_root)), critical=False
        )
        .add_extension(x509.AuthorityKeyIdentifier(root_id, None, None), critical=False)
    )
    for extension in subject.extensions:
        if isinstance(extension.value, LIMITS):
            builder = builder.add_extension(extension.value, critical=extension.critical)
    if domain and get_name_constraints(issuer) is not None:
        # Without a DNS name, wolfSSL 5.5 checks the common name against the old root's domains.
        name = x509.DNSName(f"{CROSS_LABEL}.{domain}")
        builder = builder.add_extension(x509.SubjectAlternativeName([name]), critical=False)
    if crl_url:
        point = build_crl_distribution_point(crl_url, root_id)
        builder = builder.add_extension(point, critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.DER)


def load_root_key(root: x509.Certificate, root_key: bytes) -> ec.EllipticCurvePrivateKey:
    """Load a root's PKCS #8 private key.

    Raises:
        ValueError: The key does not match the certificate.
    """
    key = load_der_private_key(root_key, password=None)
    if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != root.public_key():
        raise ValueError("the key does not match the root certificate")
    return key
