"""Accept a CSR that an operator supplies if its key is strong and its signature verifies.

The owner of a printer cannot change what its firmware writes, and the certificate takes nothing
from the CSR but the key. The signature only proves possession of that key, so any hash will do.
Network clients get the strict rules of `rules.pki.csr`.
"""

import hashlib

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, padding, rsa
from cryptography.hazmat.primitives.serialization import load_der_public_key

from broker.common.certfiles.ber import CONTEXT_0, Element, read_element
from broker.common.certfiles.csr_fields import CSR_BYTES_MAX, CSRFields, read_csr_fields
from broker.common.certfiles.x509_fields import PARSE_ERRORS
from broker.common.errors import CSRRejectedError
from broker.common.sentences import Command, Sentence
from broker.server.rules.pki import csr
from broker.server.rules.pki.chain import CHECK_ERRORS, encode_public_key_info
from broker.wire.reasons import Reason

RSA_BITS_MAX = 16_384
"""OpenSSL's limit."""
CURVE_BITS_MIN = 256
NEW_KEY_HINT = Sentence(
    t"create a new CSR on the device, or generate the key here: {Command('certmesh device make')}"
)

_RSA = "1.2.840.113549.1.1.1"
_RSA_PSS = "1.2.840.113549.1.1.10"
_NIST = "2.16.840.1.101.3.4"
_HASHES: dict[str, type[hashes.HashAlgorithm]] = {
    oid: algorithm
    for algorithm, *oids in (
        # The OIDs of the hash itself (for RSA-PSS), of RSA with it, and of ECDSA with it.
        (hashes.MD5, "1.2.840.113549.2.5", "1.2.840.113549.1.1.4"),
        (hashes.SHA1, "1.3.14.3.2.26", "1.2.840.113549.1.1.5", "1.2.840.10045.4.1"),
        (hashes.SHA1, "1.3.14.3.2.29"),
        (hashes.SHA224, f"{_NIST}.2.4", "1.2.840.113549.1.1.14", "1.2.840.10045.4.3.1"),
        (hashes.SHA256, f"{_NIST}.2.1", "1.2.840.113549.1.1.11", "1.2.840.10045.4.3.2"),
        (hashes.SHA384, f"{_NIST}.2.2", "1.2.840.113549.1.1.12", "1.2.840.10045.4.3.3"),
        (hashes.SHA512, f"{_NIST}.2.3", "1.2.840.113549.1.1.13", "1.2.840.10045.4.3.4"),
        (hashes.SHA512_224, f"{_NIST}.2.5", "1.2.840.113549.1.1.15"),
        (hashes.SHA512_256, f"{_NIST}.2.6", "1.2.840.113549.1.1.16"),
        (hashes.SHA3_224, f"{_NIST}.2.7", f"{_NIST}.3.13", f"{_NIST}.3.9"),
        (hashes.SHA3_256, f"{_NIST}.2.8", f"{_NIST}.3.14", f"{_NIST}.3.10"),
        (hashes.SHA3_384, f"{_NIST}.2.9", f"{_NIST}.3.15", f"{_NIST}.3.11"),
        (hashes.SHA3_512, f"{_NIST}.2.10", f"{_NIST}.3.16", f"{_NIST}.3.12"),
    )
    for oid in oids
}


def parse_operator_csr(der: bytes) -> csr.CertificateRequest:
    """Parse a CSR leniently and verify its key and signature.

    Raises:
        CSRRejectedError: It is not a CSR, its key is weak or unsupported, or its signature fails.
    """
    try:
        fields = read_csr_fields(der)
    except ValueError:
        raise CSRRejectedError(
            f"the CSR is not a PKCS #10 request of at most {CSR_BYTES_MAX} bytes",
            hint=NEW_KEY_HINT,
        ) from None
    try:
        key, is_rsa_pss = _load_public_key_and_check_strength(fields.spki)
    except PARSE_ERRORS:
        raise CSRRejectedError(
            "the CSR's public key is malformed or of an unsupported type", hint=NEW_KEY_HINT
        ) from None
    try:
        _verify_signature(fields, key)
    except CHECK_ERRORS:
        raise CSRRejectedError(
            "the CSR's signature does not match its public key",
            hint=NEW_KEY_HINT,
            reason=Reason.CSR_BAD_SIGNATURE,
        ) from None
    spki = encode_public_key_info(key)
    return csr.CertificateRequest(
        public_key=key,
        spki=spki,
        key_hash=hashlib.sha256(spki).hexdigest(),
        common_name=next(iter(fields.common_names), ""),
        sans=fields.sans,
        preferred_common_names=fields.common_names,
        is_rsa_pss=is_rsa_pss,
        fields=fields,
    )


