"""Manage the polkit rules that allow hooks to run `systemctl`.

A system node and its hooks run as an unprivileged user. To reload a service, a hook needs
permission for one action on its units, which systemd then performs as the unit specifies. Only root
may approve and write a rule, because the node's user controls the settings.
"""

import json
import os
import pwd
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from urllib.parse import quote

import msgspec

from broker.cli.node.privileges import ROOT, run_as_root_if_started_as_root
from broker.cli.node.system_tools import (
    TOOL_PATH,
    build_executable_search_path,
    relocate_path_under_root,
    run_system_command,
)
from broker.common import errors, path_checks
from broker.common.host import distro
from broker.common.host.systemd import ROOT_VARIABLE, is_systemd_running
from broker.common.runtime.files import write_atomic
from broker.common.sentences import Command, Wording
from broker.common.settings.sections import Settings

RULES = Path("/etc/polkit-1/rules.d")
OLDER_POLKIT = Path("/etc/polkit-1/localauthority")
"""Present in old polkit versions without a rules directory, as on Ubuntu 22.04."""
PREFIX = "60-certmesh-"
FILE_MODE = 0o644
ACTION = "org.freedesktop.systemd1.manage-units"
PKCHECK_DENIED = (1, 2)
"""The exit statuses of pkcheck(1) for "not authorized" and "needs authentication"."""
PKCHECK_TIMEOUT_S = 30
SYSTEMCTL = "systemctl"
VERBS = {
    "reload": "reload",
    "restart": "restart",
    "try-restart": "try-restart",
    "reload-or-restart": "reload-or-restart",
    "try-reload-or-restart": "reload-or-try-restart",
    "start": "start",
    "kill": "kill",
}
"""Maps each systemctl(1) command to the verb that systemd passes to polkit."""
OPTIONS_WITH_VALUE = frozenset({"-s", "--signal", "--kill-whom", "--kill-who", "--job-mode"})
"""systemctl options that may take the next argument as their value."""

RULE_TEMPLATE = """\
// Written by `certmesh hook`, and removed by `certmesh hook remove`.
polkit.addRule(function (action, subject) {{
    if (action.id == "org.freedesktop.systemd1.manage-units" &&
        action.lookup("verb") == {verb} && {units}.indexOf(action.lookup("unit")) >= 0 &&
        subject.user == {user}) {{
        return polkit.Result.YES;
    }}
}});
"""


class PolkitGrant(msgspec.Struct, frozen=True):
    """Permission for `user` to run the systemctl command `verb` on `units`."""

    user: str
    verb: str
    units: tuple[str, ...]

    @property
    def description(self) -> str:
        """The permission as shown to the user."""
        return f"{self.user} may {self.verb} {', '.join(self.units)}"

    @property
    def rule(self) -> str:
        """The permission as a polkit(8) rule."""
        verb = json.dumps(VERBS[self.verb])
        user = json.dumps(self.user)
        return RULE_TEMPLATE.format(verb=verb, units=json.dumps(self.units), user=user)


def get_hook_user_name(settings: Settings) -> str:
    """Return the user that runs this node's hooks, or an empty string if it is root."""
    uid = os.geteuid()
    if settings.users.renewal or uid == ROOT:
        return settings.users.renewal
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def check_hook_can_run_as_user(settings: Settings, user: str, hint: str = "") -> None:
    """Check that this node can run a hook as `user`.

    Raises:
        ConflictError: Hooks run as a different non-root user, which cannot switch users.
    """
    current_user = get_hook_user_name(settings)
    if user and current_user and user != current_user:
        raise errors.ConflictError(
            f"this node's hooks run as {current_user} and cannot run as {user}",
            hint=hint
            or "omit --user and use systemd instead: hook add NAME -- systemctl reload SERVICE",
        )


def find_polkit_grant_for_command(settings: Settings, command: Sequence[str]) -> PolkitGrant | None:
    """Return the polkit permission that a hook's command needs, or None if it needs none.

    Raises:
        ConflictError: The systemctl command is unsupported or names no unit.
    """
    user = get_hook_user_name(settings)
    return parse_grant(user, command) if user and _runs_systemctl(command) else None


def is_grantable(command: Sequence[str]) -> bool:
    """Return whether a command is the system's systemctl with an action that a rule can permit."""
    program = Path(command[0])
    if program.is_absolute() and str(program.parent) not in TOOL_PATH.split(os.pathsep):
        return False
    verb, *units = (*_iter_positional_arguments(command[1:]), "")
    return _runs_systemctl(command) and verb in VERBS and any(units)


def _runs_systemctl(command: Sequence[str]) -> bool:
    return Path(command[0]).name == SYSTEMCTL and "--user" not in command


def parse_grant(user: str, command: Sequence[str]) -> PolkitGrant:
    """Return the permission that `user` needs for a systemctl command.

    Raises:
        ConflictError: The systemctl command is unsupported or names no unit.
    """
    args = command[1:]
    verb, *units = (*_iter_positional_arguments(args), "")
    if verb not in VERBS or not any(units):
        raise errors.ConflictError(
            f"cannot create a polkit rule for this command: systemctl {' '.join(args)}",
            hint=f"use one of {', '.join(VERBS)}, followed by a unit name",
        )
    return PolkitGrant(user, verb, tuple(filter(None, units)))


