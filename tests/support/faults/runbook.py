"""Run the commands of the manual's recovery procedures on real nodes."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from broker.common import rehearsal
from tests.support import node_logs
from tests.support.documented_commands import (
    DocumentedCommand,
    parse_documented_commands,
)
from tests.support.polling import eventually
from tests.support.ports import reserve_ports
from tests.support.services.doc_examples import DOCS

PAGES = ("guides/recover.md", "guides/revoke.md", "guides/ca.md")
ADDRESSES = {"atlas": "127.0.0.1", "birch": "127.0.0.2", "cedar": "127.0.0.3"}
SETTINGS = (
    "discovery.mdns=false",
    'listen.metrics=""',
    'heartbeat.interval="500ms"',
    'failover.tick="500ms"',
    'failover.grace="10s"',
    'broker.worker_dead_after="30s"',
    'failover.stagger="1s"',
    'renewal.check_every="2s"',
    'renewal.attempt_every="1s"',
    'sync.every="2s"',
    "ca.kdf_memory=8388608",
    "ca.kdf_passes=1",
)


def read_runbook() -> str:
    """Return the pages as one text, without `sudo`, because the tests own their nodes."""
    text = "".join((DOCS / page).read_text(encoding="utf-8") for page in PAGES)
    return text.replace("$ sudo ", "$ ")


def read_runbook_scenario_commands(scenario: str) -> list[DocumentedCommand]:
    """Return the commands between `<!-- run: scenario -->` and `<!-- end -->`."""
    text = read_runbook()
    steps = parse_documented_commands(
        text.split(f"<!-- run: {scenario} -->")[1].split("<!-- end -->")[0]
    )
    assert steps, scenario
    return steps


@dataclass
class RunbookRunner:
    """Runs the recovery runbook's commands on simulated machines.

    Each machine has its own home; the `usb` and `safe` directories are shared.
    """

    directory: Path
    invite: str = ""
    homes: set[Path] = field(default_factory=set)
    hosts: dict[str, str] = field(default_factory=dict)
    backup_interval: str = "0s"
    first_port: int = field(default_factory=reserve_ports)
    sources: dict[str, Path] = field(default_factory=dict)
    """By machine, the source tree of another release that it runs."""
    environments: dict[str, dict[str, str]] = field(default_factory=dict)

    def home(self, machine: str) -> Path:
        """Return the certmesh home directory of a machine, creating its parent if needed."""
        directory = self.directory / machine
        if not directory.exists():
            directory.mkdir()
            for name in ("usb", "safe"):
                (directory / name).symlink_to(self.directory / name)
        node_logs.watch(directory / "node")
        self.homes.add(directory / "node")
        return directory / "node"

    def run_scenario(self, scenario: str) -> None:
        """Run all steps of a scenario."""
        for step in read_runbook_scenario_commands(scenario):
            self.run_step(step)

    def run_step(self, step: DocumentedCommand) -> None:
        """Run one step, and assert that it succeeds and prints the documented output."""
        output = self.run(step.machine, *step.line.split())
        assert step.find_missing_output_lines(output) == [], (step, output)
        if step.line.startswith("certmesh invite create"):
            found = re.search(r"cm1:\S+", output)
            assert found is not None, output
            self.invite = found.group()
        if step.line == "certmesh up" and not rehearsal.is_marked(self.home(step.machine)):
            self.wait_until_machine_is_healthy(step.machine)

    def run(self, machine: str, *args: str) -> str:
        """Run a command that must succeed and return its stdout."""
        result = self.run_command_unchecked(machine, *args)
        assert result.returncode == 0, (
            machine,
            args,
            result.returncode,
            result.stdout,
            result.stderr,
        )
        return result.stdout

    def run_command_unchecked(self, machine: str, *args: str) -> subprocess.CompletedProcess[str]:
        """Run a command without checking its exit status."""
        home = self.home(machine)
        program, *rest = [self.invite if word == "INVITE" else word for word in args]
        argv = [program, *rest]
        if program == "certmesh":
            first = [sys.executable, "-m", "broker.cli", "--home", str(home), "--no-input"]
            argv = [*first, *rest, *self._build_init_and_join_options(machine, rest)]
        source = {"PYTHONPATH": str(self.sources[machine])} if machine in self.sources else {}
        source |= self.environments.get(machine, {})
        return subprocess.run(
            argv,
            cwd=home.parent,
            env={**os.environ, "CERTMESH_OPERATOR": "ann", **source},
            capture_output=True,
            text=True,
            check=False,
            timeout=120,
        )

    def _build_init_and_join_options(self, machine: str, args: list[str]) -> list[str]:
        """Return the loopback addresses and short timeouts to add to `init` and `join`."""
        if args[0] not in {"init", "join"}:
            return []
        host = self.hosts.get(machine, machine)
        added = ["--node-name", host, "--listen", ADDRESSES[host]]
        added += ["--enroll-port", str(self.first_port), "--mesh-port", str(self.first_port + 1)]
        for setting in (*SETTINGS, f'backup.every="{self.backup_interval}"'):
            added += ["--setting", setting]
        return [*added, "--profile", "solo"] if args[0] == "init" else added

    def wait_until_machine_is_healthy(self, machine: str) -> None:
        """Wait until `certmesh status` succeeds on the machine."""
        eventually(
            lambda: self.run_command_unchecked(machine, "certmesh", "status").returncode == 0,
            within_s=60,
        )

    def ask(self, machine: str, line: str) -> Any:
        """Return a certmesh command's JSON output, whatever its exit status."""
        done = self.run_command_unchecked(machine, "certmesh", *line.split(), "--json")
        return json.loads(done.stdout)

    def close_gap(self, primary: str) -> None:
        """Wait for a gap to be the only review, and close it."""
        eventually(lambda: self.ask(primary, "review list").get("reviews"), within_s=90)
        (review,) = self.ask(primary, "review list")["reviews"]
        assert review["kind"] == "gap"
        self.run(primary, "certmesh", "review", "close", review["review_id"])

    def wait_for_copy(self, primary: str) -> None:
        """Wait until every keeper has a backup with the latest changes."""

        def check() -> bool:
            copies = self.ask(primary, "backup copies")["copies"]
            assert {holder["is_current"] for holder in copies["holders"]} == {True}, copies
            return True

        eventually(check, within_s=90)

    def create_mesh(self, *members: str, by: str = "") -> None:
        """Create a mesh on atlas and enroll `members`. `by` is an optional passphrase file."""
        secret = ("--passphrase-file", by) if by else ()
        self.run("atlas", "certmesh", "init", "home", "--kit", "safe/kit.txt", *secret)
        self.run("atlas", "certmesh", "up")
        for host in members:
            self.run_step(DocumentedCommand("atlas", f"certmesh invite create {host}", ()))
            self.run(host, "certmesh", "join", "INVITE")
            self.run(host, "certmesh", "up")
            self.wait_until_machine_is_healthy(host)
        self.wait_until_machine_is_healthy("atlas")

    def destroy_machine(self, machine: str) -> None:
        """Kill a node with SIGKILL and delete its files."""
        home = self.home(machine)
        pid = int((home / "run" / "supervisord.pid").read_text())
        os.kill(pid, signal.SIGKILL)
        eventually(lambda: not Path(f"/proc/{pid}").exists())
        shutil.rmtree(home.parent)
        self.homes.discard(home)

    def close(self) -> None:
        """Stop all nodes and delete their files."""
        node_logs.save(self.directory)
        for home in sorted(self.homes):
            if (home / "certmesh.toml").exists():
                argv = [sys.executable, "-m", "broker.cli", "--home", str(home), "down"]
                subprocess.run(argv, capture_output=True, check=False, timeout=60)
        shutil.rmtree(self.directory, ignore_errors=True)
