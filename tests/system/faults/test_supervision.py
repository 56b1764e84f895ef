"""Shutdown, reload, hung processes, and a suspended or killed supervisord on a real node."""

import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Self

import pytest

from broker.cli.api.event_stream import UnixConnection
from broker.wire.people.operator_names import OPERATOR_HEADER
from tests.support.polling import assert_stays_true, eventually
from tests.support.ports import reserve_ports
from tests.system.faults.crashable_node import CrashableNode

PORT = reserve_ports()
pytestmark = [pytest.mark.faults, pytest.mark.mesh]
HEADERS = {"Content-Type": "application/json", OPERATOR_HEADER: "faults"}
SLOW_HOOK_SCRIPT = "trap '' TERM; echo begun >> {home}/hook.txt; test -e {home}/quick || sleep 60"


@pytest.fixture(scope="module")
def crashable_node() -> Iterator[CrashableNode]:
    """A running node shared by the tests of this module; each leaves it healthy."""
    found = CrashableNode.create(PORT, 'broker.worker_dead_after="10s"', 'log.level="debug"')
    home = found.node.home
    try:
        (home / "quick").touch()
        command = ["/bin/sh", "-c", SLOW_HOOK_SCRIPT.format(home=home)]
        entry = f'\n[[hook]]\nname = "slow"\nuser = "root"\ncommand = {json.dumps(command)}\n'
        if os.geteuid() != 0:
            entry = entry.replace('user = "root"\n', "")
        (home / "certmesh.toml").write_text((home / "certmesh.toml").read_text() + entry)
        found.node.certmesh("up")
        found.wait_until_healthy()
        yield found
    finally:
        found.stop_and_delete()


def is_process_alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return "\nState:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False


class ConsoleLoadGenerator:
    """Two threads that send requests to the console continuously and count the outcomes."""

    def __init__(self, home: Path) -> None:
        self._path = home / "run" / "api.sock"
        self._stop = threading.Event()
        self.threads = [
            threading.Thread(target=work)
            for work in (self._send_get_requests_until_stopped, self._create_invites_until_stopped)
        ]
        self.outcomes: dict[str, int] = {}
        self.invited: list[str] = []

    def __enter__(self) -> Self:
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self.threads:
            thread.join(30)

    def _send_get_requests_until_stopped(self) -> None:
        while not self._stop.is_set():
            self._count_outcome(self._send_request("GET", "/v1/node", None)[0])

    def _create_invites_until_stopped(self) -> None:
        number = 0
        while not self._stop.is_set():
            number += 1
            name = f"host-{number}"
            outcome, answer = self._send_request(
                "POST", "/v1/invites", {"host": name, "ttl_s": 600}
            )
            self._count_outcome(outcome)
            if outcome == "done":
                self.invited.append(str(answer["host"]))

    def _send_request(self, method: str, path: str, body: dict[str, Any] | None) -> tuple[str, Any]:
        connection = UnixConnection(self._path, 10)
        try:
            try:
                connection.connect()
            except OSError:
                self._stop.wait(0.02)
                return "not running", None  # the listener is closed, so no request was sent
            content = json.dumps(body).encode() if body else None
            connection.request(method, path, content, HEADERS)
            answer = connection.getresponse()
            found = json.loads(answer.read())
            if answer.status < 300:
                return "done", found
            return f"refused: {found['code']}", found
        except TimeoutError:
            return "silence", None
        except (OSError, http.client.HTTPException) as error:
            return f"cut: {type(error).__name__}", None
        finally:
            connection.close()

    def _count_outcome(self, outcome: str) -> None:
        self.outcomes[outcome] = self.outcomes.get(outcome, 0) + 1


def test_shutdown_under_load_answers_or_rejects_every_request(
    crashable_node: CrashableNode,
) -> None:
    """Listeners close first, and acknowledged writes are kept."""
    with ConsoleLoadGenerator(crashable_node.node.home) as load:
        eventually(
            lambda: load.outcomes.get("done", 0) > 300 and len(load.invited) > 50, within_s=60
        )
        stopped = crashable_node.node.certmesh("down")
    crashable_node.node.certmesh("up")
    crashable_node.wait_until_healthy()
    assert stopped["stopped"]
    assert "killing" not in crashable_node.node.log("supervisord")
    # A connection accepted just as the listener closes is dropped unread, at most once per thread.
    ends = ("RemoteDisconnected", "BrokenPipeError", "ConnectionResetError")
    dropped = [f"cut: {end}" for end in ends]
    assert sum(load.outcomes.pop(end, 0) for end in dropped) <= len(load.threads)
    clear = {"done", "not running", "refused: unavailable", "refused: busy"}
    assert set(load.outcomes) <= clear, load.outcomes
    listed = {line["host"] for line in crashable_node.node.certmesh("invite", "list")["invites"]}
    assert set(load.invited[-50:]) <= listed  # the newest are listed first


