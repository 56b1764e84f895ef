"""Ninety days in a home whose machines get switched off, and where nobody repairs anything.

The phone visits every site every second throughout. Only OCSP may refuse it, and only after the
primary's crash, which the survivor cannot tell from a partition.

A run is long, so it goes on after a fault and reports them all at the end.
"""

import threading
from contextlib import ExitStack, contextmanager

import pytest

from broker.common.clock import boottime_ms
from broker.common.units import DAY_S
from tests.support.faults.shim.preload_libraries import needs_compiler
from tests.support.packaging.debian_package import build_package, needs_debian_host
from tests.support.polling import TIME_SCALE, eventually
from tests.system.packaging.household import PORTS, SERVERS, Household

pytestmark = [pytest.mark.timeout(2400), *needs_debian_host, needs_compiler, pytest.mark.long]

RENEWED_WITH_S = int(8.5 * DAY_S)
"""By default, every certificate is renewed while this much of it is left."""
LATE_S = 3 * 3600
"""How far a jump goes past that point. A renewal that is a day and a half late raises an alert."""
ALERT_HOLD_S = 40
"""After a jump, a node holds alerts back for 30 seconds. Noticing an absence takes as long."""
WAIT_S, POLL_S = 90, 1


@pytest.fixture
def home(tmp_path):
    with ExitStack() as stack:
        household = Household(tmp_path, stack)
        household.set_up()
        yield household


def expect(home, find_faults):
    """Wait until the function finds nothing, or record what it still finds."""

    def check():
        if faults := find_faults(home):
            threading.Event().wait(POLL_S)
            raise AssertionError(faults)
        return True

    try:
        eventually(check, WAIT_S)
    except AssertionError as error:
        home.record_fault(str(error))


def find_unrenewed(home):
    left = home.read_validity_left_s()
    return [f"{path} has {s / DAY_S:.1f} d left" for path, s in left.items() if s <= RENEWED_WITH_S]


def require_admission(home):
    clients = ["phone", *home.on & {"laptop"}]
    visits = [(n, way, client) for n in home.servers_on for way in PORTS for client in clients]
    for visit in visits:
        if (answer := home.visit(*visit)) != "200":
            home.record_fault(f"{visit} got {answer}")


def find_problems(home):
    """Only a server that is off may be a problem."""
    off = set(SERVERS) - home.on
    return [
        (name, problem["code"], problem["text"])
        for name in sorted(home.on)
        for problem in home.get_status(name)["problems"]
        if problem["subject"] not in off
    ]


def settle(home):
    expect(home, lambda home: find_unrenewed(home) + find_problems(home))
    require_admission(home)


def settle_and_watch(home):
    """Stay long enough for any alert that is due to arrive."""
    until_ms = boottime_ms() + ALERT_HOLD_S * TIME_SCALE * 1000
    settle(home)
    threading.Event().wait(max(0, until_ms - boottime_ms()) / 1000)


def compute_time_to_renewal_s(home):
    """An overdue certificate has been recorded as a fault, and must not stop the clock."""
    waits_s = [left_s - RENEWED_WITH_S for left_s in home.read_validity_left_s().values()]
    return min(wait_s for wait_s in waits_s if wait_s > 0) + LATE_S


def pass_days(home, days):
    """Stop the clock wherever a running host has something to renew."""
    until_s = home.clock.ahead_s + round(days * DAY_S)
    while left_s := until_s - home.clock.ahead_s:
        home.jump(min(left_s, compute_time_to_renewal_s(home)))
        settle_and_watch(home)


@contextmanager
def expect_alerts(home, *expected):
    """Require exactly these events among the alerts, in any order."""
    before = len(home.list_alerts())
    yield
    expect(home, lambda home: {*expected} - {a["event"] for a in home.list_alerts()[before:]})
    alerts = [(a["event"], a["node"], a["summary"], a["detail"]) for a in home.list_alerts()]
    if sorted(event for event, *_ in alerts[before:]) != sorted(expected):
        home.record_fault(f"expected the alerts {expected}, and got {alerts[before:]}")


def find_standby(home):
    (standby,) = set(SERVERS) - {home.find_primary()}
    return standby


def reboot(home, name):
    home.switch_off(name)
    require_admission(home)
    home.switch_on(name)
    settle(home)


def upgrade(home):
    primary = home.find_primary()
    for name in ("laptop", find_standby(home), primary):
        home.upgrade(name, build_package("1.0.1"))
        settle(home)
    if home.find_primary() != primary:
        home.record_fault(f"the upgrade took the CA from {primary}")


def spend_night_without_standby(home):
    primary, standby = home.find_primary(), find_standby(home)
    home.switch_off(standby)
    settle_and_watch(home)
    pass_days(home, 0.5)
    try:
        home.sh(primary, "certmesh device make tablet --use client -o /root/tablet.pem")
    except AssertionError as error:
        home.record_fault(f"no new device while the standby is off: {error}")
    home.switch_on(standby)
    settle(home)


def live_ninety_days(home):
    with expect_alerts(home, "failover.promoted"):
        home.sh("birch", "certmesh cert remove wiki --yes")
        reboot(home, "birch")
        reboot(home, "atlas")
    with expect_alerts(home):
        pass_days(home, 21.6)
        upgrade(home)
        home.switch_off("laptop")
        return_day = home.day + 45
        pass_days(home, 21.6)
    with expect_alerts(home, "redundancy.lost", "redundancy.restored"):
        spend_night_without_standby(home)
    with expect_alerts(home):
        pass_days(home, return_day - home.day)
        home.switch_on("laptop")
        settle(home)
        pass_days(home, 19.8)
        home.switch_off("laptop")
        pass_days(home, 90 - home.day)


def lose_primary(home):
    """Return the survivor, once it has renewed its certificates without being asked."""
    home.switch_off(home.find_primary(), cleanly=False)
    with expect_alerts(home, "failover.promoted"):
        survivor = home.find_primary()
    home.jump(compute_time_to_renewal_s(home))
    expect(home, find_unrenewed)
    return survivor


def test_home_needs_no_repair_for_ninety_days_and_then_fails_over(home):
    home.sh("birch", "certmesh cert add wiki --name wiki.home.arpa --to /etc/ssl/certmesh/wiki")
    settle(home)
    assert (home.find_primary(), home.list_alerts()) == ("atlas", [])

    with home.keep_visiting():
        live_ninety_days(home)
        survivor = lose_primary(home)

    assert [home.visit(survivor, way) for way in ("check", "crl")] == ["200", "200"]
    home.sh(survivor, "certmesh device revoke phone --yes")
    eventually(lambda: home.visit(survivor, "check") == "403", WAIT_S)
    eventually(lambda: home.visit(survivor, "crl") == "400", WAIT_S)
    assert not home.faults, "\n".join(home.faults)
