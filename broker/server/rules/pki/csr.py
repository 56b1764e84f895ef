"""Parse and validate certificate signing requests from untrusted clients.

The order of checks matters: size before parsing, key type and size before the signature (verifying
a 16384-bit RSA signature is a denial of service), and the signature before any content is used.
Extensions are read only for validation and are never copied; the certificate is built from the
profile alone. An operator's CSRs have looser rules; see `rules.pki.operator_csr`.

See RFC 2986 and RFC 5280 4.2.1.6.
"""

import hashlib
import warnings

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID, SignatureAlgorithmOID

from broker.common.certfiles.csr_fields import CSRFields
from broker.common.certfiles.x509_fields import PARSE_ERRORS
from broker.common.errors import CSRRejectedError
from broker.server.rules.pki.chain import (
    STRICT_ERRORS,
    encode_public_key_info,
    has_canonical_signature_encoding,
)
from broker.wire.hostname import SANS_MAX
from broker.wire.reasons import Reason

REQUEST_BYTES_MAX = 16_384
RSA_BITS_MIN = 2048
RSA_BITS_MAX = 4096
RSA_EXPONENT_MIN = 65_537
"""NIST SP 800-56B 6.4; smaller exponents have a history of broken verifiers."""
RSA_EXPONENT_MAX = 2**32
"""A large exponent only makes verification expensive; no real key uses one."""

SIGNATURE_HASHES = frozenset({"sha256", "sha384", "sha512"})
LEAF_USAGES = frozenset({ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH})
_EXTENSION_REQUESTS = frozenset(
    map(x509.ObjectIdentifier, ("1.2.840.113549.1.9.14", "1.3.6.1.4.1.311.2.1.14"))
)
"""The extensionRequest attribute (RFC 2985 5.4.2) and Microsoft's older equivalent."""
_ECDSA_SHA256 = ec.ECDSA(hashes.SHA256())

LeafKey = (
    ec.EllipticCurvePublicKey | ed25519.Ed25519PublicKey | ed448.Ed448PublicKey | rsa.RSAPublicKey
)
"""The key types allowed in leaf certificates."""


class CertificateRequest(msgspec.Struct, frozen=True):
    """A CSR with verified proof of possession. The requested names are not yet authorized.

    Attributes:
        spki: The key's DER SubjectPublicKeyInfo.
        key_hash: The hex SHA-256 of `spki`.
        common_name: The subject's common name, or "".
        sans: DNS names and IP addresses, as strings.
        preferred_common_names: Common names to keep if granted; only for an operator's CSR.
        is_rsa_pss: The key is an RSA key restricted to PSS, which the certificate must say too.
        fields: Everything that an operator's CSR requests, to report what was ignored.
    """

    public_key: LeafKey
    spki: bytes
    key_hash: str
    common_name: str
    sans: tuple[str, ...]
    preferred_common_names: tuple[str, ...] = ()
    is_rsa_pss: bool = False
    fields: CSRFields | None = None


def parse_csr(der: bytes) -> CertificateRequest:
    """Parse and validate a DER PKCS #10 request.

    Raises:
        CSRRejectedError: The CSR is over 16 KiB or malformed, has a weak or unsupported key or an
            invalid signature, or requests something that a leaf may not have.
    """
    if len(der) > REQUEST_BYTES_MAX:
        raise CSRRejectedError(f"the CSR is {len(der)} bytes; the maximum is {REQUEST_BYTES_MAX}")
    try:
        request = x509.load_der_x509_csr(der)
    except PARSE_ERRORS:
        raise CSRRejectedError("the CSR is not a single DER-encoded PKCS #10 request") from None
    if not has_canonical_signature_encoding(der, request.signature):
        raise CSRRejectedError("the CSR's signature is not a whole number of bytes")
    public_key = _validate_public_key(request)
    _check_signature(request, public_key)
    spki = encode_public_key_info(public_key)
    return CertificateRequest(
        public_key=public_key,
        spki=spki,
        key_hash=hashlib.sha256(spki).hexdigest(),
        common_name=_parse_common_name(request),
        sans=_validate_extensions_and_get_sans(request),
    )


def _validate_public_key(request: x509.CertificateSigningRequest) -> LeafKey:
    try:
        key = request.public_key()
    except PARSE_ERRORS:
        raise CSRRejectedError(
            "the CSR's public key is malformed or of an unsupported type",
            hint="use an ECDSA P-256 key",
        ) from None
    weakness = _describe_unacceptable_key(key)
    if weakness:
        raise CSRRejectedError(
            f"{weakness} is not accepted; supported keys are P-256, P-384, Ed25519 and RSA of "
            "2048 to 4096 bits",
            hint="use an ECDSA P-256 key",
        )
    assert isinstance(key, LeafKey)  # all other types were rejected above
    return key


