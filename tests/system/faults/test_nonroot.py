"""Run a node as an unprivileged user: enroll, renew with a hook, restart and stop.

If the interpreter is under a directory that other users cannot enter, it is bind-mounted at the
same path in a private mount namespace. The host's mounts are not changed.
"""

import json
import os
import shutil
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.support.faults.real_node import SETTINGS
from tests.support.namespaces import needs_mount_namespace
from tests.support.polling import eventually
from tests.support.ports import reserve_ports

PORT = reserve_ports()
NOBODY = 65534
pytestmark = [
    pytest.mark.faults,
    pytest.mark.mesh,
    pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root"),
    needs_mount_namespace,
]
EXPOSE_INTERPRETER_SCRIPT = """
set -e
for place in {places}; do
    mkdir -p {stage}$place
    mount --bind $place {stage}$place
done
mount -t tmpfs -o mode=0755 tmpfs {closed}
for place in {places}; do
    mkdir -p $place
    mount --bind {stage}$place $place
done
exec "$@"
"""


@dataclass(frozen=True)
class UnprivilegedNode:
    """A node home owned by `nobody`, with helpers that run commands as that user."""

    home: Path
    stage: Path

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run `certmesh` as `nobody` with no capabilities."""
        setpriv = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
        setpriv += ["--no-new-privs", "--inh-caps=-all", "--bounding-set=-all"]
        command = [sys.executable, "-m", "broker.cli", "--home", str(self.home), "--no-input"]
        environment = {"HOME": str(self.home), "PATH": os.environ["PATH"]}
        return subprocess.run(
            [
                *self._build_interpreter_mount_command(),
                *setpriv,
                *command,
                "--operator",
                "faults",
                *arguments,
                "--json",
            ],
            capture_output=True,
            text=True,
            check=False,
            timeout=120,
            env={**environment, "PYTHONDONTWRITEBYTECODE": "1"},
            cwd="/",
        )

    def certmesh(self, *arguments: str) -> dict[str, Any]:
        """Run a command that must succeed."""
        done = self.run(*arguments)
        assert done.returncode == 0, (arguments, done.returncode, done.stdout, done.stderr)
        answer: dict[str, Any] = json.loads(done.stdout)
        return answer

    def _build_interpreter_mount_command(self) -> list[str]:
        """Return a command prefix that exposes the interpreter to other users, if needed."""
        interpreter = Path(sys.executable).resolve()
        closed = [p for p in interpreter.parents if not p.stat().st_mode & stat.S_IXOTH]
        if not closed:
            return []
        places = " ".join({str(interpreter.parents[1]), str(Path(sys.base_prefix).resolve())})
        script = EXPOSE_INTERPRETER_SCRIPT.format(
            places=places, stage=self.stage, closed=closed[-1]
        )
        return ["unshare", "--mount", "--propagation", "private", "sh", "-c", script, "sh"]


@pytest.fixture
def unprivileged_node() -> Iterator[UnprivilegedNode]:
    """An empty node home owned by `nobody`."""
    home = Path(tempfile.mkdtemp(prefix="cmf-", dir="/tmp"))
    stage = Path(tempfile.mkdtemp(prefix="cmf-stage-", dir="/tmp"))
    os.chown(home, NOBODY, NOBODY)
    found = UnprivilegedNode(home, stage)
    try:
        if found.run("version").returncode != 0:
            pytest.skip("cannot make the interpreter accessible to another user on this machine")
        yield found
    finally:
        found.run("down")
        shutil.rmtree(home, ignore_errors=True)
        shutil.rmtree(stage, ignore_errors=True)


def get_node_process_uids(home: Path) -> set[int]:
    """Return the UIDs that the node's processes run as."""
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if str(home).encode() in (process / "cmdline").read_bytes():
                found.add(process.stat().st_uid)
        except OSError:
            continue
    return found


def test_node_works_without_root_privileges(unprivileged_node: UnprivilegedNode) -> None:
    arguments = ["--node-name", "atlas", "--listen", "127.0.0.1"]
    arguments += ["--enroll-port", str(PORT), "--mesh-port", str(PORT + 1)]
    for setting in SETTINGS:
        arguments += ["--setting", setting]
    unprivileged_node.certmesh("init", "pool", *arguments)
    settings = unprivileged_node.home / "certmesh.toml"
    command = ["/bin/sh", "-c", f"id -u > {unprivileged_node.home}/hook.txt"]
    entry = f'\n[[hook]]\nname = "web"\ncommand = {json.dumps(command)}\n'
    settings.write_text(settings.read_text() + entry)
    unprivileged_node.certmesh("up")
    eventually(lambda: unprivileged_node.run("status").returncode == 0, within_s=60)
    assert get_node_process_uids(unprivileged_node.home) == {NOBODY}
    eventually(lambda: unprivileged_node.run("cert", "renew").returncode == 0)
    eventually(lambda: (unprivileged_node.home / "hook.txt").read_text().strip() == str(NOBODY))
    assert {path.lstat().st_uid for path in unprivileged_node.home.rglob("*")} - {0} == {NOBODY}

    second = unprivileged_node.run("up")
    assert second.returncode == 0
    unprivileged_node.certmesh("ca", "lock")
    assert unprivileged_node.run("status").returncode == 3
    assert unprivileged_node.certmesh("down")["stopped"]
    assert get_node_process_uids(unprivileged_node.home) == set()


def test_up_command_names_the_log_directory_when_it_is_unwritable(
    unprivileged_node: UnprivilegedNode,
) -> None:
    """`certmesh up` must not print a traceback or wait silently."""
    arguments = ["--listen", "127.0.0.1", "--enroll-port", str(PORT), "--mesh-port", str(PORT + 1)]
    unprivileged_node.certmesh("init", "pool", *arguments, "--setting", "ca.kdf_memory=8388608")
    log = unprivileged_node.home / "log"
    os.chown(log, 0, 0)
    log.chmod(0o555)
    done = unprivileged_node.run("up")
    assert done.returncode == 1
    refused = json.loads(done.stdout)
    assert str(log) in refused["detail"] + refused["hint"]
    os.chown(log, NOBODY, NOBODY)
    log.chmod(0o700)
    unprivileged_node.certmesh("up")
