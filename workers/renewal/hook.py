"""Runs one hook from an argv list, without a shell and with a strict timeout.

Invariants:

- The hook leads its own session and process group. On timeout the whole group is killed, along with
  any descendants that left it (see `subreaper`).
- The hook is killed when this worker exits (PR_SET_PDEATHSIG).
- It gets only the environment and descriptors set up here, and its umask is 077.
- Core dumps are disabled, because one could contain a key.
- All of its output is read but only the tail is kept, so it can neither block on a full pipe nor
  exhaust memory.
- The worker keeps sending heartbeats while the hook runs.
- On shutdown the hook gets a short time to finish and is then terminated, so that stopping the node
  does not wait for a slow service restart.
"""

import contextlib
import ctypes
import os
import pwd
import resource
import select
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Protocol

import msgspec

from broker.common.clock import boottime_ms
from broker.common.runtime import bundle
from broker.common.settings.hooks import describe_shebang_problem
from broker.common.units import Millis
from broker.wire.processes.timer import RUN_VARIABLE
from workers.renewal.outcomes import OUTPUT_BYTES_KEPT, decode_hook_output_tail
from workers.renewal.subreaper import Subreaper
from workers.shared import pidfd

READ_BYTES = 65_536
FINAL_READS = 4
"""Reads after the hook exits: enough to drain a full pipe. A surviving child may keep it open."""

EXIT_POLL_MS = 20

KILL_GRACE_MS = 1000
"""Delay between SIGTERM and SIGKILL."""

SHUTDOWN_GRACE_MS = 4000
"""How long a hook may keep running on shutdown.

Together with `KILL_GRACE_MS`, this must stay below `stopwaitsecs`.
"""

EXIT_NOT_STARTED = 127
"""The exit status that shells use for a command that could not be started."""

UMASK = 0o077
DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

_PR_SET_PDEATHSIG = 1
_PR_SET_NO_NEW_PRIVS = 38


class HookProcessWaiter(Protocol):
    """Waits while keeping the worker's heartbeats going."""

    def wait(self, wait_ms: int, *descriptors: int) -> None:
        """Wait until a descriptor is readable or `wait_ms` has elapsed."""
        ...

    def extend_heartbeat_deadline(self, within_ms: int) -> None:
        """Declare that the worker may send no heartbeat for the next `within_ms`."""
        ...

    def stopping(self) -> bool:
        """Return whether the process was asked to stop."""
        ...


class HookCommand(msgspec.Struct, frozen=True):
    """A hook command and the options for running it.

    Attributes:
        timeout_ms: Time after which the hook and all its descendants are killed.
        user: The user to run as. Empty means this process's user.
        retries: Number of retries after a failure.
        confined: Set PR_SET_NO_NEW_PRIVS, so that setuid programs such as `sudo` grant no
            privileges.
        event: The value of CERTMESH_EVENT in a dry run.
    """

    name: str
    argv: tuple[str, ...]
    timeout_ms: int
    user: str = ""
    retries: int = 0
    confined: bool = False
    event: str = "issued"


class HookProcessResult(msgspec.Struct, frozen=True):
    """The result of a hook process. `cut_short` means that a worker shutdown terminated it."""

    exit: int
    took_ms: int
    timed_out: bool
    output: str
    cut_short: bool = False


class BlockingHookWaiter:
    """Waits for a hook that runs without a broker. It blocks and sends no heartbeats."""

    def wait(self, wait_ms: int, *descriptors: int) -> None:
        poller = select.poll()
        for descriptor in descriptors:
            poller.register(descriptor, select.POLLIN)
        poller.poll(max(0, wait_ms))

    def extend_heartbeat_deadline(self, within_ms: int) -> None:
        """Do nothing, because there is no broker to notify."""

    def stopping(self) -> bool:
        """Return False, because this waiter does not handle stop signals."""
        return False


