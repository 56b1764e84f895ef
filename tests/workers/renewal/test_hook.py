"""Tests for running hooks: no shell, enforced timeouts and a log of every run."""

import errno
import json
import os
import signal
import stat
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from broker.cli.node import hook_runs
from broker.common.runtime import locks
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.common.units import UnixSeconds
from broker.wire.console_api import HookRun
from tests.support.polling import eventually
from tests.support.workers.hook_helpers import (
    REPOSITORY,
    append_hooks_to_settings_file,
    is_process_running,
    make_hook_env_without_certificate,
    run_hook_test_command,
    write_executable_shell_script,
)
from tests.workers.renewal.deployment_helpers import hold_hook_timeout_until
from workers.renewal.hook import (
    BlockingHookWaiter,
    HookCommand,
    HookProcessResult,
    run_hook_process,
)
from workers.renewal.hook_attempts import HookAttemptStore
from workers.renewal.hook_log import HookRunLog
from workers.renewal.hookset import HookSet
from workers.renewal.outcomes import OUTPUT_BYTES_KEPT, RUNS_KEPT

RUN_HOOK_PROGRAM = """
import sys
from workers.renewal.hook import HookCommand, BlockingHookWaiter, run_hook_process
run_hook_process(HookCommand("x", (sys.argv[1],), 60000), {}, BlockingHookWaiter())
"""


def run_hook(
    *argv: str, timeout_ms: int = 5000, user: str = "", **environment: str
) -> HookProcessResult:
    """Run `argv` as a hook and return the result."""
    command = HookCommand("test", argv, timeout_ms, user)
    return run_hook_process(command, environment, BlockingHookWaiter())


def test_hook_arguments_are_not_interpreted_by_a_shell(tmp_path: Path) -> None:
    """Running hooks without a shell prevents command injection."""
    result = run_hook("/bin/echo", "$HOME; rm -rf /", "`id`")
    assert (result.exit, result.output) == (0, "$HOME; rm -rf / `id`\n")
    assert not list(tmp_path.iterdir())


def test_hook_does_not_inherit_the_worker_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", "/run/secret")
    monkeypatch.setenv("PYTHONPATH", "/somewhere")
    result = run_hook("/usr/bin/env", CERTMESH_SERIAL="ab")
    names = {line.partition("=")[0] for line in result.output.splitlines()}
    assert "CERTMESH_SERIAL" in names
    assert not names & {"CREDENTIALS_DIRECTORY", "PYTHONPATH"}


def test_hook_result_has_stdout_stderr_and_exit_status(tmp_path: Path) -> None:
    result = run_hook(write_executable_shell_script(tmp_path, "echo out; echo err >&2; exit 3"))
    assert (result.exit, result.timed_out) == (3, False)
    assert "out" in result.output
    assert "err" in result.output


@pytest.mark.long
@pytest.mark.parametrize("missing_from", ["python", "kernel"])
def test_hook_runs_without_pidfd(missing_from: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_pid: int) -> int:
        raise OSError(errno.ENOSYS, "not implemented")

    monkeypatch.delattr(os, "pidfd_open", raising=False)
    if missing_from == "kernel":
        monkeypatch.setattr(os, "pidfd_open", fail, raising=False)
    # Without output to wake it, only polling lets the wait end before the test's own timeout.
    result = run_hook("/bin/sh", "-c", "exec >&- 2>&-; sleep 0.05; exit 7", timeout_ms=3_600_000)
    assert (result.exit, result.timed_out) == (7, False)