def _describe_unacceptable_key(key: CertificatePublicKeyTypes) -> str:
    """Describe the key if it is unacceptable; return "" if it is acceptable."""
    if isinstance(key, ed25519.Ed25519PublicKey):
        return ""
    if isinstance(key, ec.EllipticCurvePublicKey):
        accepted = isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1)
        return "" if accepted else f"an elliptic-curve key on {key.curve.name}"
    if isinstance(key, rsa.RSAPublicKey):
        return _describe_unacceptable_rsa_key(key)
    return f"a key of type {type(key).__name__.removesuffix('PublicKey')}"


def _describe_unacceptable_rsa_key(key: rsa.RSAPublicKey) -> str:
    if not RSA_BITS_MIN <= key.key_size <= RSA_BITS_MAX:
        return f"an RSA key of {key.key_size} bits"
    if not RSA_EXPONENT_MIN <= key.public_numbers().e <= RSA_EXPONENT_MAX:
        return "an RSA key with an unusual public exponent"
    return ""


def _check_signature(request: x509.CertificateSigningRequest, key: LeafKey) -> None:
    try:
        algorithm = request.signature_hash_algorithm
        if algorithm is not None and algorithm.name not in SIGNATURE_HASHES:
            raise CSRRejectedError(
                f"the CSR is signed with {algorithm.name}, which is too weak",
                reason=Reason.CSR_WEAK_SIGNATURE,
            )
        is_valid = _has_valid_signature(request, key)
    except PARSE_ERRORS:
        is_valid = False
    if not is_valid:
        raise CSRRejectedError(
            "the CSR's signature does not match its public key", reason=Reason.CSR_BAD_SIGNATURE
        )


def _has_valid_signature(request: x509.CertificateSigningRequest, key: LeafKey) -> bool:
    is_ecdsa_sha256 = request.signature_algorithm_oid == SignatureAlgorithmOID.ECDSA_WITH_SHA256
    if not is_ecdsa_sha256 or not isinstance(key, ec.EllipticCurvePublicKey):
        return request.is_signature_valid
    # Equivalent to is_signature_valid, but 20% faster for the usual P-256 CSR because it does not
    # parse the key again.
    try:
        key.verify(request.signature, request.tbs_certrequest_bytes, _ECDSA_SHA256)
    except InvalidSignature:
        return False
    return True


def _parse_common_name(request: x509.CertificateSigningRequest) -> str:
    try:
        # cryptography only warns about attributes that exceed the X.520 bounds; reject them.
        with warnings.catch_warnings(action="error", category=UserWarning):
            names = request.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    except STRICT_ERRORS:
        raise CSRRejectedError("the CSR's subject is malformed") from None
    if len(names) > 1:
        raise CSRRejectedError("the CSR has more than one common name")
    if not names:
        return ""
    value = names[0].value
    if not isinstance(value, str):
        raise CSRRejectedError("the CSR's common name is not a string")
    return value


def _validate_extensions_and_get_sans(request: x509.CertificateSigningRequest) -> tuple[str, ...]:
    try:
        extensions = request.extensions
        extension_requests = [
            attribute for attribute in request.attributes if attribute.oid in _EXTENSION_REQUESTS
        ]
    except PARSE_ERRORS:
        raise CSRRejectedError("the CSR's extensions are malformed") from None
    if len(extension_requests) > 1:
        # The library reads the first set and other tools the last, so the CSR would be ambiguous.
        raise CSRRejectedError("the CSR has more than one extension request attribute")
    names: tuple[str, ...] = ()
    for extension in extensions:
        value = extension.value
        if isinstance(value, x509.SubjectAlternativeName):
            names = _convert_sans_to_strings(value)
        elif isinstance(value, x509.BasicConstraints) and value.ca:
            raise CSRRejectedError("the CSR requests a CA certificate")
        elif isinstance(value, x509.ExtendedKeyUsage) and not LEAF_USAGES.issuperset(value):
            raise CSRRejectedError(
                "the CSR requests extended key usages other than server and client authentication"
            )
    return names


def _convert_sans_to_strings(sans: x509.SubjectAlternativeName) -> tuple[str, ...]:
    texts = []
    for name in sans:
        if not isinstance(name, x509.DNSName | x509.IPAddress):
            raise CSRRejectedError(
                f"the CSR requests a name of type {type(name).__name__}; only DNS names and IP "
                "addresses are supported"
            )
        texts.append(str(name.value))
    if len(texts) > SANS_MAX:
        raise CSRRejectedError(f"the CSR requests {len(texts)} names; the maximum is {SANS_MAX}")
    return tuple(texts)
