"""A demo node, controlled by running the `certmesh` command against its home directory."""

import configparser
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

from broker.cli.demo.checks import StepError

MESH = "demo"
ENROLL_PORT = 18742
MESH_PORT = 18743
METRICS_PORT = 18744
COMMAND_TIMEOUT_S = 60
OPERATOR = "demo"
"""The demo's operator name. It must be explicit because root is not a valid operator."""


class CommandResult(msgspec.Struct, frozen=True):
    """The result of one `certmesh` run. `lines` holds the JSON objects from its stdout."""

    status: int
    lines: tuple[dict[str, Any], ...]
    stderr: str
    args: tuple[str, ...] = ()

    @property
    def body(self) -> dict[str, Any]:
        """The last JSON object, which holds the command's result."""
        return self.lines[-1] if self.lines else {}

    @property
    def code(self) -> str:
        """The error code, or an empty string if there is none."""
        return str(find_json_value(self.body, "code") or "")

    @property
    def error_summary(self) -> str:
        """A one-line description of the failure."""
        detail = (
            find_json_value(self.body, "detail")
            or self.stderr.strip().splitlines()[-1:]
            or "no output"
        )
        return f"certmesh {' '.join(self.args)}: exit {self.status}, {detail}"


class DemoNode(msgspec.Struct, frozen=True):
    """A demo node with its own home directory and loopback address."""

    name: str
    address: str
    home: Path
    settings: dict[str, object] = msgspec.field(default_factory=dict)

    @property
    def live_certificate_dir(self) -> Path:
        """The directory of this node's current certificate."""
        return self.home / "certs" / self.name / "live"

    @property
    def server_name(self) -> str:
        """The DNS name in this node's certificate."""
        return f"{self.name}.{MESH}.internal"

    def get_log_path(self, program: str) -> Path:
        """Return the path of the log file of one of this node's processes."""
        return self.home / "log" / f"{program}.log"

    def run(
        self, *args: str, stdin: str = "", timeout_s: float = COMMAND_TIMEOUT_S
    ) -> CommandResult:
        """Run `certmesh` for this node and return the result, whatever its exit status."""
        global_options = ("--home", str(self.home), "--operator", OPERATOR)
        argv = (sys.executable, "-P", "-m", "broker.cli", *global_options, "--json", *args)
        process = run_program(argv, stdin=stdin, timeout_s=timeout_s)
        return CommandResult(
            process.returncode, _parse_json_objects(process.stdout), process.stderr, args
        )

    def run_cli_checked(
        self, *args: str, stdin: str = "", timeout_s: float = COMMAND_TIMEOUT_S
    ) -> dict[str, Any]:
        """Run `certmesh` for this node and return its JSON result.

        Raises:
            StepError: The command failed.
        """
        result = self.run(*args, stdin=stdin, timeout_s=timeout_s)
        if result.status != 0:
            command = " ".join(("certmesh", "--home", str(self.home), *args))
            raise StepError(result.error_summary, hint=command, log=self.get_log_path("broker"))
        return result.body

    def find_supervisor_pid(self) -> int | None:
        """Return the PID of this node's supervisord, or None if it is not running.

        The PID file may be stale, so the process's command line must also name this node's
        `supervisord.conf`.
        """
        config_file = self.home / "supervisord.conf"
        parser = configparser.RawConfigParser(inline_comment_prefixes=(";",))
        try:
            parser.read_string(config_file.read_text())
            pid_file = parser.get("supervisord", "pidfile").replace("%(here)s", str(self.home))
            pid = int(Path(pid_file).read_text())
            argv = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        except OSError, ValueError, configparser.Error:
            return None
        return pid if os.fsencode(config_file) in argv else None

    def list_process_ids(self) -> tuple[int, ...]:
        """Return the PIDs of this node's supervisord and its children; empty if it is stopped."""
        parent = self.find_supervisor_pid()
        if parent is None:
            return ()
        return (parent, *(pid for pid, ppid in _iter_pid_and_parent_pairs() if ppid == parent))

    def signal_supervisor(self, number: signal.Signals) -> None:
        """Send a signal to this node's supervisord if it is running."""
        pid = self.find_supervisor_pid()
        if pid is not None:
            os.kill(pid, number)


def run_program(
    argv: Sequence[str], *, stdin: str = "", timeout_s: float = COMMAND_TIMEOUT_S
) -> subprocess.CompletedProcess[str]:
    """Run a program to completion without the user's `CERTMESH_*` variables.

    Raises:
        StepError: The program timed out.
    """
    try:
        return subprocess.run(  # noqa: S603 (argv is built by the demo, no shell)
            argv,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            env=build_clean_environment(),
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise StepError(f"{' '.join(argv[:4])} ...: timed out after {timeout_s:g} s") from None


def find_json_value(document: object, key: str) -> Any:
    """Search a JSON value breadth-first and return the first value stored under `key`."""
    layer: Sequence[object] = (document,)
    while layer:
        objects = [part for part in layer if isinstance(part, dict)]
        for part in objects:
            if key in part:
                return part[key]
        lists = [part for part in layer if isinstance(part, list)]
        layer = [inner for part in objects for inner in part.values()] + [
            inner for part in lists for inner in part
        ]
    return None


def build_clean_environment() -> dict[str, str]:
    """Return the environment without `CERTMESH_*` variables and with color disabled."""
    environment = {key: text for key, text in os.environ.items() if not key.startswith("CERTMESH_")}
    return environment | {"NO_COLOR": "1", "TERM": "dumb"}


def _iter_pid_and_parent_pairs() -> Iterator[tuple[int, int]]:
    """Yield (PID, parent PID) for every process on this host (proc(5), field 4 of stat)."""
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            after_name = stat.read_text().rpartition(")")[2].split()
        except OSError:
            continue  # the process has exited
        yield int(stat.parent.name), int(after_name[1])


def _parse_json_objects(stdout: str) -> tuple[dict[str, Any], ...]:
    """Parse `stdout` as a single JSON object or as one object per line."""
    try:
        document = json.loads(stdout)
        return (document,) if isinstance(document, dict) else ()
    except ValueError:
        return tuple(line for line in map(_parse_json_line, stdout.splitlines()) if line)


def _parse_json_line(line: str) -> dict[str, Any]:
    try:
        value = json.loads(line)
    except ValueError:
        return {}
    return value if isinstance(value, dict) else {}
