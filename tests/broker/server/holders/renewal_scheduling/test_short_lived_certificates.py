"""Long-running simulation of 200 hosts with five-minute certificates."""

from collections import Counter
from itertools import pairwise
from pathlib import Path

import pytest

from broker.common.clock import wall_clock_s
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from tests.support.ledger.ledger_helpers import list_revoked
from tests.support.mesh.renewal_harness import RenewalHarness, open_renewal_harness
from tests.support.mesh.simulated_fleet import (
    ATTEMPT_INTERVAL_MS,
    FailureMode,
    SimulatedMemberFleet,
)

LIFETIME_S, DUE_S = 300, 177
HOSTS = 200
ROUND_S = 300
ROUNDS = 15
HOST_FAULTS: dict[int, FailureMode] = {1: "unreachable", 2: "flaky"}


def make_fleet_with_faulty_hosts(mesh: RenewalHarness) -> SimulatedMemberFleet:
    """Return 200 hosts: 10% renew only on their own request, 10% are flaky and five are off."""
    faults: dict[str, FailureMode] = {
        f"m{number}": HOST_FAULTS.get(number % 10, "") for number in range(HOSTS)
    }
    faults |= {f"m{number}": "off" for number in range(3, HOSTS, 40)}
    return SimulatedMemberFleet(mesh, faults, seed=1)


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_200_hosts_with_five_minute_certificates_never_expire(home: Path) -> None:
    with open_renewal_harness(home) as mesh:
        fleet = make_fleet_with_faulty_hosts(mesh)
        began = mesh.broker.ledger.head.sequence
        for number in range(ROUNDS):
            fleet.send_heartbeats()
            fleet.run(ROUND_S)
            if number in {5, 10}:
                mesh.crash_and_restart()
            assert fleet.lost == []
        _assert_rate_limit_respected(fleet)
        _assert_hosts_renewed_on_time(fleet)
        _assert_resource_usage_bounded(mesh, fleet, began)
        _assert_expired_serials_leave_crl(mesh)


def _assert_rate_limit_respected(fleet: SimulatedMemberFleet) -> None:
    """Check that no host was attempted twice within a minute, even across broker crashes."""
    for member in fleet.members.values():
        times = member.attempts_ms
        gaps = [later - earlier for earlier, later in pairwise(times)]
        assert min(gaps, default=ATTEMPT_INTERVAL_MS) >= ATTEMPT_INTERVAL_MS, member.host


def _assert_hosts_renewed_on_time(fleet: SimulatedMemberFleet) -> None:
    """Check that each host was renewed as often as its certificate lifetime requires."""
    seconds = ROUNDS * ROUND_S
    for member in fleet.members.values():
        if member.failure_mode == "off":
            assert member.renewals == []
            assert len(member.attempts_ms) <= (LIFETIME_S - DUE_S) * 1000 // ATTEMPT_INTERVAL_MS + 1
            continue
        assert seconds // LIFETIME_S <= len(member.renewals) <= seconds // DUE_S + 1, member.host
    well = [len(member.renewals) for member in fleet.members.values() if not member.failure_mode]
    assert max(well) - min(well) <= 1


def _assert_resource_usage_bounded(
    mesh: RenewalHarness, fleet: SimulatedMemberFleet, began: int
) -> None:
    """Check that journal growth is proportional to renewals and in-memory state is bounded."""
    subsystems, ledger = mesh.broker.subsystems, mesh.broker.ledger
    rows = Counter[str]()
    after = began
    while page := ledger.list_audit_rows(after, 500):
        rows.update(row.event for row in page)
        after = page[-1].sequence
    renewals = sum(len(member.renewals) for member in fleet.members.values())
    attempts = sum(len(member.attempts_ms) for member in fleet.members.values())
    assert renewals <= rows["certificate.renewed"] <= attempts
    assert rows["certificate.served"] <= rows["certificate.renewed"] + HOSTS
    assert rows["certificate.renewal_failed"] <= fleet.failures
    assert sum(rows.values()) <= 2 * attempts + HOSTS
    pulled = [m for m in fleet.members.values() if m.failure_mode == "unreachable"]
    failed = sum(len(member.attempts_ms) - len(member.renewals) for member in pulled)
    assert failed <= 3 * len(pulled), "the CA keeps pushing renewals to hosts that renew themselves"
    assert len(subsystems.processes.leases) == 0
    assert len(subsystems.renewal.rate_limiter) <= HOSTS
    assert len(subsystems.renewal.backoff) <= HOSTS
    assert len(subsystems.processes.tasks.all()) == 0
    assert len(subsystems.renewal.due) <= HOSTS
    member = ledger.member_by_host("m0")
    assert member is not None
    live = [
        c
        for c in ledger.list_member_certificates(member.member_id, 64)
        if c.not_after > wall_clock_s()
    ]
    assert len(live) <= 2


def _assert_expired_serials_leave_crl(mesh: RenewalHarness) -> None:
    """Check that a revoked host's serials leave the CRL when its last certificate expires."""
    revoke = RevokeMember("m0", "lost", "root")
    serials = mesh.broker.ask(Service.CONSOLE, revoke, RevocationAnswer).serials
    assert 1 <= len(serials) <= 2
    listed = {serial for serial, _ in list_revoked(mesh.broker.ledger, wall_clock_s(), "member")}
    assert listed == set(serials)
    mesh.wait(LIFETIME_S + 1)
    assert list_revoked(mesh.broker.ledger, wall_clock_s(), "member") == []
