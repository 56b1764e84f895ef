"""Keep a copy of the settings from the last start, in case a power failure empties the file.

An empty file is valid TOML and selects the defaults, so the node would silently listen on all
interfaces and run no hooks.
"""

import contextlib
import os
from pathlib import Path

from broker.cli.settings_storage import write_settings_file
from broker.common import path_checks
from broker.common.errors import SettingsError
from broker.common.runtime.files import write_atomic_keep_group_read
from broker.common.settings.loading import apply_environment_overrides, parse_settings
from broker.common.settings.sections import Settings
from broker.common.settings.toml_parsing import (
    InvalidTOMLError,
    parse_lenient_toml,
    read_settings_bytes,
    read_toml_text,
)


def get_settings_backup_path(file: Path) -> Path:
    return file.with_name(f".{file.name}.kept")


def back_up_settings(file: Path) -> None:
    """Back up the settings that the node is starting with. Failure does not block the start."""
    with contextlib.suppress(OSError):
        content = read_settings_bytes(file)
        copy = get_settings_backup_path(file)
        if content and not (path_checks.exists(copy) and copy.read_bytes() == content):
            write_atomic_keep_group_read(copy, content)


def restore_if_empty(file: Path) -> bool:
    """Restore an empty settings file from its backup copy; return whether it was restored.

    Raises:
        OSError: The copy could not be read.
        SettingsError: The file could not be written.
    """
    if (
        not path_checks.exists(file)
        or file.stat().st_size
        or not path_checks.exists(get_settings_backup_path(file))
    ):
        return False
    write_settings_file(file, get_settings_backup_path(file).read_bytes())
    return True


def load_valid_part_of_settings(file: Path) -> Settings:
    """Return the valid part of an invalid settings file, with defaults for the rest.

    If the file is not even TOML, the copy from the last start is used.
    """
    for source in (file, get_settings_backup_path(file)):
        try:
            raw = parse_lenient_toml(read_toml_text(source))
        except OSError, InvalidTOMLError:
            continue
        for variable, text in os.environ.items():
            with contextlib.suppress(SettingsError):
                raw = apply_environment_overrides(raw, {variable: text})
        valid = {name: _drop_invalid_keys(name, section) for name, section in raw.items()}
        return parse_settings({name: kept for name, kept in valid.items() if kept}, str(source))
    return Settings()


def _drop_invalid_keys(name: str, section: object) -> object:
    if _is_valid_section(name, section):
        return section
    kept: dict[str, object] = {}
    for key, value in section.items() if isinstance(section, dict) else ():
        if _is_valid_section(name, kept | {key: value}):
            kept[key] = value
    return kept


def _is_valid_section(name: str, section: object) -> bool:
    try:
        parse_settings({name: section}, "")
    except SettingsError:
        return False
    return True
