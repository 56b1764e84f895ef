"""mDNS discovery on different network layouts and alongside Avahi."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest

from broker.wire.cluster.failover_probes import DiscoveredMDNSService
from broker.wire.cluster.mdns_name import is_service_advertising_host
from tests.support.lab.host import LabHost
from tests.support.lab.hosts import Lab
from tests.support.polling import assert_stays_true
from tests.system.lab.avahi import run_avahi_daemon
from tests.system.lab.network_layouts import apply_network_layout

pytestmark = [pytest.mark.mesh]
MDNS_PEER = (sys.executable, "-m", "tests.system.lab.mdns_peer")


@contextmanager
def announcing_primary_over_mdns(host: LabHost) -> Iterator[None]:
    """Announce `host` as a primary for the duration of the block."""
    with host.background(*MDNS_PEER, "announce", host.name) as process:
        assert process.stdout is not None
        assert process.stdin is not None
        assert process.stdout.readline() == "ready\n"
        yield
        process.stdin.close()
        process.wait(30)


def test_primary_is_discovered_over_global_ipv6_and_on_second_lan(lab: Lab) -> None:
    for name in ("ipv6-global", "two-lans"):
        atlas, _, cedar = apply_network_layout(lab, name)
        with announcing_primary_over_mdns(atlas):
            done = cedar.execute(*MDNS_PEER, "discover")
        assert done.returncode == 0, (name, done.stderr)
        hint = msgspec.json.decode(done.stdout, type=DiscoveredMDNSService)
        assert is_service_advertising_host(hint, "atlas"), name
        assert hint.addresses, name


def test_announcement_does_not_conflict_with_avahi_host_name(lab: Lab, tmp_path: Path) -> None:
    """Avahi would rename the machine if certmesh also announced `atlas.local`."""
    log = tmp_path / "avahi.log"
    atlas, *_ = apply_network_layout(lab, "vpn")
    with run_avahi_daemon(atlas, log), announcing_primary_over_mdns(atlas):
        assert_stays_true(lambda: "conflict" not in log.read_text(), for_s=2.0)
    atlas.power_off()
