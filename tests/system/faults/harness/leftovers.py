"""Check that a fault left no orphan processes or temporary files on any node."""

import re
from collections.abc import Iterator
from pathlib import Path

from broker.server.cluster.backup import fresh_copy
from tests.support.polling import eventually
from tests.system.faults.harness.mesh import ProxiedNode, SupervisedMesh

STAGED = re.compile(r"\..+\.[0-9a-f]{8}|.+\.(tmp|new|staged|part)")
"""Matches the names of temporary files that are awaiting an atomic rename."""
CLEANUP_TIMEOUT_S = 5.0
STATUS_TIMEOUT_S = 10.0
"""A disk counts as failed for a grace period after an error, and peers learn of it later."""


def find_leftover_processes_and_files(mesh: SupervisedMesh) -> list[str]:
    """Return one line per orphan process, temporary file or unhealthy node in the mesh."""
    return [line for node in mesh.nodes for line in _find_node_leftovers(node)]


def _find_node_leftovers(node: ProxiedNode) -> Iterator[str]:
    try:
        eventually(lambda: _assert_no_orphans_or_temp_files(node), within_s=CLEANUP_TIMEOUT_S)
    except AssertionError as error:
        yield f"{node.name} left behind: {error}"
    try:
        eventually(lambda: _assert_status_command_succeeds(node), within_s=STATUS_TIMEOUT_S)
    except AssertionError as error:
        yield f"{node.name}: {error}"


def _assert_status_command_succeeds(node: ProxiedNode) -> bool:
    done = node.run("status")
    assert done.returncode == 0, (
        f"`certmesh status` exited with {done.returncode}: {done.stdout[-600:]}"
    )
    return True


def _assert_no_orphans_or_temp_files(node: ProxiedNode) -> bool:
    """Return True if the node has no leftovers.

    Raises:
        AssertionError: Lists the orphan processes and temporary files found.
    """
    leftovers = [*_find_orphan_processes(node), *_find_temporary_files(node)]
    assert not leftovers, "; ".join(leftovers)
    return True


def _find_orphan_processes(node: ProxiedNode) -> Iterator[str]:
    supervisord_pid = node.read_supervisord_pid()
    for pid, line in node.processes().items():
        if pid == supervisord_pid:
            continue
        try:
            parent = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
        except OSError:
            continue  # the process has exited
        if parent != supervisord_pid and not _belongs_to_node(parent, node):
            yield f"process {pid} (parent {parent}) is not a child of supervisord: {line[:120]}"


def _belongs_to_node(pid: int, node: ProxiedNode) -> bool:
    return pid in node.processes()


def _find_temporary_files(node: ProxiedNode) -> Iterator[str]:
    is_copying = any("broker backup" in line for line in node.processes().values())
    for path in node.home.rglob("*"):
        if is_copying and path.is_relative_to(node.home / fresh_copy.DIRECTORY):
            continue
        if STAGED.fullmatch(path.name):
            yield f"{path.relative_to(node.home)} is a leftover temporary file"
