"""Named layouts of typical home and office networks. Tests call `network("two-lans")`.

Selecting a layout reconfigures the interfaces of all hosts. Hosts are numbered from 1, and that
number is the last part of their addresses. No layout has a working router, so packets sent to the
default route are lost, as behind a firewall.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from tests.support.lab.host import LabHost
from tests.support.lab.hosts import Lab

_CLEAR = """
ip link del eth1 2>/dev/null || :; ip link del tun0 2>/dev/null || :
ip addr flush dev eth0
for card in all lo eth0; do echo "$1" > /proc/sys/net/ipv6/conf/$card/disable_ipv6; done
ip route replace 224.0.0.0/4 dev eth0
"""
_SECOND_INTERFACE = (
    "ip link add link eth0 name eth1 type macvlan mode bridge; ip link set eth1 up\n"
)
_TUNNEL = """
ip tuntap add tun0 mode tun; ip link set tun0 up; ip addr add 10.8.0.{}/24 dev tun0
ip route replace default dev tun0
"""


class NetworkLayout(NamedTuple):
    """The address templates of each interface, and the default route.

    `only_second` holds the numbers of the hosts that are attached only to the second LAN.
    """

    first: tuple[str, ...]
    second: tuple[str, ...] = ()
    router: str = ""
    is_tunnelled: bool = False
    only_second: frozenset[int] = frozenset()

    def get_reachable_host_address(self, number: int) -> str:
        """Return an address of host `number` that all other hosts can reach."""
        template = (self.second or self.first)[0]
        return template.replace("{}", str(number)).partition("/")[0]

    def build_host_setup_script(self, number: int) -> str:
        """Return the shell commands that configure host `number` for this layout."""
        addresses, more = self.first, self.second
        if number in self.only_second:
            addresses, more = self.second, ()
        lines = [_build_ip_addr_add_command(template, "eth0") for template in addresses]
        lines += (
            [
                _SECOND_INTERFACE,
                *(_build_ip_addr_add_command(template, "eth1") for template in more),
            ]
            if more
            else []
        )
        if self.router:
            lines.append(f"ip route replace default via {self.router}\n")
        if self.is_tunnelled:
            lines.append(_TUNNEL)
        return "".join(lines).replace("{}", str(number))


NETWORKS: Mapping[str, NetworkLayout] = {
    "ipv4": NetworkLayout(("192.168.78.{}/24",), router="192.168.78.254"),
    "ipv6": NetworkLayout(("fd00:78::{}/64",)),
    "ipv6-global": NetworkLayout(("2600:7:7::{}/64",)),
    "dual": NetworkLayout(("192.168.78.{}/24", "fd00:78::{}/64"), router="192.168.78.254"),
    "shared": NetworkLayout(("100.64.0.{}/24",)),
    "vpn": NetworkLayout(("192.168.78.{}/24",), is_tunnelled=True),
    "two-lans": NetworkLayout(
        ("192.168.78.{}/24",), ("192.168.79.{}/24",), only_second=frozenset({3})
    ),
}
"""`shared` uses 100.64.0.0/10 (carrier NAT, mesh VPNs).

In `two-lans`, host 3 is on one LAN only.
"""

ApplyLayout = Callable[[str], list[LabHost]]


def apply_network_layout(lab: Lab, name: str) -> list[LabHost]:
    """Replace the addresses of all hosts with those of the named layout, and return the hosts."""
    for host in lab.hosts:
        configure_host_network(lab, host, name)
    return list(lab.hosts)


def configure_host_network(lab: Lab, host: LabHost, name: str) -> None:
    """Configure one host for the named layout."""
    network = NETWORKS[name]
    has_ipv6 = any(":" in template for template in (*network.first, *network.second))
    script = _CLEAR + network.build_host_setup_script(lab.hosts.index(host) + 1)
    done = host.execute("sh", "-ec", script, "sh", "0" if has_ipv6 else "1")
    assert done.returncode == 0, (name, host.name, done.stderr)


def _build_ip_addr_add_command(template: str, interface: str) -> str:
    return f"ip addr add {template} dev {interface}{' nodad' if ':' in template else ''}\n"
