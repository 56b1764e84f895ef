"""Restore the symlinks by which all names of a renamed host share one certificate directory.

A copy that drops them leaves the host without its certificate. One that follows them leaves a
directory for each name, and programs that read a former one would never see a renewal.
"""

from pathlib import Path

from cryptography import x509
from cryptography.x509.oid import NameOID

from broker.common import path_checks
from broker.common.certfiles.x509_fields import PARSE_ERRORS
from broker.common.runtime import symlink_copies
from broker.common.runtime.files import fsync_directory
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.wire.node import Membership

_READ_ERRORS: tuple[type[Exception], ...] = (OSError, *PARSE_ERRORS)


def restore_symlinks(root: Path, membership: Membership | None) -> None:
    """Link this member's directories in `root`, which is `certs`, to each other."""
    if membership is None:
        return
    current = root / membership.host
    try:
        for former in _list_former_directories(current, membership.member_id):
            if any(current.glob("v*/cert.pem")):
                _replace_with_symlink(former, current.resolve())
            else:
                _replace_with_symlink(current, former)
    except OSError as error:
        log(EventName.STORAGE_FAILED, detail=f"cannot restore the symlinks in {root}: {error}")


def _list_former_directories(current: Path, member_id: str) -> list[Path]:
    directories = filter(symlink_copies.is_real_directory, sorted(current.parent.glob("[!._]*")))
    return [
        directory
        for directory in directories
        if ".aside-" not in directory.name
        and directory.resolve() != current.resolve()
        and any(_is_issued_to(file, member_id) for file in directory.glob("v*/cert.pem"))
    ]


def _is_issued_to(file: Path, member_id: str) -> bool:
    try:
        subject = x509.load_pem_x509_certificate(file.read_bytes()).subject
    except _READ_ERRORS:
        return False
    return [one.value for one in subject.get_attributes_for_oid(NameOID.SERIAL_NUMBER)] == [
        member_id
    ]


def _replace_with_symlink(link: Path, target: Path) -> None:
    if path_checks.exists(link) or path_checks.is_symlink(link):
        symlink_copies.set_aside(link, target, link.parent)
    link.symlink_to(target.name)
    fsync_directory(link.parent)
