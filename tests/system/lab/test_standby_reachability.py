"""A standby is ready only after the primary and the members have reached it."""

import json

import pytest

from broker.common.runtime.exit_codes import Exit
from broker.wire.cluster.failover import StandbyListEntry, StandbyListView
from tests.support.lab.host import LabHost
from tests.support.lab.hosts import Lab
from tests.support.polling import eventually
from tests.system.lab.network_layouts import ApplyLayout
from tests.system.lab.tutorial_mesh import (
    TIMEOUT_S,
    create_tutorial_mesh,
    power_off_primary_and_assert_failover,
)

pytestmark = [pytest.mark.mesh]
PORTS = (7642, 7643)


def test_standby_with_blocked_ports_is_not_ready_until_they_open(
    lab: Lab, network: ApplyLayout
) -> None:
    """Once its ports open, the standby becomes ready automatically and can take over."""
    atlas, birch, cedar = network("shared")
    create_tutorial_mesh(atlas, birch, cedar)
    lab.set_blocked_inbound_ports("birch", *PORTS)
    waited = atlas.run("standby", "nominate", "birch", "--wait", "6s")
    assert (waited.returncode, json.loads(waited.stdout)["state"]) == (Exit.WAITING, "unreachable")
    listed = atlas.run("standby", "list")
    assert listed.returncode == Exit.ATTENTION
    assert "birch is unreachable at 100.64.0.2:7643" in json.loads(listed.stdout)["attention"][0]
    drill = atlas.run("drill", "primary-loss")
    assert drill.returncode == Exit.FAILED
    assert "7642, 7643" in drill.stdout
    lab.restore_all_links()
    eventually(lambda: _get_standby_list_entry(atlas).state == "ready", TIMEOUT_S)
    assert atlas.run("drill", "primary-loss").returncode == Exit.OK
    power_off_primary_and_assert_failover(atlas, birch, cedar)


def _get_standby_list_entry(primary: LabHost) -> StandbyListEntry:
    lines = primary.ask("/v1/standbys", StandbyListView).lines
    return next(line for line in lines if line.host == "birch")
