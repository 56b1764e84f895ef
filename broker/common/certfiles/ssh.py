"""Parse OpenSSH public keys and certificates. Error messages never quote the input."""

import base64
import contextlib
import hashlib
import re

import msgspec
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from broker.common.errors import FileRejectedError
from broker.common.text import normalize_whitespace
from broker.wire.people.ssh_formats import hash_public_key

FILE_BYTES_MAX = 32_768
RSA_BITS_MIN = 2_048
RSA_BITS_MAX = 16_384
CERTIFICATE_SUFFIX = "-cert-v01@openssh.com"
SUPPORTED_TYPES = frozenset(
    {"ssh-ed25519", "ssh-rsa", *(f"ecdsa-sha2-nistp{bits}" for bits in (256, 384, 521))}
)
NEW_KEY_HINT = "create a key with: ssh-keygen -t ed25519"
KEY_FILE_HINT = "use a file such as ~/.ssh/id_ed25519.pub"
_PARSE_ERRORS = (ValueError, NotImplementedError, UnsupportedAlgorithm)
_TYPE = r"(?:ssh|ecdsa|sk)-[a-z0-9@.-]{1,60}"
_LINE = re.compile(
    rf"""(?:(?!{_TYPE}\s)(?P<prefix>(?:@\S+\s+)?(?:[^\s"]|"(?:[^"\\]|\\.)*")+)\s+)?"""
    rf"(?P<type>{_TYPE})\s+(?P<key>\S+)(?:\s.*)?"
)
"""A line of a `.pub` file. In authorized_keys and known_hosts, it has a prefix."""
_WRAPPED = re.compile(rf"({_TYPE})\s+(AAAA(?:[\w+/=]+ *\r?\n){{0,64}}[\w+/=]+)", re.ASCII)
_RFC_4716 = re.compile(r"-+ ?BEGIN SSH2 PUBLIC KEY ?-+(.*?)-+ ?END SSH2 PUBLIC KEY", re.DOTALL)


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
    prefix, key_type, blob = _find_only_key(text, name)
    if prefix:
        raise FileRejectedError(
            f"{name} has options or host names before the key, which a certificate would not keep",
            hint=f"remove everything before {key_type}",
        )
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


def hash_key_for_revocation(text: str, name: str) -> str:
    """Return the key hash of a public key or certificate. Weak and FIDO keys can be revoked too.

    Raises:
        FileRejectedError: The input is malformed.
    """
    _, key_type, blob = _find_only_key(text, name)
    if key_type in SUPPORTED_TYPES:
        try:  # a truncated key has another hash, so revoking it would achieve nothing
            serialization.load_ssh_public_key(key_type.encode() + b" " + base64.b64encode(blob))
        except _PARSE_ERRORS:
            raise _make_malformed_ssh_key_error(name) from None
    if not key_type.endswith(CERTIFICATE_SUFFIX):
        return hashlib.sha256(blob).hexdigest()
    line = f"{key_type} {base64.b64encode(blob).decode()}"
    if key_type.startswith("sk-") or (certificate := parse_certificate(line)) is None:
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
    encoding = serialization.Encoding.OpenSSH
    key_format = serialization.PublicFormat.OpenSSH
    return key.public_bytes(encoding, key_format).decode()


def _find_only_key(text: str, name: str) -> tuple[str, str, bytes]:
    """Return what precedes the key on its line, its type, and the decoded key.

    Other lines are skipped, such as the title and fingerprint that `dropbearkey -y` prints.
    """
    if "PRIVATE KEY" in text or "PuTTY-User-Key-File" in text:
        raise FileRejectedError(
            f"{name} is a private key", hint="use the public key, which usually ends in .pub"
        )
    if len(text) > FILE_BYTES_MAX:
        raise FileRejectedError(f"{name} is too large for a public key", hint=KEY_FILE_HINT)
    text = _WRAPPED.sub(_unwrap_key, normalize_whitespace(text), count=2)
    lines = (line.strip() for line in text.splitlines())
    matches = filter(None, (_LINE.fullmatch(line) for line in lines if not line.startswith("#")))
    keys = [(match["prefix"] or "", match["type"], match["key"]) for match in matches]
    keys += (("", "", _strip_rfc_4716_headers(body)) for body in _RFC_4716.findall(text))
    if not keys:
        raise _explain_missing_key(text, name)
    if len(keys) > 1:
        raise FileRejectedError(
            f"{name} contains {len(keys)} keys", hint="save the one that you mean in its own file"
        )
    prefix, declared_type, encoded = keys[0]
    try:
        blob = base64.b64decode(encoded, validate=True)
        key_type = blob[4 : 4 + int.from_bytes(blob[:4])].decode()
    except ValueError:
        raise _make_malformed_ssh_key_error(name) from None
    if not re.fullmatch(_TYPE, key_type) or declared_type not in {"", key_type}:
        raise _make_malformed_ssh_key_error(name)
    return prefix, key_type, blob


def _unwrap_key(match: re.Match[str]) -> str:
    """Join the lines of a key that a mail program has wrapped, but not the lines after it."""
    lines = match[2].split() if match[1] in SUPPORTED_TYPES else []
    for count in range(1, len(lines) + 1):
        key = f"{match[1]} {''.join(lines[:count])}"
        with contextlib.suppress(*_PARSE_ERRORS):
            serialization.load_ssh_public_key(key.encode())
            return "\n".join((key, *lines[count:]))
    return match[0]


def _strip_rfc_4716_headers(body: str) -> str:
    """Return the base64 text. A header continues after a backslash (RFC 4716, section 3.3)."""
    lines = re.sub(r"\\\r?\n", "", body).splitlines()
    return "".join(line.strip() for line in lines if ":" not in line)


def _explain_missing_key(text: str, name: str) -> FileRejectedError:
    if not text.strip():
        return FileRejectedError(f"{name} is empty", hint=KEY_FILE_HINT)
    if re.search(r"BEGIN (RSA )?PUBLIC KEY", text):
        return FileRejectedError(
            f"{name} is in PEM format", hint="convert it with: ssh-keygen -i -m PKCS8 -f FILE"
        )
    if "BEGIN SSH2" in text or re.search(rf"(?m)^\s*(AAAA|{_TYPE})", text):
        return _make_malformed_ssh_key_error(name)
    return FileRejectedError(f"{name} contains no SSH public key", hint=KEY_FILE_HINT)


def _make_malformed_ssh_key_error(name: str) -> FileRejectedError:
    return FileRejectedError(
        f"{name} is damaged or incomplete",
        hint="copy it again, or print it with: ssh-keygen -y -f PRIVATE_KEY",
    )
