"""Four real nodes on a virtual LAN, with mutual TLS and multicast."""

from collections.abc import Iterable

import pytest

from broker.wire.cluster.failover_probes import PeersView
from tests.support.lab.host import LabHost
from tests.support.lab.mesh import LabMesh
from tests.support.polling import eventually

# The shared mesh runs until the session ends, and would slow down tests in parallel.
pytestmark = [pytest.mark.mesh]


def have_all_discovered_primary(hosts: Iterable[LabHost], primary: str) -> bool:
    """Return whether all `hosts` have discovered `primary` through mDNS."""
    return all(primary in _get_discovered_peer_names(host) for host in hosts)


def _get_discovered_peer_names(host: LabHost) -> set[str]:
    return {hint.named for hint in host.ask("/v1/peers", PeersView).hints}


def test_all_nodes_are_up_with_expected_roles_and_addresses(mesh: LabMesh) -> None:
    lines = mesh.get_member_status_entries()
    lines = {host.name: lines[host.name] for host in mesh.nodes}
    assert {name: line["role"] for name, line in lines.items()} == {
        "atlas": "primary",
        "birch": "standby",
        "cedar": "standby",
        "dogwood": "member",
    }
    assert {line["state"] for line in lines.values()} == {"up"}
    assert [lines[host.name]["address"] for host in mesh.nodes] == [
        host.address for host in mesh.nodes
    ]


def test_members_discover_primary_through_mdns(mesh: LabMesh) -> None:
    eventually(lambda: have_all_discovered_primary(mesh.members, "atlas"))


def test_isolated_member_is_reported_down_and_recovers_after_heal(mesh: LabMesh) -> None:
    mesh.lab.isolate_host("dogwood")
    eventually(lambda: mesh.get_member_status_entries()["dogwood"]["state"] != "up")
    assert mesh.get_member_status_entries()["cedar"]["state"] == "up"
    mesh.lab.restore_all_links()
    eventually(lambda: mesh.get_member_status_entries()["dogwood"]["state"] == "up")
