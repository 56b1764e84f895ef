"""Set file ownership for a node whose processes run as different users (`[users]`).

Directory owners:

    home       root        settings (group-readable), logs, hooks.d, supervisord.conf
    run        root        supervisord's socket; broker/ and console/ belong to their users
    data       broker      ledger, CA, credentials, backups: modes 0700 and 0600
    data/certs renewal     group-readable, because every TLS process needs the node's key
    data/hook-runs         same as certs; certs itself belongs to the broker, which adds names
    data/trust workers     group-readable

An attacker who compromises the gateway therefore cannot read the encrypted CA key or the ledger,
and cannot replace the broker's socket.

Ownership is set by root at every start, while none of the node's processes is running. Symlinks are
never followed and hard-linked files never change owner, because another user may have created them
to gain access to their target. A running node cannot change its users: processes restarted as other
users could not access their files.
"""

import os
import re
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from broker.cli.node.supervisor import Supervisor
from broker.common import path_checks
from broker.common.errors import MeshError, SettingsError
from broker.common.host.service_files import SERVICES_DIR
from broker.common.runtime import process_handle
from broker.common.runtime.files import (
    DIRECTORY_MODE,
    SHARED_DIRECTORY_MODE,
    SHARED_FILE_MODE,
    ensure_private_directory,
)
from broker.common.runtime.paths import Paths
from broker.common.runtime.privileges import FIRST_UNPRIVILEGED_PORT
from broker.common.runtime.restart_backoff import DIRECTORY as STARTS
from broker.common.sentences import Wording
from broker.common.settings import users
from broker.common.settings.sections import Settings
from broker.common.settings.shared import read_file
from broker.wire.ids import Service
from broker.wire.json_files import decode_json
from broker.wire.node import Membership
from broker.wire.reasons import Reason

TRAVERSE_ONLY_MODE = 0o2710
"""The group may traverse the directory but not list it."""
GROUP_WRITABLE_STICKY_MODE = 0o3770
"""Every group member may create files; the sticky bit protects those of other users."""
UNPRIVILEGED_PORT_SYSCTL = Path("/proc/sys/net/ipv4/ip_unprivileged_port_start")
PROBE_TIMEOUT_S = 30.0
BACKUP_SUFFIX = ".cmbackup"
HOST = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")
_CERTMESH_SERVICES = frozenset({users.BROKER, *Service})


class Ownership(msgspec.Struct, frozen=True):
    """The owner, group and modes for a directory tree. A mode of 0 keeps the existing mode."""

    uid: int
    gid: int
    directory_mode: int = 0
    file_mode: int = 0


def apply_file_ownership(paths: Paths, settings: Settings) -> None:
    """Assign each of the node's files to the user that needs it. Call before starting the node.

    Does nothing if `[users]` is empty.

    Raises:
        SettingsError: The `[users]` configuration cannot be applied.
    """
    if not settings.users.uses_separate_accounts:
        return
    group = _validate_users_and_get_shared_gid(paths, settings)
    try:
        _chown_node_files(paths, settings, group)
    except OSError as error:
        raise SettingsError(
            f"[users]: cannot change the owner of {error.filename}: {error.strerror}",
            hint="check for a symlink or file in place of a directory, and for a full disk",
            reason=Reason.FILE_OWNER_UNCHANGED,
        ) from None
    for user in {
        users.get_account_for_program(settings.users, name) for name in (users.BROKER, *Service)
    }:
        _check_user_can_run_certmesh(user, paths)


def _chown_node_files(paths: Paths, settings: Settings, group: int) -> None:
    broker = users.get_account_for_program(settings.users, users.BROKER)
    console = users.get_account_for_program(settings.users, Service.CONSOLE)
    for directory, uid, mode in (
        (paths.home, 0, 0o2750),
        (paths.log, 0, 0o2750),
        (paths.run, 0, TRAVERSE_ONLY_MODE),
        (paths.supervisor_socket.parent, 0, TRAVERSE_ONLY_MODE),
        (paths.home / "run" / STARTS, 0, GROUP_WRITABLE_STICKY_MODE),
        (paths.broker_runtime_dir, broker.uid, SHARED_DIRECTORY_MODE),
        (paths.console_runtime_dir, console.uid, SHARED_DIRECTORY_MODE),
        (paths.data, broker.uid, TRAVERSE_ONLY_MODE),
    ):
        _ensure_owned_directory(directory, uid, group, mode)
    _set_owner_and_mode(paths.settings, 0, group, SHARED_FILE_MODE)
    for log_file in (paths.log / "supervisord.log", paths.log / "watchdog.log"):
        log_file.touch(mode=SHARED_FILE_MODE)
        _set_owner_and_mode(log_file, 0, group, SHARED_FILE_MODE)
    _chown_data_directories(paths, settings, group)


