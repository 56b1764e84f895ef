"""Detecting the machine's IP addresses, tested in private network namespaces."""

import json
import shutil
import subprocess
import sys

import pytest

from broker.common.host.addresses import detect_addresses, is_local_address

LO = "ip link set lo up; "
TWO_INTERFACES = (
    "ip tuntap add eth0 mode tap; ip addr add 10.9.0.5/24 dev eth0; ip link set eth0 up; "
    "ip tuntap add eth1 mode tap; ip addr add 100.64.0.5/24 dev eth1; ip link set eth1 up; "
)
ROUTE = "ip route add default via 10.9.0.1; "
VPN = (
    "ip tuntap add tun0 mode tun; ip addr add 10.8.0.2/24 dev tun0; ip link set tun0 up; "
    "ip route add default dev tun0; "
)
GLOBAL_IPV6 = (
    "ip tuntap add eth0 mode tap; ip link set eth0 up; ip addr add 2600:7:7::5/64 dev eth0 nodad; "
)
ULA = "ip addr add fd00:78::5/64 dev eth0 nodad; "
CGNAT_INTERFACE = (
    "ip tuntap add eth0 mode tap; ip addr add 100.64.0.5/24 dev eth0; ip link set eth0 up; "
)
CONTAINER_BRIDGE = (
    "mount -t sysfs sysfs /sys; ip link add br0 type bridge; ip link set br0 up; "
    "ip addr add 172.17.0.1/16 dev br0; "
)
CGNAT_DEFAULT_ROUTE = "ip route add default via 100.64.0.1; "
NONLOCAL_BIND = "echo 1 > /proc/sys/net/ipv4/ip_nonlocal_bind; "
DETECT_PROGRAM = """
import json, sys
from broker.common.host.addresses import (
    detect_addresses, get_bridge_or_loopback_addresses, is_local_address, routed_addresses
)
toward = sys.argv[1:]
found = routed_addresses(toward) if toward else (
    detect_addresses() or get_bridge_or_loopback_addresses())
print(json.dumps([found, is_local_address("10.9.0.5"), is_local_address("10.9.0.6")]))
"""


def _detect_addresses_in_namespace(setup: str, *toward: str) -> list[object]:
    """Run address detection in a new network namespace that `setup` configures."""
    inside = ("unshare", "--net", "--mount", "sh", "-ec")
    if not shutil.which("unshare") or subprocess.call([*inside, setup], stderr=subprocess.DEVNULL):
        pytest.skip("cannot create a network namespace")
    line = [*inside, f'{setup} exec "$@"', "sh", sys.executable, "-c", DETECT_PROGRAM, *toward]
    done = subprocess.run(line, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    found: list[object] = json.loads(done.stdout)
    return found


@pytest.mark.long
@pytest.mark.parametrize(
    ("setup", "toward", "found"),
    [
        (LO, (), ["127.0.0.1"]),
        (LO + TWO_INTERFACES, (), ["10.9.0.5", "100.64.0.5"]),
        (LO + TWO_INTERFACES + ROUTE, (), ["10.9.0.5", "100.64.0.5"]),
        (LO + TWO_INTERFACES + CGNAT_DEFAULT_ROUTE, (), ["100.64.0.5", "10.9.0.5"]),
        (LO + TWO_INTERFACES + VPN, (), ["10.9.0.5", "100.64.0.5", "10.8.0.2"]),
        (LO + CGNAT_INTERFACE, (), ["100.64.0.5"]),
        (LO + GLOBAL_IPV6, (), ["2600:7:7::5"]),
        (LO + GLOBAL_IPV6 + ULA, (), ["fd00:78::5"]),
        (LO + GLOBAL_IPV6 + ULA, ("fd00:78::1",), ["fd00:78::5"]),
        (LO + CONTAINER_BRIDGE, (), ["172.17.0.1"]),
        (LO + CONTAINER_BRIDGE + CGNAT_INTERFACE, (), ["100.64.0.5"]),
        (LO + TWO_INTERFACES + VPN, ("10.9.0.1",), ["10.9.0.5"]),
        (LO + TWO_INTERFACES, ("fd00::1", "nas.local", "10.9.0.1"), ["10.9.0.5"]),
        (LO + TWO_INTERFACES, ("192.0.2.1",), []),
    ],
)
def test_detects_reachable_addresses_in_each_network_setup(
    setup: str, toward: tuple[str, ...], found: list[str]
) -> None:
    assert _detect_addresses_in_namespace(setup, *toward)[0] == found


def test_is_local_address_is_correct_with_ip_nonlocal_bind() -> None:
    assert _detect_addresses_in_namespace(LO + TWO_INTERFACES + NONLOCAL_BIND)[1:] == [True, False]


def test_secondary_address_in_the_same_subnet_is_local() -> None:
    setup = LO + TWO_INTERFACES + "ip addr add 10.9.0.6/24 dev eth0; "
    assert _detect_addresses_in_namespace(setup)[1:] == [True, True]


def test_is_local_address_distinguishes_local_from_remote() -> None:
    assert all(
        map(is_local_address, ("127.0.0.1", "127.0.0.2", "::1", "0:0:0:0:0:0:0:1", "nas.example"))
    )
    assert not any(map(is_local_address, ("192.0.2.77", "224.0.0.251", "255.255.255.255")))
    assert all(map(is_local_address, detect_addresses()))
