"""Run processes from different releases on one node, as happens during an upgrade.

Processes with the same wire version interoperate. On a mismatch, a process logs the reason and
exits, and is restarted from the installed release.
"""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.client.sync_client import BrokerClient
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.settings.loading import load_settings
from broker.server.subcommands.create import create_mesh
from broker.wire.ids import Service
from broker.wire.node import GetNode, GetStatus, NodeView, StatusView
from tests.support.faults.real_node import RealNode
from tests.support.mesh.mesh_params import create_mesh_params
from tests.support.polling import TIME_SCALE, eventually
from tests.support.ports import reserve_ports
from tests.system.faults.skew import patched_releases

PORT = reserve_ports()
SETTINGS = f"""
[node]
name = "atlas"
addresses = ["127.0.0.1"]
[listen]
enroll = "127.0.0.1:{PORT + 2}"
mesh = "127.0.0.1:{PORT + 3}"
[ca]
kdf_memory = 8388608
kdf_passes = 1
[discovery]
mdns = false
[broker]
worker_dead_after = "60s"
"""
ONE_SHOT_WORKERS = ("renewal", "gateway")
REPLY_TIMEOUT_MS = int(20_000 * TIME_SCALE)
pytestmark = [pytest.mark.faults]


@pytest.fixture(scope="module")
def release_source_dirs(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """The source directory of each release by name. The current release is `present`."""
    directories = {"present": patched_releases.ROOT}
    for name in patched_releases.RELEASES:
        directories[name] = patched_releases.patch_source_to_simulate_release(
            patched_releases.copy_source_tree(tmp_path_factory.mktemp(name)), name
        )
    return directories


@pytest.fixture
def stopped_node_paths(home: Path) -> Paths:
    """The paths of an initialized node that is not running."""
    (home / "certmesh.toml").write_text(SETTINGS)
    settings = load_settings(home / "certmesh.toml")
    paths = resolve_node_paths(home / "certmesh.toml", settings)
    create_mesh(
        settings,
        paths,
        create_mesh_params("home", "thickness islamic barman banknote", settings=settings),
    )
    return paths


@contextlib.contextmanager
def running(
    node: Paths, tree: Path, module: str, *arguments: str
) -> Iterator[subprocess.Popen[str]]:
    """Run `module` as a process, from the certmesh source directory `tree`.

    Its output can be read after it exits.
    """
    process = subprocess.Popen(
        patched_releases.python_module_command(module, str(node.settings), *arguments),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=tree,
        env=patched_releases.build_release_process_env(tree),
    )
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


def _wait_for_exit(process: subprocess.Popen[str]) -> tuple[int, str]:
    output, _ = process.communicate(timeout=90)
    return process.returncode, output


@pytest.mark.parametrize("release", ["older", "newer"])
@pytest.mark.parametrize("side", ["broker", "workers"])
def test_releases_with_different_optional_fields_interoperate(
    stopped_node_paths: Paths, release_source_dirs: dict[str, Path], release: str, side: str
) -> None:
    """An upgrade replaces one process at a time, so a missing field must be harmless."""
    broker_tree = release_source_dirs[release if side == "broker" else "present"]
    worker_tree = release_source_dirs[release if side == "workers" else "present"]
    with running(stopped_node_paths, broker_tree, "broker", "--foreground") as broker:
        with BrokerClient(stopped_node_paths, Service.CONSOLE, "console-test") as console:
            assert console.ask(GetNode(), NodeView, timeout_ms=REPLY_TIMEOUT_MS).role == "primary"
        for name in ONE_SHOT_WORKERS:
            with running(stopped_node_paths, worker_tree, f"workers.{name}", "--once") as worker:
                status, output = _wait_for_exit(worker)
            assert status == Exit.OK, (name, output)
        assert broker.poll() is None


def test_unknown_request_is_rejected_with_its_name(
    stopped_node_paths: Paths, release_source_dirs: dict[str, Path]
) -> None:
    """Neither process crashes or hangs, and the log shows which one needs upgrading."""
    with running(
        stopped_node_paths, release_source_dirs["present"], "broker", "--foreground"
    ) as broker:
        with running(
            stopped_node_paths, release_source_dirs["newer"], "workers.failover", "--once"
        ) as worker:
            status, output = _wait_for_exit(worker)
        assert status == Exit.FAILED
        assert "get-weather" in output
        assert "Traceback" not in output
        assert broker.poll() is None
        with running(
            stopped_node_paths, release_source_dirs["present"], "workers.failover", "--once"
        ) as worker:
            assert _wait_for_exit(worker)[0] == Exit.OK


@pytest.mark.parametrize(
    ("module", "release"), [("workers.heartbeat", "next"), ("workers.gateway", "present")]
)
def test_worker_with_different_wire_version_logs_reason_and_exits(
    stopped_node_paths: Paths, release_source_dirs: dict[str, Path], module: str, release: str
) -> None:
    """A worker with another wire version exits, because only a restart loads the new release.

    Waiting for a compatible broker would never succeed.
    """
    other = "present" if release == "next" else "next"
    with running(
        stopped_node_paths, release_source_dirs[other], "broker", "--foreground"
    ) as broker:
        with running(
            stopped_node_paths, release_source_dirs[release], module, "--foreground"
        ) as worker:
            status, output = _wait_for_exit(worker)
        assert status == Exit.TEMPORARY, output
        assert "the broker is running a different release" in output
        assert "Traceback" not in output
        assert broker.poll() is None


def test_status_warns_about_process_from_different_release(
    stopped_node_paths: Paths, release_source_dirs: dict[str, Path]
) -> None:
    """The operator must be able to see which process was not upgraded."""
    with (
        running(stopped_node_paths, release_source_dirs["present"], "broker", "--foreground"),
        BrokerClient(stopped_node_paths, Service.CONSOLE, "console-test") as console,
    ):
        console.introduce(timeout_ms=REPLY_TIMEOUT_MS)

        def has_warning() -> bool:
            view = console.ask(GetStatus(), StatusView, timeout_ms=REPLY_TIMEOUT_MS)
            return any(
                "heartbeat" in text and "different version" in text for text in view.warnings
            )

        assert not has_warning()
        with running(
            stopped_node_paths, release_source_dirs["next"], "workers.heartbeat", "--foreground"
        ) as worker:
            eventually(has_warning, within_s=60)
            assert _wait_for_exit(worker)[0] == Exit.TEMPORARY
        eventually(lambda: not has_warning(), within_s=60)


@pytest.mark.mesh
def test_restarting_broker_after_upgrade_restarts_all_processes(tmp_path: Path) -> None:
    """With the new code installed, one broker restart completes the upgrade."""
    tree = patched_releases.copy_source_tree(tmp_path)
    node = RealNode.create(PORT, environment=patched_releases.get_release_env_overrides(tree))
    try:
        node.certmesh("up", "--timeout", f"{60 * TIME_SCALE:.0f}s")  # each process compiles
        eventually(node.is_status_ok, within_s=60)
        before = node.get_program_pids()
        patched_releases.patch_source_to_simulate_release(tree, "next")
        node.run_supervisorctl("restart", "broker")
        eventually(
            lambda: not set(before.values()) & set(node.get_program_pids().values()), within_s=90
        )
        eventually(
            lambda: len(node.get_program_pids()) == len(before) and node.is_status_ok(), within_s=90
        )
        assert "FATAL" not in node.log("watchdog")
    finally:
        node.stop_and_delete()
