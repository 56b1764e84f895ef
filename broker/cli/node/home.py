"""Prepare a node's directory for `init` and `join`: settings, supervisord.conf, subdirectories.

An existing certmesh.toml belongs to the user, so it is kept and only missing keys are added.
`NodeHome.undo` reverts the changes, so that a failed attempt does not block the next one.
"""

import contextlib
import errno
import os
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click
import msgspec

from broker.cli.context import SETTINGS_FILE
from broker.cli.node import settings_file
from broker.cli.node.supervisord_conf import SUPERVISORD_CONF, write_supervisord_conf
from broker.cli.settings_storage import write_settings_file
from broker.common import path_checks
from broker.common.errors import ConflictError, MeshExistsError, SettingsError
from broker.common.runtime.files import ensure_private_directory
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.sentences import Command, Sentence
from broker.common.settings.loading import get_setting_types, load_settings, parse_settings
from broker.common.settings.sections import Settings
from broker.common.settings.values import parse_new_setting

PRIVATE_UMASK = 0o077
HEADER = """\
# certmesh settings for this host. Only values that differ from the defaults appear here.
# `certmesh config show` prints all values; `certmesh config schema` lists the valid keys.
# Durations need a unit: "90s", "5m", "12h", "30d". Unknown keys are errors.
"""
_NODE_ENTRIES = frozenset(
    {
        *(SETTINGS_FILE, SUPERVISORD_CONF, "log", "run", "hooks.d", "ca", "certs"),
        *("ledger.db", "ledger.archive"),
    }
)
_IGNORED_ENTRIES = frozenset({"lost+found", "timer"})
"""`service install --timer` may write `timer` before the host joins."""

NODE_NAME_KEY = ("node", "name")
SettingValues = Mapping[tuple[str, str], Any]
"""Maps (section, key) to a setting's value."""


class NodeHome(msgspec.Struct):
    """A prepared node directory, with the state needed to undo the preparation."""

    paths: Paths
    settings: Settings
    original_settings: bytes | None
    created_files: list[Path] = msgspec.field(default_factory=list)

    def undo_config_file_changes(self) -> None:
        """Restore the settings file and remove any supervisord.conf created by the preparation.

        Does nothing once a membership file exists: the node is enrolled, whatever failed later.
        """
        if path_checks.exists(self.paths.membership):
            return
        if self.original_settings is None:
            self.paths.settings.unlink(missing_ok=True)
        elif self.paths.settings.read_bytes() != self.original_settings:
            write_settings_file(self.paths.settings, self.original_settings)
        for path in self.created_files:
            path.unlink(missing_ok=True)
        for directory in (self.paths.run, self.paths.log, self.paths.home):
            # Remove only empty directories, to keep the logs of the failed attempt.
            with contextlib.suppress(OSError):
                directory.rmdir()


def prepare_node_home_directory(
    home: Path, requested: SettingValues, defaults: SettingValues, *, renames: bool = False
) -> NodeHome:
    """Create or update the node's directory, settings file and supervisord.conf.

    Args:
        home: The directory, which is created if missing.
        requested: Settings from command-line options. They must not contradict the file.
        defaults: Settings to write unless the file already sets them.
        renames: Whether the requested node name replaces the one in the file.

    Raises:
        MeshExistsError: The node already belongs to a mesh. Nothing was changed.
        ConflictError: The directory contains unrelated files.
        SettingsError: A setting is unknown or invalid, or the path is too long for a socket.
        click.UsageError: An option contradicts the file.
    """
    check_not_enrolled(home)
    check_no_unrelated_files(home)
    file = home / SETTINGS_FILE
    original_text = text = (
        settings_file.read_settings_text(file) if path_checks.exists(file) else ""
    ) or HEADER
    original_content = file.read_bytes() if path_checks.exists(file) else None
    if (
        renames
        and settings_file.parse_toml(text, str(file)).get("node", {}).get("name")
        != requested[NODE_NAME_KEY]
    ):
        text = settings_file.remove_toml_key(text, *NODE_NAME_KEY)
    text = _add_missing_settings_to_toml(text, file, requested, defaults)
    source = str(file) if original_content else "--setting"
    paths = resolve_node_paths(file, parse_settings(settings_file.parse_toml(text, source), source))
    for directory in (home, paths.run, paths.log, paths.data):
        ensure_private_directory(directory)
    if not original_content or text != original_text:
        write_settings_file(file, text.encode())
    prepared = NodeHome(
        paths=paths, settings=load_settings(file), original_settings=original_content
    )
    had_supervisord_conf = path_checks.exists(paths.supervisord)
    if write_supervisord_conf(paths, prepared.settings) and not had_supervisord_conf:
        prepared.created_files.append(paths.supervisord)
    return prepared


