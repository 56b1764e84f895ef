"""Tests that a hook cannot outlive its timeout, block the worker or gain privileges."""

import contextlib
import os
import pwd
import signal
import stat
import sys
from pathlib import Path

import pytest

from tests.support.polling import eventually
from tests.support.workers.hook_helpers import is_process_running, write_executable_shell_script
from tests.workers.renewal.deployment_helpers import hold_hook_timeout_until
from workers.renewal.hook import (
    BlockingHookWaiter,
    HookCommand,
    HookProcessResult,
    build_hook_process_environment,
    run_hook_process,
)
from workers.renewal.outcomes import OUTPUT_BYTES_KEPT
from workers.renewal.subreaper import Subreaper

AS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")
OWN = pwd.getpwuid(os.geteuid()).pw_name
DAEMON = """
import os, sys, time
if os.fork():
    os._exit(0)
os.setsid()
parent = os.getpid()
if os.fork():
    os._exit(0)
while os.getppid() == parent:
    time.sleep(0.01)
for number in range(3):
    os.close(number)
os.environ.clear()
with open(sys.argv[1], "a") as file:
    file.write(f"{os.getpid()}\\n")
time.sleep(600)
"""
"""A program that double-forks, starts a new session and drops its descriptors and environment."""


def run_hook(
    *argv: str, timeout_ms: int = 5000, subreaper: Subreaper | None = None
) -> HookProcessResult:
    """Run `argv` as a hook and return the result."""
    return run_hook_process(
        HookCommand("test", argv, timeout_ms), {}, BlockingHookWaiter(), subreaper
    )


def write_daemonizing_hook_script(directory: Path, ending: str) -> tuple[str, Path]:
    """Return a hook that starts two daemons, and the file with their pids."""
    pids, code = directory / "pids", directory / "daemon.py"
    code.write_text(DAEMON)
    pids.touch()
    start = f"{sys.executable} {code} {pids}\n"
    wait = f"until test $(wc -l < {pids}) -eq 2; do sleep 0.05; done\n"
    return write_executable_shell_script(directory, start + start + wait + ending), pids


@pytest.mark.long
def test_hook_timeout_kills_double_forked_daemons(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script, pids = write_daemonizing_hook_script(tmp_path, "sleep 600")
    hold_hook_timeout_until(monkeypatch, lambda: len(pids.read_text().split()) == 2)
    result = run_hook(script, timeout_ms=1500)
    assert result.timed_out
    child_pids = [int(line) for line in pids.read_text().split()]
    assert len(child_pids) == 2
    assert not any(map(is_process_running, child_pids))


def test_daemon_of_a_successful_hook_survives_and_is_reaped_after_it_exits(
    tmp_path: Path,
) -> None:
    subreaper = Subreaper()
    script, pids = write_daemonizing_hook_script(tmp_path, "exit 0")
    assert run_hook(script, subreaper=subreaper).exit == 0
    child_pids = [int(line) for line in pids.read_text().split()]
    assert all(map(is_process_running, child_pids))
    for pid in child_pids:
        os.kill(pid, signal.SIGKILL)
    eventually(lambda: not any(map(is_process_running, child_pids)))
    run_hook("/bin/true", subreaper=subreaper)
    assert not any(Path(f"/proc/{pid}").exists() for pid in child_pids)


def test_hook_timeout_does_not_kill_daemons_of_an_earlier_hook(tmp_path: Path) -> None:
    subreaper = Subreaper()
    script, pids = write_daemonizing_hook_script(tmp_path, "exit 0")
    run_hook(script, subreaper=subreaper)
    child_pids = [int(line) for line in pids.read_text().split()]
    try:
        assert run_hook("/bin/sleep", "60", timeout_ms=200, subreaper=subreaper).timed_out
        assert all(map(is_process_running, child_pids))
    finally:
        for pid in child_pids:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)


def test_hook_timeout_does_not_kill_an_earlier_daemon_that_loses_its_parent(tmp_path: Path) -> None:
    subreaper, pids = Subreaper(), tmp_path / "pids"
    script = write_executable_shell_script(
        tmp_path,
        f"sh -c 'sleep 600 & echo $$ $! > {pids}; wait' >/dev/null 2>&1 &\n"
        f"until test -s {pids}; do sleep 0.05; done",
    )
    run_hook(script, subreaper=subreaper)
    parent, daemon = map(int, pids.read_text().split())
    try:
        killer = f"kill -9 {parent}; sleep 600"
        assert run_hook("/bin/sh", "-c", killer, timeout_ms=300, subreaper=subreaper).timed_out
        assert is_process_running(daemon)
    finally:
        for pid in (parent, daemon):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        eventually(lambda: not any(map(is_process_running, (parent, daemon))))
        run_hook("/bin/true", subreaper=subreaper)


