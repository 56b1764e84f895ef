"""The search for hosts that lack a revocation costs the same in a mesh of any size."""

from broker.common.clock import boottime_ms, wall_clock_s
from broker.server.engine.core.caller import Tick
from broker.server.holders.revocation_publishing import lagging_hosts
from broker.wire.base import Reply
from broker.wire.hosts.roster import RevokeMember
from broker.wire.ids import Service


def test_hosts_are_checked_in_pages_and_named_until_they_catch_up(make_mesh, monkeypatch):
    monkeypatch.setattr(lagging_hosts, "PAGE_HOSTS", 2)
    mesh = make_mesh("birch", "cedar", "pi")
    mesh.run(2_000)
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("pi", "", "ann"), Reply)

    def check():
        later = Tick(boottime_ms(), wall_clock_s() + lagging_hosts.GRACE_S)
        roster = mesh["atlas"].broker.subsystems.roster
        return [
            one.subject for one in lagging_hosts.iter_enforcement_warnings(roster.publishing, later)
        ]

    assert check() == ["birch"]
    assert check() == check() == ["birch", "cedar"]
    mesh.run(2_000)
    assert check() == []
