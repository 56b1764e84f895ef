"""Set up a mesh as the tutorial does, with automatic address detection but short timers."""

import json
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from types import MappingProxyType

from tests.support.lab.host import LabHost
from tests.support.lab.mesh import TIMERS, invite
from tests.support.polling import eventually

TIMEOUT_S = 60.0
SETTINGS = {**TIMERS, "discovery.mdns": False}
"""mDNS is disabled, so the addresses that nodes advertise must work on their own."""
NO_EXTRA_OPTIONS: Mapping[str, Sequence[str]] = MappingProxyType({})
SETTING_OPTIONS = [f"--setting={key}={json.dumps(value)}" for key, value in SETTINGS.items()]


def create_tutorial_mesh(
    founder: LabHost,
    *others: LabHost,
    extra_options: Mapping[str, Sequence[str]] = NO_EXTRA_OPTIONS,
) -> None:
    """Create a mesh of these hosts and start them. `extra_options` maps hosts to CLI options."""
    own = (*SETTING_OPTIONS, *extra_options.get(founder.name, ()))
    founder.certmesh("init", "lab", "--node-name", founder.name, *own)
    founder.start_node()

    def join_and_start(host: LabHost) -> None:
        ticket = invite(founder, host.name)
        options = (*SETTING_OPTIONS, *extra_options.get(host.name, ()))
        host.certmesh("join", "-", "--node-name", host.name, *options, text=ticket)
        host.start_node()

    with ThreadPoolExecutor(len(others)) as executor:
        list(executor.map(join_and_start, others))


def power_off_primary_and_assert_failover(
    primary: LabHost, standby: LabHost, member: LabHost
) -> None:
    """Power off the primary, then wait for the standby to take over and the member to renew."""
    primary.power_off()
    eventually(lambda: standby.node().role == "primary", TIMEOUT_S)
    eventually(lambda: member.run("cert", "renew").returncode == 0, TIMEOUT_S)
