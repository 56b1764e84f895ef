"""CA rollover on two real nodes with mutual TLS, including one that is offline throughout."""

import contextlib
import json
import ssl
from collections.abc import Iterator
from typing import Any

import pytest
from cryptography import x509

from broker.common.runtime.exit_codes import Exit
from tests.support.faults.real_node import RealNode
from tests.support.polling import eventually
from tests.support.ports import reserve_ports

PORT = reserve_ports()
pytestmark = [pytest.mark.long, pytest.mark.faults, pytest.mark.mesh]


@pytest.fixture
def primary_node() -> Iterator[RealNode]:
    """A running primary."""
    node = RealNode.create(PORT)
    with contextlib.ExitStack() as stack:
        stack.callback(node.stop_and_delete)
        node.certmesh("up")
        eventually(node.is_status_ok, within_s=40)
        yield node


@pytest.fixture
def member_node(primary_node: RealNode) -> Iterator[RealNode]:
    """A running member."""
    node = primary_node.enroll_new_node("pi", "127.0.0.2")
    with contextlib.ExitStack() as stack:
        stack.callback(node.stop_and_delete)
        node.certmesh("up")
        eventually(node.is_status_ok, within_s=40)
        yield node


def get_rollover_status(atlas: RealNode) -> dict[str, Any]:
    """Return the output of `ca rollover status`."""
    done = atlas.run("ca", "rollover", "status")
    assert done.returncode in {Exit.OK, Exit.ATTENTION}, (done.stdout, done.stderr)
    answer: dict[str, Any] = json.loads(done.stdout)
    return answer


def all_trust_new_root(atlas: RealNode) -> bool:
    """Return whether both members trust the new root."""
    view = get_rollover_status(atlas)
    return bool(view["trusting"] == view["members"] == 2)


def read_chain_subjects(node: RealNode, host: str) -> list[str]:
    """Return the subjects in the chain file, issuing CA first."""
    raw = (node.home / "certs" / host / "live" / "chain.pem").read_bytes()
    return [c.subject.rfc4514_string() for c in x509.load_pem_x509_certificates(raw)]


def start_rollover(atlas: RealNode) -> dict[str, Any]:
    """Start a rollover with the passphrase on standard input."""
    done = atlas.run("ca", "rollover", "start", "--passphrase-file", "-", text=atlas.passphrase)
    assert done.returncode == 0, (done.stdout, done.stderr)
    view: dict[str, Any] = json.loads(done.stdout)
    return view


def test_rollover_completes_while_nodes_keep_running(
    primary_node: RealNode, member_node: RealNode
) -> None:
    new = start_rollover(primary_node)["next_pin"]
    eventually(lambda: all_trust_new_root(primary_node), within_s=60)
    assert (
        len(read_chain_subjects(member_node, "pi"))
        == len(read_chain_subjects(primary_node, "atlas"))
        == 3
    )
    assert primary_node.certmesh("ca", "rollover", "finish", "--yes")["phase"] == "switched"
    eventually(lambda: get_rollover_status(primary_node)["phase"] == "none", within_s=90)
    eventually(lambda: len(read_chain_subjects(member_node, "pi")) == 2, within_s=60)
    assert all(" 2," in name for name in read_chain_subjects(member_node, "pi"))
    assert (
        get_rollover_status(primary_node)["pin"]
        == json.loads(read_membership(member_node))["pin"]
        == new
    )
    eventually(member_node.is_status_ok)
    eventually(primary_node.is_status_ok)


def test_node_offline_during_rollover_recovers_automatically(
    primary_node: RealNode, member_node: RealNode
) -> None:
    """The node cannot verify any peer, so it fetches the old CA's final bundle, then renews."""
    member_node.certmesh("down")
    new = start_rollover(primary_node)["next_pin"]
    eventually(
        lambda: (
            not get_rollover_status(primary_node)["lacking"]
            and get_rollover_status(primary_node)["trusting"] == 1
        ),
        within_s=90,
    )
    assert get_rollover_status(primary_node)["away"] == ["pi"]
    primary_node.certmesh("ca", "rollover", "finish", "--yes")
    eventually(lambda: serves_new_ca_certificate(primary_node), within_s=60)
    member_node.certmesh("up")
    eventually(lambda: json.loads(read_membership(member_node))["pin"] == new, within_s=60)
    eventually(lambda: get_rollover_status(primary_node)["phase"] == "none", within_s=90)


def read_membership(node: RealNode) -> str:
    """Return the contents of the node's membership.json."""
    return (node.home / "membership.json").read_text()


def serves_new_ca_certificate(atlas: RealNode) -> bool:
    """Return whether the primary serves a certificate issued by the new CA."""
    raw = ssl.get_server_certificate(("127.0.0.1", PORT))
    issuer = x509.load_pem_x509_certificate(raw.encode()).issuer.rfc4514_string()
    assert isinstance(atlas, RealNode)
    return " 2," in issuer
