"""The tutorial's mesh works on common network layouts.

The layout named `shared` is tested in `test_standby_reachability` instead.
"""

import sys

import pytest

from tests.support.lab.hosts import Lab
from tests.support.lab.link_simulation import LinkQuality
from tests.system.lab.network_layouts import ApplyLayout
from tests.system.lab.tutorial_mesh import (
    TIMEOUT_S,
    create_tutorial_mesh,
    power_off_primary_and_assert_failover,
)

pytestmark = [pytest.mark.long, pytest.mark.mesh]
PORTS = (17642, 17643)
"""Non-default ports, for a node whose router forwards the default ones to another host."""


@pytest.mark.parametrize("name", ["ipv6", "vpn", "two-lans"])
def test_tutorial_mesh_survives_loss_of_primary(network: ApplyLayout, name: str) -> None:
    atlas, birch, cedar = network(name)
    create_tutorial_mesh(atlas, birch, cedar)
    atlas.certmesh("standby", "nominate", "birch", "--wait", f"{TIMEOUT_S:.0f}s")
    power_off_primary_and_assert_failover(atlas, birch, cedar)


def test_standby_behind_port_forwarding_takes_over(lab: Lab, network: ApplyLayout) -> None:
    """On a dual-stack LAN, birch is reachable only through two ports that cedar forwards.

    The founder listens on `::` explicitly, and the other nodes use the default.
    """
    atlas, birch, cedar = network("dual")
    lab.set_link_quality("atlas", "birch", LinkQuality(shut=PORTS), one_way=True)
    external_address = '--setting=node.addresses=["192.168.78.3"]'
    ports = ("--enroll-port", str(PORTS[0]), "--mesh-port", str(PORTS[1]))
    router = (sys.executable, "-m", "tests.system.lab.router", "192.168.78.2", *map(str, PORTS))
    with cedar.background(*router) as forwarding:
        assert forwarding.stdout is not None
        assert forwarding.stdout.readline() == "ready\n"
        create_tutorial_mesh(
            atlas,
            birch,
            cedar,
            extra_options={"atlas": ("--listen", "::"), "birch": (external_address, *ports)},
        )
        atlas.certmesh("standby", "nominate", "birch", "--wait", f"{TIMEOUT_S:.0f}s")
        assert "is reachable at 192.168.78.3" in birch.run("doctor").stdout
        power_off_primary_and_assert_failover(atlas, birch, cedar)
