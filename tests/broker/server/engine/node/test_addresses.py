"""The addresses that a node advertises, tested with a fake routing table."""

from collections.abc import Sequence

import msgspec
import pytest

from broker.server.engine.node import addresses
from broker.server.engine.node.addresses import LOCAL_ADDRESSES
from broker.server.periodic import ADDRESS_CHECK_INTERVAL_MS
from tests.support.mesh import fake_interfaces
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode

LAN, BRIDGE, NEXT = "10.0.0.5", "172.17.0.1", "10.0.0.77"


class FakeRoutes:
    """A machine with one routable address and a container bridge that is always present."""

    def __init__(self) -> None:
        self.address = LAN

    def routed_addresses(self, targets: Sequence[str] = ("192.0.2.1",)) -> tuple[str, ...]:
        """Replacement for `routed_addresses`."""
        return (self.address,) if self.address and targets else ()

    def is_local_address(self, address: str) -> bool:
        """Replacement for the check whether an address belongs to this machine."""
        return address in {self.address, BRIDGE}


@pytest.fixture
def routes(monkeypatch: pytest.MonkeyPatch) -> FakeRoutes:
    """Replace address detection with `FakeRoutes`."""
    fake_routes = FakeRoutes()
    monkeypatch.setattr(addresses, "routed_addresses", fake_routes.routed_addresses)
    monkeypatch.setattr(addresses, "is_local_address", fake_routes.is_local_address)
    monkeypatch.setattr(addresses, "detect_addresses", fake_routes.routed_addresses)
    monkeypatch.setattr(addresses, "get_bridge_or_loopback_addresses", lambda: (BRIDGE,))
    return fake_routes


def get_advertised_addresses(node: InProcessNode) -> tuple[str, ...]:
    return node.broker.subsystems.node.addresses


@pytest.mark.long
def test_primary_keeps_advertising_last_address_while_network_is_down(
    routes: FakeRoutes, make_mesh: MakeMesh
) -> None:
    """The primary must not advertise the container bridge instead, even after a restart."""
    mesh: InProcessMesh = make_mesh("birch")
    atlas = mesh["atlas"]
    mesh.run(ADDRESS_CHECK_INTERVAL_MS + 1000)
    assert get_advertised_addresses(atlas) == (LAN,)
    routes.address = ""
    mesh.run(ADDRESS_CHECK_INTERVAL_MS + 1000)
    atlas.restart()
    assert get_advertised_addresses(atlas) == (LAN,)
    routes.address = NEXT
    mesh.run(ADDRESS_CHECK_INTERVAL_MS + 1000)
    assert get_advertised_addresses(atlas) == (NEXT,)


def test_unrouted_address_is_advertised_but_not_persisted(
    routes: FakeRoutes, make_mesh: MakeMesh
) -> None:
    """Before the first DHCP lease, a bridge may be the only interface."""
    routes.address = ""
    mesh: InProcessMesh = make_mesh("birch")
    subsystems = mesh["atlas"].broker.subsystems
    row = subsystems.core.ledger.member_by_host("atlas")
    mesh.run(ADDRESS_CHECK_INTERVAL_MS + 1000)
    assert get_advertised_addresses(mesh["atlas"]) == (BRIDGE,)
    stored = subsystems.core.ledger.get_local_value(LOCAL_ADDRESSES)
    assert stored is None or msgspec.msgpack.decode(stored) == []
    after = subsystems.core.ledger.member_by_host("atlas")
    assert row is not None
    assert after is not None
    assert after.endpoint == row.endpoint
    routes.address = LAN
    mesh.run(ADDRESS_CHECK_INTERVAL_MS + 1000)
    assert get_advertised_addresses(mesh["atlas"]) == (LAN,)


def test_in_process_mesh_does_not_see_the_addresses_of_this_machine(make_mesh: MakeMesh) -> None:
    mesh = make_mesh()
    mesh.run(ADDRESS_CHECK_INTERVAL_MS + 1000)
    assert get_advertised_addresses(mesh["atlas"]) == (fake_interfaces.LAN_ADDRESS,)
