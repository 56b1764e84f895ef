"""A copy of the CA's home that starts at another address is noticed, and costs no revocation."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from tempfile import mkdtemp

import pytest

from tests.support.faults.real_node import RealNode
from tests.support.polling import eventually
from tests.support.ports import reserve_ports

PORT = reserve_ports()
pytestmark = [pytest.mark.faults, pytest.mark.mesh]


@pytest.fixture
def original():
    """A stopped primary that has issued to two devices."""
    node = RealNode.create(PORT)
    try:
        node.certmesh("up")
        for label in ("phone", "tablet"):
            output = str(node.home / f"{label}.pem")
            node.certmesh("device", "make", label, "--use", "client", "-o", output)
        node.certmesh("down")
        yield node
    finally:
        node.stop_and_delete()


@pytest.fixture
def copy(original):
    home, ignore = Path(mkdtemp(prefix="cmf-", dir="/tmp")), shutil.ignore_patterns("run")
    shutil.copytree(original.home, home, symlinks=True, dirs_exist_ok=True, ignore=ignore)
    settings = home / "certmesh.toml"
    settings.write_text(settings.read_text().replace(original.address, "127.0.0.3"))
    node = replace(original, home=home, address="127.0.0.3")
    try:
        yield node
    finally:
        node.stop_and_delete()


def list_clone_problems(node):
    problems = json.loads(node.run("status").stdout).get("problems", ())
    return [problem for problem in problems if problem["code"] == "standby.cloned"]


def list_revoked(node):
    devices = node.certmesh("device", "list", "--revoked")["guests"]
    return {device["label"] for device in devices}


@pytest.mark.long
def test_copy_that_starts_first_is_held_and_hands_over_its_revocation(original, copy):
    copy.certmesh("up")
    assert copy.certmesh("device", "revoke", "phone", "--yes")["enforcement"]["cloned"] is None
    original.certmesh("up")
    for node in (original, copy):
        eventually(lambda node=node: list_clone_problems(node), within_s=120)
    eventually(lambda: list_revoked(original) == {"phone"})
    assert copy.run("device", "revoke", "tablet", "--yes").returncode != 0

    revoked = original.run("device", "revoke", "tablet", "--yes")
    assert json.loads(revoked.stdout)["enforcement"]["cloned"] == ["atlas"]
    assert "standby.cloned" in revoked.stdout
    copy.certmesh("down")
    eventually(lambda: not list_clone_problems(original), within_s=90)
    assert list_revoked(original) == {"phone", "tablet"}
