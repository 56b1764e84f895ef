"""Where service certificates are stored, and who owns their copies.

They are kept outside `certs/HOST`, because people mount that directory into containers.
`certs/HOST/services` is a symlink to them, which such a mount cannot follow.
"""

import grp
import pwd
from pathlib import Path

from broker.common import path_checks
from broker.common.runtime import symlink_copies
from broker.common.runtime.files import ensure_private_directory, fsync_directory
from broker.common.runtime.paths import Paths

SERVICES_DIR = "_services"
"""In `certs`, where the underscore keeps it from colliding with a host name."""
CERTIFICATE_FILES = ("key.pem", "fullchain.pem", "combined.pem", "chain.pem")
TRUST_FILES = ("ca.pem", "crl.pem", "other-root.pem")
UNCHANGED_ID = -1
_ID_MAX = 2**32 - 2


def find_directory(paths: Paths, host: str) -> Path:
    """Return the directory of the service certificates, wherever they are at the moment."""
    link = _get_services_symlink_path(paths, host)
    directory = paths.certificates / SERVICES_DIR
    is_legacy = symlink_copies.is_real_directory(link) and not any(directory.glob("*.json"))
    return link if is_legacy else directory


def migrate_legacy_directory(paths: Paths, host: str) -> bool:
    """Migrate service certificates from their old location, `certs/HOST/services`.

    A symlink to the new directory takes its place. Return whether that exists now.

    An interrupted move resumes. With `[users]`, this process may write to the new directory but not
    to its parent, so the entries are moved one by one. An entry that is in both places comes from a
    copy that followed the symlink.
    """
    link = _get_services_symlink_path(paths, host)
    directory = paths.certificates / SERVICES_DIR
    if path_checks.is_symlink(link):
        return True
    if path_checks.is_dir(link):
        if not path_checks.is_dir(directory):
            ensure_private_directory(directory)
        for entry in sorted(link.iterdir(), key=path_checks.is_file):  # configuration files last
            if path_checks.exists(moved := directory / entry.name):
                symlink_copies.set_aside(entry, moved, directory)
            else:
                entry.rename(moved)
        fsync_directory(directory)
        link.rmdir()
    if path_checks.is_dir(link.parent) and any(directory.glob("*.json")):
        link.symlink_to(Path("..", SERVICES_DIR))
    return path_checks.is_symlink(link)


def _get_services_symlink_path(paths: Paths, host: str) -> Path:
    return paths.certificates / host / "services"


def resolve_user_and_group(owner: str) -> tuple[int, int]:
    """Return the UID and GID for `USER[:GROUP]`, where each is a name, a number or empty.

    The group defaults to the user's own, if the user has an account.

    Raises:
        LookupError: A name does not exist.
    """
    user, _, group = owner.partition(":")
    uid = gid = UNCHANGED_ID
    if user:
        try:
            account = (
                pwd.getpwuid(int(user)) if _is_numeric_uid_or_gid(user) else pwd.getpwnam(user)
            )
            uid = account.pw_uid
            gid = account.pw_gid
        except KeyError, ValueError:
            if not _is_numeric_uid_or_gid(user):
                raise LookupError(f"there is no user {user!r} on this host") from None
            uid = int(user)
    if group:
        try:
            gid = int(group) if _is_numeric_uid_or_gid(group) else grp.getgrnam(group).gr_gid
        except KeyError, ValueError:
            raise LookupError(f"there is no group {group!r} on this host") from None
    return uid, gid


def _is_numeric_uid_or_gid(text: str) -> bool:
    return text.isdecimal() and len(text) <= len(str(_ID_MAX)) and int(text) <= _ID_MAX
