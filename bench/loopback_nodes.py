"""Run up to three real nodes under supervisord on loopback addresses."""

import contextlib
import json
import os
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from bench.standalone_broker import RawBrokerClient
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.settings.loading import load_settings
from broker.server.cluster.backup import copy_store
from broker.wire.cluster.failover import StepDown, StepDownAnswer
from broker.wire.ids import Service
from broker.wire.messages import AnyReply
from broker.wire.node import GetNode, Membership, NodeView
from tests.support.workers.fake_members import FakeMembers, FakeMemberState

PORTS = ("14742", "14743")
TIMEOUT_S = 90.0
POLL_S = 0.002
SETTINGS = (
    'renewal.attempt_every="0s"',
    "discovery.mdns=false",
    'listen.metrics=""',
    'log.level="warning"',
    'broker.worker_dead_after="120s"',
    "ca.kdf_memory=8388608",
    "ca.kdf_passes=1",
)


@dataclass
class BenchNode:
    """A real node, controlled through the CLI or a broker client."""

    name: str
    address: str
    paths: Paths
    python: str = sys.executable

    def certmesh(self, *args: str) -> dict[str, Any]:
        """Run a CLI command and return its JSON output. Exit status 3 (warnings) is accepted."""
        command = self._build_command("--operator", "bench", *args, "--json")
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode not in (0, 3):
            raise RuntimeError(f"{args}: {done.stdout} {done.stderr}")
        answer: dict[str, Any] = json.loads(done.stdout.strip().splitlines()[-1])
        return answer

    @contextlib.contextmanager
    def restarted_as_in_container(self) -> Iterator[None]:
        """Run the node with the command of the container image, and stop it on exit."""
        self.certmesh("down")
        command = self._build_command("up", "--foreground", "--wait-for-mesh", "--follow-logs")
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as supervisord:
            try:
                wait_until((self.paths.run / "supervisord.pid").exists, "supervisord")
                yield
            finally:
                supervisord.terminate()

    def _build_command(self, *args: str) -> list[str]:
        return [self.python, "-P", "-m", "broker.cli", "--home", str(self.paths.home), *args]

    def client(self, service: Service = Service.CONSOLE) -> RawBrokerClient:
        """Connect to this node's broker."""
        return RawBrokerClient(self.paths, service)

    def read_supervisord_pid(self) -> int:
        return int((self.paths.run / "supervisord.pid").read_text())

    def enroll_stand_in_members(self, count: int) -> list[FakeMemberState]:
        """Enroll members that run no node, and return their keys and certificates."""
        membership = msgspec.json.decode(self.paths.membership.read_bytes(), type=Membership)
        with FakeMembers(ssl.PEM_cert_to_DER_cert(membership.root_pem)) as stand_in:
            stand_in.join(self.paths, [f"m{number:05d}" for number in range(count)])
            return list(stand_in.members.values())

    def kill_all_processes(self) -> None:
        """Kill supervisord and all its children, simulating a power failure."""
        pid = self.read_supervisord_pid()
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        for victim in (pid, *map(int, children)):
            with contextlib.suppress(ProcessLookupError):
                os.kill(victim, signal.SIGKILL)


def wait_until(probe: Callable[[], object], what: str) -> float:
    """Wait until `probe` returns true, and return that time on the performance counter."""
    pause = threading.Event()
    began = time.perf_counter()
    while not probe():
        if time.perf_counter() - began > TIMEOUT_S:
            raise TimeoutError(f"timed out waiting for {what}")
        pause.wait(POLL_S)
    return time.perf_counter()


def wait_for_first_copy(member: BenchNode) -> None:
    wait_until(lambda: copy_store.list_files(member.paths.kept_backups), "the member's first copy")


def fetch_node_status(client: RawBrokerClient) -> NodeView:
    """Return the node's current state."""
    return require_reply_type(client.ask(GetNode()), NodeView)