@pytest.mark.long
def test_hook_timeout_kills_the_hook_and_all_its_children(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hook and its children ignore SIGTERM, so SIGKILL is needed."""
    pids = tmp_path / "pids"
    script = write_executable_shell_script(
        tmp_path,
        f"trap '' TERM\nsh -c 'trap \"\" TERM; sleep 600' & echo $! >> {pids}\n"
        f"sleep 600 & echo $! >> {pids}\necho $$ >> {pids}\nwait\nwait\nsleep 600",
    )
    pids.touch()
    hold_hook_timeout_until(monkeypatch, lambda: len(pids.read_text().split()) == 3)
    result = run_hook(script, timeout_ms=400)
    assert result.timed_out
    assert result.exit == -signal.SIGKILL
    child_pids = [int(line) for line in pids.read_text().split()]
    assert len(child_pids) == 3
    eventually(lambda: not any(map(is_process_running, child_pids)))


def test_timed_out_hook_that_exits_on_sigterm_gets_no_sigkill(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ready = tmp_path / "ready"
    script = write_executable_shell_script(
        tmp_path, f"trap 'echo tidy; exit 4' TERM\nsleep 600 &\n: > {ready}\nwait"
    )
    hold_hook_timeout_until(monkeypatch, ready.exists)
    monkeypatch.setattr("workers.renewal.hook.KILL_GRACE_MS", 30_000)
    result = run_hook(script, timeout_ms=300)
    assert result.timed_out
    assert (result.exit, result.output) == (4, "tidy\n")


def test_large_hook_output_is_drained_and_only_its_tail_is_kept(tmp_path: Path) -> None:
    """A full pipe would block the hook forever."""
    script = write_executable_shell_script(
        tmp_path, "head -c 3000000 /dev/zero | tr '\\0' x; echo; echo the end"
    )
    result = run_hook(script)
    assert result.exit == 0
    assert len(result.output) == OUTPUT_BYTES_KEPT
    assert result.output.endswith("the end\n")


def test_hook_that_starts_a_daemon_does_not_block_the_worker(tmp_path: Path) -> None:
    """The daemon keeps the output pipe open, so the worker cannot wait for EOF."""
    pid_file = tmp_path / "pid"
    script = write_executable_shell_script(
        tmp_path, f"sleep 600 & echo $! > {pid_file}\necho started"
    )
    result = run_hook(script, timeout_ms=600_000)
    daemon = int(pid_file.read_text())
    assert is_process_running(daemon)
    os.kill(daemon, signal.SIGKILL)
    os.waitpid(daemon, 0)  # it has been reparented to this process
    assert (result.exit, result.output) == (0, "started\n")


@pytest.mark.parametrize("argv", [("/no/such/program",), ("relative-name-of-nothing",), ("/",), ()])
def test_hook_that_cannot_be_started_has_exit_status_127(argv: tuple[str, ...]) -> None:
    result = run_hook(*argv)
    assert result.exit == 127
    assert "cannot start" in result.output


def test_hook_for_an_unknown_user_has_exit_status_127() -> None:
    assert run_hook("/bin/true", user="no-such-user-here").exit == 127


@pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")
def test_hook_runs_as_its_configured_user() -> None:
    """The hook keeps none of root's groups."""
    result = run_hook("/usr/bin/id", user="nobody")
    assert "uid=65534" in result.output
    assert "(root)" not in result.output


def test_hook_runs_in_its_own_session_with_empty_stdin(tmp_path: Path) -> None:
    result = run_hook(
        write_executable_shell_script(tmp_path, "cat; cut -d' ' -f6 /proc/$$/stat; echo $$")
    )
    session, own = result.output.split()
    assert session == own


@pytest.mark.faults
def test_hook_is_killed_when_the_worker_gets_sigkill(tmp_path: Path) -> None:
    """A surviving hook would run at the same time as the next worker's hook."""
    pid_file = tmp_path / "pid"
    script = write_executable_shell_script(tmp_path, f"echo $$ > {pid_file}\nexec sleep 600")
    worker = subprocess.Popen(
        [
            sys.executable,
            "-c",
            RUN_HOOK_PROGRAM,
            script,
        ],
        cwd=REPOSITORY,
    )
    hook = int(eventually(lambda: pid_file.exists() and pid_file.read_text().strip()))
    worker.kill()
    worker.wait()
    eventually(lambda: not is_process_running(hook))


@pytest.fixture
def hook_set(paths: Paths, settings: Settings) -> HookSet:
    """A `HookSet` for a node that has no hooks configured yet."""
    return HookSet(paths, settings, BlockingHookWaiter())


def test_hook_added_to_settings_runs_without_a_restart(hook_set: HookSet, paths: Paths) -> None:
    assert hook_set.run("deploy", "renewed", make_hook_env_without_certificate(paths)) == []
    append_hooks_to_settings_file(paths, {"name": "web", "command": ["/bin/echo", "hi"]})
    runs = hook_set.run("deploy", "renewed", make_hook_env_without_certificate(paths))
    assert [(run.hook, run.exit, run.output) for run in runs] == [("web", 0, "hi\n")]


def test_hook_runs_only_for_its_configured_events(hook_set: HookSet, paths: Paths) -> None:
    append_hooks_to_settings_file(
        paths,
        {"name": "first", "command": ["/bin/true"], "event": ["issued"]},
        {"name": "later", "command": ["/bin/true"], "event": ["renewed"]},
    )
    runs = hook_set.run("deploy", "issued", make_hook_env_without_certificate(paths))
    assert [run.hook for run in runs] == ["first"]


def test_executables_in_hooks_d_run_in_name_order(hook_set: HookSet, paths: Paths) -> None:
    directory = paths.home / "hooks.d" / "deploy"
    write_executable_shell_script(directory, "echo two", "20-two")
    write_executable_shell_script(directory, "echo one", "10-one")
    write_executable_shell_script(directory, "echo backup", "10-one.bak")
    (directory / "README").write_text("no program")
    runs = hook_set.run("deploy", "renewed", make_hook_env_without_certificate(paths))
    assert [run.hook for run in runs] == ["deploy/10-one", "deploy/20-two"]
    assert [run.output for run in runs] == ["one\n", "two\n"]


def test_world_writable_hook_is_not_run(hook_set: HookSet, paths: Paths) -> None:
    """Any user could otherwise run code with the worker's privileges."""
    file = Path(
        write_executable_shell_script(paths.home / "hooks.d" / "deploy", "echo evil", "evil")
    )
    file.chmod(file.stat().st_mode | stat.S_IWOTH)
    (run,) = hook_set.run("deploy", "renewed", make_hook_env_without_certificate(paths))
    assert run.failed
    assert "writable by other users" in run.output


@pytest.mark.long
def test_failed_hook_is_retried_until_it_succeeds(
    hook_set: HookSet, paths: Paths, tmp_path: Path
) -> None:
    counter = tmp_path / "count"
    script = write_executable_shell_script(
        tmp_path, f"echo x >> {counter}; test $(wc -l < {counter}) -ge 2"
    )
    append_hooks_to_settings_file(paths, {"name": "web", "command": [script], "retries": 3})
    (run,) = hook_set.run("deploy", "renewed", make_hook_env_without_certificate(paths))
    assert run.exit == 0
    assert counter.read_text() == "x\nx\n"


def test_hook_run_is_logged_with_its_output_and_exit_status(
    hook_set: HookSet, paths: Paths
) -> None:
    append_hooks_to_settings_file(
        paths, {"name": "web", "command": ["/bin/sh", "-c", "echo oops; exit 2"]}
    )
    hook_set.run(
        "deploy", "renewed", {**make_hook_env_without_certificate(paths), "CERTMESH_SERIAL": "ab12"}
    )
    path = paths.data / "hook-runs.ndjson"
    (line,) = path.read_text().splitlines()
    record = json.loads(line)
    assert set(record) == {
        "at",
        "hook",
        "event",
        "exit",
        "took_s",
        "cut_short",
        "dry_run",
        "timed_out",
        "output",
        "serial",
    }
    assert (record["hook"], record["exit"], record["output"]) == ("web", 2, "oops\n")
    assert (record["event"], record["serial"]) == ("renewed", "ab12")
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_hook_run_log_keeps_the_newest_runs_and_skips_corrupt_lines(paths: Paths) -> None:
    log = HookRunLog(paths)
    (paths.data / "hook-runs.ndjson").write_bytes(b"{half a line\n" * (RUNS_KEPT + 10))
    for number in range(3):
        log.append_run(
            HookRun(
                UnixSeconds(0),
                f"h{number}",
                "renewed",
                0,
                0.0,
                timed_out=False,
                output="",
                serial="",
            )
        )
    assert [run.hook for run in hook_runs.read_runs(paths)] == ["h0", "h1", "h2"]
    assert len((paths.data / "hook-runs.ndjson").read_bytes().splitlines()) == RUNS_KEPT


def test_known_hooks_still_run_after_the_settings_file_becomes_invalid(
    paths: Paths, settings: Settings
) -> None:
    append_hooks_to_settings_file(paths, {"name": "web", "command": ["/bin/true"]})
    from broker.common.settings.loading import load_settings  # noqa: PLC0415 (after the file is written)

    hooks = HookSet(paths, load_settings(paths.settings), BlockingHookWaiter())
    paths.settings.write_text("[[hook]\n")
    assert [
        run.hook for run in hooks.run("deploy", "renewed", make_hook_env_without_certificate(paths))
    ] == ["web"]
    assert settings.hook == ()


@pytest.mark.long
def test_hook_run_from_the_command_line_as_a_test_has_the_dry_run_variable_set(
    paths: Paths,
) -> None:
    append_hooks_to_settings_file(
        paths,
        {"name": "web", "command": ["/bin/sh", "-c", "echo dry=$CERTMESH_DRY_RUN"]},
        {"name": "bad", "command": ["/bin/false"]},
    )
    done = run_hook_test_command(paths, "web")
    assert (done.returncode, json.loads(done.stdout)["output"]) == (0, "dry=1\n")
    assert run_hook_test_command(paths, "bad").returncode == 1
    unknown = run_hook_test_command(paths, "nothing")
    assert (unknown.returncode, unknown.stdout) == (2, "")
    assert "no hook" in unknown.stderr


def test_hooks_are_recorded_while_a_settings_change_waits_for_the_worker(paths: Paths) -> None:
    attempts, run = HookAttemptStore(paths), HookRun(UnixSeconds(0), "web", "renewed", 0, 0.0)
    with ThreadPoolExecutor() as pool, locks.lock_directory(paths.home):
        pool.submit(HookRunLog(paths).append_run, run).result(timeout=10)
        pool.submit(attempts.clear_finished_attempts, ["renewed"]).result(timeout=10)
        pool.submit(attempts.record_finish, "renewed", "web", succeeded=True).result(timeout=10)
    assert attempts.get("renewed", "web").ended
