"""Reads the stored versions of a host's certificate, one directory per version.

A version is usable only if its private key matches its certificate, unless root keeps the key.
"""

import functools
import os
from pathlib import Path

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from broker.common.certfiles.ca_certificate import is_later_reissue_of_same_ca_key
from broker.common.certfiles.x509_fields import (
    PARSE_ERRORS,
    compute_sha256_fingerprint,
    format_serial,
    get_sans,
)
from broker.common.units import UnixSeconds
from workers.shared.certificates import leaf_validation, listener_chain
from workers.shared.certificates.files import VERSION_FILES

READ_ERRORS: tuple[type[Exception], ...] = (OSError, *PARSE_ERRORS)
"""The exceptions raised when a certificate or key file is missing or damaged."""


class LiveCertificate(msgspec.Struct, frozen=True):
    """A stored certificate with a matching private key.

    Its paths point into the directory of this certificate version.
    """

    host: str
    version: str
    serial: str
    not_before: UnixSeconds
    not_after: UnixSeconds
    sans: tuple[str, ...]
    directory: Path
    is_client: bool = False

    @property
    def cert(self) -> Path:
        """Path of the leaf certificate file."""
        return self.directory / "cert.pem"

    @property
    def key(self) -> Path:
        """Path of the private key file."""
        return self.directory / "key.pem"

    @property
    def chain(self) -> Path:
        """Path of the issuing and root certificates. It has both roots during a CA rollover."""
        return self.directory / "chain.pem"

    @property
    def fullchain(self) -> Path:
        return self.directory / "fullchain.pem"

    def trusted_root_fingerprints(self) -> tuple[str, ...]:
        """Return the fingerprints of the roots in the chain file, or () if it is unreadable."""
        return _read_chain(self.directory)[1]

    def read_issuing_certificate(self) -> bytes:
        """Return the intermediate in the chain file as DER, or b"" if it is unreadable."""
        return _read_chain(self.directory)[0]

    def has_older_intermediate_than(self, other: LiveCertificate | None) -> bool:
        """Return whether the intermediate was reissued between this certificate and `other`.

        If this one is the more recent, the CA lacks the reissue and a renewal would not help.
        """
        return (
            other is not None
            and self.not_before <= other.not_before
            and is_later_reissue_of_same_ca_key(
                other.read_issuing_certificate(), self.read_issuing_certificate()
            )
        )

    @property
    def tls_listener_chain_path(self) -> Path:
        """Path of the chain that this node presents to peers: the leaf and issuing certificate."""
        return listener_chain.get_tls_listener_chain_path(self.directory)


class CertificateVersionCache:
    """Caches a host's parsed certificate versions, which a renewal reads many times.

    Versions are immutable. A file that changes anyway was damaged, and is parsed again.
    """

    def __init__(self, host: str, *, has_keys: bool = True) -> None:
        self._host = host
        self._has_keys = has_keys
        self._entries: dict[str, tuple[object, LiveCertificate]] = {}

    def read(self, directory: Path) -> LiveCertificate | None:
        """Load a version. Return None if it is missing or unreadable or its key does not match."""
        name = directory.name
        try:
            signature = (
                _get_inode_size_and_ctime(f"{directory}/cert.pem"),
                self._has_keys and _get_inode_size_and_ctime(f"{directory}/key.pem"),
            )
            cached = self._entries.get(name)
            if cached is not None and cached[0] == signature:
                return cached[1]
            certificate = _load_version(self._host, directory, has_key=self._has_keys)
        except READ_ERRORS:
            self.evict_version(name)
            return None
        if certificate is not None:
            self._entries[name] = signature, certificate
        return certificate

    def evict_version(self, name: str) -> None:
        self._entries.pop(name, None)


def _read_chain(directory: Path) -> tuple[bytes, tuple[str, ...]]:
    """Return a version's intermediate and the fingerprints of its roots."""
    try:
        with open(f"{directory}/chain.pem", "rb", buffering=0) as file:  # noqa: PTH123 (runs often, and Path is slow)
            return _parse_chain(file.read())
    except READ_ERRORS:
        return b"", ()


@functools.lru_cache(maxsize=4)
def _parse_chain(pem: bytes) -> tuple[bytes, tuple[str, ...]]:
    issuing, *roots = (c.public_bytes(Encoding.DER) for c in x509.load_pem_x509_certificates(pem))
    return issuing, tuple(map(compute_sha256_fingerprint, roots))


def _load_version(host: str, directory: Path, *, has_key: bool) -> LiveCertificate | None:
    leaf = x509.load_pem_x509_certificate((directory / "cert.pem").read_bytes())
    if has_key and leaf_validation.get_spki_der_from_private_key(
        (directory / "key.pem").read_bytes()
    ) != leaf_validation.get_spki_der(leaf):
        return None
    return LiveCertificate(
        host=host,
        version=directory.name,
        serial=format_serial(leaf),
        not_before=leaf_validation.to_unix_seconds(leaf.not_valid_before_utc),
        not_after=leaf_validation.to_unix_seconds(leaf.not_valid_after_utc),
        sans=get_sans(leaf),
        directory=directory,
        is_client=leaf_validation.is_only_for_clients(leaf),
    )


def stat_certificate_version_files(directory: str) -> tuple[tuple[int, int, int] | None, ...]:
    """Return the stat signature of each file in a version, with None for a missing file."""
    signatures: list[tuple[int, int, int] | None] = []
    for name in (*VERSION_FILES, listener_chain.LISTENER_CHAIN_FILE):
        try:
            signatures.append(_get_inode_size_and_ctime(f"{directory}/{name}"))
        except OSError:
            signatures.append(None)
    return tuple(signatures)


def _get_inode_size_and_ctime(path: str) -> tuple[int, int, int]:
    """Return (inode, size, ctime), which changes whenever the file is written."""
    info = os.stat(path)  # noqa: PTH116 (runs often, and Path is slow)
    return info.st_ino, info.st_size, info.st_ctime_ns