def install_polkit_rule_for_hook(home: Path, hook: str, grant: PolkitGrant) -> PolkitGrant:
    """Write the polkit rule for a hook, and return the grant with canonical unit names.

    Raises:
        ForbiddenError: The caller is not root.
        UnavailableError: polkit is missing or too old.
        StorageError: The rule cannot be written.
    """
    with run_as_root_if_started_as_root() as is_root:
        if not is_root:
            raise errors.ForbiddenError(
                f"only root can grant this permission: {grant.description}",
                hint=Command(f"sudo certmesh --home {shlex.quote(str(home))} hook allow {hook}"),
            )
        file = get_rule_file_path(home, hook)
        require_rules_dir(
            grant, Command(f"sudo certmesh --home {shlex.quote(str(home))} hook allow {hook}")
        )
        canonical = PolkitGrant(
            grant.user, grant.verb, tuple(map(_resolve_canonical_unit_name, grant.units))
        )
        try:
            write_atomic(file, canonical.rule.encode(), FILE_MODE)
        except OSError as error:
            raise errors.StorageError(
                f"cannot write {file}: {error.strerror}",
                hint=t"fix the problem, then run "
                t"{Command(f'sudo certmesh --home {shlex.quote(str(home))} hook allow {hook}')}",
            ) from None
    return canonical


def require_rules_dir(grant: PolkitGrant, retry: Wording) -> None:
    """Raise `UnavailableError` if polkit is not installed or too old. `retry` ends the hint."""
    if path_checks.is_dir(_get_polkit_rules_dir()):
        return
    if path_checks.is_dir(relocate_path_under_root(_get_alternate_root_dir(), OLDER_POLKIT)):
        raise errors.UnavailableError(
            f"polkit is older than 0.106 and cannot let {grant.user} {grant.verb} only specific "
            "units; no rule was added",
            hint="use a systemd path unit instead, which needs no permission (see "
            '"Hosts with an old polkit" in docs/reference/renewal.md)',
        )
    raise errors.UnavailableError(
        f"polkit is not installed, so {grant.user} cannot {grant.verb} any unit",
        hint=t"{distro.format_install_hint('polkit')}, then: {retry}",
    )


def is_denied(grant: PolkitGrant) -> bool:
    """Ask polkit, so that an administrator's own rules count. False if that cannot be done.

    Only root may ask about a unit, and only on behalf of a running process.
    """
    with run_as_root_if_started_as_root() as is_root:
        if not is_root or grant.user == "root" or not is_systemd_running():
            return False
        if (pkcheck := shutil.which("pkcheck", path=build_executable_search_path())) is None:
            return True
        try:
            with subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE, user=grant.user) as subject:
                question = [pkcheck, "--action-id", ACTION, "--process", str(subject.pid)]
                question += ["--detail", "verb", VERBS[grant.verb], "--detail", "unit"]
                return any(
                    _run_pkcheck([*question, _resolve_canonical_unit_name(unit)]) in PKCHECK_DENIED
                    for unit in grant.units
                )
        except KeyError, OSError, subprocess.TimeoutExpired:
            return False


def _run_pkcheck(command: list[str]) -> int:
    return subprocess.run(  # noqa: S603 (an argument list, no shell)
        command, capture_output=True, timeout=PKCHECK_TIMEOUT_S, check=False
    ).returncode


def remove_polkit_rule_for_hook(home: Path, hook: str) -> bool:
    """Remove a hook's polkit rule if it exists. Return False if the caller is not root.

    Raises:
        StorageError: The rule cannot be removed.
    """
    file = get_rule_file_path(home, hook)
    with run_as_root_if_started_as_root() as is_root:
        try:
            if is_root and file in list_rule_files(home):
                file.unlink()
        except OSError as error:
            raise errors.StorageError(f"cannot remove {file}: {error.strerror}") from None
    return is_root


def list_rule_files(home: Path) -> list[Path]:
    """Return the rule files for all of a node's hooks. Only root can list them."""
    return sorted(_get_polkit_rules_dir().glob(f"{PREFIX}*{_build_rule_filename_suffix(home)}"))


def get_rule_file_path(home: Path, hook: str) -> Path:
    return (
        _get_polkit_rules_dir()
        / f"{PREFIX}{quote(hook, safe='')}{_build_rule_filename_suffix(home)}"
    )


def _get_polkit_rules_dir() -> Path:
    return relocate_path_under_root(_get_alternate_root_dir(), RULES)


def _get_alternate_root_dir() -> Path | None:
    root = os.environ.get(ROOT_VARIABLE, "")
    return Path(root) if root else None


def _build_rule_filename_suffix(home: Path) -> str:
    """Return the file name suffix that identifies a node's rules: its resolved home path."""
    return f"@{quote(os.path.realpath(home), safe='')}.rules"


def _iter_positional_arguments(args: Sequence[str]) -> Iterator[str]:
    """Yield the arguments that are neither options nor option values."""
    previous = ""
    for arg in args:
        if not arg.startswith("-") and previous not in OPTIONS_WITH_VALUE:
            yield arg
        previous = arg


def _resolve_canonical_unit_name(unit: str) -> str:
    """Return a unit's canonical name: `mysql` may be an alias of `mariadb.service`."""
    try:
        unit_id = run_system_command([SYSTEMCTL, "show", "--property=Id", "--value", unit]).strip()
    except errors.InternalError, errors.UnavailableError:
        unit_id = ""
    return unit_id or (unit if "." in unit else f"{unit}.service")
