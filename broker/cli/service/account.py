"""Compare the account that a system unit runs as with the owner of the node's directory."""

import pwd
import stat
from shlex import quote

from broker.cli.node.privileges import ROOT, get_directory_owner
from broker.cli.node.system_tools import run_system_command
from broker.cli.service.unit import SystemdUnit
from broker.common.errors import MeshError


def find_if_locked_out(unit: SystemdUnit | None) -> pwd.struct_passwd | None:
    """Return the unit's account if the node's directory is private to another user.

    A file-level restore on another machine has that effect. The unit's sandbox hides the owner, so
    only a command outside it can name them.
    """
    if unit is None or not unit.system:
        return None
    show_user = unit.build_systemctl_command("show", unit.name, "--property=User", "--value")
    try:
        home = unit.home.stat()
        account = pwd.getpwnam(run_system_command(show_user).strip())
    except MeshError, KeyError, OSError:
        return None
    is_shared = home.st_gid == account.pw_gid and home.st_mode & stat.S_IWGRP
    return None if account.pw_uid in {ROOT, home.st_uid} or is_shared else account


def advise_on_owner(unit: SystemdUnit) -> str:
    """Return the remedy if the unit cannot use the node's directory, or ""."""
    account = find_if_locked_out(unit)
    owner = get_directory_owner(unit.home)
    if account is None or owner is None:
        return ""
    return (
        f"{unit.home} belongs to {owner.name or f'uid {owner.uid}'}, but {unit.name} runs as "
        f"{account.pw_name}: sudo chown -R {account.pw_name}: {quote(str(unit.home.resolve()))}"
    )
