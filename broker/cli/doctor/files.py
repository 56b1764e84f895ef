"""Check that the node's directories exist, have the right owner and keep secrets private."""

import contextlib
import os
import pwd
import shlex
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from broker.cli.doctor import finding
from broker.cli.doctor.context import DoctorContext
from broker.cli.service import account, control
from broker.common import path_checks
from broker.common.errors import SettingsError
from broker.common.runtime.files import is_group_shared_directory
from broker.common.runtime.paths import Paths
from broker.common.runtime.unsafe_dirs import reject_dirs_other_users_could_create
from broker.common.sentences import Command, Wording
from broker.common.settings.sections import Settings
from broker.common.text import abbreviate_list

NAME = "files"
KEY_FILE_NAMES = ("key.pem", "privkey.pem", "combined.pem")
FILES_MAX = 10_000


class FileOwnerAndMode(msgspec.Struct, frozen=True):
    """The owner and mode of a file or directory.

    If `is_group_shared_directory`, group read access is intended.
    """

    path: Path
    uid: int
    mode: int
    is_secret: bool
    is_shared: bool = False

    @property
    def mode_without_public_access(self) -> int:
        """The mode without permissions for others (and for the group, unless shared)."""
        return self.mode & ~(0o027 if self.is_shared else 0o077)


def check_file_permissions(node: DoctorContext) -> Iterator[finding.Finding]:
    """Check the owner and mode of everything in the node's directories."""
    paths = node.paths
    try:
        reject_dirs_other_users_could_create(paths)
    except SettingsError as error:
        yield finding.Finding(NAME, "fail", error.detail, error.marked_hint)
        return
    locked_out = account.find_if_locked_out(control.find_installed_systemd_unit(paths.home))
    owner = locked_out.pw_uid if locked_out else paths.home.stat().st_uid
    missing = [
        directory for directory in (paths.run, paths.log) if not path_checks.is_dir(directory)
    ]
    has_separate_users = node.settings.users.uses_separate_accounts
    files = list(_scan_node_files(paths, node.settings))
    fix_command = node.format_command("doctor --fix")
    yield from evaluate_file_permissions(
        files, missing, None if has_separate_users else owner, fix_command
    )


def evaluate_file_permissions(
    files: Sequence[FileOwnerAndMode],
    missing: Sequence[Path],
    owner: int | None,
    fix_command: Wording,
) -> Iterator[finding.Finding]:
    """Yield findings for missing directories, exposed secrets and wrong owners.

    Args:
        files: The entries in the node's directories.
        missing: Required directories that do not exist.
        owner: The expected UID, or None if the node's processes run as different users.
        fix_command: The hint for problems that `--fix` can repair.
    """
    if missing:
        remedies = tuple(map(finding.MakeDirectoryFix, missing))
        yield finding.Finding(
            NAME, "fail", f"missing: {abbreviate_list(missing)}", fix_command, remedies
        )
    exposed = [
        file for file in files if file.is_secret and file.mode != file.mode_without_public_access
    ]
    if exposed:
        listing = abbreviate_list(f"{file.path} ({file.mode:o})" for file in exposed)
        chmods = tuple(
            finding.RestrictPermissionsFix(file.path, file.mode_without_public_access)
            for file in exposed
        )
        detail = f"accessible to other users: {listing}"
        yield finding.Finding(NAME, "fail", detail, fix_command, chmods)
    wrong_owner = [file for file in files if owner is not None and file.uid != owner]
    if wrong_owner and owner is not None:
        ownership = f"{_lookup_user_name(wrong_owner[0].uid)}, not {_lookup_user_name(owner)}"
        detail = f"{abbreviate_list(file.path for file in wrong_owner)} belongs to {ownership}"
        tops = shlex.join(map(str, _find_tops(wrong_owner, files)))
        yield finding.Finding(
            NAME, "fail", detail, Command(f"sudo chown -Rh {_format_owner(owner)} {tops}")
        )
    if not (missing or exposed or wrong_owner):
        ownership = (
            "owned by the users in [users]"
            if owner is None
            else f"owned by {_lookup_user_name(owner)}"
        )
        yield finding.Finding(
            NAME, "ok", f"{len(files)} files {ownership}; secret files are private"
        )


