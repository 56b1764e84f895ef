"""Renewal scheduling: due dates, clock jumps, backoff, and failure reporting."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import LeaseLostError, NotFoundError
from broker.common.units import UnixSeconds
from broker.server.engine.node.logic.certificate import LocalCertificateState
from broker.server.rules.policy.renewal_schedule import compute_renewal_due_time
from broker.wire.base import Ack
from broker.wire.hosts.renewal import RenewalAnswer, RenewWithLease, ReportInstalledCertificate
from broker.wire.hosts.roster import GetMember, HeartbeatAnswer, MemberView
from broker.wire.ids import Service
from broker.wire.processes.work import (
    CompleteWork,
    InstallResult,
    LeaseWork,
    LeaseWorkReply,
    RenewMember,
)
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.in_process_broker import make_csr, peer_from_certificate
from tests.support.mesh.renewal_harness import (
    RenewalHarness,
    make_heartbeat_request,
    open_renewal_harness,
)

HOUR_S, DAY_S = 3_600, 86_400
SLOW = {"leaf_lifetime": "30d", "renew_at": 2 / 3}
TWO_MINUTES = {"leaf_lifetime": "2m", "renew_at": 0.3}
BACKOFF = {"jitter": 0.0, "backoff_min": "2m", "backoff_max": "10m"}


@pytest.fixture
def mesh(home: Path) -> Iterator[RenewalHarness]:
    """A primary that issues five-minute certificates, due for renewal after three minutes."""
    with open_renewal_harness(home) as cluster:
        yield cluster


@pytest.fixture
def mesh_with_30_day_certificates(home: Path) -> Iterator[RenewalHarness]:
    """A primary that issues 30-day certificates, due for renewal after 20 days."""
    with open_renewal_harness(home, policy=SLOW) as cluster:
        yield cluster


def test_renewal_that_became_due_while_the_ca_was_down_is_offered_to_workers_at_startup(
    mesh: RenewalHarness,
) -> None:
    mesh.enroll("nas")
    mesh.clock.advance(178_000)
    mesh.crash_and_restart()
    assert mesh.require_work_lease().item.host == "nas"


def test_jitter_spreads_due_dates_and_never_delays_them(home: Path) -> None:
    with open_renewal_harness(home, policy=SLOW, renewal={"jitter": 0.5}) as mesh:
        fractions = iter((0.0, 0.25, 0.5, 0.99))
        mesh.broker.subsystems.core.random_fraction = lambda: next(fractions)
        dues = [mesh.enroll(f"m{number}") for number in range(4)]
        due_fractions = [
            (one.renew_at - wall_clock_s()) / (one.not_after - wall_clock_s()) for one in dues
        ]
        assert due_fractions[0] == pytest.approx(2 / 3, abs=0.001)
        assert due_fractions == sorted(due_fractions, reverse=True)
        assert len(set(due_fractions)) == 4
        assert due_fractions[3] > 2 / 3 - 1 / 3 * 0.5


@pytest.mark.long
def test_renewal_backoff_doubles_up_to_maximum(home: Path) -> None:
    with open_renewal_harness(
        home, policy={"leaf_lifetime": "5h", "renew_at": 0.1}, renewal=BACKOFF
    ) as mesh:
        mesh.enroll("nas")
        mesh.wait(HOUR_S / 2)
        waits, last = [], 0
        for _ in range(6):
            while (lease := mesh.lease()) is None:
                mesh.wait(10)
            waits.append(round((boottime_ms() - last) / 60_000))
            last = boottime_ms()
            mesh.fail(lease)
        assert waits[1:] == [2, 4, 8, 10, 10]


@pytest.mark.long
def test_consecutive_failures_with_same_reason_journal_one_event(mesh: RenewalHarness) -> None:
    mesh.enroll("nas")
    mesh.wait(178)
    mesh.fail(mesh.require_work_lease(), "no route")
    mesh.wait(60)
    mesh.fail(mesh.require_work_lease(), "no route")
    assert mesh.audit_event_names().count("certificate.renewal_failed") == 1


@pytest.mark.long
def test_each_change_of_failure_reason_journals_an_event(home: Path) -> None:
    with open_renewal_harness(home, policy={"leaf_lifetime": "1h", "renew_at": 0.1}) as mesh:
        mesh.enroll("nas")
        mesh.wait(HOUR_S / 10)
        reasons = ("no route", "no route", "hook failed", "hook failed", "no route")
        for reason in reasons:
            while (lease := mesh.lease()) is None:
                mesh.wait(10)
            mesh.fail(lease, reason)
        assert mesh.audit_event_names().count("certificate.renewal_failed") == 3


def test_reporting_old_certificate_does_not_clear_renewal_failure(mesh: RenewalHarness) -> None:
    """A host behind NAT keeps reporting even though the CA cannot reach it."""
    nas = mesh.enroll("nas")
    mesh.report_served_certificate(nas, "nas", "installed")
    mesh.wait(178)
    mesh.fail(mesh.require_work_lease())
    for state in ("served", "installed", "served"):
        mesh.wait(3)
        mesh.report_served_certificate(nas, "nas", state)
    member = mesh.broker.ledger.member_by_host("nas")
    assert member is not None
    assert member.last_error == "no route"
    assert ("member", member.member_id) in mesh.broker.subsystems.renewal.backoff


def test_recovery_is_logged_once_and_clears_last_error(
    mesh: RenewalHarness, caplog: pytest.LogCaptureFixture
) -> None:
    mesh.enroll("nas")
    mesh.wait(178)
    mesh.fail(mesh.require_work_lease())
    mesh.wait(60)
    caplog.set_level("INFO")
    renewed = mesh.complete_push_renewal(mesh.require_work_lease())
    for _ in range(3):
        mesh.wait(3)
        mesh.report_served_certificate(renewed, "nas", "served")
    member = mesh.broker.ledger.member_by_host("nas")
    assert member is not None
    assert member.last_error == ""
    logged = [text for text in caplog.messages if "renewal.recovered" in text]
    assert len(logged) == 1
    assert "no route" in logged[0]


def test_renewal_failure_from_a_lost_reply_clears_when_member_reports_the_new_serial(
    mesh: RenewalHarness,
) -> None:
    nas = mesh.enroll("nas")
    mesh.wait(178)
    lease = mesh.require_work_lease()
    issued = mesh.renew_with_work_lease(lease)
    mesh.fail(lease, "the answer was lost")
    mesh.broker.send(
        mesh.gateway,
        ReportInstalledCertificate(
            issued.serial, "served", "", peer=peer_from_certificate(nas, "nas")
        ),
        Ack,
    )
    member = mesh.broker.ledger.member_by_host("nas")
    assert member is not None
    assert (member.last_error, member.served_serial) == ("", issued.serial)


def test_member_reports_cannot_change_its_due_date(mesh: RenewalHarness) -> None:
    nas, other = mesh.enroll("nas"), mesh.enroll("pi")
    pin = mesh.broker.subsystems.node.require_active_primary_role().pin
    for serial in (nas.serial, other.serial, "ff"):
        lie = make_heartbeat_request(
            peer_from_certificate(nas, "nas"), pin, serial, wall_clock_s() + 10**9
        )
        mesh.broker.send(mesh.gateway, lie, HeartbeatAnswer)
        mesh.wait(3)
    for serial in (other.serial, "ff"):
        report = ReportInstalledCertificate(
            serial, "served", "", peer=peer_from_certificate(nas, "nas")
        )
        with pytest.raises(NotFoundError):
            mesh.broker.send(mesh.gateway, report, Ack)
    ((_, due), _) = mesh.broker.ledger.members_due_for_renewal(wall_clock_s() + 10**6, 10)
    assert (due.renew_at, due.not_after) == (nas.renew_at, nas.not_after)
    mesh.wait(178)
    mesh.broker.send(mesh.gateway, lie, HeartbeatAnswer)
    assert {mesh.require_work_lease().item.host, mesh.require_work_lease().item.host} == {
        "nas",
        "pi",
    }


@pytest.mark.long
def test_unlocked_standby_does_not_renew_members(make_mesh: MakeMesh) -> None:
    cluster = make_mesh("birch", "cedar", policy=TWO_MINUTES, renewal={"jitter": 0.0})
    cluster.nominate_standby("birch")
    cluster.run(37_000)
    worker = cluster["birch"].broker.register_worker(Service.RENEWAL)
    offered = cluster["birch"].broker.send(worker, LeaseWork(), LeaseWorkReply).lease
    assert offered is None or not isinstance(offered.item, RenewMember)
    worker = cluster["atlas"].broker.register_worker(Service.RENEWAL)
    hosts = set()
    while lease := cluster["atlas"].broker.send(worker, LeaseWork(), LeaseWorkReply).lease:
        hosts.add(lease.item.host)
    assert {"birch", "cedar"} <= hosts


def test_renewal_is_due_after_suspend_that_stops_boot_clock(
    mesh_with_30_day_certificates: RenewalHarness,
) -> None:
    """In a paused virtual machine, only the wall clock shows the elapsed time."""
    mesh_with_30_day_certificates.enroll("nas")
    mesh_with_30_day_certificates.wait(60)
    mesh_with_30_day_certificates.clock.jump_s += 21 * DAY_S
    mesh_with_30_day_certificates.wait(1)
    assert mesh_with_30_day_certificates.require_work_lease().item.host == "nas"
    assert mesh_with_30_day_certificates.lease() is None


def test_renewal_is_due_only_once_after_a_suspend_during_which_the_boot_clock_ran(
    mesh_with_30_day_certificates: RenewalHarness,
) -> None:
    mesh_with_30_day_certificates.enroll("nas")
    mesh_with_30_day_certificates.clock.advance(21 * DAY_S * 1000)
    mesh_with_30_day_certificates.tick()
    mesh_with_30_day_certificates.start()
    mesh_with_30_day_certificates.wait(2)
    assert mesh_with_30_day_certificates.require_work_lease().item.host == "nas"
    assert mesh_with_30_day_certificates.lease() is None


def test_wall_clock_stepping_back_and_forward_renews_each_member_once(
    mesh_with_30_day_certificates: RenewalHarness,
) -> None:
    """Due dates are read again on every scan."""
    hosts = [f"m{number}" for number in range(5)]
    for host in hosts:
        mesh_with_30_day_certificates.enroll(host)
    mesh_with_30_day_certificates.clock.advance((20 * DAY_S + 900) * 1000)
    mesh_with_30_day_certificates.tick()
    mesh_with_30_day_certificates.start()
    mesh_with_30_day_certificates.wait(1)
    renewed = [
        mesh_with_30_day_certificates.complete_push_renewal(
            mesh_with_30_day_certificates.require_work_lease()
        )
        for _ in range(2)
    ]
    mesh_with_30_day_certificates.clock.jump_s -= HOUR_S
    mesh_with_30_day_certificates.wait(1)
    assert mesh_with_30_day_certificates.lease() is None, "no member is due an hour earlier"
    mesh_with_30_day_certificates.clock.jump_s += HOUR_S
    mesh_with_30_day_certificates.wait(1)
    while (lease := mesh_with_30_day_certificates.lease()) is not None:
        renewed.append(mesh_with_30_day_certificates.complete_push_renewal(lease))
    assert len(renewed) == len(hosts)
    assert mesh_with_30_day_certificates.audit_event_names().count("certificate.renewed") == len(
        hosts
    )
    mesh_with_30_day_certificates.wait(120)
    assert mesh_with_30_day_certificates.lease() is None


def test_restart_after_clock_stepped_back_does_not_block_renewal(
    mesh_with_30_day_certificates: RenewalHarness,
) -> None:
    nas = mesh_with_30_day_certificates.enroll("nas")
    mesh_with_30_day_certificates.clock.jump_s -= HOUR_S
    mesh_with_30_day_certificates.crash_and_restart()
    assert mesh_with_30_day_certificates.pull(nas, "nas").serial != nas.serial


def test_retry_after_a_crash_between_signing_and_installing_gets_same_certificate(
    mesh: RenewalHarness,
) -> None:
    """A member that retries with the same key gets the certificate already signed."""
    nas = mesh.enroll("nas")
    mesh.wait(178)
    lease, csr = mesh.require_work_lease(), make_csr("nas")
    signed = mesh.renew_with_work_lease(lease, csr)
    old_worker = mesh.worker
    mesh.crash_and_restart()
    done = CompleteWork(lease.lease_id, InstallResult(signed.serial, "served", ""))
    with pytest.raises(LeaseLostError):
        mesh.broker.send(mesh.worker, done, Ack)
    assert old_worker != mesh.worker
    assert mesh.lease() is None, (
        "the ledger has the new certificate, so the member is no longer due"
    )
    again = mesh.pull(nas, "nas", csr)
    assert again.leaf == signed.leaf
    assert mesh.audit_event_names().count("certificate.renewed") == 1


def test_retry_under_the_same_work_lease_returns_the_same_certificate(mesh: RenewalHarness) -> None:
    mesh.enroll("nas")
    mesh.wait(178)
    lease, csr = mesh.require_work_lease(), make_csr("nas")
    request = RenewWithLease(lease.lease_id, csr)
    first = mesh.broker.send(mesh.worker, request, RenewalAnswer).issued
    assert mesh.broker.send(mesh.worker, request, RenewalAnswer).issued.leaf == first.leaf


@pytest.mark.long
def test_ca_starts_renewal_of_a_self_renewing_host_only_when_it_is_overdue(
    mesh: RenewalHarness,
) -> None:
    nas = mesh.enroll("nas")
    mesh.wait(178)
    mesh.fail(mesh.require_work_lease())
    mesh.wait(60)
    nas = mesh.pull(nas, "nas")
    mesh.wait(nas.renew_at - wall_clock_s() + 20)
    assert mesh.lease() is None
    mesh.wait(60)
    assert mesh.require_work_lease().item.host == "nas"


def test_jitter_does_not_make_the_ca_renew_a_self_renewing_host_before_it_is_due(
    home: Path,
) -> None:
    """A member that renews itself cannot know the random offset in the CA's renewal schedule.

    If the CA tried to renew an unreachable host early, it would raise false alerts for hours.
    """
    with open_renewal_harness(home, policy=SLOW, renewal={"jitter": 0.05}) as mesh:
        mesh.broker.subsystems.core.random_fraction = lambda: 0.99
        nas = mesh.enroll("nas")
        mesh.clock.advance((nas.renew_at - wall_clock_s()) * 1000)
        mesh.crash_and_restart()
        nas = mesh.pull(nas, "nas")
        own = LocalCertificateState(
            known=True, present=True, not_before=nas.not_before, not_after=nas.not_after
        )
        comes_at = own.compute_renewal_due_time(fraction=2 / 3, pulls=True)
        assert comes_at is not None
        mesh.clock.advance((comes_at - wall_clock_s() - 1) * 1000)
        assert mesh.lease() is None
        mesh.clock.advance(90_000)
        assert mesh.require_work_lease().item.host == "nas"


def test_ca_and_member_display_same_due_date_despite_jitter(home: Path) -> None:
    with open_renewal_harness(home, renewal={"jitter": 0.05}) as mesh:
        broker = mesh.broker
        broker.subsystems.core.random_fraction = lambda: 0.99
        nas = mesh.enroll("nas")
        line = broker.ask(Service.CONSOLE, GetMember("nas"), MemberView).member
        own = LocalCertificateState(
            known=True, present=True, not_before=nas.not_before, not_after=nas.not_after
        )
        fraction = broker.settings.policy.renew_at
        assert line.renew_at == own.compute_renewal_due_time(fraction=fraction, pulls=False)
        assert nas.renew_at < line.renew_at  # type: ignore[operator]  # it is not None


def test_renew_at_without_jitter_is_exact_fraction_of_lifetime() -> None:
    due = compute_renewal_due_time(UnixSeconds(0), UnixSeconds(300), fraction=0.59, jitter=0.0)
    assert due == 177


@pytest.mark.long
def test_new_primary_renews_due_members_and_skips_just_renewed_ones(make_mesh: MakeMesh) -> None:
    renewal = {"jitter": 0.0, "attempt_every": "1m"}
    cluster = make_mesh("birch", "cedar", "dogwood", policy=TWO_MINUTES, renewal=renewal)
    cluster.nominate_standby("birch")
    cluster.run(37_000)
    atlas = cluster["atlas"].broker
    worker = atlas.register_worker(Service.RENEWAL)
    first = atlas.send(worker, LeaseWork(), LeaseWorkReply).lease
    while first is not None and first.item.host not in {"cedar", "dogwood"}:
        first = atlas.send(worker, LeaseWork(), LeaseWorkReply).lease
    assert first is not None
    csr = make_csr(first.item.host)
    atlas.send(worker, RenewWithLease(first.lease_id, csr), RenewalAnswer)
    cluster.run(2_000)
    cluster["atlas"].down = True
    cluster.run(40_000, until=lambda: cluster.is_active_primary(cluster["birch"]))
    birch = cluster["birch"].broker
    worker = birch.register_worker(Service.RENEWAL)
    hosts = []
    while lease := birch.send(worker, LeaseWork(), LeaseWorkReply).lease:
        hosts.append(lease.item.host)
        if isinstance(lease.item, RenewMember):
            issued = birch.send(
                worker, RenewWithLease(lease.lease_id, make_csr(lease.item.host)), RenewalAnswer
            ).issued
            assert issued.not_after > wall_clock_s() + 100
    assert first.item.host not in hosts
    assert {"cedar", "dogwood"} - {first.item.host} <= set(hosts)