def run_hook_process(
    command: HookCommand,
    environment: Mapping[str, str],
    waiter: HookProcessWaiter,
    subreaper: Subreaper | None = None,
) -> HookProcessResult:
    """Run a hook until it exits or times out, and return the result."""
    subreaper = subreaper or Subreaper()
    started_ms = boottime_ms()
    with subreaper.adopt_orphaned_processes():
        try:
            child = _spawn_hook(command, environment)
        except (OSError, ValueError, LookupError, subprocess.SubprocessError) as error:
            return HookProcessResult(
                EXIT_NOT_STARTED, 0, timed_out=False, output=_format_spawn_error(command, error)
            )
        with _kill_and_reap_on_exit(child):
            tail = _OutputTailBuffer(child)
            deadline_ms = Millis(started_ms + command.timeout_ms)
            overran = not _wait_for_hook_process_exit(
                child, tail, deadline_ms, waiter, shutdown_grace_ms=SHUTDOWN_GRACE_MS
            )
            cut_short = overran and boottime_ms() < deadline_ms
            if overran:
                _terminate_hook_processes(child, tail, waiter, subreaper)
            for _ in range(FINAL_READS):
                tail.read()
            status = child.wait()
    timed_out = overran and not cut_short
    took_ms = boottime_ms() - started_ms
    return HookProcessResult(
        status, took_ms, timed_out, decode_hook_output_tail(bytes(tail.data)), cut_short
    )


def build_hook_process_environment(
    command: HookCommand, environment: Mapping[str, str]
) -> dict[str, str]:
    """Return the complete environment of a hook process.

    Raises:
        LookupError: The hook's user does not exist.
        PermissionError: The hook runs as another user, and this process is not root.
    """
    entry = _get_passwd_entry_if_other_user(command.user)
    if entry is None:
        return {
            **_get_inherited_environment((*COMMON_VARIABLES, *SAME_USER_VARIABLES)),
            **environment,
        }
    user_variables = {"HOME": entry.pw_dir, "USER": entry.pw_name, "LOGNAME": entry.pw_name}
    return {**_get_inherited_environment(COMMON_VARIABLES), **user_variables, **environment}


def _spawn_hook(command: HookCommand, environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(  # noqa: S603 (argv comes from the operator's settings; no shell)
        command.argv,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
        close_fds=True,
        cwd="/",
        umask=UMASK,
        env=build_hook_process_environment(command, environment),
        preexec_fn=_make_preexec_fn(confined=command.confined),  # noqa: PLW1509 (the process is single-threaded here)
        **_build_popen_args_for_user(command.user),
    )


def _format_spawn_error(command: HookCommand, error: Exception) -> str:
    # str() of a KeyError adds quotes, so use its argument.
    reason = error.args[0] if isinstance(error, LookupError) and error.args else error
    as_user = f" as user {command.user}" if command.user else ""
    file_problem = (
        describe_shebang_problem(command.argv[0])
        if isinstance(error, OSError) and command.argv
        else ""
    )
    return f"cannot start {list(command.argv)}{as_user}: {file_problem or reason}"


def _build_popen_args_for_user(user: str) -> dict[str, Any]:
    """Return the Popen arguments for running as `user`, or none for the current user."""
    entry = _get_passwd_entry_if_other_user(user)
    if entry is None:
        return {}
    groups = os.getgrouplist(entry.pw_name, entry.pw_gid)
    return {"user": entry.pw_uid, "group": entry.pw_gid, "extra_groups": groups}


def _get_passwd_entry_if_other_user(user: str) -> pwd.struct_passwd | None:
    """Return the passwd entry of `user`, or None if it is empty or the current user.

    Raises:
        LookupError: The user does not exist.
        PermissionError: It is another user, and this process is not root.
    """
    if not user:
        return None
    try:
        entry = pwd.getpwnam(user)
    except KeyError:
        raise LookupError(f"user {user!r} does not exist on this machine") from None
    if entry.pw_uid == os.geteuid():
        return None
    if os.geteuid() != 0:
        raise PermissionError(f"only root may run a hook as {user}")
    return entry


COMMON_VARIABLES = ("PATH", "LANG", "LC_ALL", "TZ", RUN_VARIABLE)
SAME_USER_VARIABLES = ("HOME", "USER", "LOGNAME", "XDG_RUNTIME_DIR", "DBUS_SESSION_BUS_ADDRESS")
"""Inherited only by hooks that run as the current user. `systemctl --user` needs the last two."""


def _get_inherited_environment(names: tuple[str, ...]) -> dict[str, str]:
    inherited = {name: os.environ[name] for name in names if name in os.environ}
    # cron's PATH lacks the sbin directories.
    directories = f"{inherited.get('PATH', '')}:{DEFAULT_PATH}".split(":")
    if bundle.read() is not None:
        # A script needs the host's python3. Ours lacks its modules and its trusted roots.
        directories.sort(key=str(bundle.FILE.with_name("bin")).__eq__)
    return {**inherited, "PATH": ":".join(dict.fromkeys(filter(None, directories)))}


def _make_preexec_fn(*, confined: bool) -> Callable[[], None]:
    """Return the function that the child runs after switching user and before exec."""
    libc = ctypes.CDLL(None)  # load before the fork, because doing so afterward is unsafe
    parent = os.getpid()

    def configure_child_process() -> None:
        libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        if os.getppid() != parent:
            os._exit(EXIT_NOT_STARTED)
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if confined and libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0):
            os._exit(EXIT_NOT_STARTED)

    return configure_child_process


