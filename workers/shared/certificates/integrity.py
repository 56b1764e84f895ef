"""Detects damaged files in a certificate version and rebuilds them from the intact ones.

Each service reads a different file, so one that a power failure left empty can go unnoticed for
weeks. The key and certificates are stored in several files, so a lost copy can usually be
recovered.

Files are compared by their parsed contents, because a hook may have appended data or re-encoded the
key. A file that this user cannot read is assumed to belong to another user and is ignored.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from broker.common.certfiles.x509_fields import PARSE_ERRORS
from workers.shared.certificates import leaf_validation
from workers.shared.certificates.files import CHAIN_FILE, VERSION_FILES, build_certificate_pem_files
from workers.shared.certificates.listener_chain import LISTENER_CHAIN_FILE


class CertificateFileDamage(msgspec.Struct, frozen=True):
    """Describes a damaged certificate version and holds the rebuilt contents of its bad files.

    `replacements` is empty if too little is left to rebuild them.
    """

    detail: str
    replacements: dict[str, bytes]


class _PEMContents(NamedTuple):
    """A parsed PEM file: its key's DER SubjectPublicKeyInfo and its certificates."""

    spki: bytes
    certificates: tuple[x509.Certificate, ...]


_EMPTY = _PEMContents(b"", ())


class _KeyLeafAndChain(NamedTuple):
    """The key, leaf and chain from which all files of a version are built."""

    key: bytes
    leaf: x509.Certificate
    chain: list[x509.Certificate]


def find_damaged_certificate_files(
    directory: Path, roots: Sequence[x509.Certificate]
) -> CertificateFileDamage | None:
    """Check the version in `directory`. Return None if it is intact.

    A rebuilt chain file gets `roots`, the currently trusted roots.
    """
    texts = {name: _read_file(directory / name) for name in (*VERSION_FILES, LISTENER_CHAIN_FILE)}
    parsed = {name: _parse_pem(text) for name, text in texts.items() if text is not None}
    parts = _recover_key_and_chain(texts, parsed)
    if parts is None and None in texts.values():
        return None
    if parts is None:
        damaged = [name for name in VERSION_FILES if parsed.get(name) == _EMPTY]
        return CertificateFileDamage(
            _describe_damaged_files(directory.name, damaged or ["cert.pem"], texts), {}
        )
    without_roots = build_certificate_pem_files(*parts, [])
    damaged = [
        name
        for name in without_roots
        if name in parsed and not _is_pem_file_intact(name, parsed[name], without_roots[name])
    ]
    if not damaged:
        return None
    full = build_certificate_pem_files(*parts, list(roots))
    return CertificateFileDamage(
        _describe_damaged_files(directory.name, damaged, texts),
        {name: full[name] for name in damaged},
    )


def _read_file(path: Path) -> bytes | None:
    """Read a file. Return None if permission is denied, or b"" on any other error."""
    try:
        return path.read_bytes()
    except PermissionError:
        return None
    except OSError:
        return b""


def _parse_pem(text: bytes) -> _PEMContents:
    """Parse a PEM file. The result is empty if any part of it is damaged."""
    try:
        return _PEMContents(
            leaf_validation.get_spki_der_from_private_key(text)
            if b"PRIVATE KEY-----" in text
            else b"",
            tuple(x509.load_pem_x509_certificates(text)) if b"BEGIN CERTIFICATE" in text else (),
        )
    except PARSE_ERRORS:
        return _EMPTY


def _recover_key_and_chain(
    texts: dict[str, bytes | None], parsed: dict[str, _PEMContents]
) -> _KeyLeafAndChain | None:
    """Recover the key, leaf and chain from whichever files still contain them."""
    keys = {pem.spki: texts[name] for name, pem in parsed.items() if pem.spki}
    sequences = [pem.certificates for pem in parsed.values()]
    for leaf in dict.fromkeys(certificate for sequence in sequences for certificate in sequence):
        key = keys.get(leaf_validation.get_spki_der(leaf))
        candidates = [sequence[1:] for sequence in sequences if sequence[:1] == (leaf,)]
        candidates += [parsed.get(CHAIN_FILE, _EMPTY).certificates[:1]]
        chain = max(
            (
                sequence
                for sequence in candidates
                if sequence and leaf_validation.is_signed_by(leaf, sequence[0])
            ),
            key=len,
            default=(),
        )
        if key and chain:
            return _KeyLeafAndChain(_extract_private_key_pem(key), leaf, list(chain))
    return None


def _extract_private_key_pem(text: bytes) -> bytes:
    """Extract the private key from a PEM file, as unencrypted PKCS #8."""
    key = load_pem_private_key(text, password=None)
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _is_pem_file_intact(name: str, actual: _PEMContents, expected: bytes) -> bool:
    """Return whether a file has the expected contents. The chain file also needs a root."""
    spki, certificates = _parse_pem(expected)
    has_prefix = actual.certificates[: len(certificates)] == certificates
    return (
        actual.spki == spki and has_prefix and (name != CHAIN_FILE or len(actual.certificates) > 1)
    )


def _describe_damaged_files(
    version: str, damaged: Sequence[str], texts: dict[str, bytes | None]
) -> str:
    """Describe the damage, naming the first affected file."""
    first = "damaged" if texts[damaged[0]] else "empty or missing"
    more = (
        f", and {len(damaged) - 1} more files in that version are damaged"
        if len(damaged) > 1
        else ""
    )
    return f"{version}/{damaged[0]} is {first}{more}"