def _chown_data_directories(paths: Paths, settings: Settings, group: int) -> None:
    broker = users.get_account_for_program(settings.users, users.BROKER)
    renewal = users.get_account_for_program(settings.users, Service.RENEWAL)
    roster_sync = users.get_account_for_program(settings.users, Service.ROSTER_SYNC)
    old_hook_runs = paths.data / paths.hook_log_file.name
    shared = {
        paths.certificates: renewal,
        paths.hook_log_file.parent: renewal,
        paths.trust: roster_sync,
    }
    for directory, user in shared.items():
        _ensure_owned_directory(directory, user.uid, group, SHARED_DIRECTORY_MODE)
    host = _read_member_name(paths)
    if host:
        # The renewal worker could not create this itself, because the parent belongs to the broker.
        _mkdir_nofollow(paths.certificates, host)
    _mkdir_nofollow(paths.certificates, SERVICES_DIR)
    for directory, user in shared.items():
        chown_tree(directory, Ownership(user.uid, group, SHARED_DIRECTORY_MODE, SHARED_FILE_MODE))
    # The broker creates a symlink here when the host is renamed.
    _ensure_owned_directory(paths.certificates, broker.uid, group, SHARED_DIRECTORY_MODE)
    if path_checks.is_file(old_hook_runs):
        old_hook_runs.replace(paths.hook_log_file)
        _set_owner_and_mode(paths.hook_log_file, renewal.uid, group, SHARED_FILE_MODE)
    chown_tree(paths.data, Ownership(broker.uid, group), exclude=tuple(shared))
    for file in filter(path_checks.exists, (paths.membership, paths.shared_settings)):
        _set_owner_and_mode(file, broker.uid, group, SHARED_FILE_MODE)
    if settings.backup.directory:
        _chown_backup_directory(Path(settings.backup.directory), Ownership(broker.uid, group))


def _chown_backup_directory(directory: Path, ownership: Ownership) -> None:
    """Give the backup directory to the broker if root owns it and it contains only backups.

    Any other directory is left to the operator: it may contain unrelated files or be a network
    mount with root squashing. `certmesh status` warns if backups cannot be written.
    """
    with suppress(OSError):
        only_backups = all(entry.suffix == BACKUP_SUFFIX for entry in directory.iterdir())
        if only_backups and directory.stat().st_uid == 0:
            _ensure_owned_directory(directory, ownership.uid, ownership.gid, DIRECTORY_MODE)
            chown_tree(directory, ownership)


def _read_member_name(paths: Paths) -> str:
    """Return this node's member name, or an empty string if unknown or unsafe as a file name."""
    try:
        host = decode_json(paths.membership.read_bytes(), Membership).host
    except OSError, MeshError:
        return ""
    return host if HOST.fullmatch(host) else ""


def _validate_users_and_get_shared_gid(paths: Paths, settings: Settings) -> int:
    """Validate `[users]` and return the ID of the group that the node's users share.

    Raises:
        SettingsError: The caller is not root, an account is missing, there is no separate data
            directory, or a non-root user would need a privileged port.
    """
    if os.geteuid() != 0:
        raise SettingsError(
            "[users] requires root: only root can start processes as other users",
            hint="start the node as root, or remove [users]",
        )
    group = users.get_shared_primary_gid(settings.users)
    if paths.data == paths.home:
        raise SettingsError(
            f"[users]: {paths.home} belongs to root, so the broker needs a separate data directory",
            hint="set node.data_dir in certmesh.toml, for example to /var/lib/certmesh, "
            "and move everything there except certmesh.toml, supervisord.conf, "
            "hooks.d, log and run",
        )
    if settings.pool.remote_renewal:
        raise SettingsError(
            "[users] cannot be combined with [pool] remote_renewal",
            hint="run the remote renewal workers in a separate home directory without [users]",
        )
    _check_users_can_bind_their_ports(paths, settings)
    return group


def _check_users_can_bind_their_ports(paths: Paths, settings: Settings) -> None:
    program_by_key = {
        "workers": users.BROKER,
        "enroll": Service.GATEWAY.value,
        "mesh": Service.GATEWAY.value,
        "http": Service.GATEWAY.value,
        "check": Service.GATEWAY.value,
        "acme": Service.ACME.value,
        "dashboard": Service.CONSOLE.value,
        "dashboard_https": Service.CONSOLE.value,
        "metrics": Service.CONSOLE.value,
    }
    # Another node's choice must not keep this one from starting. The status reports it instead.
    shared_values = {
        item
        for values in read_file(paths.data).values()
        for item in values.items()
        if isinstance(item[1], str)
    }
    for key, program in program_by_key.items():
        port = getattr(settings.listen, key).rpartition(":")[2]
        if (f"listen.{key}", f":{port}") in shared_values:
            continue
        is_privileged = port.isdecimal() and 0 < int(port) < _read_first_unprivileged_port()
        if is_privileged and users.get_account_for_program(settings.users, program).uid != 0:
            raise SettingsError(
                f"[users]: {program} does not run as root and cannot listen on port {port}",
                hint=f"run sysctl -w net.ipv4.ip_unprivileged_port_start={port}, or use "
                "another port",
            )


def _read_first_unprivileged_port() -> int:
    with suppress(OSError, ValueError):
        return int(UNPRIVILEGED_PORT_SYSCTL.read_text(encoding="ascii"))
    return FIRST_UNPRIVILEGED_PORT


