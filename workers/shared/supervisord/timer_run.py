"""Run the broker and each worker once, for a member that runs from a timer.

Usage: `python -m workers.shared.supervisord.timer_run SETTINGS`.

This takes supervisord's place. It forks the broker, then runs each worker with `--once`, one after
the other, and stops the broker. It reads `SyncParameters` from stdin and prints a `SyncResult`.
Every child is killed if this process dies, and this process if its parent does.
"""

import contextlib
import gc
import importlib
import os
import select
import signal
import socket
import sys
from pathlib import Path
from typing import Self

import msgspec
from msgspec.structs import replace

from broker.client import BrokerClient
from broker.common import path_checks
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import DeadlineError, InternalError, MeshError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logfile import LogFile
from broker.common.runtime.main import FOREGROUND, MANAGED, ONCE, run_process
from broker.common.runtime.parent_death import die_with_parent
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.common.text import TEXT_LENGTH_MAX
from broker.common.units import BACKDATE_S
from broker.wire.base import Reply, Request
from broker.wire.cluster.signed_statements import SignedStatementGossip
from broker.wire.hosts.roster import GetHeartbeatPlan, HeartbeatPlan
from broker.wire.ids import Service
from broker.wire.monitoring.problems import Problem, ProblemCode, build_warning
from broker.wire.node import GetStatus, StatusView
from broker.wire.processes import timer
from workers.shared.supervisord.child import run_in_process

BROKER = "broker"
RENEWAL = "workers.renewal"
HEARTBEAT = "workers.heartbeat"
ROSTER_SYNC = "workers.roster_sync"
FAILOVER = "workers.failover"
NOTIFY = "workers.notify"
CONSOLE = "workers.console"
SHARED_MODULES = ("workers.shared.peers.session", "workers.renewal.job")
"""Modules that several children would otherwise import lazily, each for itself."""
LOG_FILE = "sync.log"
LOG_BYTES_MAX = 1024 * 1024
POLL_INTERVAL_MS = 20
CHECK_INTERVAL_MS = 500
STOP_TIMEOUT_MS = 10_000
SEARCH_INTERVAL_MS = 3_000
PASSES_MAX = 8
RETRY_DELAY_MS = 5_000
"""The passes must outlast a rolled-back primary's poll of its members, about 15 seconds."""
STILL_DUE = "the certificate is due but was not renewed yet; repeat this command in a minute"
ENVIRONMENT = {
    "CERTMESH_HEARTBEAT_INTERVAL": "5s",  # sets the timeout, and a run gets few attempts
    "CERTMESH_LOG_FORMAT": "json",
    "CERTMESH_LISTEN_METRICS": "",
}


class LogLine(msgspec.Struct, frozen=True):
    """The fields of a log line that explain a failed iteration."""

    event: str = ""
    detail: str = ""


class _Pass(msgspec.Struct, frozen=True):
    """The outcome of running each worker once. An error is "" if the worker succeeded."""

    heartbeat_error: str
    sync_error: str
    renewal_error: str
    renewal_tried_at: int

    @property
    def has_synced_without_heartbeat(self) -> bool:
        return bool(self.heartbeat_error) and not self.sync_error


