"""Nodes find a key holder again after its address has changed."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.common.clock import boottime_ms, wall_clock_s
from broker.server.cluster.failover import address_search
from broker.server.holders.renewal_scheduling import local_retry
from broker.server.rules.pki.authority import der_to_pem
from broker.wire.cluster.failover_probes import (
    DiscoveredMDNSService,
)
from broker.wire.hosts.roster import (
    GetHeartbeatPlan,
    HeartbeatPlan,
)
from broker.wire.ids import Service
from tests.support.mesh.addressed_mesh import AddressedMesh
from tests.support.mesh.failover_helpers import get_ca_certificates_and_crls
from tests.support.mesh.guest_helpers import sign
from tests.support.mesh.in_process_mesh import install_fake_clock
from workers.shared.trust_page import content

pytestmark = pytest.mark.long
HEAL_MS = 120_000


@pytest.fixture
def lan(home: Path) -> Iterator[AddressedMesh]:
    """The primary atlas, the standby birch and the member cedar, without mDNS or DNS."""
    with install_fake_clock() as clock:
        mesh = AddressedMesh.open(home, clock, "birch", "cedar")
        assert isinstance(mesh, AddressedMesh)
        mesh.nominate_standby("birch")
        mesh.run(2_000)
        yield mesh


def renumber(lan: AddressedMesh) -> None:
    for number, host in enumerate(lan.nodes, start=1):
        lan.move(host, f"10.9.0.{number}")


def plan_heartbeat(lan: AddressedMesh, host: str) -> HeartbeatPlan:
    return lan[host].ask(Service.HEARTBEAT, GetHeartbeatPlan(), HeartbeatPlan)


@pytest.mark.parametrize("host", ["atlas", "birch", "cedar"])
def test_one_node_moves_without_discovery(lan: AddressedMesh, host: str) -> None:
    lan.move(host, "10.9.0.1")
    lan.run(HEAL_MS, until=lan.has_converged)
    assert (lan.primary().host, lan.primary().broker.ledger.term) == ("atlas", 1)
    lan.run(1_000)
    assert plan_heartbeat(lan, "cedar").elsewhere == ()


@pytest.mark.parametrize("source", ["mdns", "dns", "setting"])
@pytest.mark.parametrize("while_off", [False, True])
def test_all_nodes_move(lan: AddressedMesh, source: str, *, while_off: bool) -> None:
    renumber(lan)
    for node in lan.nodes.values() if while_off else ():
        node.restart()
    lan.run(10_000)
    assert not lan.has_converged()
    lan.has_mdns, lan.has_dns = source == "mdns", source == "dns"
    for host in ("birch", "cedar") if source == "setting" else ():
        lan.configure(host, "discovery", peers=("10.9.0.1:7643",))
    lan.run(HEAL_MS, until=lan.has_converged)


def test_two_primaries_find_each_other_by_name(lan: AddressedMesh) -> None:
    lan["atlas"].down = True
    lan.run(HEAL_MS, until=lambda: lan.is_active_primary(lan["birch"]))
    lan.nodes.pop("cedar")
    renumber(lan)
    lan["atlas"].restart()
    lan.has_dns = True
    lan.run(HEAL_MS, until=lan.has_converged)
    assert lan.primary().host == "birch"


def test_standby_does_not_send_a_member_back_to_the_old_address(lan: AddressedMesh) -> None:
    lan.partition("atlas", "birch")
    lan.has_mdns = True
    lan.move("atlas", "10.9.0.1")
    lan.run(30_000)
    lan.send_heartbeats(lan["cedar"])
    assert lan.get_primary_addresses("cedar") == ("10.9.0.1",)


def test_announced_addresses_are_bounded_and_not_adopted(lan: AddressedMesh) -> None:
    before, pin = lan.get_primary_addresses("cedar"), plan_heartbeat(lan, "cedar").pin
    lan.hints = tuple(
        DiscoveredMDNSService(f"x{n}", (f"10.8.0.{n}",), 7642, "primary", pin, "1", "atlas")
        for n in range(1, 60)
    )
    lan.partition("atlas", "cedar")
    lan.run(10_000)
    assert len(plan_heartbeat(lan, "cedar").elsewhere) == address_search.CANDIDATES_MAX
    assert lan.get_primary_addresses("cedar") == before


def test_member_does_not_search_for_a_standby_while_the_primary_answers(lan: AddressedMesh) -> None:
    lan["birch"].down = True
    lan.run(10_000)
    assert plan_heartbeat(lan, "cedar").elsewhere == ()


def test_search_continues_in_the_next_run_of_a_timer_member(lan: AddressedMesh) -> None:
    lan.partition("atlas", "cedar")
    lan.run(10_000)
    cedar = lan["cedar"]
    batch = cedar.broker.dispatcher.start_request_batch()
    cedar.ticks.flush_state_before_exit(batch, wall_clock_s())
    cedar.broker.dispatcher.finish(batch, [])
    cedar.restart()
    assert ("atlas",) in [other.addresses for other in plan_heartbeat(lan, "cedar").elsewhere]


def test_renewal_of_an_expired_certificate_tries_the_announced_address(lan: AddressedMesh) -> None:
    renumber(lan)
    lan.has_mdns = True
    lan.block_inbound_connections("atlas", "cedar")  # as mutual TLS does after the expiry
    lan.run(3_000)
    renewal = lan["cedar"].broker.subsystems.renewal
    endpoints = local_retry.list_ca_endpoints_primary_first(renewal, boottime_ms())
    assert ("10.9.0.1",) in [endpoint.addresses for endpoint in endpoints]


@pytest.mark.parametrize(
    ("more_names", "visited", "linked"),
    [
        ((), "10.9.0.1", "ca2.home.arpa"),
        (("ca2.local",), "10.9.0.1", "ca2.local"),
        (("ca2.local",), "alias.home.arpa", "ca2.home.arpa"),
    ],
)
def test_trust_page_does_not_link_to_a_former_address(
    lan, monkeypatch, more_names, visited, linked
):
    monkeypatch.setattr(content, "is_local_address", lambda address: address == "10.9.0.1")
    names = ("ca2.home.arpa", *more_names, "10.1.0.9")
    chain = der_to_pem(sign(lan["atlas"].broker, "ca2", *names).leaf).encode()
    trust = get_ca_certificates_and_crls(lan, "atlas")
    page = content.TrustPageContent(content.TrustPageInputs(trust, "home", (), chain, "", ":7642"))
    assert f"https://{linked}:7642/".encode() in page.get_page("", f"{visited}:7647").body


@pytest.mark.parametrize("host", ["birch", "cedar"])
def test_host_keeps_the_working_address_that_the_primary_no_longer_advertises(
    lan: AddressedMesh, host: str
) -> None:
    tunnel, near = "10.8.0.1", lan.get_address("atlas")
    lan.configure("atlas", "node", addresses=(near, tunnel))
    lan.run(25_000)
    lan.routes[host, "atlas"] = tunnel
    lan.configure("atlas", "node", addresses=(near, "192.168.1.10"))
    lan.run(25_000)
    assert lan.get_primary_addresses(host) == (tunnel, near, "192.168.1.10")
    lan[host].restart()
    assert tunnel in lan.get_primary_addresses(host)
    lan.routes.clear()
    lan.run(5_000)
    assert lan.get_primary_addresses(host) == (near, "192.168.1.10")


def test_trust_bundle_does_not_take_the_working_address_away(lan: AddressedMesh) -> None:
    tunnel, near = "10.8.0.1", lan.get_address("atlas")
    lan.configure("atlas", "node", addresses=(near, tunnel))
    lan.run(2_000)
    lan.routes["cedar", "atlas"] = tunnel
    lan.configure("atlas", "node", addresses=(near, "192.168.1.10"))
    lan.partition("atlas", "cedar")
    lan.partition("birch", "cedar")
    lan.run(25_000)
    lan.cuts.clear()
    lan.sync(lan["cedar"])
    assert set(lan.get_primary_addresses("cedar")) == {near, tunnel, "192.168.1.10"}


def test_host_finds_the_primary_again_at_the_address_through_which_it_joined(
    lan: AddressedMesh,
) -> None:
    (first,) = lan["cedar"].broker.subsystems.node.membership.primary.addresses
    lan.move("atlas", "10.9.0.1")
    lan.run(HEAL_MS, until=lan.has_converged)
    lan.routes["cedar", "atlas"] = first
    lan.run(HEAL_MS, until=lambda: first in lan.get_primary_addresses("cedar"))
