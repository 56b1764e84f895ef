"""Common entry point of every process: arguments, settings, privileges and exit status."""

import gc
import os
import resource
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from broker.common import rehearsal
from broker.common.errors import SettingsError
from broker.common.runtime import restart_backoff
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.logs import log_crash
from broker.common.runtime.parent_death import die_with_parent
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.runtime.privileges import (
    NO_PRIVILEGES,
    RequiredPrivileges,
    disable_memory_dumps,
    drop_privileges,
)
from broker.common.settings.loading import load_settings
from broker.common.settings.sections import Settings

ONCE = "--once"
FOREGROUND = "--foreground"
MANAGED = "--managed"
GC_THRESHOLDS = (10_000, 10, 50)
"""Collect rarely: there is little cyclic garbage, and a large mesh has many live objects."""
DESCRIPTORS_MAX = 65_536
DESCRIPTORS_MIN = 512
"""A broker with ten workers uses about 50. With a lower limit, `FDGuard` has no headroom."""


def run_process(
    main: Callable[[Settings, Paths], int],
    argv: Sequence[str] | None = None,
    privileges: RequiredPrivileges = NO_PRIVILEGES,
    *,
    runs_in_rehearsal: bool = False,
) -> int:
    """Run `main` as one of a node's processes and return its exit status.

    Usage: `python -m PACKAGE SETTINGS [--once] [--foreground]`. Either flag means that a user
    started the process, so it does not exit with its parent and keeps the user's privileges.
    `certmesh sync` adds `--managed`, which cancels that meaning.

    In a rehearsal of a restore, only a program that sets `runs_in_rehearsal` starts.
    """
    args = list(sys.argv[1:] if argv is None else argv)
    flags = {arg for arg in args if arg in (ONCE, FOREGROUND, MANAGED)}
    is_managed = not flags or MANAGED in flags
    positional = [arg for arg in args if arg not in flags]
    if len(positional) != 1 or positional[0].startswith("-"):
        sys.stderr.write(f"usage: python -m PACKAGE SETTINGS [{ONCE}] [{FOREGROUND}]\n")
        return Exit.USAGE
    os.umask(0o077)
    try:
        disable_memory_dumps()
        if is_managed:
            die_with_parent()
            restart_backoff.wait_for_restart_backoff(Path(positional[0]).parent)
        settings = load_settings(Path(positional[0]))
        paths = resolve_node_paths(Path(positional[0]), settings)
        if not runs_in_rehearsal:
            _reject_rehearsal(paths)
        _raise_descriptor_limit()
        if is_managed:
            restart_backoff.record_loaded_settings_checksums(paths.home, settings)
            drop_privileges(privileges, paths, settings)
        gc.freeze()  # imported objects are permanent, so exclude them from collections
        gc.set_threshold(*GC_THRESHOLDS)
        return main(settings, paths)
    except SettingsError as error:
        hint = f" ({error.hint})" if error.hint else ""
        sys.stderr.write(f"certmesh: {error.detail}{hint}\n")
        return Exit.SETTINGS
    except KeyboardInterrupt:
        return Exit.INTERRUPTED
    except Exception as error:  # noqa: BLE001 (top level: log the exception and exit)
        log_crash(error)
        return Exit.FAILED


def has_once_flag(argv: Sequence[str] | None = None) -> bool:
    """Return whether `--once` was given."""
    return ONCE in (sys.argv[1:] if argv is None else argv)


def _reject_rehearsal(paths: Paths) -> None:
    if paths.is_rehearsal:
        refusal = rehearsal.build_refusal("run this program")
        raise SettingsError(refusal.detail, hint=refusal.marked_hint)


def _raise_descriptor_limit() -> None:
    """Raise the soft descriptor limit, because libzmq aborts the process when it runs out.

    Raises:
        SettingsError: The hard limit is too low.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < DESCRIPTORS_MIN:
        raise SettingsError(
            f"the open file limit is {hard}, but at least {DESCRIPTORS_MIN} is required",
            hint="raise the limit with `ulimit -Hn`, or with LimitNOFILE= in the systemd unit",
        )
    limit = DESCRIPTORS_MAX if hard == resource.RLIM_INFINITY else min(hard, DESCRIPTORS_MAX)
    if soft != resource.RLIM_INFINITY and soft < limit:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
