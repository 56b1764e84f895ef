"""What the system unit's sandbox hides from a node, and a way to run a command inside it."""

import re
from collections.abc import Iterator
from pathlib import Path

from broker.cli.node.system_tools import run_system_command
from broker.cli.service.unit import SystemdUnit

HIDDEN_DIRECTORIES = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")  # noqa: S108 (rejected, not used)
"""Directories that ProtectHome and PrivateTmp hide from the system unit."""

_LIFECYCLE_SETTING = re.compile(
    r"Exec(Start|Stop|Reload|Condition)|Type=|Restart|RemainAfterExit|PIDFile|Notify|Watchdog"
    r"|Standard(Input|Output|Error)|SuccessExitStatus|Sockets"
    r"|(Runtime|State|Cache|Logs|Configuration)Directory"
)
"""Settings that belong to the node's own process.

For a second unit, systemd would reset the owners in the node's directories, or remove them.
"""

_RUN_IN_UNIT = """
directory=$(mktemp -d /run/certmesh.XXXXXXXX) || exit
unit=${directory##*/}.service
trap '{ systemctl stop "$unit"; systemctl reset-failed "$unit"; } 2>/dev/null
    rm -r "$directory"' EXIT
trap 'exit 130' HUP INT TERM
systemd-run --quiet --unit="$unit" --service-type=oneshot \\
    -p "StandardOutput=file:$directory/out" -p "StandardError=file:$directory/err" "$@"
started=$?
cat "$directory/out"
cat "$directory/err" >&2
status=$(systemctl show --property=ExecMainStatus --value "$unit")
exit $((status ? status : started))
"""
"""Does the work of `systemd-run --wait --pipe`, which needs the system bus."""


def is_hidden(path: Path) -> bool:
    """Return whether the unit's default sandboxing hides `path` from the node."""
    return any(path.is_relative_to(hidden) for hidden in HIDDEN_DIRECTORIES)


def is_relaxed(unit: SystemdUnit) -> bool:
    """Return whether a drop-in lifts a restriction on hidden directories or setuid programs."""
    properties = "--property=ProtectHome,PrivateTmp,NoNewPrivileges"
    command = unit.build_systemctl_command("show", unit.name, properties, "--value")
    return not {"no", "read-only"}.isdisjoint(run_system_command(command).split())


def build_command_prefix(unit: SystemdUnit) -> list[str]:
    """Return the words that root puts before a command to run it as `unit` would.

    The command gets the user, environment and sandbox of the unit and its drop-ins.
    """
    text = run_system_command(unit.build_systemctl_command("cat", unit.name))
    properties = [
        f"--property={setting}"
        for setting in _iter_service_settings(text)
        if not _LIFECYCLE_SETTING.match(setting)
    ]
    return ["/bin/sh", "-c", _RUN_IN_UNIT, "sh", *properties, "--"]


def _iter_service_settings(text: str) -> Iterator[str]:
    """Yield each `Key=value` of the [Service] sections, in order (systemd.syntax(7))."""
    lines = (line.strip() for line in text.splitlines())
    uncommented = "\n".join(line for line in lines if not line.startswith(("#", ";")))
    section = ""
    for line in uncommented.replace("\\\n", " ").splitlines():
        key, equals, value = line.partition("=")
        if line.startswith("["):
            section = line
        elif equals and section == "[Service]":
            yield f"{key.strip()}={value.strip()}"
