"""The steps that install and uninstall a node's systemd service."""

import contextlib
import os
import shlex
from collections.abc import Sequence
from pathlib import Path

from broker.cli.context import SETTINGS_FILE, SYSTEM_HOME
from broker.cli.node.file_ownership import Ownership, chown_tree
from broker.cli.node.privileges import ROOT, DirectoryOwner, get_directory_owner
from broker.cli.node.system_tools import relocate_path_under_root, run_system_command
from broker.cli.service.undoable_steps import UndoableStep
from broker.cli.service.unit import ACCOUNT, SystemdUnit
from broker.common import path_checks
from broker.common.errors import ConflictError, InternalError
from broker.common.runtime.files import DIRECTORY_MODE, write_atomic

ETC = Path("/etc/certmesh")
FILE_MODE = 0o644


def build_install_steps(
    unit: SystemdUnit, conversions: Sequence[UndoableStep] = ()
) -> list[UndoableStep]:
    """Return the steps that install a unit, omitting those that are already done.

    `conversions` run once a system unit's account exists, and before it gets the home.

    Raises:
        ConflictError: The home directory belongs to another user.
    """
    steps = _build_user_steps(unit, conversions) if unit.system else []
    if unit.every_s:
        if unit.installed is not None and not path_checks.exists(unit.timer_file):
            steps.append(_build_disable_step(unit, unit.name))
        return [
            *steps,
            build_set_unit_file_step(unit, unit.file, unit.text),
            build_set_unit_file_step(unit, unit.timer_file, unit.timer_text),
            _build_enable_unit_step(unit, unit.timer_file.name),
        ]
    # In timer mode, the service file overrides the one from a package.
    text = "" if unit.system and path_checks.exists(unit.distro_package_unit_path) else unit.text
    return [
        *steps,
        *_build_remove_timer_steps(unit),
        build_set_unit_file_step(unit, unit.file, text),
        _build_enable_unit_step(unit, unit.name),
    ]


def build_uninstall_steps(unit: SystemdUnit) -> list[UndoableStep]:
    """Return the steps that remove a unit.

    The node's data is kept. So are its polkit rules, because it still runs as the same user.
    """
    link = relocate_path_under_root(unit.root, ETC)
    disable = unit.build_systemctl_command("disable", "--now", unit.name)
    reload = unit.build_systemctl_command("daemon-reload")
    steps = [
        *_build_remove_timer_steps(unit),
        UndoableStep(f"run: {shlex.join(disable)}", lambda: _run_command(disable)),
        UndoableStep(f"remove {unit.file}", unit.file.unlink),
        UndoableStep(f"run: {shlex.join(reload)}", lambda: _run_command(reload)),
    ]
    if unit.system and path_checks.is_symlink(link) and link.readlink() == unit.home:
        steps.append(UndoableStep(f"remove the symlink {ETC}", link.unlink))
    return steps


def lookup_unix_account(name: str = ACCOUNT) -> DirectoryOwner | None:
    """Look up a user account; return None if it does not exist."""
    try:
        fields = run_system_command(["getent", "passwd", name]).strip().split(":")
    except InternalError:
        return None
    return DirectoryOwner(int(fields[2]), int(fields[3]), fields[0])


def require_service_account() -> DirectoryOwner:
    """Return the account of the system unit, which an earlier step has created."""
    if (user := lookup_unix_account()) is None:
        raise InternalError(f"the user {ACCOUNT} was not created", hint="see journalctl -e")
    return user


def _build_user_steps(unit: SystemdUnit, conversions: Sequence[UndoableStep]) -> list[UndoableStep]:
    """Return the steps that create the service user, give it the home and link /etc/certmesh."""
    steps = []
    user = lookup_unix_account()
    home = relocate_path_under_root(unit.root, unit.home)
    if user is None:
        sysusers_entry = f'u {ACCOUNT} - "certmesh node" {SYSTEM_HOME}'
        create_user = ["systemd-sysusers", "--inline", sysusers_entry]
        steps.append(
            UndoableStep(
                f"run: {shlex.join(create_user)}",
                lambda: _run_command(create_user),
                lambda: _run_command(["userdel", ACCOUNT]),
            )
        )
    owner = get_directory_owner(home)
    if owner is not None and owner.uid not in {ROOT, user.uid if user else ROOT}:
        raise ConflictError(
            f"{unit.home} belongs to {owner.name or owner.uid}, not to {ACCOUNT}",
            hint=f"to transfer it, run chown -R {ACCOUNT}: {unit.home}",
        )
    steps += conversions
    if owner is None or owner.uid == ROOT:
        steps.append(_build_create_home_directory_step(home, unit.home, is_new=owner is None))
    if unit.home == SYSTEM_HOME and not os.path.lexists(relocate_path_under_root(unit.root, ETC)):
        steps.append(_build_etc_symlink_step(relocate_path_under_root(unit.root, ETC), unit.home))
    return steps


