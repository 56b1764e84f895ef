"""Sign OCSP responses (RFC 6960) with the issuing key.

There is no delegated responder certificate, because its holder could vouch for any certificate.
"""

import functools
import hashlib

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509 import ocsp

from broker.server.rules.pki.chain import (
    convert_to_utc_datetime,
    get_p256_public_key,
    parse_der_certificate,
)
from broker.server.rules.pki.issuer import Issuer
from broker.wire.revocation.ocsp import GetOCSPResponse

VALIDITY_S = 600
CACHE_S = 60
CACHE_SIZE = 256
_HASHES = {
    each.name: each
    for each in (hashes.SHA1(), hashes.SHA256(), hashes.SHA384(), hashes.SHA512())  # noqa: S303 (it only names the issuer)
}
_responses: dict[tuple[GetOCSPResponse, int | None, int], bytes] = {}


def is_about_issuer(request: GetOCSPResponse, issuing: bytes) -> bool:
    """Return whether the request names this issuing certificate (DER)."""
    return (request.name_hash, request.key_hash) == _hash_issuer(issuing, request.algorithm)


@functools.lru_cache(maxsize=16)
def _hash_issuer(issuing: bytes, algorithm: str) -> tuple[bytes, bytes]:
    certificate = parse_der_certificate(issuing)
    name = certificate.subject.public_bytes()
    key = get_p256_public_key(certificate).public_bytes(
        Encoding.X962, PublicFormat.UncompressedPoint
    )
    return hashlib.new(algorithm, name).digest(), hashlib.new(algorithm, key).digest()


def sign_response(
    issuer: Issuer, request: GetOCSPResponse, revoked_at: int | None, now: int
) -> bytes:
    """Return a DER response. One without a nonce is reused for a minute, if the status is equal."""
    this_update = now - now % CACHE_S
    if request.nonce:
        return _sign(issuer, request, revoked_at, this_update)
    key = (request, revoked_at, this_update)
    if key not in _responses:
        if len(_responses) >= CACHE_SIZE:
            _responses.clear()
        _responses[key] = _sign(issuer, request, revoked_at, this_update)
    return _responses[key]


def _sign(
    issuer: Issuer, request: GetOCSPResponse, revoked_at: int | None, this_update: int
) -> bytes:
    certificate = parse_der_certificate(issuer.issuing_der)
    # Java ignores a revocation that is dated after its own clock, and the CRL backdates it too.
    revocation_time = (
        None
        if revoked_at is None
        else convert_to_utc_datetime(min(revoked_at, this_update - CACHE_S))
    )
    builder = ocsp.OCSPResponseBuilder().add_response_by_hash(
        issuer_name_hash=request.name_hash,
        issuer_key_hash=request.key_hash,
        serial_number=int(request.serial, 16),
        algorithm=_HASHES[request.algorithm],
        cert_status=ocsp.OCSPCertStatus.GOOD if revoked_at is None else ocsp.OCSPCertStatus.REVOKED,
        this_update=convert_to_utc_datetime(this_update),
        next_update=convert_to_utc_datetime(this_update + VALIDITY_S),
        revocation_time=revocation_time,
        revocation_reason=None,
    )
    builder = builder.responder_id(ocsp.OCSPResponderEncoding.HASH, certificate)
    if not request.bare:  # FreeRADIUS needs it, but Go takes it for a delegated responder
        builder = builder.certificates([certificate])
    if request.nonce:
        builder = builder.add_extension(x509.OCSPNonce(request.nonce), critical=False)
    return issuer.sign_ocsp_response(builder).public_bytes(Encoding.DER)
