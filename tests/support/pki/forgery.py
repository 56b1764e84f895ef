"""Certificates that somebody with a root's key could sign, and that the product never would."""

from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_der_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID

from broker.common.clock import wall_clock_s
from broker.server.rules.pki.authority import build_ca_key_usage
from tests.support.pki.factories import get_cached_member_key


def sign_leaf(issuer, issuer_key, name, purpose=ExtendedKeyUsageOID.SERVER_AUTH):
    """Return a leaf for the cached member key. The issuer and its key are DER."""
    extensions = (
        x509.SubjectAlternativeName([x509.DNSName(name)]),
        x509.ExtendedKeyUsage([purpose]),
    )
    key = load_der_private_key(issuer_key, None)
    return _sign(issuer, key, "O=leaf", get_cached_member_key(), extensions)


def sign_through_new_intermediate(root, root_key, name):
    """Return a leaf and the unconstrained intermediate that signed it."""
    key = ec.generate_private_key(ec.SECP256R1())
    extensions = (x509.BasicConstraints(ca=True, path_length=0), build_ca_key_usage())
    issuing = _sign(root, load_der_private_key(root_key, None), "O=forged", key, extensions)
    pkcs8 = key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
    return sign_leaf(issuing, pkcs8, name), issuing


def _sign(issuer, issuer_key, subject, key, extensions):
    parent = x509.load_der_x509_certificate(issuer)
    parent_id = parent.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    now = datetime.fromtimestamp(wall_clock_s(), UTC)
    builder = x509.CertificateBuilder(
        parent.subject,
        x509.Name.from_rfc4514_string(subject),
        key.public_key(),
        x509.random_serial_number(),
        now - timedelta(minutes=1),
        now + timedelta(days=1),
    )
    identifiers = (
        x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
        x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(parent_id),
    )
    for extension in (*extensions, *identifiers):
        is_critical = isinstance(extension, x509.BasicConstraints | x509.KeyUsage)
        builder = builder.add_extension(extension, critical=is_critical)
    return builder.sign(issuer_key, hashes.SHA256()).public_bytes(Encoding.DER)
