"""All users of a port stay within its budget together, and none starves."""

from unittest.mock import Mock

import pytest

from broker.common.deploy.service import ServiceDescription
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.workers.small_ca import SmallCA
from tests.workers.renewal import deployment_helpers as helpers
from workers.renewal import probe
from workers.renewal.port_budget import PortBudgetShare


def count_daily_connections(costs: dict[PortBudgetShare, int]) -> list[int]:
    counts = dict.fromkeys(costs, 0)
    with install_fake_clock() as clock:
        for _ in range(24 * 90):
            clock.advance(40_000)
            for share, connections in costs.items():
                if not share.get_delay_ms():
                    share.charge(connections)
                    counts[share] += connections
    return list(counts.values())


def test_users_of_a_mail_port_share_four_connections_an_hour():
    counts = count_daily_connections(
        {PortBudgetShare(f"smtp://127.0.0.{n}:2525"): n for n in (1, 2, 3)}
    )
    assert min(counts) >= 30
    assert sum(counts) <= 4 * 24 + 6  # the first turns do not wait


@pytest.mark.long
def test_ten_services_on_a_web_port_never_wait():
    shares = {PortBudgetShare("tcp://127.0.0.1:4443"): 2 for _ in range(10)}
    assert count_daily_connections(shares) == [2 * 24 * 90] * 10


def test_mosquitto_is_quiet_on_any_port():
    share = PortBudgetShare("tcp://127.0.0.1:1884", ServiceDescription("mqtt", unit="mosquitto"))
    assert count_daily_connections({share: 1})[0] <= 4 * 24 + 1


def test_host_certificate_is_probed_within_the_budget(paths, settings, monkeypatch):
    def serve(*_, **__):
        return probe.ServedCertificate(deployer.store.load_live_certificate().serial)

    monkeypatch.setattr(probe, "fetch_served_certificate", fetch := Mock(side_effect=serve))
    with install_fake_clock() as clock:
        deployer = helpers.make_certificate_deployer(paths, settings, probe=("imap://127.0.0.1:1",))
        helpers.deploy_new_certificate(deployer, SmallCA())
        for _ in range(91):
            clock.advance(40_000)
            deployer.check_ports()
    assert fetch.call_count == 1 + 4