@contextlib.contextmanager
def _kill_and_reap_on_exit(child: subprocess.Popen[bytes]) -> Iterator[None]:
    """Kill and reap the child and close its pipe on exit, even after an exception."""
    try:
        yield
    finally:
        if child.returncode is None:
            _signal_process_group(child, signal.SIGKILL)
            child.wait()
        if child.stdout is not None:
            child.stdout.close()


class _OutputTailBuffer:
    """Keeps the last `OUTPUT_BYTES_KEPT` bytes of a child's output."""

    def __init__(self, child: subprocess.Popen[bytes]) -> None:
        assert child.stdout is not None
        self._descriptor: int | None = child.stdout.fileno()
        os.set_blocking(self._descriptor, False)
        self.data = bytearray()

    def descriptors(self) -> tuple[int, ...]:
        """Return the descriptors to poll, or none after end of file."""
        return () if self._descriptor is None else (self._descriptor,)

    def read(self) -> None:
        """Read up to `READ_BYTES` without blocking."""
        if self._descriptor is None:
            return
        try:
            chunk = os.read(self._descriptor, READ_BYTES)
        except BlockingIOError:
            return
        if not chunk:
            self._descriptor = None
        self.data += chunk
        del self.data[:-OUTPUT_BYTES_KEPT]


def _wait_for_hook_process_exit(
    child: subprocess.Popen[bytes],
    tail: _OutputTailBuffer,
    deadline_ms: Millis,
    waiter: HookProcessWaiter,
    shutdown_grace_ms: int | None = None,
) -> bool:
    """Wait for the child to exit, without reaping it. Return False if the deadline passes first.

    If `shutdown_grace_ms` is set, a stop request moves the deadline up to at most that far away.
    """
    with contextlib.ExitStack() as stack:
        pidfds = []
        # Some kernels and containers lack pidfds. The loop then polls.
        with contextlib.suppress(OSError):
            pidfds.append(pidfd.open_process(child.pid))
            stack.callback(os.close, pidfds[0])
        while not _has_exited(child):
            if shutdown_grace_ms is not None and waiter.stopping():
                deadline_ms = Millis(min(deadline_ms, boottime_ms() + shutdown_grace_ms))
                shutdown_grace_ms = None
            left_ms = deadline_ms - boottime_ms()
            if left_ms <= 0:
                return False
            wait_ms = left_ms if pidfds else min(left_ms, EXIT_POLL_MS)
            waiter.wait(wait_ms, *pidfds, *tail.descriptors())
            tail.read()
        return True


def _has_exited(child: subprocess.Popen[bytes]) -> bool:
    # WNOWAIT leaves the zombie, so the process group ID is not reused before the group is killed.
    flags = os.WEXITED | os.WNOHANG | os.WNOWAIT
    return os.waitid(os.P_PID, child.pid, flags) is not None


def _terminate_hook_processes(
    child: subprocess.Popen[bytes],
    tail: _OutputTailBuffer,
    waiter: HookProcessWaiter,
    subreaper: Subreaper,
) -> None:
    """Send SIGTERM and then SIGKILL to the process group, and kill descendants that left it."""
    _signal_process_group(child, signal.SIGTERM)
    _wait_for_hook_process_exit(child, tail, Millis(boottime_ms() + KILL_GRACE_MS), waiter)
    _signal_process_group(child, signal.SIGKILL)
    _wait_for_hook_process_exit(child, tail, Millis(boottime_ms() + KILL_GRACE_MS), waiter)
    for wait_ms in subreaper.kill_adopted_processes(child.pid):
        waiter.wait(wait_ms)


def _signal_process_group(child: subprocess.Popen[bytes], signum: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(child.pid, signum)