def _check_user_can_run_certmesh(user: users.UnixAccount, paths: Paths) -> None:
    """Check that `user` can import certmesh and read the settings file.

    Raises:
        SettingsError: The user cannot. supervisord would report only that the process exited too
            quickly.
    """
    # Mirror the import and the file access of `python -m broker`.
    program = f"import broker.common.runtime.main; open({str(paths.settings)!r}).close()"
    try:
        process = subprocess.run(  # noqa: S603 (our own interpreter)
            [sys.executable, "-P", "-c", program],
            check=False,
            capture_output=True,
            cwd="/",
            stdin=subprocess.DEVNULL,
            timeout=PROBE_TIMEOUT_S,
            user=user.uid,
            group=user.gid,
            extra_groups=[user.gid],
        )
        status = process.returncode
        stderr_lines = process.stderr.decode(errors="replace").strip().splitlines()
    except (OSError, subprocess.TimeoutExpired) as error:
        status = -1
        stderr_lines = [str(error)]
    if status != 0:
        raise SettingsError(
            f"[users]: {user.name or user.uid} cannot run certmesh: {(stderr_lines or ['?'])[-1]}",
            hint=f"make {sys.executable}, its packages and {paths.home} accessible to "
            "that user, for example by installing certmesh under /opt",
        )


def _ensure_owned_directory(path: Path, uid: int, gid: int, mode: int) -> None:
    """Create a directory if needed and set its owner and mode. Fails if `path` is a symlink."""
    if not path_checks.exists(path):
        ensure_private_directory(path)
    with _open_nofollow(path, os.O_DIRECTORY) as descriptor:
        os.fchown(descriptor, uid, gid)
        os.fchmod(descriptor, mode)


def _mkdir_nofollow(parent: Path, name: str) -> None:
    """Create a subdirectory without following a symlink that may have replaced `parent`."""
    with _open_nofollow(parent, os.O_DIRECTORY) as descriptor, suppress(FileExistsError):
        os.mkdir(name, DIRECTORY_MODE, dir_fd=descriptor)


def _set_owner_and_mode(path: Path, uid: int, gid: int, mode: int) -> None:
    with _open_nofollow(path) as descriptor:
        os.fchown(descriptor, uid, gid)
        os.fchmod(descriptor, mode)


def chown_tree(top: Path, ownership: Ownership, exclude: tuple[Path, ...] = ()) -> None:
    """Apply `ownership` to everything under `top`, except `top` itself and the `exclude` trees."""
    skipped = {path.name for path in exclude if path.parent == top}
    for parent, directories, files, descriptor in os.fwalk(top, follow_symlinks=False):
        if Path(parent) == top:
            directories[:] = [name for name in directories if name not in skipped]
        for name in (*directories, *files):
            _chown_directory_entry(name, descriptor, ownership)


def _chown_directory_entry(name: str, dir_fd: int, ownership: Ownership) -> None:
    info = os.stat(name, dir_fd=dir_fd, follow_symlinks=False)
    if stat.S_ISREG(info.st_mode) and info.st_nlink > 1 and info.st_uid != ownership.uid:
        return
    os.chown(name, ownership.uid, ownership.gid, dir_fd=dir_fd, follow_symlinks=False)
    mode = ownership.directory_mode if stat.S_ISDIR(info.st_mode) else ownership.file_mode
    if not mode or not (stat.S_ISDIR(info.st_mode) or stat.S_ISREG(info.st_mode)):
        return
    with _open_nofollow(name, dir_fd=dir_fd) as descriptor:
        os.fchmod(descriptor, mode)


@contextmanager
def _open_nofollow(
    path: Path | str, extra_flags: int = 0, dir_fd: int | None = None
) -> Iterator[int]:
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC | extra_flags
    descriptor = os.open(path, flags, dir_fd=dir_fd)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def check_process_users_match_settings(
    supervisor: Supervisor, settings: Settings, stop_command: Wording
) -> None:
    """Check that the running processes use the users in `settings`, before changing the node.

    The check is skipped if supervisord does not respond. `stop_command` is used in the hint.

    Raises:
        SettingsError: A process runs as a different user.
    """
    supervisor_pid = supervisor.pid()
    default_uid = _read_process_uid(supervisor_pid) if supervisor_pid is not None else None
    if default_uid is None:
        return
    for program in supervisor.list_programs() or ():
        if program.state != "RUNNING" or program.service not in _CERTMESH_SERVICES:
            continue
        configured_user = users.get_account_name_for_program(settings.users, program.service)
        expected_uid = (
            users.get_account_for_program(settings.users, program.service).uid
            if configured_user
            else default_uid
        )
        if _read_process_uid(program.pid) not in {None, expected_uid}:
            raise SettingsError(
                f"[users]: {program.name} is not running as the expected uid {expected_uid}",
                hint=t"run {stop_command}, then start the node again; the running processes were "
                t"not changed",
            )


def _read_process_uid(pid: int) -> int | None:
    """Return the real UID of a process, or None if it has exited or is not visible."""
    return next(iter(process_handle.read_ids(pid, "Uid")), None)
