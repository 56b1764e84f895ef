"""Describe the OpenSSH public keys and certificates in a text, such as `authorized_keys`."""

import base64
import hashlib
import re

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization

from broker.common.certfiles.describe import Description, describe_public_key, flag_validity
from broker.common.certfiles.ssh import CERTIFICATE_SUFFIX, encode_public_key
from broker.common.units import UnixSeconds

YEAR_10000 = 253_402_300_800
"""Later times, such as OpenSSH's `forever`, are no limit."""
_KEY = re.compile(r"\b((?:ssh|ecdsa|sk)-[a-z0-9@.-]{1,60})[ \t]+(AAAA[A-Za-z0-9+/]*=*)")


def describe_ssh_keys(text: str, now: int) -> list[Description]:
    """Return one description for each key or certificate, in order."""
    lines = (line for line in text.splitlines() if not line.lstrip().startswith("#"))
    matches = filter(None, map(_KEY.search, lines))
    return [flag_validity(_describe(match[1], match[2]), now) for match in matches]


def _describe(key_type: str, encoded: str) -> Description:
    kind = "SSH certificate" if key_type.endswith(CERTIFICATE_SUFFIX) else "SSH public key"
    try:
        parsed = serialization.load_ssh_public_identity(f"{key_type} {encoded}".encode())
        if isinstance(parsed, serialization.SSHCertificate):
            return _describe_certificate(parsed)
        key = key_type if key_type.startswith("sk-") else describe_public_key(parsed)
        return Description(kind=kind, key=key, fingerprint=_format_fingerprint(encoded))
    except UnsupportedAlgorithm, NotImplementedError:
        return Description(kind=kind, key=key_type, note="this type is not supported")
    except ValueError:
        return Description(kind=kind, key=key_type, problem="damaged or incomplete")


def _describe_certificate(certificate: serialization.SSHCertificate) -> Description:
    try:
        certificate.verify_cert_signature()
        problem = ""
    except InvalidSignature:
        problem = "its signature is invalid"
    start = certificate.valid_after
    end = certificate.valid_before
    options = ", ".join(
        f"{name.decode(errors='replace')} {value.decode(errors='replace')}".strip()
        for name, value in certificate.critical_options.items()
    )
    return Description(
        kind="SSH certificate",
        subject=certificate.key_id.decode(errors="replace"),
        issuer=_format_fingerprint(encode_public_key(certificate.signature_key()).split()[1]),
        names=tuple(name.decode(errors="replace") for name in certificate.valid_principals),
        usage=(certificate.type.name.lower(),),
        key=describe_public_key(certificate.public_key()),
        serial=f"{certificate.serial:016x}",
        not_before=UnixSeconds(min(start, YEAR_10000 - 1)) if start else None,
        not_after=UnixSeconds(end) if end < YEAR_10000 else None,
        fingerprint=_format_fingerprint(encode_public_key(certificate.public_key()).split()[1]),
        note=f"restricted by {options}" if options else "",
        problem=problem,
    )


def _format_fingerprint(encoded_key: str) -> str:
    """Return a base64 key's fingerprint as `ssh-keygen -l` prints it."""
    digest = hashlib.sha256(base64.b64decode(encoded_key)).digest()
    return f"SHA256:{base64.b64encode(digest).decode().rstrip('=')}"