def restrict_exposed_secrets(paths: Paths, settings: Settings) -> list[Path]:
    """Remove other users' access to this user's secret files, and return the files."""
    if settings.users.uses_separate_accounts:
        return []  # `apply_file_ownership` has set every mode
    exposed = [
        file
        for file in _scan_directory(paths.data, paths, skip=set())
        if file.is_secret and file.mode != file.mode_without_public_access
    ]
    own = [file for file in exposed if file.uid == os.geteuid()]
    for file in own:
        file.path.chmod(file.mode_without_public_access)
    return [file.path for file in own]


def _find_tops(wanted: Sequence[FileOwnerAndMode], files: Sequence[FileOwnerAndMode]) -> list[Path]:
    """Return few paths that contain `wanted`, and nothing but the node's `files`."""
    paths = {Path(os.path.realpath(file.path)) for file in wanted}
    common = Path(os.path.commonpath(paths))
    if any(os.path.realpath(file.path) == str(common) for file in files):
        return [common]
    return sorted(path for path in paths if paths.isdisjoint(path.parents))


def _format_owner(uid: int) -> str:
    """Return an owner as `chown` accepts it."""
    return _lookup_user_name(uid, unknown="{}")


def _lookup_user_name(uid: int, unknown: str = "uid {}") -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return unknown.format(uid)


def _scan_node_files(paths: Paths, settings: Settings) -> Iterator[FileOwnerAndMode]:
    tops = {paths.home, paths.data, paths.run}
    for top in sorted(tops):
        yield from _scan_directory(top, paths, skip=tops - {top})
    secret_files = (
        settings.approval.webhook_secret_file,
        *(target.secret_file for target in settings.notify.targets.values()),
    )
    for name in filter(None, secret_files):
        path = paths.home / name  # a relative name, or a shared secret's, needs no further check
        if paths.home not in path.parents and path_checks.is_file(path):
            yield _read_file_owner_and_mode(path, paths, is_secret=True)


def _scan_directory(top: Path, paths: Paths, skip: set[Path]) -> Iterator[FileOwnerAndMode]:
    """Yield a directory and everything in it, except symlinks and the `skip` directories."""
    if not path_checks.is_dir(top):
        return
    # The operator may have moved the directory to another disk and left a symlink.
    target = top.resolve() if path_checks.is_symlink(top) else top
    yield _read_file_owner_and_mode(target, paths, is_secret=top in (paths.data, paths.run))
    remaining = FILES_MAX
    skip = {*skip, top / "lost+found"}
    for parent, directories, files in os.walk(top):
        directories[:] = [name for name in directories if Path(parent, name) not in skip]
        for name in (*directories, *files)[:remaining]:
            path = Path(parent, name)
            # A running node may delete files meanwhile.
            with contextlib.suppress(FileNotFoundError):
                if not path_checks.is_symlink(path):
                    yield _read_file_owner_and_mode(
                        path, paths, is_secret=_is_secret_file(path, paths)
                    )
        remaining = max(0, remaining - len(directories) - len(files))


def _is_secret_file(path: Path, paths: Paths) -> bool:
    """Return whether `path` must be private even if its parent directories are accessible."""
    if path.name in KEY_FILE_NAMES or path.name.startswith(f"{paths.ledger.stem}."):
        return True
    if path.parent == paths.ca_unlock_secret_file.parent:
        return True
    return paths.authority in path.parents and path.suffix != ".pem"


def _read_file_owner_and_mode(path: Path, paths: Paths, *, is_secret: bool) -> FileOwnerAndMode:
    info = path.lstat()
    directory = path if stat.S_ISDIR(info.st_mode) else path.parent
    return FileOwnerAndMode(
        path=path,
        uid=info.st_uid,
        mode=stat.S_IMODE(info.st_mode),
        is_secret=is_secret,
        is_shared=paths.separate_users or is_group_shared_directory(directory),
    )
