"""Determine whether the running sshd uses the mesh's user CA and revocation list.

The answer is `yes` only if the files say so for every connection, and sshd has loaded those files.
A file that the node may not read counts only while it is unchanged since root checked it.
"""

import re
from pathlib import Path

import msgspec

from broker.common.host import openssh, openssh_config, sshd
from broker.common.host.openssh import SSHServer
from broker.common.host.openssh_config import Config, Directive
from broker.common.sentences import Command, Sentence, Wording
from broker.wire.people.ssh_trust import SSHDirectiveState

COMMAND_LINE = Path("sshd's command line")
EFFECTS = {
    "RevokedKeys": "revoked users can log in",
    "TrustedUserCAKeys": "user certificates are refused",
    "AuthorizedPrincipalsFile": "--allow does not decide who can log in",
}
NOT_READ = "user certificates are refused, and revoked keys in authorized_keys still work"


class SSHFileUsage(msgspec.Struct, frozen=True):
    """Whether sshd uses our files. `problem` and `hint` are set if someone should act."""

    user_ca: SSHDirectiveState = "unknown"
    user_krl: SSHDirectiveState = "unknown"
    problem: str = ""
    hint: Wording = ""


def read_config(daemon: sshd.Daemon, planned: dict[Path, str] | None = None) -> Config:
    """Read the configuration that sshd would load now, starting with its `-o` options."""
    config = openssh_config.read(daemon.config_file, planned)
    options = (re.fullmatch(r"-o\s*(\w+)[\s=]+(.*)", argument) for argument in daemon.arguments)
    config.directives[:0] = (
        Directive(option[1].lower(), option[2], COMMAND_LINE, 0, ()) for option in options if option
    )
    return config


def is_unchanged_since_enable(server: SSHServer, daemon: sshd.Daemon) -> bool:
    """Return whether the configuration is still the one that root checked and had sshd load."""
    recorded = server.change_times_ns
    return (
        bool(recorded)
        and daemon.arguments == server.arguments
        and all(openssh_config.get_change_time_ns(path) == at for path, at in recorded.items())
    )


def list_unloaded_changes(server: SSHServer, daemon: sshd.Daemon, config: Config) -> list[Path]:
    """Return the paths that changed after sshd last loaded them, as far as that can be seen."""
    loaded_ns = sshd.get_load_time_ns(server.pid_file)
    # Comparing times alone would fail after a boot with a clock that is behind.
    if not daemon.pid or not loaded_ns or is_unchanged_since_enable(server, daemon):
        return []
    return [p for p in config.paths if (openssh_config.get_change_time_ns(p) or 0) > loaded_ns]


def check(
    server: SSHServer, daemon: sshd.Daemon | None, confirmed_load_ns: int = 0
) -> SSHFileUsage:
    """Check a host that accepts user certificates.

    `confirmed_load_ns` is sshd's load time at an earlier check that found no problem. Until sshd
    loads its files again, a harmless change to them then leaves the answer as it was.
    """
    if daemon is None:
        return SSHFileUsage(
            problem="sshd is not running, or this node cannot see it", hint="start sshd"
        )
    config = read_config(daemon)
    is_checked = is_unchanged_since_enable(server, daemon)
    if config.unreadable and not is_checked:
        return SSHFileUsage(
            problem=f"cannot tell whether sshd enforces revocations without {config.unreadable[0]}",
            hint=Sentence(t"let all users read it, or check it as root: {openssh.ENABLE_HINT}"),
        )
    usage = SSHFileUsage("yes", "yes") if config.unreadable else _check_directives(config, daemon)
    if not daemon.pid:  # no process shows with which options systemd starts sshd
        return SSHFileUsage(problem=usage.problem, hint=usage.hint)
    loaded_ns = sshd.get_load_time_ns(server.pid_file)
    is_loaded = is_checked or (loaded_ns and not list_unloaded_changes(server, daemon, config))
    if is_loaded or (loaded_ns and loaded_ns == confirmed_load_ns and not usage.problem):
        return usage
    return SSHFileUsage(
        problem=usage.problem
        or "cannot tell whether sshd enforces revocations, because its configuration has changed",
        hint=usage.hint or (Command(daemon.reload_command) if loaded_ns else openssh.ENABLE_HINT),
    )


def _check_directives(config: Config, daemon: sshd.Daemon) -> SSHFileUsage:
    trusted = config.find("TrustedUserCAKeys")
    in_effect = (config.find_default("TrustedUserCAKeys"), *(d for d in trusted if any(d.blocks)))
    uses_ca = any(entry and str(openssh.USER_CAS) in entry.arguments for entry in in_effect)
    user_ca: SSHDirectiveState = "yes" if uses_ca else "no"
    for keyword, effect in EFFECTS.items():
        user_krl: SSHDirectiveState = "no" if keyword == "RevokedKeys" else "yes"
        if (default := config.find_default(keyword)) is None:
            result = effect if uses_ca else NOT_READ
            problem = f"sshd does not read {openssh.SERVER_DROP_IN}, so {result}"
            return SSHFileUsage(user_ca, user_krl, problem, _advise_drop_in(daemon))
        # A value in a Match block overrides the default, wherever that is.
        for entry in (default, *(entry for entry in config.find(keyword) if any(entry.blocks))):
            if openssh.USER_DIRECTIVES[keyword] not in entry.arguments:
                problem = f"{entry.location} overrides {keyword}, so {effect}"
                return SSHFileUsage(
                    user_ca, user_krl, problem, f"remove it, then: {daemon.reload_command}"
                )
    return SSHFileUsage(user_ca, "yes")


def _advise_drop_in(daemon: sshd.Daemon) -> Wording:
    """`ssh enable` writes the drop-in again, but does not edit sshd's main file."""
    planned = read_config(daemon, {openssh.SERVER_DROP_IN: ""})
    if openssh.SERVER_DROP_IN in planned.paths:
        return openssh.ENABLE_HINT
    line = f"Include {openssh.SERVER_DROP_IN}"
    return Sentence(
        t"make `{line}` the first line of {daemon.config_file}, then: {openssh.ENABLE_HINT}"
    )