def hand_over(old: BenchNode, new: BenchNode) -> None:
    """Have the primary step down, and wait until the standby has taken over."""
    with contextlib.closing(old.client()) as source, contextlib.closing(new.client()) as target:
        require_reply_type(source.ask(StepDown("bench")), StepDownAnswer)
        wait_until(lambda: fetch_node_status(target).role == "primary", "the new primary")


def require_reply_type[T](reply: AnyReply, kind: type[T]) -> T:
    """Return the reply, or raise `TypeError` if it is not a `kind`."""
    if not isinstance(reply, kind):
        raise TypeError(f"request failed: {reply}")
    return reply


@contextlib.contextmanager
def running_single_node_mesh(*settings: str) -> Iterator[BenchNode]:
    """Create a single-node mesh with default timers and the given settings."""
    with _create_temporary_nodes("atlas") as (atlas,):
        _create_mesh_and_start_node(atlas, _build_setup_cli_options((*SETTINGS, *settings)))
        yield atlas


@contextlib.contextmanager
def primary_with_one_member_at_a_time() -> Iterator[tuple[BenchNode, Iterator[BenchNode]]]:
    """Yield a primary with default timers, and an iterator that runs one member at a time.

    This limits CPU contention, which nodes on a real LAN would not have.
    """
    options = _build_setup_cli_options(SETTINGS)
    with _create_temporary_nodes("atlas", "birch", "cedar") as (atlas, *members):
        _create_mesh_and_start_node(atlas, options)

        def start_members_one_at_a_time() -> Iterator[BenchNode]:
            for node in members:
                _join_and_start_node(atlas, node, options)
                yield node
                node.certmesh("down")

        yield atlas, start_members_one_at_a_time()


@contextlib.contextmanager
def running_primary_and_member(
    *settings: str,
    members: Sequence[str] = ("birch",),
    python: str = sys.executable,
    network: str = "127.0.0",
) -> Iterator[list[BenchNode]]:
    """Run a primary and a member with default settings, apart from their ports."""
    options = _build_setup_cli_options(('listen.metrics=""', *settings))
    with _create_temporary_nodes("atlas", *members, network=network) as (atlas, *others):
        for node in (atlas, *others):
            node.python = python
        _create_mesh_and_start_node(atlas, options)
        for node in others:
            _join_and_start_node(atlas, node, options)
        yield [atlas, *others]


@contextlib.contextmanager
def _create_temporary_nodes(*names: str, network: str = "127.0.0") -> Iterator[list[BenchNode]]:
    """Yield nodes with empty home directories. Stop and remove them on exit."""
    home = Path(tempfile.mkdtemp(prefix="cmq-", dir="/tmp"))
    nodes = [
        _create_node(home, name, f"{network}.{2 + number}") for number, name in enumerate(names)
    ]
    try:
        yield nodes
    finally:
        for node in nodes:
            with contextlib.suppress(RuntimeError, ValueError, IndexError):
                node.certmesh("down")
        shutil.rmtree(home, ignore_errors=True)


def _create_mesh_and_start_node(node: BenchNode, options: list[str]) -> None:
    args = ("init", "bench", "--node-name", node.name, "--listen", node.address, "--yes")
    node.certmesh(*args, *options)
    node.certmesh("up")


def _join_and_start_node(primary: BenchNode, node: BenchNode, options: list[str]) -> None:
    invite = str(primary.certmesh("invite", "create", node.name)["invite"])
    args = ("join", invite, "--node-name", node.name, "--listen", node.address, "--yes")
    node.certmesh(*args, *options)
    node.certmesh("up")


def _build_setup_cli_options(settings: tuple[str, ...]) -> list[str]:
    args = [word for setting in settings for word in ("--setting", setting)]
    return ["--enroll-port", PORTS[0], "--mesh-port", PORTS[1], *args]


def _create_node(home: Path, name: str, address: str) -> BenchNode:
    (home / name).mkdir()
    file = home / name / "certmesh.toml"
    file.touch()
    paths = resolve_node_paths(file, load_settings(file))
    file.unlink()
    return BenchNode(name, address, paths)
