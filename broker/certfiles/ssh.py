"""Parse OpenSSH public keys and certificates. Error messages never quote the input."""

import base64
import hashlib
import re

import msgspec
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from broker.errors import FileRejectedError
from broker.wire.ssh_formats import hash_public_key

FILE_BYTES_MAX = 32_768
RSA_BITS_MIN, RSA_BITS_MAX = 2_048, 16_384
CERTIFICATE_SUFFIX = "-cert-v01@openssh.com"
SUPPORTED_TYPES = frozenset(
    {"ssh-ed25519", "ssh-rsa", *(f"ecdsa-sha2-nistp{bits}" for bits in (256, 384, 521))}
)
NEW_KEY_HINT = "create a key with: ssh-keygen -t ed25519"
_PARSE_ERRORS = (ValueError, NotImplementedError, UnsupportedAlgorithm)
_LINE = re.compile(r"((?:ssh|ecdsa|sk)-[a-z0-9@.-]{1,60})[ \t]+([A-Za-z0-9+/]+=*)(?:[ \t].*)?")


class SSHPublicKey(msgspec.Struct, frozen=True):
    """A key that the CA may certify. `line` is its canonical form, without a comment."""

    key: serialization.SSHCertPublicKeyTypes
    line: str
    key_hash: str


class SSHCertificateInfo(msgspec.Struct, frozen=True):
    """The fields of a certificate that certmesh uses. The signature has been verified."""

    serial: str
    key_hash: str
    principals: tuple[str, ...]
    not_before: int
    not_after: int


def parse_public_key(text: str, name: str) -> SSHPublicKey:
    """Parse a public key that is to be certified. `name` identifies it in errors.

    Raises:
        FileRejectedError: The key is malformed, weak or of an unsupported type.
    """
    key_type, blob = _parse_openssh_key_line(text, name)
    if key_type.endswith(CERTIFICATE_SUFFIX):
        raise FileRejectedError(
            f"{name} is a certificate, not a public key", hint="use the .pub file without -cert"
        )
    if key_type.startswith("sk-"):
        # cryptography loads it as a plain key, so the certificate would be for another key.
        raise FileRejectedError(
            f"{name} is a FIDO security key, which cannot be certified",
            hint=f"keep it in authorized_keys, or {NEW_KEY_HINT}",
        )
    if key_type not in SUPPORTED_TYPES:
        raise FileRejectedError(f"{name} has the unsupported type {key_type}", hint=NEW_KEY_HINT)
    try:
        key = serialization.load_ssh_public_key(key_type.encode() + b" " + base64.b64encode(blob))
    except _PARSE_ERRORS:
        raise _make_malformed_ssh_key_error(name) from None
    if isinstance(key, rsa.RSAPublicKey) and not RSA_BITS_MIN <= key.key_size <= RSA_BITS_MAX:
        raise FileRejectedError(
            f"{name} is a {key.key_size}-bit RSA key; the size must be {RSA_BITS_MIN} to "
            f"{RSA_BITS_MAX} bits",
            hint=NEW_KEY_HINT,
        )
    assert isinstance(key, ed25519.Ed25519PublicKey | rsa.RSAPublicKey | ec.EllipticCurvePublicKey)
    line = encode_public_key(key)
    return SSHPublicKey(key, line, hash_public_key(line))


def compute_ssh_key_hash_for_revocation(text: str, name: str) -> str:
    """Return the key hash of a public key or certificate. Weak and FIDO keys can be revoked too.

    Raises:
        FileRejectedError: The input is malformed.
    """
    key_type, blob = _parse_openssh_key_line(text, name)
    if key_type in SUPPORTED_TYPES:
        try:  # a truncated key has another hash, so revoking it would achieve nothing
            serialization.load_ssh_public_key(key_type.encode() + b" " + base64.b64encode(blob))
        except _PARSE_ERRORS:
            raise _make_malformed_ssh_key_error(name) from None
    if not key_type.endswith(CERTIFICATE_SUFFIX):
        return hashlib.sha256(blob).hexdigest()
    if key_type.startswith("sk-") or (certificate := parse_certificate(text)) is None:
        raise FileRejectedError(
            f"cannot read the key in the certificate {name}", hint="use the .pub file without -cert"
        )
    return certificate.key_hash


def parse_certificate(text: str) -> SSHCertificateInfo | None:
    """Parse a certificate, or return None if `text` is not an intact one."""
    try:
        certificate = serialization.load_ssh_public_identity(text.strip().encode())
        if not isinstance(certificate, serialization.SSHCertificate):
            return None
        certificate.verify_cert_signature()
        principals = tuple(name.decode() for name in certificate.valid_principals)
    except (*_PARSE_ERRORS, InvalidSignature):
        return None
    key_hash = hash_public_key(encode_public_key(certificate.public_key()))
    period = (certificate.valid_after, certificate.valid_before)
    return SSHCertificateInfo(f"{certificate.serial:016x}", key_hash, principals, *period)


def encode_public_key(key: serialization.SSHCertPublicKeyTypes) -> str:
    """Return a key as a line of a `.pub` file."""
    encoding, key_format = serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH
    return key.public_bytes(encoding, key_format).decode()


def _parse_openssh_key_line(text: str, name: str) -> tuple[str, bytes]:
    """Return the key type and the decoded key from the only line of `text`."""
    if "PRIVATE KEY" in text or text.startswith("PuTTY-User-Key-File"):
        raise FileRejectedError(
            f"{name} is a private key", hint="use the public key, which usually ends in .pub"
        )
    if "BEGIN SSH2 PUBLIC KEY" in text:
        raise FileRejectedError(
            f"{name} is in RFC 4716 format", hint="convert it with: ssh-keygen -i -f FILE"
        )
    lines = [line.strip() for line in text.lstrip("\ufeff").splitlines()]
    lines = [line for line in lines if line and not line.startswith("#")]
    match = _LINE.fullmatch(lines[0]) if len(lines) == 1 and len(text) <= FILE_BYTES_MAX else None
    if match is None:
        raise FileRejectedError(
            f"{name} does not contain exactly one OpenSSH public key",
            hint="use a file such as ~/.ssh/id_ed25519.pub",
        )
    try:
        blob = base64.b64decode(match[2])
    except ValueError:
        raise _make_malformed_ssh_key_error(name) from None
    if not blob.startswith(len(match[1]).to_bytes(4) + match[1].encode()):
        raise _make_malformed_ssh_key_error(name)
    return match[1], blob


def _make_malformed_ssh_key_error(name: str) -> FileRejectedError:
    return FileRejectedError(
        f"{name} is damaged or incomplete",
        hint="copy it again, or print it with: ssh-keygen -y -f PRIVATE_KEY",
    )