def ensure_runtime_directories(paths: Paths) -> None:
    """Create the run and log directories that supervisord needs, if they are missing.

    A copied home often lacks them, and a `run_dir` under /run disappears at every boot.

    Raises:
        SettingsError: A directory cannot be created.
    """
    for directory in (paths.run, paths.log):
        if path_checks.is_dir(directory):
            continue
        try:
            ensure_private_directory(directory)
        except OSError as error:
            raise SettingsError(
                f"cannot create {directory}: {error.strerror}",
                hint=f"check the path and its permissions: ls -ld {directory.parent} {directory}",
            ) from None


def reject_read_only_directories(paths: Paths) -> None:
    """Raise `OSError` if a directory that a running node writes to is mounted read-only."""
    for directory in (paths.run, paths.log, paths.data):
        if path_checks.is_dir(directory) and os.statvfs(directory).f_flag & os.ST_RDONLY:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS), directory)


def check_not_enrolled(home: Path) -> None:
    """Raise `MeshExistsError` if the node in `home` already belongs to a mesh."""
    file = home / SETTINGS_FILE
    if not path_checks.exists(file):
        return
    paths = resolve_node_paths(file, load_settings(file))
    if path_checks.exists(paths.membership):
        command = Command(f"certmesh --home {shlex.quote(str(home))}")
        reset_hint = (
            Sentence(
                t"to destroy that mesh and start over, run {command} ca destroy, then retry; if "
                t"this host was revoked, run {command} leave instead"
            )
            if path_checks.exists(paths.authority)
            else Sentence(
                t"if that mesh no longer accepts this host, run {command} join --again INVITE"
            )
        )
        raise MeshExistsError(
            f"the node in {home} already belongs to a mesh; nothing was changed",
            hint=t"see {command} status; {reset_hint}; for a second node, use a different --home",
        )


def parse_setting_options(options: tuple[str, ...]) -> dict[tuple[str, str], Any]:
    """Parse `--setting section.key=value` options. Values are read as by `config set`.

    Raises:
        click.UsageError: An option is malformed.
        SettingsError: A value does not have the type of its setting.
    """
    requested: dict[tuple[str, str], Any] = {}
    for option in options:
        name, equals, value = option.partition("=")
        section, dot, key = name.strip().partition(".")
        if not (equals and dot and section.isidentifier() and key.isidentifier()):
            raise click.UsageError(f'--setting must be section.key=value, not "{option}"')
        name = f"{section}.{key}"
        try:  # an unknown key is reported when the settings are validated
            kind = get_setting_types().get(name, str)
            requested[section, key] = parse_new_setting(name, kind, value)
        except ValueError as error:
            raise SettingsError(f"--setting {name}: {error}", hint="correct the value") from None
    return requested


def _add_missing_settings_to_toml(
    text: str, file: Path, requested: SettingValues, defaults: SettingValues
) -> str:
    """Return the settings text with any missing `requested` and `defaults` keys added."""
    raw = settings_file.parse_toml(text, str(file))
    # Iterate in reverse because each key is inserted directly below its section heading.
    for (section, key), value in reversed({**defaults, **requested}.items()):
        current = raw.get(section, {}).get(key)
        if current is None:
            text = settings_file.add_toml_key(text, section, key, value)
        elif (section, key) in requested and current != convert_tuple_to_toml_list(value):
            raise click.UsageError(
                f"{file} already sets {section}.{key} = {current!r}: "
                "edit the file or omit the option"
            )
    return text


def convert_tuple_to_toml_list(value: Any) -> Any:
    """Convert a tuple to a list so that it compares equal to a parsed TOML value."""
    return list(value) if isinstance(value, tuple) else value


def check_no_unrelated_files(home: Path) -> None:
    """Reject a `home` that holds unrelated files, since its permissions will be restricted."""
    if not path_checks.exists(home):
        return
    if not path_checks.is_dir(home):
        raise ConflictError(f"{home} is not a directory", hint="specify a different --home")
    names = {
        entry.name for entry in home.iterdir() if not entry.name.startswith(".")
    } - _IGNORED_ENTRIES
    if names and not names & _NODE_ENTRIES:
        raise ConflictError(
            f"{home} is not empty and does not contain a certmesh node",
            hint="specify a new or empty directory with --home",
        )
