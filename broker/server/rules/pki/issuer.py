"""The unlocked issuing CA, which is the only object on a node that can sign.

Every certificate is linted, signed, read back and verified before it is released. One whose
signature or content differs from the profile is never released; a signature corrupted by a memory
error could also leak key bits.

Full path validation is not repeated for each leaf. The chain is checked once when the issuer is
opened, and the lint enforces the same name constraints. The tests run cryptography's path validator
and openssl on the output.
"""

import functools
from collections.abc import Iterable
from typing import TYPE_CHECKING

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from broker.common.certfiles.ca_certificate import build_crl_distribution_point
from broker.common.certfiles.x509_fields import PARSE_ERRORS
from broker.common.errors import InternalError, LedgerDamagedError
from broker.server.rules.pki import profile
from broker.server.rules.pki.chain import (
    check_is_ca,
    check_is_intermediate_of,
    convert_to_naive_utc_datetime,
    convert_to_utc_datetime,
    get_p256_public_key,
    parse_der_certificate,
)
from broker.server.rules.pki.csr import CertificateRequest
from broker.wire.hostname import COMMON_NAME_LENGTH_MAX

if TYPE_CHECKING:
    from cryptography.x509 import ocsp

Extensions = list[x509.Extension[x509.ExtensionType]]

_GUEST_USAGES = {
    "server": ExtendedKeyUsageOID.SERVER_AUTH,
    "client": ExtendedKeyUsageOID.CLIENT_AUTH,
}
_SHA256 = hashes.SHA256()
_ECDSA = ec.ECDSA(_SHA256)


class Issuer:
    """An issuing certificate and its private key.

    Attributes:
        not_after: The issuing certificate's expiry.
        facts: The issuing certificate's name constraints and validity.
    """

    def __init__(
        self, root_der: bytes, issuing: x509.Certificate, key: ec.EllipticCurvePrivateKey
    ) -> None:
        self.root_der = root_der
        self.issuing_der = issuing.public_bytes(Encoding.DER)
        self.facts: profile.IssuerConstraints = profile.read_issuer_constraints(issuing)
        self.not_after = self.facts.not_after
        self._key = key
        self._public = get_p256_public_key(issuing)
        self._name = issuing.subject
        self._common_extensions = _build_common_leaf_extensions(issuing)

    @classmethod
    def open(cls, *, root: bytes, issuing: bytes, issuing_key: bytes) -> Issuer:
        """Load an issuer from its two certificates and its PKCS #8 key, all DER.

        Raises:
            LedgerDamagedError: An input is malformed, the root did not sign the issuing
                certificate, or the key does not match it.
        """
        try:
            certificate = _verify_issuing_certificate(root, issuing)
            profile.read_issuer_constraints(certificate)
        except ValueError as error:
            raise LedgerDamagedError(f"the issuing certificate cannot be used: {error}") from None
        key = _load_private_key(issuing_key)
        if key.public_key() != certificate.public_key():
            raise LedgerDamagedError("the issuing key does not match the issuing certificate")
        return cls(root, certificate, key)

    def sign_member_certificate(
        self, request: CertificateRequest, leaf: profile.LeafProfile
    ) -> bytes:
        """Sign a member certificate and return it as DER. Only the key is taken from `request`.

        Raises:
            NameNotAllowedError: A name is malformed or violates the name constraints.
            CSRRejectedError: Another field of the profile is invalid.
            InternalError: The signed certificate failed verification and was discarded.
        """
        profile.lint_member_certificate(leaf, self.facts)
        # Put the host name first: the first SAN identifies a host whose name is too long for a CN.
        names = sorted(leaf.sans, key=lambda san: san != leaf.host)
        extensions = [*self._common_extensions, *_build_per_leaf_extensions(request, names)]
        common_name = leaf.host if len(leaf.host) <= COMMON_NAME_LENGTH_MAX else ""
        subject = _build_subject(leaf.mesh_id, leaf.member_id, common_name)
        return self._sign_and_verify_certificate(request, leaf, subject, extensions)

    def sign_guest_certificate(
        self, request: CertificateRequest, guest: profile.GuestProfile
    ) -> bytes:
        """Sign a guest certificate and return it as DER. Raises the same errors as `sign_leaf`."""
        profile.lint_guest_certificate_profile(guest, self.facts)
        authority, constraints, _, _ = self._common_extensions
        # Old TLS 1.2 devices use RSA key exchange, which needs keyEncipherment (RFC 5246 7.4.2).
        usage = _build_leaf_key_usage(
            key_encipherment=isinstance(request.public_key, rsa.RSAPublicKey)
            and not request.is_rsa_pss
        )
        extensions = [
            authority,
            constraints,
            _build_extension(usage, critical=True),
            _build_extension(x509.ExtendedKeyUsage([_GUEST_USAGES[guest.use]])),
            *_build_per_leaf_extensions(request, guest.sans),
        ]
        subject = _build_subject(guest.mesh_id, guest.guest_id, guest.common_name)
        return self._sign_and_verify_certificate(request, guest, subject, extensions)

    def _sign_and_verify_certificate(
        self,
        request: CertificateRequest,
        leaf: profile.Profile,
        subject: x509.Name,
        extensions: Extensions,
    ) -> bytes:
        if leaf.crl_url:
            key_id = self.get_authority_key_identifier().key_identifier or b""
            point = build_crl_distribution_point(leaf.crl_url, key_id)
            extensions = [*extensions, _build_extension(point)]
        certificate = x509.CertificateBuilder(
            issuer_name=self._name,
            subject_name=subject,
            public_key=request.public_key,
            serial_number=leaf.serial,
            not_valid_before=convert_to_naive_utc_datetime(leaf.not_before),
            not_valid_after=convert_to_naive_utc_datetime(leaf.not_after),
            extensions=extensions,
            public_key_rsa_padding=padding.PSS if request.is_rsa_pss else None,
        ).sign(self._key, _SHA256)
        self._verify_signed_certificate(certificate, leaf, extensions)
        return certificate.public_bytes(Encoding.DER)

    def sign(self, message: bytes) -> bytes:
        """Return the DER ECDSA-SHA256 signature over `message`."""
        return self._key.sign(message, _ECDSA)

    def derive_secret(self, label: bytes) -> bytes:
        """Derive 32 bytes from the issuing key with HKDF-SHA256, to seed the key named `label`."""
        scalar = self._key.private_numbers().private_value.to_bytes(32)
        return HKDF(_SHA256, 32, salt=None, info=label).derive(scalar)

    def sign_crl(
        self, builder: x509.CertificateRevocationListBuilder
    ) -> x509.CertificateRevocationList:
        """Sign a CRL as this issuer and verify the result.

        Raises:
            InternalError: The signature is invalid; the CRL was discarded.
        """
        crl = builder.issuer_name(self._name).sign(self._key, _SHA256)
        if not crl.is_signature_valid(self._public):
            raise InternalError("the signed CRL failed verification and was discarded")
        return crl

    def sign_ocsp_response(self, builder: ocsp.OCSPResponseBuilder) -> ocsp.OCSPResponse:
        """Sign an OCSP response and verify the result. Raises like `sign_crl`."""
        response = builder.sign(self._key, _SHA256)
        try:
            self._public.verify(response.signature, response.tbs_response_bytes, _ECDSA)
        except InvalidSignature:
            raise InternalError("the OCSP response failed verification and was discarded") from None
        return response

    def get_authority_key_identifier(self) -> x509.AuthorityKeyIdentifier:
        """Return the authority key identifier for certificates and CRLs signed here."""
        value = self._common_extensions[0].value
        assert isinstance(value, x509.AuthorityKeyIdentifier)  # first by construction
        return value

    def _verify_signed_certificate(
        self, finished: x509.Certificate, leaf: profile.Profile, extensions: Extensions
    ) -> None:
        # `finished` was parsed from the signed DER, so these checks see the actual output.
        try:
            self._public.verify(finished.signature, finished.tbs_certificate_bytes, _ECDSA)
        except InvalidSignature:
            raise InternalError(
                "the signed certificate failed verification and was discarded"
            ) from None
        matches_profile = (
            finished.serial_number == leaf.serial
            and finished.not_valid_after_utc == convert_to_utc_datetime(leaf.not_after)
            and list(finished.extensions) == extensions
        )
        if not matches_profile:
            raise InternalError(
                "the signed certificate does not match its profile and was discarded"
            )


