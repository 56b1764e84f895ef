"""`[users]`: the account that each of a node's programs runs as.

This module only looks accounts up. `broker.cli.node.file_ownership` sets file owners, supervisord
starts each program as its user, and the broker accepts a service only from that user.
"""

import os
import pwd

import msgspec

from broker.common.errors import SettingsError
from broker.common.settings.validation import SettingsSection
from broker.wire.ids import Service

BROKER = "broker"
_SETTING_BY_PROGRAM = {
    BROKER: "broker",
    Service.ACME.value: "gateway",
    Service.CONSOLE.value: "console",
    Service.GATEWAY.value: "gateway",
    Service.RENEWAL.value: "renewal",
    Service.VALIDATOR.value: "validator",
}


class UserAccountSettings(SettingsSection, frozen=True):
    """`[users]`: accounts for a node started by root. They must share one primary group.

    An empty value means the user that starts the node. `workers` applies to all programs not listed
    here, except the watchdog, which always runs as the starting user. `renewal` runs the hooks,
    under its own account unless it is root. `validator` connects to hosts chosen by unauthenticated
    clients, and defaults to `workers`.
    """

    broker: str = ""
    console: str = ""
    gateway: str = ""
    renewal: str = ""
    workers: str = ""
    validator: str = ""

    @property
    def uses_separate_accounts(self) -> bool:
        """Whether this node's processes run as different users."""
        return self != UserAccountSettings()


class UnixAccount(msgspec.Struct, frozen=True):
    """A Unix account. `gid` is its primary group."""

    name: str
    uid: int
    gid: int


def get_account_name_for_program(users: UserAccountSettings, program: str) -> str:
    """Return a program's account name, or "" for the user that starts the node."""
    if program == Service.WATCHDOG.value:
        return ""
    name: str = getattr(users, _SETTING_BY_PROGRAM.get(program, "workers"))
    if not name and program == Service.VALIDATOR.value:
        return users.workers
    return name


def get_account_for_program(users: UserAccountSettings, program: str) -> UnixAccount:
    """Return the account that a program runs as. With `[users]`, the starting user is root.

    Raises:
        SettingsError: The account does not exist.
    """
    name = get_account_name_for_program(users, program)
    if name:
        return _lookup_user(name)
    return (
        _lookup_user("root")
        if users.uses_separate_accounts
        else UnixAccount("", os.geteuid(), os.getegid())
    )


def get_uids_by_service(users: UserAccountSettings) -> dict[Service, int]:
    """Return the UID that may act as each service.

    Raises:
        SettingsError: An account does not exist.
    """
    return {service: get_account_for_program(users, service.value).uid for service in Service}


def get_shared_primary_gid(users: UserAccountSettings) -> int:
    """Return the primary group that all accounts in `[users]` share.

    Raises:
        SettingsError: An account does not exist, or the primary groups differ.
    """
    configured = (
        users.broker,
        users.console,
        users.gateway,
        users.renewal,
        users.workers,
        users.validator,
    )
    names = sorted({name for name in configured if name})
    groups = {_lookup_user(name).gid for name in names}
    if len(groups) != 1:
        raise SettingsError(
            f"[users]: {', '.join(names)} do not have the same primary group",
            hint=f"groupadd certmesh; usermod -g certmesh {names[0]}, and repeat for the "
            "other accounts",
        )
    return groups.pop()


def _lookup_user(name: str) -> UnixAccount:
    try:
        entry = pwd.getpwnam(name)
    except KeyError:
        raise SettingsError(
            f"[users]: the account {name} does not exist on this machine",
            hint=f"useradd --system --gid certmesh --home-dir / --shell /usr/sbin/nologin {name}",
        ) from None
    return UnixAccount(entry.pw_name, entry.pw_uid, entry.pw_gid)
