"""Grant, revoke and regrant access for real renewal worker processes on another node."""

import contextlib
import os
import shutil
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.runtime.zmq_curve_keys import get_curve_key_directory, read_key_pair
from broker.common.settings.loading import load_settings
from tests.support.faults.real_node import SETTINGS, RealNode
from tests.support.polling import assert_stays_true, eventually
from tests.support.ports import reserve_ports
from tests.support.workers.fake_members import FakeMembers
from workers.shared.membership import load_membership

PORT = reserve_ports()
WORKERS = PORT + 2
DUE_AT_ONCE = (
    'policy.leaf_lifetime="1h"',
    "policy.renew_at=0.0001",
    "renewal.jitter=0.0",
    'renewal.attempt_every="2s"',
    'renewal.backoff_min="1s"',
    'renewal.backoff_max="2s"',
    f'listen.workers="127.0.0.1:{WORKERS}"',
)
pytestmark = [pytest.mark.faults, pytest.mark.mesh]


def _make_uninitialized_node(stack: contextlib.ExitStack) -> RealNode:
    found = RealNode(Path(tempfile.mkdtemp(prefix="cmf-", dir="/tmp")))
    stack.callback(found.stop_and_delete)
    shutil.rmtree(found.home)
    return found


def _build_node_cli_options(host: str, address: str, *settings: str) -> list[str]:
    arguments = ["--node-name", host, "--listen", address]
    arguments += ["--enroll-port", str(PORT), "--mesh-port", str(PORT + 1)]
    for setting in (*SETTINGS, *settings):
        arguments += ["--setting", setting]
    return arguments


def is_node_running(node: RealNode) -> bool:
    """Return whether the node is up.

    Warnings are expected, since members are always due for renewal.
    """
    return node.run("status").returncode in {Exit.OK, Exit.ATTENTION}


def load_node_paths(node: RealNode) -> Paths:
    file = node.home / "certmesh.toml"
    return resolve_node_paths(file, load_settings(file))


@pytest.fixture
def primary_node() -> Iterator[RealNode]:
    """A running primary whose members are due for renewal immediately."""
    with contextlib.ExitStack() as stack:
        found = _make_uninitialized_node(stack)
        found.certmesh("init", "pool", *_build_node_cli_options("atlas", "127.0.0.1", *DUE_AT_ONCE))
        found.certmesh("up")
        eventually(lambda: is_node_running(found), within_s=40)
        yield found


@pytest.fixture
def remote_worker_node(primary_node: RealNode) -> Iterator[RealNode]:
    """A running member with two remote renewal workers that have no grant yet.

    The primary's own renewal workers are stopped.
    """
    with contextlib.ExitStack() as stack:
        found = _make_uninitialized_node(stack)
        invite = primary_node.certmesh("invite", "create", "nas")
        code = next(str(text) for text in invite.values() if str(text).startswith("cm1:"))
        found.certmesh(
            "join", code, *_build_node_cli_options("nas", "127.0.0.2", "pool.remote_renewal=2")
        )
        found.certmesh("up")
        eventually(lambda: is_node_running(found), within_s=40)
        primary_node.run_supervisorctl("stop", "renewal:*", "renewal-more:*")
        yield found


@pytest.fixture
def fake_members(primary_node: RealNode) -> Iterator[FakeMembers]:
    """Fake members served by the test process."""
    membership = load_membership(load_node_paths(primary_node))
    assert membership is not None
    root = x509.load_pem_x509_certificate(membership.root_pem.encode())
    with FakeMembers(root.public_bytes(Encoding.DER)) as found:
        yield found


def remote_worker_states(nas: RealNode) -> set[str]:
    """Return the states of the node's remote workers according to `certmesh ps`."""
    lines = nas.certmesh("ps")["workers"]
    return {line["state"] for line in lines if line["service"] == "remote-renewal"}


def remote_worker_grants(atlas: RealNode) -> list[dict[str, Any]]:
    """Return the remote worker grants, newest first."""
    found: list[dict[str, Any]] = atlas.certmesh("worker", "list")["workers"]
    return found


def count_installed_certificates(members: FakeMembers) -> int:
    """Return the number of certificates installed so far. Each member is due every two seconds."""
    return sum(len(member.installed) for member in members.members.values())


def read_worker_public_key(nas: RealNode) -> str:
    """Return the CURVE public key of the node's remote workers."""
    return read_key_pair(get_curve_key_directory(load_node_paths(nas)) / "worker.key").public


def test_remote_workers_renew_members_only_while_they_are_granted_access(
    primary_node: RealNode, remote_worker_node: RealNode, fake_members: FakeMembers
) -> None:
    waiting = {"waiting for a grant: run on the CA: certmesh worker enroll nas"}
    eventually(lambda: remote_worker_states(remote_worker_node) == waiting)

    assert primary_node.certmesh("worker", "enroll", "nas", "--yes")["state"] == "enrolled"
    hosts = [f"m{number:02}" for number in range(12)]
    fake_members.join(load_node_paths(primary_node), hosts)
    eventually(lambda: fake_members.renewed() == hosts, within_s=40)
    eventually(lambda: remote_worker_states(remote_worker_node) == {"renewing for atlas"})
    (grant,) = remote_worker_grants(primary_node)
    assert (grant["state"], grant["connected"]) == ("bound", 2)
    assert grant["renewals"] >= len(hosts)
    assert grant["public_key"] == read_worker_public_key(remote_worker_node)

    assert primary_node.certmesh("worker", "revoke", "nas", "--yes")["state"] == "revoked"
    eventually(lambda: remote_worker_states(remote_worker_node) == waiting)
    assert '"worker.refused"' in remote_worker_node.log("remote-renewal-0")
    fake_members.join(load_node_paths(primary_node), ["late"])
    so_far = count_installed_certificates(fake_members)
    assert_stays_true(lambda: count_installed_certificates(fake_members) == so_far, for_s=4)

    before = read_worker_public_key(remote_worker_node)
    primary_node.certmesh("worker", "enroll", "nas", "--yes")
    eventually(lambda: "late" in fake_members.renewed())
    assert read_worker_public_key(remote_worker_node) != before

    os.kill(primary_node.get_program_pids()["broker"], signal.SIGKILL)
    eventually(lambda: is_node_running(primary_node))
    fake_members.join(load_node_paths(primary_node), ["last"])
    eventually(lambda: "last" in fake_members.renewed(), within_s=40)
    assert [grant["state"] for grant in remote_worker_grants(primary_node)] == ["bound", "revoked"]
