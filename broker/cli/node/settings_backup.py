"""Keep a copy of the settings from the last start, in case a power failure empties the file.

An empty file is valid TOML and selects the defaults, so the node would silently listen on all
interfaces and run no hooks.
"""

import contextlib
from pathlib import Path

from broker.runtime.files import write_atomic_keep_group_read
from broker.runtime.toml_parsing import read_settings_bytes


def get_settings_backup_path(file: Path) -> Path:
    """Return the path of a settings file's backup copy."""
    return file.with_name(f".{file.name}.kept")


def back_up_settings(file: Path) -> None:
    """Back up the settings that the node is starting with. Failure does not block the start."""
    with contextlib.suppress(OSError):
        content, copy = read_settings_bytes(file), get_settings_backup_path(file)
        if content and not (copy.exists() and copy.read_bytes() == content):
            write_atomic_keep_group_read(copy, content)


def restore_empty_settings_from_backup(file: Path) -> bool:
    """Restore an empty settings file from its backup copy; return whether it was restored.

    Raises:
        OSError: The file could not be written.
    """
    if not file.exists() or file.stat().st_size or not get_settings_backup_path(file).exists():
        return False
    write_atomic_keep_group_read(file, get_settings_backup_path(file).read_bytes())
    return True