def test_shutdown_interrupts_hook_and_next_start_reruns_it(crashable_node: CrashableNode) -> None:
    """The hook ignores SIGTERM and would run for a minute. The interruption is logged."""
    home = crashable_node.node.home
    (home / "quick").unlink()
    begun = home / "hook.txt"
    before = begun.read_text().count("begun")
    renewing = threading.Thread(target=crashable_node.node.run, args=("cert", "renew"))
    renewing.start()
    eventually(lambda: begun.read_text().count("begun") > before)

    stopped = crashable_node.node.certmesh("down")

    renewing.join(60)
    log = crashable_node.node.log("supervisord")
    runs = (home / "hook-runs.ndjson").read_text().splitlines()
    (home / "quick").touch()
    crashable_node.node.certmesh("up")
    crashable_node.wait_until_healthy()
    assert stopped["stopped"]
    assert "killing" not in log
    assert json.loads(runs[-1])["cut_short"] is True
    newest = eventually(lambda: _last_successful_hook_run(home))
    assert newest is not None
    # The second renewal worker stops later, and may have installed yet another certificate.
    assert newest["serial"] == crashable_node.node.certmesh("cert", "show")["serial"]
    shown = crashable_node.node.certmesh("hook", "log")["runs"]
    assert any(run["cut_short"] for run in shown)


def _last_successful_hook_run(home: Path) -> dict[str, Any] | None:
    run: dict[str, Any] = json.loads((home / "hook-runs.ndjson").read_text().splitlines()[-1])
    return run if run["exit"] == 0 else None


def test_ps_command_shows_why_a_hung_process_was_killed(crashable_node: CrashableNode) -> None:
    """The entry includes the reason and the time of the kill."""
    before = crashable_node.node.get_program_pids()["renewal-0"]
    os.kill(before, signal.SIGSTOP)
    eventually(
        lambda: crashable_node.node.get_program_pids().get("renewal-0", before) != before,
        within_s=60,
    )
    row = eventually(
        lambda: (r := crashable_node.get_process_status("renewal-0"))["last_exit"] and r
    )
    assert isinstance(row, dict)
    assert row["last_exit"].startswith("killed: unresponsive for ")
    assert row["last_exit_at"]
    assert row["restarts"] >= 1
    crashable_node.wait_until_healthy()


def test_ps_command_falls_back_to_supervisord_when_the_console_is_down(
    crashable_node: CrashableNode,
) -> None:
    """The process list is needed most when the console does not respond."""
    crashable_node.set_crash_after_start("console", 0.05)
    os.kill(crashable_node.node.get_program_pids()["console"], signal.SIGKILL)
    table = eventually(
        lambda: (found := crashable_node.run_certmesh_ps())["source"] == "supervisord" and found
    )
    assert isinstance(table, dict)
    assert table["status"] == 3
    assert {line["instance"] for line in table["workers"]} >= {"console", "gateway", "watchdog"}
    assert table["broker"]["state"] == "RUNNING"
    crashable_node.clear_faults()
    crashable_node.node.certmesh("up")
    crashable_node.wait_until_healthy()


def test_processes_outlast_a_suspended_supervisord_and_the_up_command_resumes_it(
    crashable_node: CrashableNode,
) -> None:
    """Processes keep working even after their log pipes fill up."""
    before = crashable_node.node.get_program_pids()
    supervisord = crashable_node.node.read_supervisord_pid()
    os.kill(supervisord, signal.SIGSTOP)
    try:
        with ConsoleLoadGenerator(crashable_node.node.home) as load:
            # Long enough for debug logs to fill the pipes of the broker and the console.
            assert_stays_true(lambda: set(load.outcomes) <= {"done"}, for_s=8)
            eventually(lambda: load.outcomes.get("done", 0) > 400, within_s=60)
        for line in crashable_node.node.certmesh("ps")["workers"]:
            assert line["liveness"] == "ready", line
    finally:
        woken = crashable_node.node.run("up")
        os.kill(supervisord, signal.SIGCONT)
    assert woken.returncode == 0
    assert "has been resumed" in woken.stderr
    crashable_node.wait_until_healthy()
    assert crashable_node.node.get_program_pids() == before


def test_down_command_stops_a_suspended_supervisord(crashable_node: CrashableNode) -> None:
    """A suspended process must be resumed before it can handle SIGTERM."""
    os.kill(crashable_node.node.read_supervisord_pid(), signal.SIGSTOP)
    assert crashable_node.node.certmesh("down")["stopped"]
    crashable_node.node.certmesh("up")
    crashable_node.wait_until_healthy()


