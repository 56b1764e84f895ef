"""Find the executables in `hooks.d`, and choose the default events for `[[hook]]` entries."""

import os
from codecs import BOM_UTF8
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from broker.common import path_checks

Stage = Literal["pre", "deploy", "post"]
STAGES: tuple[Stage, ...] = ("pre", "deploy", "post")

FIRST_LINE_MAX = 256
HOOK_FILE_TIMEOUT_MS = 30_000
"""Timeout for an executable in `hooks.d`, which cannot be configured individually."""


def list_hook_executables(home: Path, stage: Stage) -> list[tuple[str, Path]]:
    """Return the name (`deploy/10-copy`) and path of each hook of a stage, in run order."""
    try:
        files = sorted((home / "hooks.d" / stage).iterdir())
    except FileNotFoundError, NotADirectoryError:
        return []
    return [
        (f"{stage}/{file.name}", file)
        for file in files
        if _is_visible_non_backup_file(file) and os.access(file, os.X_OK)
    ]


def list_non_executable_hooks(home: Path) -> list[tuple[str, str]]:
    """Return a name and reason for each program in `hooks.d` that is not executable.

    Files that are neither scripts nor binaries, such as notes, are ignored.
    """
    directories = (home / "hooks.d" / stage for stage in STAGES)
    files = (
        file
        for directory in directories
        if path_checks.is_dir(directory)
        for file in sorted(directory.iterdir())
    )
    return [
        (f"{file.parent.name}/{file.name}", f"the file is not executable: chmod +x {file}")
        for file in files
        if _is_visible_non_backup_file(file)
        and not os.access(file, os.X_OK)
        and _has_shebang_or_elf_header(file)
    ]


def describe_shebang_problem(program: str) -> str:
    """Explain a byte-order mark or CRLF in a script's shebang line, or return "".

    The kernel's error for these problems does not name the cause.
    """
    first = _read_first_line(Path(program))
    if first.startswith(BOM_UTF8 + b"#!"):
        return (
            f"the script has a byte-order mark before #!: sed -i '1s/^\\xef\\xbb\\xbf//' {program}"
        )
    if first.startswith(b"#!") and first.endswith(b"\r\n"):
        return f"the script has Windows line endings: sed -i 's/\\r$//' {program}"
    return ""


def _has_shebang_or_elf_header(file: Path) -> bool:
    return _read_first_line(file).startswith((b"#!", BOM_UTF8 + b"#!", b"\x7fELF"))


def _read_first_line(file: Path) -> bytes:
    try:
        with file.open("rb") as opened:
            return opened.readline(FIRST_LINE_MAX)
    except OSError:
        return b""


def _is_visible_non_backup_file(file: Path) -> bool:
    """Return whether `file` is a regular file that is neither hidden nor an editor backup."""
    # Skip hidden files and editor backups, as certbot does.
    leftover = file.name.startswith(".") or file.name.endswith(("~", ".bak", ".orig", ".rej"))
    return not leftover and path_checks.is_file(file)


HookEvent = Literal["issued", "renewed", "revoked", "ca_changed", "crl_changed"]

DEFAULT_EVENTS: tuple[HookEvent, ...] = ("issued", "renewed")
RELOAD_EVENTS: tuple[HookEvent, ...] = (*DEFAULT_EVENTS, "ca_changed", "crl_changed")

_RELOAD_WORDS = frozenset(
    {
        *("reload", "force-reload", "reload-or-restart", "try-reload-or-restart", "graceful"),
        *("hup", "-hup", "sighup", "-sighup"),
    }
)
"""Arguments that indicate a reload, as in `systemctl kill --signal=HUP`."""


def get_default_hook_events(command: Sequence[str]) -> tuple[HookEvent, ...]:
    """Return the default events for a hook. Reload commands also run on CA and CRL changes."""
    words = " ".join(command).lower().replace("=", " ").split()
    return DEFAULT_EVENTS if _RELOAD_WORDS.isdisjoint(words) else RELOAD_EVENTS


def fill_in_default_hook_events(hooks: object) -> object:
    """Fill in the default `event` list of each `[[hook]]` entry that omits it.

    Malformed entries are left unchanged for settings validation to report.
    """
    if not isinstance(hooks, list):
        return hooks
    return [_add_default_events(hook) if isinstance(hook, dict) else hook for hook in hooks]


def _add_default_events(hook: Mapping[str, Any]) -> Mapping[str, Any]:
    command = hook.get("command")
    if "event" in hook or not isinstance(command, list):
        return hook
    return {**hook, "event": list(get_default_hook_events([str(word) for word in command]))}
