"""Open files given on the command line with the permissions of the user who ran the command.

`sudo certmesh` runs as the node's user (see `broker.cli.node.privileges`), which cannot access the
caller's home or root's. A file is therefore opened as the sudo caller, then as the node's user,
then as root. Root is never used for a path through a directory that the node's user owns, where a
symlink could point to any file on the host.
"""

import errno
import os
import pwd
import shlex
import shutil
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

import msgspec

from broker.common import path_checks
from broker.common.errors import BackupRejectedError, ConflictError, StorageError
from broker.common.runtime.files import FILE_MODE, fsync_directory

ROOT = 0
SUDO_UID = "SUDO_UID"
"""The UID of the user who ran `sudo`. Trusted only if the command started as root."""


class OSUser(msgspec.Struct, frozen=True):
    """The credentials of an account used to open a file or run a program."""

    uid: int
    gid: int
    groups: tuple[int, ...]
    home: str = ""


def expand_user_path(text: str) -> Path:
    """Expand a user-supplied path. Under sudo, `~` is the caller's home, not the node's."""
    user = get_sudo_user()
    if user is not None and (text == "~" or text.startswith("~/")):
        return Path(user.home, text[2:])
    return Path(os.path.expanduser(text))  # noqa: PTH111 (pathlib raises if there is no home)


def open_file_as_invoking_user(path: Path) -> BinaryIO:
    """Open a user-supplied file for reading.

    Raises:
        OSError: None of the candidate users can open it.
    """
    with _switch_to_user_with_file_access(path, path, os.R_OK):
        return path.open("rb")


@contextmanager
def switch_to_user_who_can_create_file(path: Path) -> Iterator[None]:
    """Run the block as a user who can create files in the parent directory of `path`."""
    with _switch_to_user_with_file_access(path, path.absolute().parent, os.W_OK | os.X_OK):
        yield


@contextmanager
def switch_to_user_who_can_replace_file(path: Path) -> Iterator[None]:
    """Like `switch_to_user_who_can_create_file`, for a block that renames a new file to `path`.

    Raises:
        FileExistsError: `path` leads to a device, FIFO, socket or open descriptor such as
            /dev/stdout. The rename would destroy it instead of writing to it.
    """
    with switch_to_user_who_can_create_file(path):
        with suppress(FileNotFoundError):
            is_descriptor = path_checks.is_symlink(path) and path.readlink().is_relative_to("/proc")
            if is_descriptor or not stat.S_ISREG(path.stat().st_mode):
                raise FileExistsError(errno.EEXIST, "it is not a regular file")
        yield


@contextmanager
def copy_if_unreadable_by_node_user(path: Path) -> Iterator[Path]:
    """Yield the path of a backup, or of a private copy if the node's user cannot read it.

    Raises:
        BackupRejectedError: The file would have to be copied, but does not start like a backup.
        StorageError: The file cannot be read or copied.
    """
    if not _was_started_as_root() or os.access(path, os.R_OK, effective_ids=True):
        yield path
        return
    with tempfile.TemporaryDirectory(prefix="certmesh-named-") as temp_dir:
        copy = Path(temp_dir, path.name)
        try:
            with open_file_as_invoking_user(path) as source, copy.open("xb") as target:
                _require_backup_header(source, path)
                shutil.copyfileobj(source, target)
        except OSError as error:
            raise StorageError(f"cannot copy {path} to {temp_dir}: {error.strerror}") from None
        yield copy


def _require_backup_header(file: BinaryIO, path: Path) -> None:
    """Backups have no size limit, so a disk image named by mistake could fill /tmp."""
    from broker.wire.cluster.backup import FILE_MAGIC  # noqa: PLC0415 (rarely needed)

    if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
        raise StorageError(f"cannot read {path}: it is not a regular file")
    if os.pread(file.fileno(), len(FILE_MAGIC), 0) != FILE_MAGIC:
        raise BackupRejectedError(f"{path.name} is not a backup made by certmesh")