def _verify_issuing_certificate(root: bytes, issuing: bytes) -> x509.Certificate:
    root_certificate = parse_der_certificate(root)
    certificate = parse_der_certificate(issuing)
    check_is_ca(root_certificate)
    check_is_ca(certificate)
    check_is_intermediate_of(certificate, root_certificate)
    return certificate


def _load_private_key(der: bytes) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_der_private_key(der, password=None)
    except PARSE_ERRORS:
        raise LedgerDamagedError("the issuing key is not a valid PKCS #8 key") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise LedgerDamagedError("the issuing key is not an ECDSA key")
    return key


def _build_common_leaf_extensions(issuing: x509.Certificate) -> Extensions:
    """Return the extensions that all leaves of an issuer share; the AKI is the first."""
    identifier = issuing.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    return [
        _build_extension(
            x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier)
        ),
        _build_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True),
        _build_extension(_build_leaf_key_usage(), critical=True),
        _build_extension(x509.ExtendedKeyUsage(usages)),
    ]


def _build_per_leaf_extensions(request: CertificateRequest, names: Iterable[str]) -> Extensions:
    identifier = x509.SubjectKeyIdentifier(bytes.fromhex(request.key_hash))
    sans = x509.SubjectAlternativeName([_san_to_general_name(san) for san in names])
    return [_build_extension(identifier), _build_extension(sans)]


def _build_leaf_key_usage(*, key_encipherment: bool = False) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=key_encipherment,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=False,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )


def _build_extension(
    value: x509.ExtensionType, *, critical: bool = False
) -> x509.Extension[x509.ExtensionType]:
    return x509.Extension(value.oid, critical, value)


@functools.lru_cache(maxsize=8)
def _build_organization_attribute(mesh_id: str) -> x509.NameAttribute[str]:
    return x509.NameAttribute(NameOID.ORGANIZATION_NAME, f"certmesh {mesh_id}")


def _build_subject(mesh_id: str, holder_id: str, common_name: str) -> x509.Name:
    attributes = [
        _build_organization_attribute(mesh_id),
        x509.NameAttribute(NameOID.SERIAL_NUMBER, holder_id),
    ]
    if common_name:
        attributes.append(x509.NameAttribute(NameOID.COMMON_NAME, common_name))
    return x509.Name(attributes)


def _san_to_general_name(san: str) -> x509.GeneralName:
    address = profile.parse_ip_san(san)
    return x509.DNSName(san) if address is None else x509.IPAddress(address)
