"""Timer mode: a member that has no running processes between runs of `certmesh sync`.

`sync` records its interval in the node's data directory, and `up` removes that record. While it
exists, the commands in `COMMANDS_THAT_START_THE_NODE` run the node for as long as they need it.
"""

import contextlib
import fcntl
import os
import select
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import msgspec

from broker.cli.node.home import ensure_runtime_directories, reject_read_only_directories
from broker.cli.node.subprocesses import read_log_tail
from broker.cli.node.supervisor import Supervisor
from broker.common import path_checks
from broker.common.clock import boottime_ms
from broker.common.errors import ConflictError, DeadlineError, InternalError
from broker.common.runtime.files import FILE_MODE, write_atomic
from broker.common.runtime.paths import Paths
from broker.wire.processes.helper_error import HelperProcessErrorOutput
from broker.wire.processes.timer import API_REQUEST_FILE, RUN_VARIABLE, SyncParameters, SyncResult

MODULE = "workers.shared.supervisord.timer_run"
COMMANDS_THAT_START_THE_NODE = frozenset({"status", "doctor", "cert", "hook", "ssh"})
DEFAULT_INTERVAL_S = 900
RUN_TIMEOUT_MS = 600_000
"""Leaves time for slow hooks and for the probes of a device that reboots."""
LOCK_POLL_INTERVAL_MS = 100
API_TIMEOUT_MS = 60_000


def read_sync_timer_interval_s(paths: Paths) -> int:
    """Return the interval between runs, or 0 if this node is not in timer mode."""
    try:
        return int(paths.timer.read_bytes()[:16])
    except FileNotFoundError:
        return 0
    except ValueError:
        return DEFAULT_INTERVAL_S


def record_timer_run_and_interval(paths: Paths, every_s: int) -> None:
    """Put the node in timer mode. The file's modification time is that of the last run."""
    if read_sync_timer_interval_s(paths) == every_s:
        paths.timer.touch()
    else:
        write_atomic(paths.timer, b"%d\n" % every_s)


@contextlib.contextmanager
def hold_timer_run_lock(paths: Paths, timeout_ms: int = RUN_TIMEOUT_MS) -> Iterator[None]:
    """Hold the lock that allows only one `certmesh sync` run at a time.

    Raises:
        DeadlineError: The run in progress did not end in time.
        ConflictError: That run is waiting for the hook that started this command.
    """
    deadline_ms = boottime_ms() + timeout_ms
    flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW
    with os.fdopen(os.open(paths.timer.with_suffix(".lock"), flags, FILE_MODE), "rb") as lock:
        while True:
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            if os.environ.get(RUN_VARIABLE) == os.path.realpath(paths.home):
                raise ConflictError(
                    "a hook cannot run this command, because certmesh sync is waiting for the hook",
                    hint="remove the command from the hook",
                )
            if boottime_ms() >= deadline_ms:
                raise DeadlineError(
                    "another certmesh command is still running this timer member",
                    hint="wait for it to finish, or wait longer with --timeout",
                )
            select.poll().poll(LOCK_POLL_INTERVAL_MS)
        yield


def leave_timer_mode(paths: Paths) -> None:
    """End timer mode, after any run that is in progress."""
    if path_checks.exists(paths.timer):
        with hold_timer_run_lock(paths):
            paths.timer.unlink(missing_ok=True)


@contextlib.contextmanager
def run_cycle(paths: Paths, parameters: SyncParameters) -> Iterator[SyncResult]:
    """Run the work of `certmesh sync` once in a subprocess, and yield its result.

    No process is left when the context ends.
    """
    reject_read_only_directories(paths)
    ensure_runtime_directories(paths)
    command = [sys.executable, "-P", "-m", MODULE, str(paths.settings)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:  # noqa: S603 (our own interpreter)
        assert process.stdin is not None
        assert process.stdout is not None
        with contextlib.suppress(BrokenPipeError):
            os.write(process.stdin.fileno(), msgspec.json.encode(parameters) + b"\n")
        yield _decode_result(process.stdout.readline(), paths.log / "sync.log")


def _decode_result(line: bytes, log: Path) -> SyncResult:
    with contextlib.suppress(msgspec.DecodeError):
        return msgspec.json.decode(line, type=SyncResult)
    with contextlib.suppress(msgspec.DecodeError):
        raise msgspec.json.decode(line, type=HelperProcessErrorOutput).to_exception()
    raise InternalError(f"the run ended without a result\n{read_log_tail(log)}", hint=f"see {log}")


def start_until_command_exits(paths: Paths) -> None:
    """Start a node that is in timer mode, so that the current command can use its admin API.

    The node syncs once, then serves the API until the command ends.
    """
    current = click.get_current_context(silent=True)
    if current is None or MODULE in current.meta:
        return
    if current.find_root().invoked_subcommand not in COMMANDS_THAT_START_THE_NODE:
        return
    try:
        current.with_resource(hold_timer_run_lock(paths))
    except ConflictError:
        _request_api_from_run_in_progress(paths)
        return
    current.meta[MODULE] = current.with_resource(contextlib.ExitStack())
    sync_again_if_started(paths)


def _request_api_from_run_in_progress(paths: Paths) -> None:
    """Have the run whose hook started this command serve the admin API, and wait for it."""
    (paths.run / API_REQUEST_FILE).touch()
    deadline_ms = boottime_ms() + API_TIMEOUT_MS
    while boottime_ms() < deadline_ms:
        with socket.socket(socket.AF_UNIX) as probe:
            if probe.connect_ex(str(paths.api_socket)) == 0:
                return
        select.poll().poll(LOCK_POLL_INTERVAL_MS)
    raise DeadlineError("the admin API did not start", hint=f"see {paths.log / 'sync.log'}")


def sync_again_if_started(paths: Paths) -> None:
    """Sync once more, if the current command has started this timer member."""
    running: contextlib.ExitStack | None = click.get_current_context().meta.get(MODULE)
    if running is None:
        return
    running.close()
    every_s = read_sync_timer_interval_s(paths)
    if (
        every_s
        and path_checks.exists(paths.membership)
        and Supervisor(paths).find_process() is None
    ):
        parameters = SyncParameters(every_s, RUN_TIMEOUT_MS, serve=True)
        running.enter_context(run_cycle(paths, parameters))
