"""Check that a key holder under the system unit can write to its `backup.directory`."""

import os
from collections.abc import Iterator

from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.cli.service import backup_directory
from broker.common import path_checks
from broker.common.errors import SettingsError
from broker.common.sentences import Sentence, with_sudo

NAME = "disk"


def check(node: DoctorContext) -> Iterator[Finding]:
    """Yield a warning if the next backup would fail."""
    value = node.settings.backup.directory
    directory = backup_directory.resolve(node.cli.home, value)
    if directory is None or not path_checks.exists(node.paths.authority):
        return
    if (unit := backup_directory.find_unit(node.cli.home)) is None:
        return
    try:
        backup_directory.check(unit, directory)
    except SettingsError as error:
        yield Finding(NAME, "warn", error.detail, error.marked_hint)
        return
    command = with_sudo(backup_directory.format_command(node.cli, value))
    if not os.access(directory, os.W_OK | os.X_OK):
        detail = f"backups fail, because {directory} is missing or not writable"
        yield Finding(
            NAME, "warn", detail, Sentence(t"mount its disk; if it is mounted, run: {command}")
        )
    elif backup_directory.is_blocked_by_sandbox(unit, directory):
        detail = f"backups fail, because the sandbox of {unit.name} protects {directory}"
        yield Finding(NAME, "warn", detail, command)