def _build_create_home_directory_step(
    home: Path, display_path: Path, *, is_new: bool
) -> UndoableStep:
    def create_home_directory() -> None:
        user = require_service_account()
        home.mkdir(mode=DIRECTORY_MODE, parents=True, exist_ok=True)
        _chown_home(home, user.uid, user.gid)

    def revert_home_directory() -> None:
        if is_new:
            with contextlib.suppress(FileNotFoundError):
                home.rmdir()
        else:
            _chown_home(home, ROOT, ROOT)

    description = (
        f"create {display_path}, owned by {ACCOUNT}"
        if is_new
        else f"change the owner of {display_path} to {ACCOUNT}"
    )
    return UndoableStep(description, create_home_directory, revert_home_directory)


def _chown_home(home: Path, uid: int, gid: int) -> None:
    """Change the owner of a node's home, top directory last so the new owner cannot interfere."""
    home.chmod(DIRECTORY_MODE)
    chown_tree(home, Ownership(uid, gid))
    os.chown(home, uid, gid)


def _build_etc_symlink_step(link: Path, target: Path) -> UndoableStep:
    """Symlink /etc/certmesh to the home: users look in /etc, but the node writes its settings."""
    return UndoableStep(
        f"link {ETC} to {target}",
        lambda: link.symlink_to(target),
        lambda: link.unlink(missing_ok=True),
    )


def build_set_unit_file_step(unit: SystemdUnit, file: Path, text: str) -> UndoableStep:
    """Return the step that writes a unit file, or removes it if `text` is empty."""
    previous = file.read_bytes() if path_checks.exists(file) else b""

    def set_content(content: bytes) -> None:
        if content:
            file.parent.mkdir(parents=True, exist_ok=True)
            write_atomic(file, content, FILE_MODE)
        else:
            file.unlink(missing_ok=True)
        _run_systemctl_daemon_reload(unit)

    reload = shlex.join(unit.build_systemctl_command("daemon-reload"))
    return UndoableStep(
        f"{'write' if text else 'remove'} {file}, then run: {reload}",
        lambda: set_content(text.encode()),
        lambda: set_content(previous),
    )


def _build_remove_timer_steps(unit: SystemdUnit) -> list[UndoableStep]:
    if not path_checks.exists(unit.timer_file):
        return []
    return [
        _build_disable_step(unit, unit.timer_file.name),
        build_set_unit_file_step(unit, unit.timer_file, ""),
    ]


def _build_disable_step(unit: SystemdUnit, name: str) -> UndoableStep:
    disable, enable = (
        unit.build_systemctl_command(verb, "--now", name) for verb in ("disable", "enable")
    )
    return UndoableStep(
        f"run: {shlex.join(disable)}", lambda: _run_command(disable), lambda: _run_command(enable)
    )


def _build_enable_unit_step(unit: SystemdUnit, name: str) -> UndoableStep:
    """Return the step that enables a unit. A service is started only if the node is configured."""
    is_configured = path_checks.exists(
        relocate_path_under_root(unit.root, unit.home) / SETTINGS_FILE
    )
    now = ["--now"] if is_configured or unit.every_s else []
    enable = unit.build_systemctl_command("enable", *now, name)
    disable = unit.build_systemctl_command("disable", "--now", name)
    was_enabled = unit.installed is not None and path_checks.exists(unit.timer_file) == bool(
        unit.every_s
    )
    return UndoableStep(
        f"run: {shlex.join(enable)}",
        lambda: _run_command(enable),
        (lambda: None) if was_enabled else (lambda: _run_command(disable)),
    )


def _run_systemctl_daemon_reload(unit: SystemdUnit) -> None:
    _run_command(unit.build_systemctl_command("daemon-reload"))


def _run_command(command: list[str]) -> None:
    run_system_command(command)
