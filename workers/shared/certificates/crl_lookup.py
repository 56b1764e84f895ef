"""Looks up revocations in the node's trust files, which were verified when they were written."""

import functools
from pathlib import Path

import msgspec
from cryptography import x509

from broker.common.certfiles import crls
from broker.common.clock import wall_clock_s
from broker.wire.revocation.checks import HOLDERS_FILE, NO_HOLDERS, RevokedHolders
from workers.shared.certificates import revoked

CRL_FILE = "crl.pem"
"""Name of the CRL file in the node's trust directory."""


class RevokedSerials:
    """The serials, as numbers or in hex, that a CRL file lists at the time of each lookup."""

    def __init__(self, crl_file: Path) -> None:
        self._crl_file = crl_file

    def __contains__(self, serial: object) -> bool:
        number = serial if isinstance(serial, int) else int(str(serial), 16)
        return is_serial_revoked(self._crl_file, number)


def is_serial_revoked(crl_file: Path, serial: int) -> bool:
    """Return whether any CRL in the file lists the serial. A missing file revokes nothing."""
    return _look_up(crl_file, get_crl_file_inode_and_mtime(crl_file), serial)


def is_certificate_revoked(crl_file: Path, leaf: x509.Certificate) -> bool:
    """Return whether the mesh has revoked a certificate or its holder."""
    try:
        raw = crl_file.with_name(HOLDERS_FILE).read_bytes()
    except OSError:
        raw = b""
    return _load_revocations(crl_file, raw).cover(revoked.read_identity(leaf), wall_clock_s())


@functools.lru_cache(maxsize=1)
def _load_revocations(crl_file: Path, raw_holders: bytes) -> revoked.Revocations:
    try:
        holders = msgspec.json.decode(raw_holders, type=RevokedHolders)
    except msgspec.MsgspecError, ValueError:
        holders = NO_HOLDERS
    return revoked.Revocations(RevokedSerials(crl_file), holders)


@functools.lru_cache(maxsize=256)
def _look_up(crl_file: Path, _version: str, serial: int) -> bool:
    try:
        text = crl_file.read_bytes()
    except OSError:
        return False
    return crls.lists_serial(text, serial)


def get_crl_file_inode_and_mtime(crl_file: Path) -> str:
    """Return a string that changes whenever the file is replaced, or "" if it is missing."""
    try:
        info = crl_file.stat()
    except OSError:
        return ""
    return f"{info.st_ino}-{info.st_mtime_ns}"
