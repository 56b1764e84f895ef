"""Key generation and certificate file formats (PEM, DER, PKCS #7, PKCS #12) for guests."""

import secrets

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    KeySerializationEncryption,
    NoEncryption,
    PrivateFormat,
    pkcs7,
    pkcs12,
)

from broker.common.certfiles.csr_fields import read_csr_fields
from broker.common.certfiles.key_types import PrivateKey as PrivateKey  # noqa: PLC0414 (re-exported)
from broker.common.certfiles.key_types import generate_key as generate_key  # noqa: PLC0414 (re-exported)
from broker.common.certfiles.output_file import OutputFile, OutputFormat
from broker.common.certfiles.pem import split_concatenated_der
from broker.common.sentences import Command, Sentence, Wording
from broker.wire.certificates.guests import KeyType as KeyType  # noqa: PLC0414 (re-exported)
from broker.wire.hosts.enrollment import IssuedCertificateChain

PASSWORD_LENGTH = 20
PASSWORD_ALPHABET = "abcdefghijkmnpqrstuvwxyz23456789"
"""Omits look-alike characters, for typing on phones. Twenty characters give 100 random bits."""
KDF_ROUNDS = 50_000
"""Kept low so that slow devices open the file quickly. The default password is long and random."""


def build_csr(key: PrivateKey, label: str) -> bytes:
    """Return a DER CSR for `key`. It includes a common name, which older software requires."""
    name = label.encode()[:64].decode(errors="ignore")
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    builder = x509.CertificateSigningRequestBuilder().subject_name(subject)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.DER)


def get_csr_names(csr: bytes) -> tuple[str, ...]:
    """Return the names requested in a CSR, starting with its common name."""
    return read_csr_fields(csr).names


def build_output_files(
    form: OutputFormat, issued: IssuedCertificateChain, key: PrivateKey | None
) -> tuple[OutputFile, ...]:
    """Encode a certificate in any format except PKCS #12.

    `key` is None if the device generated the key itself.
    """
    chain_der = (issued.leaf, issued.issuing, *split_concatenated_der(issued.cross))
    chain = [x509.load_der_x509_certificate(der) for der in chain_der]
    if form == "p7b":
        return (
            OutputFile(".p7b", pkcs7.serialize_certificates(chain, Encoding.PEM), is_secret=False),
        )
    if form == "der":
        certificate_file = (OutputFile(".der", issued.leaf, is_secret=False),)
        return (
            certificate_file
            if key is None
            else (*certificate_file, _build_private_key_file(".key.der", key, Encoding.DER))
        )
    pem_blocks = [certificate.public_bytes(Encoding.PEM) for certificate in chain]
    if form == "split":
        files = (
            OutputFile(".crt", pem_blocks[0], is_secret=False),
            OutputFile(".chain.crt", b"".join(pem_blocks[1:]), is_secret=False),
        )
        return (
            files if key is None else (_build_private_key_file(".key", key, Encoding.PEM), *files)
        )
    if key is None:
        return (OutputFile(".pem", b"".join(pem_blocks), is_secret=False),)
    key_pem = _build_private_key_file(".pem", key, Encoding.PEM).content
    return (OutputFile(".pem", b"".join((key_pem, *pem_blocks)), is_secret=True),)


def explain_short_lifetime(issued: IssuedCertificateChain) -> Wording:
    """Explain why a certificate expires earlier than requested, with a command to run."""
    issuing = x509.load_der_x509_certificate(issued.issuing)
    if int(issuing.not_valid_after_utc.timestamp()) <= issued.not_after:
        return Sentence(
            t"the intermediate CA certificate expires then: {Command('certmesh ca renew')}"
        )
    return Sentence(
        t"the external root's cross-signature expires then: {Command('certmesh ca show')} "
        t"(docs/reference/ca.md)"
    )


def generate_pkcs12_password() -> str:
    return "".join(secrets.choice(PASSWORD_ALPHABET) for _ in range(PASSWORD_LENGTH))


def build_pkcs12(
    issued: IssuedCertificateChain, key: PrivateKey, label: str, password: str, *, modern: bool
) -> OutputFile:
    """Return a PKCS #12 file with the key, the certificate and the chain.

    Apple devices and older Android and Windows versions report modern encryption as a wrong
    password. The legacy encryption is weak, so it needs a strong password and the file should be
    used only for transfer.
    """
    leaf = x509.load_der_x509_certificate(issued.leaf)
    # Put the root last. It has the same subject as the cross-certificate, and devices send
    # whichever comes first.
    chain_der = (issued.issuing, *split_concatenated_der(issued.cross), issued.root)
    chain = [x509.load_der_x509_certificate(der) for der in chain_der]
    content = pkcs12.serialize_key_and_certificates(
        label.encode(),
        key,
        leaf,
        chain,
        _choose_pkcs12_encryption(password.encode(), modern=modern),
    )
    return OutputFile(".p12", content, is_secret=True)


def _choose_pkcs12_encryption(password: bytes, *, modern: bool) -> KeySerializationEncryption:
    if modern:
        return BestAvailableEncryption(password)
    return (
        PrivateFormat.PKCS12.encryption_builder()
        .kdf_rounds(KDF_ROUNDS)
        .key_cert_algorithm(pkcs12.PBES.PBESv1SHA1And3KeyTripleDESCBC)
        .hmac_hash(hashes.SHA1())  # noqa: S303 (required by legacy devices)
        .build(password)
    )


def _build_private_key_file(suffix: str, key: PrivateKey, encoding: Encoding) -> OutputFile:
    key_format = serialization.PrivateFormat.PKCS8
    return OutputFile(
        suffix, key.private_bytes(encoding, key_format, NoEncryption()), is_secret=True
    )
