"""Validates a certificate before this node uses it.

A leaf is accepted if it matches the key on disk, names this host, is currently valid, and chains to
the pinned root through the issuing certificate that came with it. All problems are reported in one
error. Path validation follows RFC 5280 section 6, using cryptography's verifier.
"""

import ipaddress
from datetime import UTC, datetime

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from cryptography.x509.verification import PolicyBuilder, Store, VerificationError

from broker.common.certfiles.pem import split_concatenated_der
from broker.common.certfiles.x509_fields import PARSE_ERRORS, get_sans
from broker.common.errors import CSRRejectedError, MalformedMessageError
from broker.common.units import UnixSeconds
from broker.wire.hostname import is_ip_address

SIGNATURE_ERRORS: tuple[type[Exception], ...] = (InvalidSignature, *PARSE_ERRORS)


def parse_certificate(der: bytes, description: str) -> x509.Certificate:
    """Parse a DER certificate. `description` names it in the error message.

    Raises:
        MalformedMessageError: The data is not exactly one DER certificate.
    """
    try:
        certificate = x509.load_der_x509_certificate(der)
        # Both are parsed lazily. Force it now, so that errors do not surface in a later caller.
        certificate.public_key()
        _ = certificate.extensions
    except PARSE_ERRORS:
        raise MalformedMessageError(f"cannot parse the {description}") from None
    return certificate


def get_spki_der_from_private_key(key_pem: bytes) -> bytes:
    """Return the DER SubjectPublicKeyInfo of a PEM private key.

    Raises:
        ValueError: The key cannot be parsed.
    """
    try:
        key = load_pem_private_key(key_pem, password=None)
    except PARSE_ERRORS:
        raise ValueError("cannot parse the private key") from None
    return key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def get_spki_der(certificate: x509.Certificate | x509.CertificateSigningRequest) -> bytes:
    """Return the DER SubjectPublicKeyInfo of a certificate or CSR."""
    return certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def is_node_certificate(leaf: x509.Certificate) -> bool:
    """Return whether it is for both servers and clients, as no guest's or service's is."""
    both = {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH}
    return both <= set(_get_extended_key_usages(leaf))


def is_issued_to_member(leaf: x509.Certificate, member_id: str) -> bool:
    """Return whether a certificate's subject carries this member ID, regardless of SANs."""
    ids = [part.value for part in leaf.subject.get_attributes_for_oid(NameOID.SERIAL_NUMBER)]
    return ids == [member_id]


def check_leaf_is_valid_for_host(
    leaf: x509.Certificate,
    chain: tuple[x509.Certificate, x509.Certificate],
    host: str,
    now: int,
    *,
    any_name: bool = False,
) -> None:
    """Verify that `host` can use `leaf` at Unix time `now`.

    `chain` is the issuing certificate and the pinned root. With `any_name`, the certificate need
    not name `host`.

    Raises:
        CSRRejectedError: The certificate is unusable. The message lists every problem.
    """
    problems = [] if any_name else _find_host_name_mismatches(leaf, host)
    problems += _find_validity_period_problems(leaf, now)
    problems = problems or _find_chain_problems(leaf, chain, now)
    if problems:
        raise CSRRejectedError(
            f"the new certificate for {host} was not installed: " + "; ".join(problems),
            hint="check the CA's log and the clocks on both hosts; the old certificate "
            "remains in use",
        )


def is_signed_by(certificate: x509.Certificate, root: x509.Certificate) -> bool:
    """Return whether `certificate` was directly issued by `root`."""
    try:
        certificate.verify_directly_issued_by(root)
    except SIGNATURE_ERRORS:
        return False
    return True


def parse_cross_signed_chain(issuing: x509.Certificate, cross: bytes) -> list[x509.Certificate]:
    """Parse the DER cross-signed certificates. Return [] unless the first one signed `issuing`."""
    try:
        certificates = [
            parse_certificate(der, "cross-signed certificate")
            for der in split_concatenated_der(cross)
        ]
    except MalformedMessageError, ValueError:
        return []
    return certificates if certificates and is_signed_by(issuing, certificates[0]) else []


