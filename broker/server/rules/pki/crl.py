"""Sign, parse and verify CRLs, for software that does not understand trust bundles.

Each is a complete CRL (no deltas) with a CRL number and an AKI, per RFC 5280 section 5.
"""

import functools
from collections.abc import Sequence

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from broker.common.certfiles.x509_fields import PARSE_ERRORS
from broker.server.rules.pki.chain import (
    convert_to_naive_utc_datetime,
    get_p256_public_key,
    parse_der_certificate,
)
from broker.server.rules.pki.issuer import Issuer

CRLS_MAX = 4
"""Maximum CRLs in one PEM text: one per CA, and there are two chains during a rollover."""
ENTRY_CACHE_SIZE = 30_000
"""Size of the entry cache.

Building entries dominates the cost of a CRL, and the next CRL repeats nearly all of them.
"""
CLOCK_SKEW_S = 300
"""Tolerated clock skew: how far in the future a CRL's thisUpdate may be."""
_BEGIN = b"-----BEGIN X509 CRL-----"
_END = b"-----END X509 CRL-----"


class VerifiedCRL(msgspec.Struct, frozen=True):
    """A verified CRL and its metadata. Times are Unix seconds."""

    der: bytes
    number: int
    this_update: int
    next_update: int


def sign_crl(
    issuer: Issuer,
    revoked: Sequence[tuple[int, int]],
    *,
    number: int,
    now: int,
    next_update: int,
) -> bytes:
    """Sign a CRL and return it as DER.

    Args:
        issuer: The unlocked issuing CA.
        revoked: (serial, revocation time) pairs. For a duplicate serial, the earliest time is used.
        number: The CRL number, which must increase with each CRL (RFC 5280 5.2.3).
        now: The thisUpdate time.
        next_update: The nextUpdate time.

    Raises:
        ValueError: `next_update` is not after `now`, or `number` is negative.
    """
    if next_update <= now or number < 0:
        raise ValueError(f"now={now} next_update={next_update} number={number}")
    # Pass all entries to the constructor; adding them one by one copies the list each time.
    builder = x509.CertificateRevocationListBuilder(
        last_update=convert_to_naive_utc_datetime(now),
        next_update=convert_to_naive_utc_datetime(next_update),
        revoked_certificates=_build_revoked_entries(revoked),
    )
    builder = builder.add_extension(issuer.get_authority_key_identifier(), critical=False)
    builder = builder.add_extension(x509.CRLNumber(number), critical=False)
    return issuer.sign_crl(builder).public_bytes(Encoding.DER)


def parse_pem_crls(text: bytes) -> list[bytes]:
    """Return the CRLs in a PEM text as DER, in order.

    Raises:
        ValueError: There are none or too many, or one is malformed.
    """
    # Avoid a BEGIN...END regex: it is quadratic, and 1 MiB of BEGIN lines would block the broker
    # for a minute.
    *bodies, _ = text.split(_END, CRLS_MAX + 1)
    if not 0 < len(bodies) <= CRLS_MAX:
        raise ValueError(f"expected between 1 and {CRLS_MAX} PEM CRLs")
    blocks = [body[max(0, body.rfind(_BEGIN)) :] + _END for body in bodies]
    try:
        return [x509.load_pem_x509_crl(block).public_bytes(Encoding.DER) for block in blocks]
    except PARSE_ERRORS:
        raise ValueError("it is not a valid X.509 CRL") from None


def verify_crl(der: bytes, authority: bytes, now: int | None) -> VerifiedCRL | None:
    """Verify a CRL signed by `authority`; return None if it names a different issuer.

    An expired CRL is accepted, because it is better than none and relying parties check the expiry
    themselves.

    Args:
        der: The untrusted CRL.
        authority: The signer's certificate (DER), already verified.
        now: Wall-clock time for rejecting a future-dated CRL; None skips that check.

    Raises:
        ValueError: The CRL is malformed, has an invalid signature, is future-dated, or lacks
            nextUpdate or a CRL number (required by RFC 5280 5.1.2.5 and 5.2.3).
    """
    signer = parse_der_certificate(authority)
    try:
        crl = x509.load_der_x509_crl(der)
        if crl.issuer != signer.subject:
            return None
        valid = crl.is_signature_valid(get_p256_public_key(signer))
        number = crl.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number
    except PARSE_ERRORS:
        raise ValueError("it is not a valid X.509 CRL with a CRL number") from None
    if not valid:
        raise ValueError("its signature is invalid")
    next_update = crl.next_update_utc
    if next_update is None:
        raise ValueError("it has no nextUpdate field")
    this_update = int(crl.last_update_utc.timestamp())
    if now is not None and this_update > now + CLOCK_SKEW_S:
        raise ValueError("it is not valid yet")
    return VerifiedCRL(der, number, this_update, int(next_update.timestamp()))


def is_serial_listed_in_crl(der: bytes, serial: int) -> bool:
    """Return whether an already verified CRL lists the serial; False if it is unreadable."""
    try:
        crl = x509.load_der_x509_crl(der)
        return crl.get_revoked_certificate_by_serial_number(serial) is not None
    except PARSE_ERRORS:
        return False


def list_crl_serials(der: bytes, *, skip_tests: bool = False) -> set[str]:
    """Return the serials (hex) in an already verified CRL; none if it is unreadable.

    `skip_tests` omits the throwaway test certificates, which are dated exactly at thisUpdate.
    """
    try:
        crl = x509.load_der_x509_crl(der)
        this_update = crl.last_update_utc
        return {
            f"{entry.serial_number:x}"
            for entry in crl
            if not skip_tests or entry.revocation_date_utc != this_update
        }
    except PARSE_ERRORS:
        return set()


def read_crl_next_update(der: bytes) -> int | None:
    """Return an already verified CRL's nextUpdate, or None if it is missing or unreadable."""
    try:
        next_update = x509.load_der_x509_crl(der).next_update_utc
    except PARSE_ERRORS:
        return None
    return None if next_update is None else int(next_update.timestamp())


def _build_revoked_entries(revoked: Sequence[tuple[int, int]]) -> list[x509.RevokedCertificate]:
    earliest: dict[int, int] = {}
    for serial, revoked_at in revoked:
        earliest[serial] = min(revoked_at, earliest.get(serial, revoked_at))
    return [
        _build_revoked_entry(serial, revoked_at) for serial, revoked_at in sorted(earliest.items())
    ]


@functools.lru_cache(maxsize=ENTRY_CACHE_SIZE)
def _build_revoked_entry(serial: int, revoked_at: int) -> x509.RevokedCertificate:
    return x509.RevokedCertificateBuilder(serial, convert_to_naive_utc_datetime(revoked_at)).build()
