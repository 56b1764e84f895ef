"""Create and remove the demo's working directory, which holds the three nodes' homes."""

import json
import os
import shutil
import signal
import socket
import tempfile
from pathlib import Path

from broker.cli.demo import nginx
from broker.cli.demo.checks import StepError, fail_step_unless, poll_until
from broker.cli.demo.node import ENROLL_PORT, MESH_PORT, METRICS_PORT, DemoNode
from broker.cli.demo.tls import APP_PORT
from broker.common import path_checks
from broker.common.runtime.paths import SOCKET_PATH_BYTES_MAX

MARKER_FILE = ".certmesh-demo"
"""Marks a demo directory. A directory without this file is never removed."""

LONGEST_SOCKET = "node-a/run/supervisor.sock.12345678"
STOP_TIMEOUT_S = 15.0
FAST_SETTINGS: dict[str, object] = {
    "policy.leaf_lifetime": "60s",
    "policy.renew_at": 0.333,
    "policy.outage_budget": "30s",
    "approval.decider": "queue",
    "renewal.check_every": "1s",
    "renewal.attempt_every": "1s",
    "renewal.backoff_min": "1s",
    "renewal.backoff_max": "5s",
    "heartbeat.interval": "500ms",
    "sync.every": "2s",
    "failover.tick": "500ms",
    "failover.grace": "4s",
    "failover.stagger": "1s",
    "discovery.interfaces": ["127.0.0.1"],
}
"""Shortened intervals and lifetimes. Apart from these, the demo nodes are ordinary nodes."""


def build_nodes(home: Path) -> tuple[DemoNode, DemoNode, DemoNode]:
    """Return the three demo nodes under `home`, each with its own loopback address."""
    return (
        _build_node(home, "node-a", "127.0.0.1"),
        _build_node(home, "node-b", "127.0.0.2"),
        _build_node(
            home, "node-c", "127.0.0.3", {"renewal.probe": _build_service_probe_urls("127.0.0.3")}
        ),
    )


def _build_service_probe_urls(address: str) -> list[str]:
    """Return the probe URLs of node-c's sample service and, if installed, nginx."""
    ports = (APP_PORT, nginx.PORT) if nginx.find_executable() else (APP_PORT,)
    return [f"tcp://{address}:{port}" for port in ports]


def _build_node(
    home: Path, name: str, address: str, extra_settings: dict[str, object] | None = None
) -> DemoNode:
    settings: dict[str, object] = {
        "node.name": name,
        "node.addresses": [address],
        "listen.enroll": f"{address}:{ENROLL_PORT}",
        "listen.mesh": f"{address}:{MESH_PORT}",
        "listen.metrics": f"{address}:{METRICS_PORT}",
    }
    return DemoNode(name, address, home / name, settings | FAST_SETTINGS | (extra_settings or {}))


def create_workdir(home: Path) -> Path:
    """Create an empty, marked working directory at `home` and return its real path.

    If the path is too long for Unix sockets, `home` becomes a symlink to a temporary directory.

    Raises:
        StepError: `home` exists and is not a demo directory.
    """
    remove_workdir(home)
    workdir = Path(os.path.abspath(home))  # noqa: PTH100 (no symlink resolution)
    if len(os.fsencode(workdir / LONGEST_SOCKET)) > SOCKET_PATH_BYTES_MAX:
        short = Path(tempfile.mkdtemp(prefix="certmesh-demo-"))
        workdir.symlink_to(short)
        workdir = short
    else:
        workdir.mkdir(mode=0o700, parents=True)
    (workdir / MARKER_FILE).touch()
    return workdir


def remove_workdir(home: Path) -> bool:
    """Stop a previous demo in `home` and remove its directory; return whether one existed."""
    if not path_checks.is_symlink(home) and not path_checks.exists(home):
        return False
    workdir = home.resolve() if path_checks.is_symlink(home) else Path(os.path.abspath(home))  # noqa: PTH100
    fail_step_unless(
        not path_checks.exists(workdir) or path_checks.exists(workdir / MARKER_FILE),
        f"{home} exists and is not a demo directory",
        hint=f"remove {workdir} or choose another directory: certmesh demo --home DIR",
    )
    stop_demo_processes(workdir)
    shutil.rmtree(workdir, ignore_errors=True)
    if path_checks.is_symlink(home):
        home.unlink()
    return True


def stop_demo_processes(workdir: Path) -> None:
    """Stop the nodes and services started from `workdir`, and no other processes."""
    nodes = build_nodes(workdir)
    for node in nodes:
        node.signal_supervisor(signal.SIGTERM)
    _stop_sample_service(workdir)
    nginx.stop_nginx(workdir)
    for node in nodes:
        _wait_for_exit_or_kill(node)


def _wait_for_exit_or_kill(node: DemoNode) -> None:
    try:
        poll_until(
            f"{node.name} to stop", lambda: node.find_supervisor_pid() is None, STOP_TIMEOUT_S
        )
    except StepError:
        node.signal_supervisor(signal.SIGKILL)


def _stop_sample_service(workdir: Path) -> None:
    try:
        pid = int((workdir / "app.pid").read_text())
        argv = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    except OSError, ValueError:
        return
    if os.fsencode(workdir / "app.pid") in argv:
        os.kill(pid, signal.SIGTERM)


def check_ports_free(workdir: Path) -> None:
    """Check that the ports the demo needs are free.

    Raises:
        StepError: A port is in use.
    """
    ports = (ENROLL_PORT, MESH_PORT, METRICS_PORT)
    addresses = [(node.address, port) for node in build_nodes(workdir) for port in ports]
    for address, port in [*addresses, ("127.0.0.3", APP_PORT), ("127.0.0.3", nginx.PORT)]:
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((address, port))
            except OSError as error:
                raise StepError(
                    f"cannot listen on {address}:{port}: {error.strerror}",
                    hint="stop any other demo with make demo-clean, or find the process "
                    "with ss -ltnp",
                ) from None


def build_setting_arguments(node: DemoNode) -> list[str]:
    """Return the node's settings as `--setting key=value` arguments (JSON is valid TOML here)."""
    return [
        argument
        for key, value in node.settings.items()
        for argument in ("--setting", f"{key}={json.dumps(value)}")
    ]


def create_node_home(node: DemoNode) -> None:
    """Create the home directory and settings file of an unenrolled node so that it can start."""
    for directory in (node.home, node.home / "log", node.home / "run"):
        directory.mkdir(mode=0o700)
    sections: dict[str, list[str]] = {}
    for name, value in node.settings.items():
        section, _, key = name.partition(".")
        sections.setdefault(section, [f"[{section}]"]).append(f"{key} = {json.dumps(value)}")
    text = "\n\n".join("\n".join(lines) for lines in sections.values())
    (node.home / "certmesh.toml").write_text(text + "\n")
