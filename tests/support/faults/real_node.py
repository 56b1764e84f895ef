"""`RealNode`: a node that runs as real processes under supervisord, driven through the CLI."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass, field, replace
from io import StringIO
from pathlib import Path
from typing import Any

from broker.cli.node.supervisor import SupervisedProgram, Supervisor
from broker.cli.root_command import root
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from tests.support import node_logs
from tests.support.polling import TIME_SCALE, eventually

SETTINGS = (
    "discovery.mdns=false",
    'listen.metrics=""',
    'broker.worker_dead_after="30s"',
    'heartbeat.interval="500ms"',
    'failover.tick="1s"',
    'renewal.check_every="5s"',
    'renewal.attempt_every="1s"',
    "ca.kdf_memory=8388608",
    "ca.kdf_passes=1",
)


@dataclass(frozen=True)
class RealNode:
    """A real node in a temporary home, controlled by running `certmesh` commands."""

    home: Path
    passphrase: str = ""
    name: str = "atlas"
    address: str = "127.0.0.1"
    port: int = 0
    environment: Mapping[str, str] = field(default_factory=dict)
    """Extra environment variables for the node's processes, used to load fault injectors."""
    kit: str = ""

    def __post_init__(self) -> None:
        node_logs.watch(self.home)

    @classmethod
    def create(
        cls,
        port: int,
        *more: str,
        environment: Mapping[str, str] | None = None,
        first: Sequence[str] = (),
    ) -> RealNode:
        """Create a mesh in a short temporary home on 127.0.0.1, with `more` settings.

        `first` holds extra arguments for `certmesh init`.
        """
        node = cls(_create_short_path_home_dir(), port=port, environment=environment or {})
        args = [
            "init",
            "pool",
            *first,
            *node._build_address_cli_options(),
            *_build_setting_cli_options(more),
        ]
        created = node.certmesh(*args)
        return replace(node, passphrase=created["passphrase"], kit=created["recovery"])

    def enroll_new_node(
        self,
        name: str,
        address: str,
        *more: str,
        environment: Mapping[str, str] | None = None,
    ) -> RealNode:
        """Join a new node to this running node's mesh, on the same ports of another address."""
        invite = str(self.certmesh("invite", "create", name)["invite"])
        node = RealNode(
            _create_short_path_home_dir(),
            self.passphrase,
            name,
            address,
            self.port,
            environment or {},
        )
        node.certmesh(
            "join",
            invite,
            "--yes",
            *node._build_address_cli_options(),
            *_build_setting_cli_options(more),
        )
        return node

    def _build_address_cli_options(self) -> list[str]:
        args = ["--node-name", self.name, "--listen", self.address]
        return [*args, "--enroll-port", str(self.port), "--mesh-port", str(self.port + 1)]

    def run(
        self, *args: str, timeout: float = 60, text: str = ""
    ) -> subprocess.CompletedProcess[str]:
        """Run a `certmesh` command with --json and `text` on standard input."""
        command = [sys.executable, "-m", "broker.cli", "--home", str(self.home), "--no-input"]
        return subprocess.run(
            [*command, "--operator", "faults", *args, "--json"],
            capture_output=True,
            text=True,
            check=False,
            timeout=timeout * TIME_SCALE,
            input=text,
            env={**os.environ, **self.environment},
        )

    def certmesh(self, *args: str) -> dict[str, Any]:
        """Run a `certmesh` command that must succeed and return its JSON output."""
        done = self.run(*args)
        assert done.returncode == 0, (args, done.returncode, done.stdout, done.stderr)
        answer: dict[str, Any] = json.loads(done.stdout)
        return answer

    def run_supervisorctl(self, *args: str) -> str:
        """Run `supervisorctl` against this node and return its output."""
        command = [sys.executable, "-m", "supervisor.supervisorctl"]
        done = subprocess.run(
            [*command, "-c", str(self.home / "supervisord.conf"), *args],
            capture_output=True,
            text=True,
            check=False,
        )
        return done.stdout

    def get_program_pids(self) -> dict[str, int]:
        """Return the PID of every running program by name, once no program is starting.

        Supervisord reports RUNNING after one second, and treats an earlier exit as a failed start.
        It also reports RUNNING for a program that has exited, until it has reaped the process.
        """
        supervisor = Supervisor(Paths(self.home, self.home, self.home / "run"))

        def programs_once_started() -> tuple[tuple[SupervisedProgram, ...], ...]:
            programs = supervisor.list_programs() or ()
            return () if any(map(_is_changing_state, programs)) else (programs,)

        (found,) = eventually(programs_once_started)
        return {program.name: program.pid for program in found if program.state == "RUNNING"}

    def read_supervisord_pid(self) -> int:
        """Return the pid of this node's supervisord."""
        return int((self.home / "run" / "supervisord.pid").read_text())

    def is_status_ok(self) -> bool:
        """Return whether `certmesh status` exits with status 0.

        Tests poll this while a node starts, and a subprocess per call would take half its CPU. The
        command therefore runs in this process, unless the node uses the clock or disk shim.
        """
        if "LD_PRELOAD" in self.environment:
            return self.run("status").returncode == 0
        args = ["--home", str(self.home), "--no-input", "--operator", "faults", "status", "--json"]
        with redirect_stdout(StringIO()), redirect_stderr(StringIO()):
            try:
                root.main(args)
            except SystemExit as exit_error:
                return exit_error.code == Exit.OK
        return False

    def log(self, program: str) -> str:
        """Return the log of one program."""
        path = self.home / "log" / f"{program}.log"
        return path.read_text() if path.exists() else ""

    def stop_and_delete(self) -> None:
        """Stop the node and delete its home."""
        node_logs.save(self.home)
        self.run("down")
        pidfile = self.home / "run" / "supervisord.pid"
        if pidfile.exists():
            self._kill_supervisord(int(pidfile.read_text()))
        shutil.rmtree(self.home, ignore_errors=True)

    def _kill_supervisord(self, pid: int) -> None:
        """SIGKILL a supervisord that did not stop, unless its PID has been reused."""
        command = Path(f"/proc/{pid}/cmdline")
        if command.exists() and str(self.home).encode() in command.read_bytes():
            os.kill(pid, signal.SIGKILL)
            eventually(lambda: not command.exists() or not command.read_bytes())


def _is_changing_state(program: SupervisedProgram) -> bool:
    if program.state != "RUNNING":
        return program.state == "STARTING"
    try:
        return not Path(f"/proc/{program.pid}/cmdline").read_bytes()  # empty once it exits
    except FileNotFoundError, ProcessLookupError:
        return True


def _create_short_path_home_dir() -> Path:
    return Path(tempfile.mkdtemp(prefix="cmf-", dir="/tmp"))


def _build_setting_cli_options(more: tuple[str, ...]) -> list[str]:
    return [word for setting in (*SETTINGS, *more) for word in ("--setting", setting)]
