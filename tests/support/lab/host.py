"""Run commands on a lab host and query its certmesh node."""

import copy
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from broker.cli.api.client import APIClient
from broker.common.errors import MeshError, UnavailableError
from broker.wire.node import NodeView
from tests.support.polling import eventually

if TYPE_CHECKING:
    from tests.support.lab.hosts import Lab

ROOT = Path(__file__).parents[3]
COMMAND_S = 60.0
CONSOLE_MS = 3_000


class LabHost:
    """A lab host. Commands run in its namespaces, and its home survives a power-off."""

    def __init__(self, lab: Lab, name: str, address: str, home: Path) -> None:
        self._lab = lab
        self._pid: int | None = None
        self.name = name
        self.address = address
        self.home = home

    @property
    def is_powered_on(self) -> bool:
        """Whether the host is powered on."""
        return self._pid is not None

    @property
    def network_namespace(self) -> Path:
        return Path(f"/proc/{self._pid}/ns/net")

    def with_home(self, home: Path) -> LabHost:
        """Return a second node on this host, which is valid until the host is powered off."""
        other = copy.copy(self)
        other.home = home
        return other

    def power_on(self) -> None:
        """Boot the host without starting its node."""
        self._pid = self._lab.boot(self)

    def power_off(self) -> None:
        """Disconnect the host and kill all its processes, without notifying any peer."""
        self._pid = None
        self._lab.power_off_host(self)

    def execute(
        self, *argv: str, text: str = "", timeout: float = COMMAND_S
    ) -> subprocess.CompletedProcess[str]:
        """Run a command to completion with `text` on its standard input.

        Raises:
            subprocess.TimeoutExpired: The command timed out and was killed.
        """
        with self._spawn_in_namespaces(argv, stderr=subprocess.PIPE) as process:
            out, err = process.communicate(text, timeout)
        return subprocess.CompletedProcess(argv, process.returncode, out, err)

    @contextmanager
    def background(self, *argv: str) -> Iterator[subprocess.Popen[str]]:
        """Run a command in the background, and kill it on exit if it is still running."""
        with self._spawn_in_namespaces(argv, stderr=None) as process:
            yield process

    def python(self, source: str, *arguments: str) -> str:
        """Run a Python script that must succeed, and return its output."""
        done = self.execute(sys.executable, "-c", source, *arguments)
        assert done.returncode == 0, (self.name, done.stdout, done.stderr)
        return done.stdout

    def run(
        self, *arguments: str, text: str = "", timeout: float = COMMAND_S
    ) -> subprocess.CompletedProcess[str]:
        """Run a certmesh command with --json and return the completed process."""
        node = ("--home", str(self.home), "--operator", "lab", "--no-input")
        command = (sys.executable, "-m", "broker.cli", *node)
        return self.execute(*command, *arguments, "--json", text=text, timeout=timeout)

    def certmesh(self, *arguments: str, text: str = "") -> dict[str, Any]:
        """Run a certmesh command that must succeed, and return its JSON output."""
        done = self.run(*arguments, text=text)
        assert done.returncode == 0, (
            self.name,
            arguments,
            done.returncode,
            done.stdout,
            done.stderr,
        )
        answer: dict[str, Any] = json.loads(done.stdout)
        return answer

    def status(self) -> dict[str, Any]:
        """Return the output of `certmesh status`, whatever its exit status, or {} if none."""
        done = self.run("status")
        status: dict[str, Any] = json.loads(done.stdout) if done.stdout else {}
        return status

    def ask[R: msgspec.Struct](self, path: str, kind: type[R]) -> R:
        """GET `path` from the node's console, whose Unix socket is reachable from the test process.

        Raises:
            AssertionError: The console is unreachable or returned an error.
        """
        unavailable = UnavailableError(f"{self.name} is not responding")
        try:
            return APIClient(self.home / "run" / "api.sock", CONSOLE_MS, unavailable).get(
                path, kind
            )
        except MeshError as error:
            raise AssertionError(f"{self.name} {path}: {error.detail}") from None

    def node(self) -> NodeView:
        """Return the node's view of itself from `/v1/node`."""
        return self.ask("/v1/node", NodeView)

    def is_responding(self) -> bool:
        """Return whether the node's console responds."""
        try:
            return self.is_powered_on and self.node().host == self.name
        except AssertionError:
            return False

    def start_node(self) -> None:
        """Start the node's processes and wait until they are ready."""
        self.certmesh("up")

    def stop_node(self) -> None:
        """Stop the node gracefully."""
        self.certmesh("down")

    def run_supervisorctl(self, *arguments: str) -> str:
        """Run supervisorctl on the host and return its output."""
        table = str(self.home / "supervisord.conf")
        return self.execute(
            *(sys.executable, "-m", "supervisor.supervisorctl", "-c", table, *arguments)
        ).stdout

    def get_program_pids(self) -> dict[str, int]:
        """Return the PID of each running program, in the host's PID namespace.

        Waits until no program is STARTING. That state lasts one second, and supervisord treats an
        exit during it as a failed start.
        """

        def status_once_started() -> str:
            output = self.run_supervisorctl("status")
            return "" if "STARTING" in output else output

        found = {}
        for line in eventually(status_once_started).splitlines():
            name, state, *rest = line.split()
            if state == "RUNNING":
                found[name.rpartition(":")[2]] = int(rest[1].rstrip(","))
        return found

    def signal(self, pid: int, number: signal.Signals) -> None:
        """Send a signal to a process of this host."""
        done = self.execute("sh", "-c", f"kill -{int(number)} {pid}")
        assert done.returncode == 0, (self.name, done.stderr)

    def log(self, program: str) -> str:
        """Return the log of one program."""
        path = self.home / "log" / f"{program}.log"
        return path.read_text() if path.exists() else ""

    def read_log_events(self, program: str, event: str) -> list[dict[str, Any]]:
        """Return the entries with the given event name from a program's log."""
        *complete, _unfinished = self.log(program).split("\n")
        lines = map(json.loads, complete)
        return [line for line in lines if line["event"] == event]

    @contextmanager
    def _spawn_in_namespaces(
        self, argv: Sequence[str], stderr: int | None
    ) -> Iterator[subprocess.Popen[str]]:
        assert self._pid is not None, f"{self.name} is powered off"
        entry = ("nsenter", f"--target={self._pid}", "--net", "--uts", "--pid", "--mount", "--")
        with subprocess.Popen(
            (*entry, *argv),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
            env=get_env_without_certmesh_vars(),
            start_new_session=True,
        ) as process:
            try:
                yield process
            finally:
                if process.poll() is None:
                    # The command is a child of nsenter, so kill the whole process group.
                    os.killpg(process.pid, signal.SIGKILL)


def get_env_without_certmesh_vars() -> dict[str, str]:
    """Return the environment without CERTMESH_* variables, which would override settings."""
    kept = {key: text for key, text in os.environ.items() if not key.startswith("CERTMESH_")}
    return kept | {"NO_COLOR": "1", "TERM": "dumb"}