def _load_public_key_and_check_strength(spki: Element) -> tuple[csr.LeafKey, bool]:
    """Return the key, and whether it is an RSA key restricted to PSS (RFC 4055 1.2)."""
    algorithm, bits = spki.list_children()
    oid, *_parameters = algorithm.list_children()
    if oid.read_oid() in {_RSA, _RSA_PSS}:
        # Like OpenSSL, read the numbers as unsigned: some firmware omits the leading zero.
        numbers = read_element(bits.content[1:]).list_children()
        modulus, exponent = (int.from_bytes(number.content) for number in numbers)
        if not csr.RSA_BITS_MIN <= modulus.bit_length() <= RSA_BITS_MAX:
            raise _make_key_rejected_error(f"an RSA key of {modulus.bit_length()} bits")
        if not csr.RSA_EXPONENT_MIN <= exponent <= csr.RSA_EXPONENT_MAX:
            raise _make_key_rejected_error("an RSA key with an unusual public exponent")
        return rsa.RSAPublicNumbers(exponent, modulus).public_key(), oid.read_oid() == _RSA_PSS
    key = load_der_public_key(spki.raw)
    if isinstance(key, ec.EllipticCurvePublicKey) and key.key_size < CURVE_BITS_MIN:
        raise _make_key_rejected_error(f"an elliptic-curve key on {key.curve.name}")
    if not isinstance(key, csr.LeafKey):
        raise _make_key_rejected_error(
            f"a key of type {type(key).__name__.removesuffix('PublicKey')}"
        )
    return key, False


def _make_key_rejected_error(description: str) -> CSRRejectedError:
    return CSRRejectedError(
        f"{description} is not accepted; use RSA with at least {csr.RSA_BITS_MIN} bits, or an "
        f"elliptic curve with at least {CURVE_BITS_MIN}",
        hint=NEW_KEY_HINT,
    )


def _verify_signature(fields: CSRFields, key: csr.LeafKey) -> None:
    oid, *parameters = fields.algorithm.list_children()
    if isinstance(key, ed25519.Ed25519PublicKey | ed448.Ed448PublicKey):
        key.verify(fields.signature, fields.signed)
    elif isinstance(key, ec.EllipticCurvePublicKey):
        key.verify(
            fields.signature, fields.signed, ec.ECDSA(_parse_hash_algorithm(fields.algorithm))
        )
    elif oid.read_oid() == _RSA_PSS:
        key.verify(fields.signature, fields.signed, *_read_pss_parameters(*parameters))
    else:
        key.verify(
            fields.signature,
            fields.signed,
            padding.PKCS1v15(),
            _parse_hash_algorithm(fields.algorithm),
        )


def _read_pss_parameters(parameters: Element) -> tuple[padding.PSS, hashes.HashAlgorithm]:
    """Return the padding and the hash of RSASSA-PSS-params (RFC 4055 3.1)."""
    message_hash: hashes.HashAlgorithm = hashes.SHA1()  # noqa: S303 (the format's default)
    mask_hash = message_hash
    for field in parameters.list_children():
        if field.tag == CONTEXT_0:
            message_hash = _parse_hash_algorithm(read_element(field.content))
        elif field.tag == CONTEXT_0 + 1:
            _mgf1, mask_algorithm = read_element(field.content).list_children()
            mask_hash = _parse_hash_algorithm(mask_algorithm)
    return padding.PSS(padding.MGF1(mask_hash), padding.PSS.AUTO), message_hash


def _parse_hash_algorithm(algorithm: Element) -> hashes.HashAlgorithm:
    oid = read_element(algorithm.content).read_oid()
    if oid not in _HASHES:
        raise CSRRejectedError(
            f"the CSR is signed with the unsupported algorithm {oid}", hint=NEW_KEY_HINT
        )
    return _HASHES[oid]()