class TimerMemberRun:
    """A context manager for the broker and worker processes of one `certmesh sync` run.

    Leaving the context stops them in reverse order of their start.
    """

    def __init__(self, settings: Settings, paths: Paths, parameters: timer.SyncParameters) -> None:
        self._settings = settings
        self._paths = paths
        self._deadline_ms = boottime_ms() + parameters.timeout_ms
        self._environment = {
            **os.environ,
            **ENVIRONMENT,
            timer.INTERVAL_VARIABLE: str(parameters.every_s),
            timer.RUN_VARIABLE: os.path.realpath(paths.home),
        }
        self._api_request = paths.run / timer.API_REQUEST_FILE
        self._api_request.unlink(missing_ok=True)
        self._log_path = paths.log / LOG_FILE
        self._log = LogFile(self._log_path, LOG_BYTES_MAX).fileno()
        self._children: dict[int, str] = {}
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD})  # for `_wait`

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        for pid in reversed(list(self._children)):
            self._stop(pid)

    def run_cycle(self, *, wait_for_ca: bool) -> timer.SyncResult:
        """Run the heartbeat, sync and renewal workers in turn, until the node's state is stable.

        They run again while a pass changes what a heartbeat reports.

        If `wait_for_ca`, look for the CA by mDNS if it does not answer, and wait for a primary that
        answers but withholds its trust bundle, as it does while it recovers from a rollback. Also
        wait for the rate limit if it holds back a renewal.
        """
        self._start(BROKER)
        # The broker learns from the renewal worker that there is a certificate to connect with.
        self._run_once(RENEWAL)
        reached, last = self._run_passes(wait_for_ca=wait_for_ca)
        errors = {ROSTER_SYNC: last.sync_error, RENEWAL: last.renewal_error}
        expects_renewal = wait_for_ca and reached and not last.renewal_error
        if expects_renewal and self._is_renewal_due(last.renewal_tried_at):
            errors[RENEWAL] = STILL_DUE
        if self._settings.notify.recipients_checksum:
            errors[NOTIFY] = self._run_once(NOTIFY)
        if reached:
            problems = _build_problems(ProblemCode.PROCESS_ERROR, errors)
        else:
            problems = _build_problems(ProblemCode.SYNC_UNREACHABLE, {"": last.heartbeat_error})
        return timer.SyncResult(reached, problems)

    def add_status_warnings(self, result: timer.SyncResult) -> timer.SyncResult:
        """Add the warnings of `certmesh status`."""
        status = self._ask_broker(Service.CONSOLE, GetStatus(limit=1), StatusView)
        if status.node.put_out:  # the CA answered, with a refusal
            return timer.SyncResult(reached=True, attention=status.problems)
        return timer.SyncResult(result.reached, (*result.attention, *status.problems))

    def start_serving(self) -> None:
        """Start the admin API and the workers that its requests need, and wait for the API."""
        for module in (HEARTBEAT, ROSTER_SYNC, RENEWAL):
            self._start(module)
        console = self._start_console_once()
        while True:
            with socket.socket(socket.AF_UNIX) as probe:
                if probe.connect_ex(str(self._paths.api_socket)) == 0:
                    return
            if self._wait(console, POLL_INTERVAL_MS) is not None:
                raise InternalError("the admin API did not start", hint=f"see {self._log_path}")
            self._raise_if_broker_exited_or_timed_out(CONSOLE)

    def _run_passes(self, *, wait_for_ca: bool) -> tuple[bool, _Pass]:
        """Return whether any heartbeat reached the CA, and the last pass."""
        reached = False
        passes = []
        state = self._read_comparable_heartbeat_state()
        for number in range(PASSES_MAX):
            is_first = number == 0
            before = state
            last = self._run_pass(may_search=wait_for_ca and is_first)
            passes.append(last)
            reached = reached or not last.heartbeat_error
            state = self._read_comparable_heartbeat_state()
            if state != before or (is_first and last.has_synced_without_heartbeat):
                continue
            may_wait = wait_for_ca and reached and bool(state.targets)
            if not may_wait or number == PASSES_MAX - 1 or not self._wait_for_retry(last):
                break
        return reached, passes[-1]

    def _run_pass(self, *, may_search: bool) -> _Pass:
        heartbeat_error = self._run_once(HEARTBEAT)
        if heartbeat_error and may_search and self._settings.discovery.mdns:
            heartbeat_error = self._retry_heartbeat_with_mdns_addresses()
        sync_error = self._run_once(ROSTER_SYNC)
        tried_at = wall_clock_s()
        renewal_error = self._run_once(RENEWAL)
        return _Pass(heartbeat_error, sync_error, renewal_error, tried_at)

    def _wait_for_retry(self, last: _Pass) -> bool:
        """Wait until another pass can help. Return False at once if none can in the time left."""
        if last.sync_error:
            delay_ms = RETRY_DELAY_MS
        else:
            delay_ms = self._get_rate_limit_delay_ms(last.renewal_tried_at)
        if not delay_ms or boottime_ms() + delay_ms + RETRY_DELAY_MS >= self._deadline_ms:
            return False
        select.poll().poll(delay_ms)
        return True

    def _is_renewal_due(self, at: int) -> bool:
        own = self._ask_broker(Service.CONSOLE, GetStatus(limit=1), StatusView).own
        return own is not None and own.renew_at is not None and own.renew_at <= at

    def _get_rate_limit_delay_ms(self, tried_at: int) -> int:
        """Return the time to wait if a renewal is due but was not allowed at `tried_at`, or 0."""
        own = self._ask_broker(Service.CONSOLE, GetStatus(limit=1), StatusView).own
        if own is None or own.not_before is None or own.renew_at is None:
            return 0
        issued_at = own.not_before + BACKDATE_S
        now = wall_clock_s()
        allowed_at = issued_at + self._settings.renewal.attempt_every.s + 1  # truncated seconds
        if own.renew_at > now or not issued_at <= tried_at <= allowed_at:
            return 0
        return max(1, allowed_at + 1 - now) * 1000

    def _start_console_once(self) -> int:
        running = (pid for pid, module in self._children.items() if module == CONSOLE)
        return next(running, 0) or self._start(CONSOLE)

    def _read_comparable_heartbeat_state(self) -> HeartbeatPlan:
        """Return the node state that the next heartbeat would report, to compare between passes.

        The fields that a heartbeat's reply changes are cleared.
        """
        plan = self._ask_broker(Service.HEARTBEAT, GetHeartbeatPlan(), HeartbeatPlan)
        return replace(plan, gossip=SignedStatementGossip(), witness=None, missed=())

    def _ask_broker[R: Reply](self, service: Service, request: Request, kind: type[R]) -> R:
        """Send one request. Closing the client ends its threads, so it is safe to fork again."""
        with BrokerClient(self._paths, service, service.value) as client:
            client.introduce()
            return client.ask(request, kind)

    def _retry_heartbeat_with_mdns_addresses(self) -> str:
        """Look for the CA by mDNS, retrying the heartbeat; return its last error or "".

        The retries last until the broker has tried the addresses that mDNS finds.
        """
        until_ms = boottime_ms() + self._settings.failover.grace.ms + 2 * SEARCH_INTERVAL_MS
        failover = self._start(FAILOVER)
        while True:
            select.poll().poll(SEARCH_INTERVAL_MS)
            error = self._run_once(HEARTBEAT)
            if not error or boottime_ms() >= until_ms:
                self._stop(failover)
                return error

    def _run_once(self, module: str) -> str:
        """Run one iteration of a worker. Return why it failed, or ""."""
        offset = os.fstat(self._log).st_size
        status = None
        while status in {None, Exit.TEMPORARY}:  # TEMPORARY: the broker is still starting
            pid = self._start(module, ONCE)
            while (status := self._wait(pid, CHECK_INTERVAL_MS)) is None:
                self._raise_if_broker_exited_or_timed_out(module)
                if path_checks.exists(self._api_request):
                    self._start_console_once()
        if status == Exit.OK:
            return ""
        reason = _read_last_failure(self._log_path, offset) or f"see {self._log_path}"
        return f"{_get_program_name(module)} failed: {reason}"

    def _raise_if_broker_exited_or_timed_out(self, waiting_for: str) -> None:
        if self._wait(next(iter(self._children)), 0) is not None:
            raise InternalError("the broker has stopped", hint=f"see {self._log_path}")
        if boottime_ms() >= self._deadline_ms:
            raise DeadlineError(
                f"timed out waiting for {_get_program_name(waiting_for)}",
                hint=f"see {self._log_path}, or wait longer with --timeout",
            )

    def _start(self, module: str, *flags: str) -> int:
        importlib.import_module(f"{module}.__main__")  # so that later children share it
        pid = os.fork()
        if pid == 0:
            gc.freeze()
            gc.enable()
            os.setsid()
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD})
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
            os.dup2(self._log, 1)
            os.dup2(self._log, 2)
            argv = [sys.executable, "-P", "-m", module, str(self._paths.settings), MANAGED, *flags]
            run_in_process(module, argv, self._environment)
        self._children[pid] = module
        return pid

    def _wait(self, pid: int, timeout_ms: int) -> int | None:
        """Return a child's exit status, or None if it is still running after `timeout_ms`."""
        until_ms = boottime_ms() + timeout_ms
        while True:
            exited, status = os.waitpid(pid, os.WNOHANG)
            if exited:
                del self._children[pid]
                return os.waitstatus_to_exitcode(status)
            if (left_ms := until_ms - boottime_ms()) <= 0:
                return None
            signal.sigtimedwait({signal.SIGCHLD}, left_ms / 1000)

    def _stop(self, pid: int) -> None:
        os.kill(pid, signal.SIGTERM)
        if self._wait(pid, STOP_TIMEOUT_MS) is None:
            os.killpg(pid, signal.SIGKILL)
            self._wait(pid, STOP_TIMEOUT_MS)


