"""Generates a node's key pair and CSR.

The private key is generated on the node that uses it and is never sent in a message.
"""

import ipaddress
from collections.abc import Sequence

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.x509.oid import NameOID

from broker.common.certfiles.key_types import PrivateKey, generate_key
from broker.wire.certificates.guests import KeyType
from broker.wire.hostname import COMMON_NAME_LENGTH_MAX


def make_key_and_csr(
    host: str, sans: Sequence[str] = (), key_type: KeyType = "p256"
) -> tuple[bytes, bytes]:
    """Return a new key in PEM and its CSR in DER.

    Args:
        host: The member's host name, used as the common name.
        sans: DNS names and IP addresses to request. If empty, the CA chooses them.
        key_type: The algorithm and size of the key.
    """
    key = generate_key(key_type)
    pem = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    return pem, _build_csr(key, host, sans)


def build_csr_subject_and_sans(
    host: str, sans: Sequence[str] = ()
) -> tuple[x509.Name, tuple[str, ...]]:
    """Return the subject and SANs for a host's CSR.

    A host name that is too long for a common name becomes the first SAN, so that every CSR
    identifies its host.
    """
    if len(host) > COMMON_NAME_LENGTH_MAX:
        return x509.Name([]), tuple(dict.fromkeys((host, *sans)))
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, host)]), tuple(sans)


def _build_csr(key: PrivateKey, host: str, sans: Sequence[str]) -> bytes:
    subject, names = build_csr_subject_and_sans(host, sans)
    builder = x509.CertificateSigningRequestBuilder().subject_name(subject)
    if names:
        extension = x509.SubjectAlternativeName(
            [_parse_san_to_general_name(name) for name in names]
        )
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.DER)


def _parse_san_to_general_name(san: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(san))
    except ValueError:
        return x509.DNSName(san)
