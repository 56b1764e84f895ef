"""Renew or reissue the issuing certificate, keeping its key, subject and root.

A renewal changes only the expiry (RFC 3647 4.4.6). A reissue changes the name constraints or the
CRL distribution point (RFC 3647 4.4.8) and raises the certificate's revision. Every signature by
the key verifies under all of its certificates, so nodes need not switch at any particular time.
"""

import functools
from collections.abc import Iterable
from datetime import datetime

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from broker.common.certfiles import ca_certificate
from broker.server.rules.pki.authority import build_name_constraints
from broker.server.rules.pki.chain import (
    check_issued_by,
    convert_to_utc_datetime,
    get_p256_public_key,
    get_subject_key_identifier,
    parse_der_certificate,
)
from broker.server.rules.pki.cross_sign import load_root_key

Extension = x509.Extension[x509.ExtensionType]


class IntermediateProfile(msgspec.Struct, frozen=True):
    """The name constraints and CRL URL to use when the intermediate CA is reissued.

    `names` use the policy's syntax (`*.home.arpa`).
    """

    names: tuple[str, ...]
    networks: tuple[str, ...]
    critical: bool
    crl_url: str


def extend_issuing_certificate_validity(
    issuing: bytes, root: bytes, root_key: bytes, *, serial: int, not_after: int
) -> bytes:
    """Re-sign the issuing certificate with a new serial and expiry, and return it as DER.

    notBefore is unchanged, so hosts with a slow clock accept it too. `not_after` is capped at the
    root's expiry. `root_key` is PKCS #8.

    Raises:
        ValueError: The key does not match the root.
    """
    current = parse_der_certificate(issuing)
    issuer = parse_der_certificate(root)
    end = min(convert_to_utc_datetime(not_after), issuer.not_valid_after_utc)
    serial = ca_certificate.make_reissue_serial(
        ca_certificate.get_ca_reissue_number(current), serial
    )
    return _sign(current, issuer, root_key, serial, end, current.extensions)


def reissue_issuing_certificate(
    issuing: bytes,
    root: bytes,
    root_key: bytes,
    *,
    profile: IntermediateProfile,
    serial: int,
    now: int,
) -> bytes:
    """Re-sign the issuing certificate with another profile and the same validity period.

    The revision is the current time if possible, so that the later of two independent reissues
    wins, for example after a restore.

    Raises:
        ValueError: The key does not match the root.
    """
    current = parse_der_certificate(issuing)
    issuer = parse_der_certificate(root)
    constraints = build_name_constraints(profile.names, profile.networks)
    extensions = _list_extensions_kept_on_reissue(current)
    extensions.append(x509.Extension(constraints.oid, profile.critical, constraints))
    if profile.crl_url:
        point = ca_certificate.build_crl_distribution_point(
            profile.crl_url, get_subject_key_identifier(root)
        )
        extensions.append(x509.Extension(point.oid, critical=False, value=point))
    serial = ca_certificate.make_reissue_serial(
        max(now, ca_certificate.get_ca_reissue_number(current) + 1), serial
    )
    return _sign(current, issuer, root_key, serial, current.not_valid_after_utc, extensions)


@functools.lru_cache(maxsize=16)
def is_renewal_of_issuing_certificate(candidate: bytes, current: bytes, root: bytes) -> bool:
    """Return whether `candidate` is a renewal or reissue that supersedes `current`.

    It must be signed by the same root and have the same key and subject. A renewal has the same
    revision and extensions and expires later. A reissue has a higher revision and may differ in
    its name constraints and CRL distribution point. `candidate` is untrusted and may be malformed;
    `current` is already verified.
    """
    try:
        new = parse_der_certificate(candidate)
        old = parse_der_certificate(current)
        check_issued_by(new, parse_der_certificate(root))
    except ValueError:
        return False
    if new.subject != old.subject or new.public_key() != old.public_key():
        return False
    if ca_certificate.get_ca_reissue_number(new) != ca_certificate.get_ca_reissue_number(old):
        return (
            ca_certificate.get_ca_reissue_number(new) > ca_certificate.get_ca_reissue_number(old)
            and ca_certificate.get_name_constraints(new) is not None
            and _list_extensions_kept_on_reissue(new) == _list_extensions_kept_on_reissue(old)
        )
    return new.not_valid_after_utc > old.not_valid_after_utc and list(new.extensions) == list(
        old.extensions
    )


def _list_extensions_kept_on_reissue(certificate: x509.Certificate) -> list[Extension]:
    """Return the extensions that stay the same when the intermediate CA is reissued."""
    return [
        extension
        for extension in certificate.extensions
        if not isinstance(extension.value, x509.NameConstraints | x509.CRLDistributionPoints)
    ]


def _sign(
    current: x509.Certificate,
    root: x509.Certificate,
    root_key: bytes,
    serial: int,
    not_after: datetime,
    extensions: Iterable[Extension],
) -> bytes:
    builder = (
        x509.CertificateBuilder()
        .subject_name(current.subject)
        .issuer_name(root.subject)
        .public_key(get_p256_public_key(current))
        .serial_number(serial)
        .not_valid_before(current.not_valid_before_utc)
        .not_valid_after(not_after)
    )
    for extension in extensions:
        builder = builder.add_extension(extension.value, critical=extension.critical)
    return builder.sign(load_root_key(root, root_key), hashes.SHA256()).public_bytes(Encoding.DER)