def check_leaf_matches_private_key(leaf: x509.Certificate, key_pem: bytes) -> None:
    """Verify that the certificate matches this private key.

    Raises:
        CSRRejectedError: The key is different or cannot be parsed.
    """
    try:
        matches = get_spki_der_from_private_key(key_pem) == get_spki_der(leaf)
    except ValueError:
        matches = False
    if not matches:
        raise CSRRejectedError(
            "the new certificate does not match the pending private key",
            hint="wait for the next renewal; a newer request has replaced that key",
        )


def check_leaf_matches_csr_key(leaf: x509.Certificate, csr: bytes) -> None:
    """Verify that the certificate matches the public key in a DER CSR.

    Raises:
        CSRRejectedError: The key is different or cannot be parsed.
    """
    try:
        matches = get_spki_der(x509.load_der_x509_csr(csr)) == get_spki_der(leaf)
    except PARSE_ERRORS:
        matches = False
    if not matches:
        raise CSRRejectedError("the new certificate does not match the key in the CSR")


def to_unix_seconds(moment: datetime) -> UnixSeconds:
    """Return whole seconds since the epoch."""
    return UnixSeconds(int(moment.timestamp()))


def _find_host_name_mismatches(leaf: x509.Certificate, host: str) -> list[str]:
    dns = [name for name in get_sans(leaf) if not is_ip_address(name)]
    common = [
        attribute.value for attribute in leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    ]
    if host in common or any(name == host or name.startswith(f"{host}.") for name in dns):
        return []
    return [f"it was issued for {', '.join(map(str, [*common, *dns])) or 'no name'}"]


def _find_validity_period_problems(leaf: x509.Certificate, now: int) -> list[str]:
    if now < to_unix_seconds(leaf.not_valid_before_utc):
        wait_s = to_unix_seconds(leaf.not_valid_before_utc) - now
        return [
            (f"it is not valid for another {wait_s} s (the clock on this host or the CA is wrong)")
        ]
    if now > to_unix_seconds(leaf.not_valid_after_utc):
        return [f"it expired {now - to_unix_seconds(leaf.not_valid_after_utc)} s ago"]
    return []


def _find_chain_problems(
    leaf: x509.Certificate, chain: tuple[x509.Certificate, x509.Certificate], now: int
) -> list[str]:
    issuing, root = chain
    moment = datetime.fromtimestamp(now, UTC)
    policy = PolicyBuilder().store(Store([root])).time(moment)
    try:
        if ExtendedKeyUsageOID.CLIENT_AUTH in _get_extended_key_usages(leaf):
            policy.build_client_verifier().verify(leaf, [issuing])
        else:  # a service certificate, which is server-only
            policy.build_server_verifier(_make_server_name_from_first_san(leaf)).verify(
                leaf, [issuing]
            )
    except VerificationError as error:
        return [f"it does not chain to the pinned root ({error})"]
    return []


def is_only_for_clients(leaf: x509.Certificate) -> bool:
    return _get_extended_key_usages(leaf) == (ExtendedKeyUsageOID.CLIENT_AUTH,)


def _get_extended_key_usages(leaf: x509.Certificate) -> tuple[x509.ObjectIdentifier, ...]:
    try:
        return tuple(leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value)
    except x509.ExtensionNotFound:
        return ()


def _make_server_name_from_first_san(leaf: x509.Certificate) -> x509.DNSName | x509.IPAddress:
    """Return a host name or IP address that matches the certificate's first SAN."""
    name = get_sans(leaf)[0]
    if is_ip_address(name):
        return x509.IPAddress(ipaddress.ip_address(name))
    return x509.DNSName(name.replace("*", "any", 1))
