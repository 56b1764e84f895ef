"""Real nodes recover from certificate files emptied by a power cut, or print how to recover."""

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.faults.real_node import RealNode
from tests.support.polling import eventually
from tests.support.ports import reserve_ports

PORT = reserve_ports()
pytestmark = [pytest.mark.faults, pytest.mark.mesh]


@pytest.fixture(scope="module")
def primary_node() -> Iterator[RealNode]:
    """A running primary."""
    node = RealNode.create(PORT)
    try:
        node.certmesh("up")
        eventually(node.is_status_ok)
        yield node
    finally:
        node.stop_and_delete()


@pytest.fixture(scope="module")
def member_node(primary_node: RealNode) -> Iterator[RealNode]:
    """A running member, with a short backoff in case it hits the CA's renewal rate limit."""
    node = primary_node.enroll_new_node("nas", "127.0.0.2", 'renewal.backoff_min="1s"')
    try:
        node.certmesh("up")
        eventually(node.is_status_ok)
        yield node
    finally:
        node.stop_and_delete()


def list_certificate_version_dirs(node: RealNode) -> list[Path]:
    """Return the node's certificate version directories, oldest first."""
    return sorted((node.home / "certs" / node.name).glob("v*"))


def truncate_files(directory: Path) -> None:
    """Truncate every file in `directory`."""
    for path in directory.iterdir():
        path.write_bytes(b"")


def is_serving_certificate_version(node: RealNode, version: str) -> bool:
    """Return whether the mesh port serves the given certificate version."""
    endpoint = f"{node.address}:{node.port + 1}"
    live = node.home / "certs" / node.name / "live"
    done = node.run("cert", "check", endpoint, "--name", node.name)
    return live.readlink().name == version and done.returncode == 0


@pytest.mark.parametrize(
    "running",
    [False, pytest.param(True, marks=pytest.mark.long)],
    ids=["while stopped", "while running"],
)
def test_member_with_empty_certificate_files_uses_the_previous_version_and_renews(
    member_node: RealNode, *, running: bool
) -> None:
    eventually(lambda: member_node.run("cert", "renew").returncode == 0)
    count = len(list_certificate_version_dirs(member_node))
    if not running:
        member_node.certmesh("down")
    truncate_files(list_certificate_version_dirs(member_node)[-1])
    if not running:
        member_node.certmesh("up")
    eventually(lambda: len(list_certificate_version_dirs(member_node)) > count)
    eventually(
        lambda: is_serving_certificate_version(
            member_node, list_certificate_version_dirs(member_node)[-1].name
        )
    )
    eventually(member_node.is_status_ok)


def test_primary_without_intact_certificate_issues_itself_a_new_one(primary_node: RealNode) -> None:
    primary_node.certmesh("down")
    count = len(list_certificate_version_dirs(primary_node))
    for version in list_certificate_version_dirs(primary_node):
        truncate_files(version)
    primary_node.run("up")
    eventually(lambda: len(list_certificate_version_dirs(primary_node)) > count)
    eventually(primary_node.is_status_ok)


def test_member_without_intact_certificate_recovers_by_following_status_hint(
    primary_node: RealNode, member_node: RealNode
) -> None:
    # While the mesh port is open, the CA could still push a new certificate.
    member_node.certmesh("down")
    for version in list_certificate_version_dirs(member_node):
        truncate_files(version)
    member_node.run("up", "--timeout", "5s")

    def recovery_hints() -> list[str]:
        view = json.loads(member_node.run("status").stdout)
        return [text for text in view["attention"] if "no certificate that is intact" in text]

    [text] = eventually(recovery_hints)
    ca_command, member_command = re.findall(r"certmesh ([a-z][^;]*)", text)
    invite = primary_node.certmesh(*shlex.split(ca_command))["invite"]
    member_node.certmesh(*shlex.split(member_command.replace("INVITE", invite)), "--yes")
    member_node.certmesh("up")
    eventually(member_node.is_status_ok)
    eventually(primary_node.is_status_ok)
