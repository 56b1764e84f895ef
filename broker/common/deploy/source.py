"""Read and check the certificate and key that another program on this host renews.

A pair is accepted only if the key matches, the recorded names are covered, and the chain is valid
under the system's roots. That excludes half-written files and staging certificates.
"""

from pathlib import Path
from typing import NamedTuple

from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_der_private_key,
)

from broker.common.certfiles import chain_check, loader
from broker.common.certfiles.contents import PasswordNeededError, PKIFileContents
from broker.common.certfiles.x509_fields import PARSE_ERRORS, get_sans, load_third_party_certificate
from broker.common.clock import wall_clock_s
from broker.common.deploy.messages import Source
from broker.common.errors import FileRejectedError
from broker.common.host import system_roots
from broker.common.runtime import unsafe_dirs

CHAIN_BYTES_MAX = 32_768
"""Keeps the root helper's reply within its limit."""
_CHAIN_HINTS = {
    "missing_intermediate": "use the file with the whole chain, such as fullchain.pem",
    "unknown_root": "if it is from a staging server, get one from the production server",
    "unknown_issuer": "use the file with the whole chain, from a CA that is not a staging server",
}


class Pair(NamedTuple):
    """A PKCS #8 key, and its certificate followed by the intermediates, in PEM."""

    key: bytes
    fullchain: bytes
    names: tuple[str, ...]


def read(source: Source) -> Pair:
    """Return the pair that the files have now.

    Raises:
        FileRejectedError: The pair is not acceptable. The error quotes nothing from the key file.
    """
    chain = _load(source.certificate).chain()[: chain_check.CHAIN_LENGTH_MAX]
    certificates = [load_third_party_certificate(der) for der in chain]
    fullchain = b"".join(one.public_bytes(Encoding.PEM) for one in certificates)
    if len(fullchain) > CHAIN_BYTES_MAX:
        raise FileRejectedError(f"{source.certificate} has over {CHAIN_BYTES_MAX >> 10} KiB of PEM")
    _require_trusted(source.certificate, chain)
    names = tuple(dict.fromkeys(name.lower() for name in get_sans(certificates[0])))
    key = load_der_private_key(_load_key(source.key), None)
    if key.public_key() != certificates[0].public_key():
        raise FileRejectedError(f"the key in {source.key} does not match {source.certificate}")
    return Pair(
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()), fullchain, names
    )


def has_key(path: str) -> bool:
    try:
        contents = _load(path)
    except FileRejectedError:
        return False
    return bool(contents.keys) or contents.has_encrypted_key


def _load(path: str) -> PKIFileContents:
    try:
        content = unsafe_dirs.read_file_through_symlinks(Path(path), loader.FILE_BYTES_MAX + 1)
        return loader.load_pki_file(content, path)
    except OSError as error:
        raise FileRejectedError(f"cannot read {path}: {error.strerror or error}") from None
    except PARSE_ERRORS:
        raise FileRejectedError(f"{path} is damaged") from None


def _load_key(path: str) -> bytes:
    try:
        return _load(path).key()
    except PasswordNeededError:
        raise FileRejectedError(
            f"the key in {path} is encrypted", hint="have its program save it without a password"
        ) from None


def _require_trusted(path: str, chain: tuple[bytes, ...]) -> None:
    if not (roots := system_roots.load()):
        raise FileRejectedError(
            f"this host has no trusted roots to check {path} with",
            hint="install the package ca-certificates",
        )
    if problem := chain_check.find_chain_problem(chain, roots, wall_clock_s()):
        raise FileRejectedError(
            f"clients would reject {path}, because {problem.detail}",
            hint=_CHAIN_HINTS.get(problem.kind, ""),
        )


def list_uncovered(wanted: tuple[str, ...], names: tuple[str, ...]) -> list[str]:
    return [name for name in wanted if not is_covered(name, names)]


def is_covered(name: str, names: tuple[str, ...]) -> bool:
    return name in names or f"*.{name.partition('.')[2]}" in names
