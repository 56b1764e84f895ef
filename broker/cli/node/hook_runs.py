"""Read the hook log without a running node."""

import contextlib

from broker.common import path_checks
from broker.common.errors import MalformedMessageError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.console_api import HookRun
from broker.wire.json_files import decode_json


def read_runs(paths: Paths) -> list[HookRun]:
    """Return the logged runs, oldest first, skipping corrupt lines."""
    try:
        lines = paths.hook_log_file.read_bytes().splitlines()
    except OSError:
        return []
    runs = []
    for line in lines:
        with contextlib.suppress(MalformedMessageError):
            runs.append(decode_json(line, HookRun))
    return runs


def read_runs_of_current_hooks(paths: Paths, settings: Settings) -> list[HookRun]:
    """Return the runs of the hooks that are still in certmesh.toml or hooks.d, oldest first."""
    names = {hook.name for hook in settings.hook}
    # Files in hooks.d have names like `deploy/reload`.
    return [
        run
        for run in read_runs(paths)
        if run.hook in names or path_checks.is_file(paths.home / "hooks.d" / run.hook)
    ]


def describe_failure(run: HookRun) -> str:
    """Say how a failed run ended."""
    return "timed out" if run.timed_out else f"exited with status {run.exit}"
