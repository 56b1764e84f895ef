"""The process behind `certmesh up --foreground --follow-logs`."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from broker.common.runtime.process_handle import ProcessHandle
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.polling import PATIENCE_MS, eventually
from workers.shared.supervisord.log_follower import RETRY_MS, TITLE, LogFollower

CONFIG = """
[supervisord]
logfile=%(here)s/log/supervisord.log
pidfile=%(here)s/supervisord.pid
[program:talker]
command=sh -c "trap 'echo goodbye; exit' TERM; echo hello; read line"
stdout_logfile=%(here)s/log/talker.log
"""


@pytest.fixture
def log(tmp_path: Path) -> Path:
    (tmp_path / "log").mkdir()
    (tmp_path / "log/talker.log").write_text("earlier\n")
    return tmp_path / "log/talker.log"


def append(file: Path, text: str) -> None:
    with file.open("a") as writer:
        writer.write(text)


def poll(follower: LogFollower, capsys: pytest.CaptureFixture[str]) -> list[str]:
    follower.print_new_lines()
    return [json.loads(line)["message"] for line in capsys.readouterr().out.splitlines()]


def test_only_new_lines_are_printed_across_truncation_and_rotation(log, capsys) -> None:
    follower = LogFollower(log.parent, as_json=True)
    append(log, "appended\n")
    assert poll(follower, capsys) == ["appended"]
    log.write_text("short\n")
    assert poll(follower, capsys) == ["short"]
    append(log, "last\n")
    log.replace(f"{log}.1")
    log.write_text("first\n")  # as long as what was read from the old file
    assert poll(follower, capsys) == ["last", "first"]
    log.with_name("new.log").write_text("new\n")
    assert poll(follower, capsys) == ["new"]


def test_unchanged_log_is_not_opened(log, monkeypatch) -> None:
    follower = LogFollower(log.parent, as_json=False)
    opened = []
    real_open = os.open
    monkeypatch.setattr(os, "open", lambda *args: opened.append(args[0]) or real_open(*args))
    follower.print_new_lines()
    append(log, "more\n")
    follower.print_new_lines()
    assert opened == [log]


def test_unreadable_log_is_retried_and_does_not_hold_up_the_others(log, capsys) -> None:
    follower = LogFollower(log.parent, as_json=True)
    broken = log.with_name("broken.log")
    broken.symlink_to(log)
    append(log, "more\n")
    with install_fake_clock() as clock:
        follower.print_new_lines()
        out, err = capsys.readouterr()
        assert str(broken) in err
        assert [problem["code"] for problem in json.loads(out)["problems"]] == ["log.unreadable"]
        broken.unlink()
        broken.write_text("repaired\n")
        assert poll(follower, capsys) == []
        clock.advance(RETRY_MS)
        assert poll(follower, capsys) == ["repaired"]


@contextmanager
def run_supervisord(log: Path, style: str) -> Iterator[subprocess.Popen[str]]:
    config = log.parent.with_name("supervisord.conf")
    config.write_text(CONFIG)
    command = [sys.executable, "-P", "-m", "workers.shared.supervisord", "-n", "-c", str(config)]
    with subprocess.Popen(
        [*command, f"--follow-logs={style}"],
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as supervisord:
        try:
            eventually(lambda: "hello" in log.read_text())
            yield supervisord
        finally:
            supervisord.kill()


def find_follower(supervisord: subprocess.Popen[str]) -> ProcessHandle | None:
    children = Path(f"/proc/{supervisord.pid}/task/{supervisord.pid}/children").read_text().split()
    pids = [pid for pid in children if Path(f"/proc/{pid}/cmdline").read_text().startswith(TITLE)]
    return ProcessHandle.find(int(pids[0])) if pids else None


@pytest.mark.long
def test_each_line_is_printed_once_through_a_reload_and_a_stop_by_ctrl_c(log) -> None:
    with run_supervisord(log, "json") as supervisord:
        supervisord.send_signal(signal.SIGHUP)
        eventually(lambda: log.read_text().count("hello") == 2)
        os.killpg(supervisord.pid, signal.SIGINT)
        out, _ = supervisord.communicate(timeout=PATIENCE_MS / 1000)
    entries = [json.loads(line) for line in out.splitlines()]
    said = [entry["message"] for entry in entries if entry["program"] == "talker"]
    assert said == ["hello", "goodbye"] * 2
    assert len(entries) - len(said) == log.with_name("supervisord.log").read_text().count("\n")


@pytest.mark.long
def test_repaired_log_is_printed_at_the_stop(log) -> None:
    broken = log.with_name("broken.log")
    with run_supervisord(log, "text") as supervisord:
        broken.symlink_to(log)
        append(log, "after the fault\n")
        assert any("after the fault" in line for line in supervisord.stdout)
        broken.unlink()
        broken.write_text("repaired\n")
        supervisord.terminate()
        assert "repaired" in supervisord.stdout.read()


@pytest.mark.long
@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGKILL])
def test_follower_ends_with_supervisord_although_nobody_reads_its_output(log, stop) -> None:
    with run_supervisord(log, "text") as supervisord:
        follower = eventually(lambda: find_follower(supervisord))
        append(log, "more than a pipe holds\n" * 20_000)
        assert any("pipe" in line for line in supervisord.stdout)
        supervisord.send_signal(stop)
        supervisord.wait(PATIENCE_MS / 1000)
        assert follower.wait_for_exit(PATIENCE_MS)


@pytest.mark.long
def test_killed_follower_is_reaped_and_does_not_disturb_the_stop(log) -> None:
    with run_supervisord(log, "text") as supervisord:
        follower = eventually(lambda: find_follower(supervisord))
        os.kill(follower.pid, signal.SIGKILL)
        eventually(lambda: not Path(f"/proc/{follower.pid}").exists())
        supervisord.terminate()
        assert supervisord.wait(PATIENCE_MS / 1000) == 0
    assert "goodbye" in log.read_text()