def test_concurrent_up_commands_after_supervisord_is_killed_start_one_broker(
    crashable_node: CrashableNode,
) -> None:
    """No orphaned process keeps a port, a socket or the lock."""
    children = crashable_node.node.get_program_pids()
    os.kill(crashable_node.node.read_supervisord_pid(), signal.SIGKILL)
    with ThreadPoolExecutor(2) as pool:
        starts = [pool.submit(crashable_node.node.certmesh, "up") for _ in range(2)]
        eventually(lambda: not any(map(is_process_alive, children.values())))
    for start in starts:
        start.result()
    crashable_node.wait_until_healthy()
    assert len(_find_broker_pids(crashable_node.node.home)) == 1

    second = subprocess.run(
        [
            sys.executable,
            "-m",
            "broker",
            str(crashable_node.node.home / "certmesh.toml"),
            "--foreground",
        ],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert second.returncode == 75
    assert str(crashable_node.node.get_program_pids()["broker"]) in second.stdout + second.stderr
    assert len(_find_broker_pids(crashable_node.node.home)) == 1


def _find_broker_pids(home: Path) -> list[int]:
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            arguments = (process / "cmdline").read_bytes().split(b"\0")
        except OSError:
            continue
        if arguments[1:4] == [b"-P", b"-m", b"broker"] and str(home).encode() in arguments[4]:
            found.append(int(process.name))
    return found


def test_up_command_recovers_from_a_stale_pid_file_and_stale_sockets(
    crashable_node: CrashableNode,
) -> None:
    """A power cut leaves these files behind, and the PID may have been reused."""
    crashable_node.node.certmesh("down")
    run = crashable_node.node.home / "run"
    (run / "supervisord.pid").write_text(f"{os.getpid()}\n")
    for name in ("supervisor.sock", "broker.sock", "control.sock", "events.sock", "api.sock"):
        (run / name).unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX) as stale:
            stale.bind(str(run / name))
    assert crashable_node.node.run("status").returncode == 4
    crashable_node.node.certmesh("up")
    crashable_node.wait_until_healthy()


def test_reload_restarts_only_processes_whose_settings_changed(
    crashable_node: CrashableNode,
) -> None:
    """The gateway keeps running, and an invalid settings file changes nothing."""
    settings, before = (
        crashable_node.node.home / "certmesh.toml",
        crashable_node.node.get_program_pids(),
    )
    text = settings.read_text()
    settings.write_text(text.replace("interval", "intervall"))
    assert crashable_node.node.run("reload").returncode == 78
    assert crashable_node.node.get_program_pids() == before

    settings.write_text(text.replace('interval = "500ms"', 'interval = "700ms"'))
    planned = crashable_node.node.certmesh("reload", "--dry-run")["restarted"]
    assert [line["program"] for line in planned] == ["heartbeat", "broker"]
    assert crashable_node.node.get_program_pids() == before
    done = crashable_node.node.certmesh("reload")
    assert [line["sections"] for line in done["restarted"]] == [["heartbeat"], ["heartbeat"]]
    crashable_node.wait_until_healthy()
    after = crashable_node.node.get_program_pids()
    assert {name for name in before if after[name] != before[name]} == {"heartbeat", "broker"}
    assert crashable_node.node.certmesh("reload")["restarted"] == []


@pytest.mark.long
def test_reload_applies_to_all_renewal_processes_and_dry_run_predicts_it(
    crashable_node: CrashableNode,
) -> None:
    """Additional renewal processes are in a separate supervisord group, which is easy to miss."""
    node, settings = crashable_node.node, crashable_node.node.home / "certmesh.toml"
    before, text = node.get_program_pids(), settings.read_text()
    settings.write_text(f"{text}\n[pool]\nrenewal = 3\n")
    assert node.certmesh("reload", "--dry-run")["taken_over"] == ["renewal"]
    assert node.get_program_pids() == before
    assert node.certmesh("reload")["taken_over"] == ["renewal"]
    crashable_node.wait_until_healthy()

    before = node.get_program_pids()
    settings.write_text(settings.read_text().replace('level = "debug"', 'level = "info"'))
    node.certmesh("reload")
    assert {line["liveness"] for line in node.certmesh("ps")["workers"]} == {"ready"}
    assert "renewal-2" in before
    assert not set(before.values()) & set(node.get_program_pids().values())
    settings.write_text(text)
    node.certmesh("reload")
    crashable_node.wait_until_healthy()