@contextmanager
def stage_output_in_data_dir(path: Path, data: Path, *, separate_users: bool) -> Iterator[Path]:
    """Yield a path that the node can write to, and copy the result to `path` afterward.

    A node run by systemd cannot see home directories or the real /tmp, whatever its permissions.
    `path` must not exist yet. The file is staged in the data directory `data`. `separate_users` is
    true if the broker runs as a different user than the owner of the home.

    Raises:
        ConflictError: `path` already exists.
        StorageError: `path` cannot be written.
    """
    needs_staging = _was_started_as_root() and (separate_users or os.geteuid() != ROOT)
    if not needs_staging or data in path.parents:
        yield path
        return
    with switch_to_user_who_can_create_file(path):
        if os.path.lexists(path):
            raise ConflictError(f"{path} already exists", hint="specify a different file")
    staging_dir = Path(tempfile.mkdtemp(prefix="brought-", dir=data))
    dir_fd = os.open(staging_dir, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        # Use the descriptor: the parent directory's owner could have replaced the path.
        os.fchown(dir_fd, data.stat().st_uid, -1)
        yield staging_dir / path.name
        _copy_file_from_staging_dir(dir_fd, path)
    finally:
        os.close(dir_fd)
        shutil.rmtree(staging_dir, ignore_errors=True)


def _copy_file_from_staging_dir(dir_fd: int, path: Path) -> None:
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW
    try:
        source_fd = os.open(path.name, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=dir_fd)
        with os.fdopen(source_fd, "rb") as source, switch_to_user_who_can_create_file(path):
            with os.fdopen(os.open(path, flags, FILE_MODE), "wb") as target:
                shutil.copyfileobj(source, target)
                target.flush()
                os.fsync(target.fileno())
            fsync_directory(path.parent)
    except OSError as error:
        raise StorageError(f"cannot write {path}: {error.strerror}") from None


@contextmanager
def _switch_to_user_with_file_access(path: Path, target: Path, mode: int) -> Iterator[None]:
    """Run the block as the first candidate user that has `mode` access to `target`."""
    if not _was_started_as_root():
        yield
        return
    original = OSUser(os.geteuid(), os.getegid(), tuple(os.getgroups()))
    os.seteuid(ROOT)  # finding the candidates requires access to every parent directory
    try:
        for user in tuple(_iter_candidate_users(path, original)):
            _switch_effective_user(user)
            if os.access(target, mode, effective_ids=True):
                break
        yield
    finally:
        _switch_effective_user(original)


def _iter_candidate_users(path: Path, node_user: OSUser) -> Iterator[OSUser]:
    user = get_sudo_user()
    if user is not None:
        yield user
    yield node_user
    absolute = path.absolute()
    parents = {*absolute.parents, *absolute.resolve().parents} if node_user.uid != ROOT else set()
    if node_user.uid not in {
        parent.stat().st_uid for parent in parents if path_checks.exists(parent)
    }:
        yield OSUser(ROOT, ROOT, (ROOT,))


def get_sudo_user() -> OSUser | None:
    """Return the user who ran `sudo`, or None if there is none or the account is unknown."""
    sudo_uid = os.environ.get(SUDO_UID, "")
    if not _was_started_as_root() or not sudo_uid.isdecimal() or int(sudo_uid) == ROOT:
        return None
    try:
        entry = pwd.getpwuid(int(sudo_uid))
    except KeyError:
        return None
    groups = os.getgrouplist(entry.pw_name, entry.pw_gid)
    return OSUser(entry.pw_uid, entry.pw_gid, tuple(groups), entry.pw_dir)


@contextmanager
def switch_to_user(user: OSUser) -> Iterator[None]:
    """Run the block with a user's access to files. The command must have started as root."""
    original = OSUser(os.geteuid(), os.getegid(), tuple(os.getgroups()))
    try:
        _switch_effective_user(user)
        yield
    finally:
        _switch_effective_user(original)


def _switch_effective_user(user: OSUser) -> None:
    """Switch only the effective user and groups, so that the process can switch back."""
    os.seteuid(ROOT)
    os.setgroups(user.groups)
    os.setegid(user.gid)
    os.seteuid(user.uid)


def _was_started_as_root() -> bool:
    return os.getresuid()[2] == ROOT


def check_new_file_can_be_created(file: str, description: str) -> Path:
    """Check up front that a new file can be created, and return its expanded path.

    `description` names the kind of file in the error message.

    Raises:
        ConflictError: The path exists, or its directory is missing or not writable.
    """
    path = expand_user_path(file)
    with switch_to_user_who_can_create_file(path):
        parent = path.absolute().parent
        if os.path.lexists(path):
            problem = "it already exists"
            hint = "specify a new file"
        elif not os.path.lexists(parent):
            problem = f"the directory {path.parent} does not exist"
            hint = f"create it first: mkdir -p {shlex.quote(str(parent))}"
        elif not (os.path.isdir(parent) and os.access(parent, os.W_OK, effective_ids=True)):  # noqa: PTH112 (never raises)
            problem = f"{path.parent} is not a writable directory"
            hint = "specify a new file in a writable directory"
        else:
            return path
    raise ConflictError(f"cannot write the {description} to {path}: {problem}", hint=hint)
