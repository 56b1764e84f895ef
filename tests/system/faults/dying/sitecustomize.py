"""Loaded through PYTHONPATH to crash selected node processes, simulating a bug.

`DYING_DIRECTORY` holds control files named after supervisord programs. `NAME` contains the seconds
until the process exits, counted from when it reads its settings. `NAME.hog` contains an address
space limit in MiB, which the process then exceeds once. A process without a file is unaffected, so
deleting the file ends the fault.
"""

import os
import resource
import sys
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path

_SETTINGS_FILE = "certmesh.toml"
_MIB = 1024 * 1024


def _get_crash_control_file() -> Path | None:
    directory = os.environ.get("DYING_DIRECTORY", "")
    name = os.environ.get("SUPERVISOR_PROCESS_NAME", "")
    return Path(directory) / name if directory and name else None


def _read_number_from_file(path: Path) -> float | None:
    try:
        return float(path.read_text())
    except OSError:
        return None


def _run_after_settings_are_read(fault: Callable[[], None]) -> None:
    triggered: list[bool] = []

    def on_audit_event(event: str, arguments: tuple[object, ...]) -> None:
        if event == "open" and not triggered and str(arguments[0]).endswith(_SETTINGS_FILE):
            triggered.append(True)
            fault()

    sys.addaudithook(on_audit_event)


def _exhaust_memory(limit_bytes: int) -> None:
    """Cause a real `MemoryError` in the main thread by allocating beyond a new RLIMIT_AS."""
    resource.setrlimit(resource.RLIMIT_AS, (limit_bytes, limit_bytes))
    bytearray(limit_bytes)


def _schedule_configured_crashes() -> None:
    control_file = _get_crash_control_file()
    if control_file is None:
        return
    delay_s = _read_number_from_file(control_file)
    if delay_s is not None:
        timer = threading.Timer(delay_s, os._exit, (1,))
        timer.daemon = True
        _run_after_settings_are_read(timer.start)
    hog = control_file.with_name(f"{control_file.name}.hog")
    limit = _read_number_from_file(hog)
    if limit is not None:
        hog.unlink()
        _run_after_settings_are_read(partial(_exhaust_memory, int(limit) * _MIB))


_schedule_configured_crashes()

if "workers.shared.supervisord" in sys.orig_argv:
    # PYTHONPATH would stop supervisord from forking its programs. Forks keep `sys.path` and run
    # this file again.
    os.environ.pop("PYTHONPATH", None)