def _build_problems(code: ProblemCode, errors: dict[str, str]) -> tuple[Problem, ...]:
    return tuple(
        build_warning(code, text[:TEXT_LENGTH_MAX], worker)
        for worker, text in errors.items()
        if text
    )


def _get_program_name(module: str) -> str:
    return module.removeprefix("workers.").replace("_", "-")


def _read_last_failure(log: Path, offset: int) -> str:
    """Return the last error that a worker logged after `offset`, or ""."""
    with log.open("rb") as file:
        file.seek(offset)
        lines = file.read(LOG_BYTES_MAX).splitlines()
    for text in reversed(lines):
        with contextlib.suppress(msgspec.DecodeError):
            line = msgspec.json.decode(text, type=LogLine)
            if line.event == EventName.ROUND_FAILED:
                return line.detail
    return ""


def _print_json(value: object) -> None:
    os.write(1, msgspec.json.encode(value) + b"\n")


def main(settings: Settings, paths: Paths) -> int:
    """Run one cycle, print its result or error, and return the exit status."""
    die_with_parent()
    parameters = msgspec.json.decode(sys.stdin.readline(), type=timer.SyncParameters)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the children in order
    gc.disable()  # the imports below create no garbage, and this process is short-lived
    for module in SHARED_MODULES:
        importlib.import_module(module)
    try:
        with TimerMemberRun(settings, paths, parameters) as run:
            result = run.run_cycle(wait_for_ca=not parameters.serve)
            if parameters.serve:
                run.start_serving()
                _print_json(result)
                sys.stdin.read()
            else:
                _print_json(run.add_status_warnings(result))
    except MeshError as error:
        _print_json(error.to_dict())
        return Exit.FAILED
    return Exit.OK


if __name__ == "__main__":
    # Nothing is buffered, and finalizing the interpreter would take a tenth of the run.
    os._exit(run_process(main, [*sys.argv[1:], FOREGROUND]))