@pytest.mark.long
def test_hook_timeout_kills_a_child_that_called_setsid(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pid_file = tmp_path / "pid"
    script = write_executable_shell_script(
        tmp_path, f"setsid sh -c 'echo $$ > {pid_file}; exec sleep 600'"
    )
    pid_file.touch()
    hold_hook_timeout_until(monkeypatch, lambda: pid_file.stat().st_size > 0)
    assert run_hook(script, timeout_ms=700).timed_out
    assert not is_process_running(int(pid_file.read_text()))


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("head -c 100 /dev/zero; printf '\\377\\376'", "\0" * 100 + "\ufffd\ufffd"),
        ("printf 'no newline'", "no newline"),
        ("printf '\\360\\237'", "\ufffd"),
        ("exec >&- 2>&-; sleep 0.3", ""),
    ],
    ids=["garbage", "no newline", "half a character", "closed"],
)
def test_hook_output_is_decoded_with_replacement_characters(
    tmp_path: Path, text: str, shown: str
) -> None:
    result = run_hook(write_executable_shell_script(tmp_path, text))
    assert (result.exit, result.output) == (0, shown)


@pytest.mark.long
def test_endless_hook_output_is_truncated_and_the_timeout_still_applies(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    written = tmp_path / "written"
    script = f"yes | head -c 1000000; touch {written}; exec yes"
    hold_hook_timeout_until(monkeypatch, written.exists)
    result = run_hook("/bin/sh", "-c", script, timeout_ms=200)
    assert result.timed_out
    assert len(result.output) == OUTPUT_BYTES_KEPT


def test_child_that_keeps_writing_after_the_hook_exits_does_not_block_the_worker(
    tmp_path: Path,
) -> None:
    pid_file = tmp_path / "pid"
    subreaper = Subreaper()
    result = run_hook(
        write_executable_shell_script(tmp_path, f"yes & echo $! > {pid_file}\nexit 3"),
        timeout_ms=600_000,  # longer than the test's own time limit
        subreaper=subreaper,
    )
    writer = int(pid_file.read_text())
    assert result.exit == 3
    eventually(lambda: not is_process_running(writer))  # killed by SIGPIPE
    run_hook("/bin/true", subreaper=subreaper)


def test_hook_inherits_no_file_descriptors(tmp_path: Path) -> None:
    with (tmp_path / "key.pem").open("w") as secret:
        os.set_inheritable(secret.fileno(), True)
        listed = run_hook("/bin/ls", "/proc/self/fd").output.split()
    assert set(listed) <= {"0", "1", "2", "3"}  # descriptor 3 is opened by ls itself


def test_hook_runs_with_private_umask_and_core_dumps_disabled(tmp_path: Path) -> None:
    """Hooks handle private keys, which must not leak through new files or core dumps."""
    made = tmp_path / "copy"
    result = run_hook(
        write_executable_shell_script(tmp_path, f"touch {made}; pwd; ulimit -c; ulimit -H -c")
    )
    assert result.output.split() == ["/", "0", "0"]
    assert stat.S_IMODE(made.stat().st_mode) == 0o600


def test_hook_for_an_unknown_user_reports_a_readable_error(tmp_path: Path) -> None:
    command = HookCommand(
        "x", (write_executable_shell_script(tmp_path, "true"),), 5000, user="no-such-user-here"
    )
    result = run_hook_process(command, {}, BlockingHookWaiter())
    assert result.exit == 127
    assert "user 'no-such-user-here' does not exist" in result.output


@AS_ROOT
def test_hook_for_another_user_gets_that_home_and_no_root_session_variables(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("DBUS_SESSION_BUS_ADDRESS", "unix:path=/run/user/0/bus")
    monkeypatch.setenv("XDG_RUNTIME_DIR", "/run/user/0")
    command = HookCommand("x", ("/usr/bin/env",), 5000, user="nobody")
    seen = dict(
        line.split("=", 1)
        for line in run_hook_process(command, {}, BlockingHookWaiter()).output.splitlines()
    )
    assert seen["HOME"] == pwd.getpwnam("nobody").pw_dir
    assert (seen["USER"], seen["LOGNAME"]) == ("nobody", "nobody")
    assert not {"DBUS_SESSION_BUS_ADDRESS", "XDG_RUNTIME_DIR"} & set(seen)
    assert seen == build_hook_process_environment(command, {})


@AS_ROOT
def test_confined_hook_has_no_new_privs_set() -> None:
    status = ("/bin/grep", "NoNewPrivs", "/proc/self/status")
    confined = HookCommand("x", status, 5000, user="nobody", confined=True)
    assert run_hook_process(confined, {}, BlockingHookWaiter()).output.split() == [
        "NoNewPrivs:",
        "1",
    ]
    named = HookCommand("x", status, 5000, user="nobody")
    assert run_hook_process(named, {}, BlockingHookWaiter()).output.split() == ["NoNewPrivs:", "0"]


@AS_ROOT
def test_hook_timeout_also_applies_to_a_hook_run_as_another_user() -> None:
    command = HookCommand("x", ("/bin/sleep", "60"), 200, user="nobody")
    result = run_hook_process(command, {}, BlockingHookWaiter())
    assert (result.timed_out, result.exit) == (True, -signal.SIGTERM)


def test_hook_gets_a_default_path_if_the_worker_has_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/usr/bin:/bin")  # as under cron
    path = build_hook_process_environment(HookCommand("x", ("a",), 1), {})["PATH"]
    assert path == "/usr/bin:/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/sbin"
    monkeypatch.delenv("PATH")
    assert "/usr/bin" in build_hook_process_environment(HookCommand("x", ("a",), 1), {})[
        "PATH"
    ].split(":")
