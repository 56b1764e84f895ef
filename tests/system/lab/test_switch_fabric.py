"""Unit tests of the lab switch's forwarding logic and link model."""

from tests.support.lab.link_simulation import CUT, LinkQuality, SimulatedLink
from tests.support.lab.switch_forwarding import SwitchFabric

ATLAS, BIRCH = b"\2\0\0\0\0\1", b"\2\0\0\0\0\2"
BROADCAST = b"\xff" * 6
IPV4, ARP = b"\x08\x00", b"\x08\x06"


def make_ethernet_frame(target: bytes, source: bytes, kind: bytes = IPV4) -> bytes:
    """Return a short Ethernet frame."""
    return target + source + kind + b"payload"


def make_three_host_switch(seed: int = 1) -> SwitchFabric:
    """Return a switch with three hosts."""
    fabric = SwitchFabric(seed)
    for host in ("atlas", "birch", "cedar"):
        fabric.attach_host(host)
    return fabric


def get_receiving_hosts(deliveries: list[tuple[str, bytes]]) -> list[str]:
    """Return the hosts that received a frame."""
    return [host for host, _ in deliveries]


def test_frame_is_flooded_to_all_hosts_only_until_its_destination_mac_is_learned() -> None:
    fabric = make_three_host_switch()
    assert get_receiving_hosts(
        fabric.receive_frame("atlas", make_ethernet_frame(BIRCH, ATLAS), 0)
    ) == [
        "birch",
        "cedar",
    ]
    assert get_receiving_hosts(
        fabric.receive_frame("birch", make_ethernet_frame(ATLAS, BIRCH), 0)
    ) == ["atlas"]
    assert get_receiving_hosts(
        fabric.receive_frame("atlas", make_ethernet_frame(BIRCH, ATLAS), 0)
    ) == ["birch"]
    assert get_receiving_hosts(
        fabric.receive_frame("birch", make_ethernet_frame(BROADCAST, BIRCH), 0)
    ) == [
        "atlas",
        "cedar",
    ]


def test_same_seed_drops_same_frames() -> None:

    def delivery_pattern(seed: str) -> list[bool]:
        link = SimulatedLink(seed)
        link.quality = LinkQuality(loss=0.5)
        return [bool(link.delivery_delays_ms(100, 0)) for _ in range(200)]

    assert delivery_pattern("1") == delivery_pattern("1")
    assert delivery_pattern("1") != delivery_pattern("2")
    assert 70 <= sum(delivery_pattern("1")) <= 130


def test_rate_limited_link_queues_then_drops() -> None:
    """At 1 kbit/s each byte takes 8 ms, and the queue holds 500 ms."""
    link = SimulatedLink("1")
    link.quality = LinkQuality(rate_kbit=1)
    assert link.delivery_delays_ms(25, 0) == (200,)
    assert link.delivery_delays_ms(25, 0) == (400,)
    assert link.delivery_delays_ms(25, 0) == ()
    assert link.delivery_delays_ms(25, 300) == (300,)


def test_frames_are_delivered_between_the_delay_and_the_end_of_the_jitter() -> None:
    fabric = make_three_host_switch()
    fabric.set_link_quality("atlas", "birch", LinkQuality(delay_ms=80, jitter_ms=40, duplicate=1.0))
    for _ in range(50):
        fabric.receive_frame("atlas", make_ethernet_frame(BROADCAST, ATLAS), 0)
    assert list(fabric.pop_due_deliveries(79)) == []
    assert len(list(fabric.pop_due_deliveries(120))) == 100


def test_cutting_link_drops_frames_in_flight() -> None:
    fabric = make_three_host_switch()
    fabric.set_link_quality("atlas", "birch", LinkQuality(delay_ms=10))
    fabric.receive_frame("atlas", make_ethernet_frame(BROADCAST, ATLAS), 0)
    assert fabric.wait_ms(4) == 6
    fabric.set_link_quality("atlas", "birch", CUT)
    assert list(fabric.pop_due_deliveries(10)) == []
    assert fabric.get_or_create_link("atlas", "birch").dropped == 1
    assert fabric.wait_ms(10) is None


def test_delayed_frame_is_dropped_after_host_reboot() -> None:
    fabric = make_three_host_switch()
    fabric.set_link_quality("atlas", "birch", LinkQuality(delay_ms=10))
    fabric.receive_frame("atlas", make_ethernet_frame(BROADCAST, ATLAS), 0)
    fabric.detach_host("birch")
    fabric.attach_host("birch")
    assert list(fabric.pop_due_deliveries(10)) == []


def test_one_way_cut_passes_arp_and_two_way_cut_does_not() -> None:
    fabric = make_three_host_switch()
    fabric.set_link_quality("atlas", "birch", CUT)
    assert get_receiving_hosts(
        fabric.receive_frame("atlas", make_ethernet_frame(BROADCAST, ATLAS, ARP), 0)
    ) == [
        "birch",
        "cedar",
    ]
    assert get_receiving_hosts(
        fabric.receive_frame("atlas", make_ethernet_frame(BROADCAST, ATLAS), 0)
    ) == ["cedar"]
    fabric.set_link_quality("birch", "atlas", CUT)
    assert get_receiving_hosts(
        fabric.receive_frame("atlas", make_ethernet_frame(BROADCAST, ATLAS, ARP), 0)
    ) == ["cedar"]
