"""The broker allows one renewal attempt per host per interval, whoever starts it."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.common.clock import boottime_ms
from broker.common.errors import (
    CSRRejectedError,
    LeaseLostError,
    RenewalInProgressError,
    StorageError,
    ThrottledError,
)
from broker.common.units import UnixSeconds
from broker.server.engine.host_reports.presence import MemberPresence
from broker.server.engine.processes.leases import LEASE_MS_MAX
from broker.wire.base import Ack
from broker.wire.events import WorkAvailable
from broker.wire.hosts.renewal import (
    ForceRenewal,
    ReportOwnCertificate,
    StartRekey,
    WakeRenewalWorkers,
)
from broker.wire.hosts.roster import AuthenticatedPeer
from broker.wire.ids import Service
from broker.wire.processes.work import (
    ExtendLease,
    GenerateKeyAndCSR,
    LeaseWork,
    ReleaseLease,
    RenewMember,
    RenewOwnCertificate,
)
from tests.support.mesh.fake_sockets import dispatch_in_batch
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.renewal_harness import RenewalHarness, open_renewal_harness

DUE_S = 178
"""When a five-minute certificate becomes due, with `renew_at` at 0.59."""


@pytest.fixture
def mesh(home: Path) -> Iterator[RenewalHarness]:
    """A primary that allows one renewal attempt per host per minute."""
    with open_renewal_harness(home) as harness:
        yield harness


def test_failed_ca_initiated_renewal_is_not_retried_within_the_attempt_interval(
    mesh: RenewalHarness,
) -> None:
    mesh.enroll("nas")
    mesh.wait(DUE_S)
    mesh.fail(mesh.require_work_lease())
    mesh.wait(59)
    assert mesh.lease() is None
    mesh.wait(1)
    assert mesh.require_work_lease().item.host == "nas"


def test_member_initiated_renewal_is_throttled_after_a_failed_ca_initiated_one(
    mesh: RenewalHarness,
) -> None:
    nas, pi = mesh.enroll("nas"), mesh.enroll("pi")
    mesh.wait(DUE_S)
    mesh.fail(mesh.require_work_lease())
    mesh.fail(mesh.require_work_lease())
    for issued, host in ((nas, "nas"), (pi, "pi")):
        with pytest.raises(ThrottledError, match="too recent") as refused:
            mesh.pull(issued, host)
        assert 0 < refused.value.retry_after_ms <= 60_000
        assert "attempt_every" in refused.value.hint


def test_rejected_member_initiated_renewal_counts_toward_the_rate_limit(
    mesh: RenewalHarness,
) -> None:
    nas = mesh.enroll("nas")
    mesh.wait(DUE_S)
    with pytest.raises(CSRRejectedError):
        mesh.pull(nas, "nas", make_csr("pi"))
    assert mesh.lease() is None
    with pytest.raises(ThrottledError):
        mesh.pull(nas, "nas")
    mesh.wait(60)
    assert mesh.pull(nas, "nas").serial != nas.serial


def test_renewal_request_retried_with_the_same_csr_is_not_throttled(mesh: RenewalHarness) -> None:
    nas = mesh.enroll("nas")
    mesh.wait(DUE_S)
    csr = make_csr("nas")
    first = mesh.pull(nas, "nas", csr)
    assert mesh.pull(nas, "nas", csr).leaf == first.leaf
    with pytest.raises(ThrottledError):
        mesh.pull(nas, "nas")


def test_join_counts_as_renewal_attempt(mesh: RenewalHarness) -> None:
    nas = mesh.enroll("nas")
    with pytest.raises(ThrottledError):
        mesh.pull(nas, "nas")
    mesh.wait(61)
    assert mesh.pull(nas, "nas").serial != nas.serial


def test_throttled_renewal_request_reserves_the_next_attempt_for_the_member(
    mesh: RenewalHarness,
) -> None:
    """Failing CA-initiated renewals must not use up all of a host's attempts until it expires."""
    nas = mesh.enroll("nas")
    mesh.wait(DUE_S)
    mesh.fail(mesh.require_work_lease())
    mesh.wait(15)
    with pytest.raises(ThrottledError):
        mesh.pull(nas, "nas")
    mesh.wait(50)
    assert mesh.lease() is None, "a push used the attempt reserved for the member"
    renewed = mesh.pull(nas, "nas")
    assert renewed.not_after > nas.not_after


def test_ca_initiated_renewal_resumes_if_the_member_does_not_use_its_reserved_attempt(
    mesh: RenewalHarness,
) -> None:
    nas = mesh.enroll("nas")
    mesh.wait(DUE_S - 70)
    mesh.broker.subsystems.renewal.rate_limiter.start_attempt(
        _get_member_id(mesh, "nas"), boottime_ms(), 60_000
    )
    with pytest.raises(ThrottledError):
        mesh.pull(nas, "nas")
    mesh.wait(70)
    assert mesh.lease() is None
    mesh.wait(50)
    assert mesh.require_work_lease().item.host == "nas"


def test_member_request_during_a_ca_initiated_renewal_reserves_the_next_attempt(
    mesh: RenewalHarness,
) -> None:
    nas = mesh.enroll("nas")
    mesh.wait(DUE_S)
    lease = mesh.require_work_lease()
    with pytest.raises(RenewalInProgressError):
        mesh.pull(nas, "nas")
    mesh.fail(lease)
    mesh.wait(60)
    assert mesh.lease() is None
    assert mesh.pull(nas, "nas").serial != nas.serial
    assert mesh.lease() is None


def test_ca_starts_no_renewal_after_the_member_has_renewed_itself(mesh: RenewalHarness) -> None:
    nas = mesh.enroll("nas")
    mesh.wait(DUE_S)
    mesh.pull(nas, "nas")
    mesh.wait(61)
    assert mesh.lease() is None


def test_rate_limit_survives_broker_crash(mesh: RenewalHarness) -> None:
    mesh.enroll("nas")
    pi = mesh.enroll("pi")
    mesh.wait(DUE_S)
    mesh.fail(mesh.require_work_lease())
    renewed = mesh.complete_push_renewal(mesh.require_work_lease())
    mesh.crash_and_restart()
    assert mesh.lease() is None
    host = "pi" if renewed.not_after > pi.not_after else "nas"
    with pytest.raises(ThrottledError):
        mesh.pull(renewed, _find_host_by_serial(mesh, renewed.serial) or host)
    mesh.wait(61)
    assert mesh.require_work_lease().item.host in {"nas", "pi"}


def test_renewal_interrupted_by_a_broker_crash_counts_toward_the_rate_limit(
    mesh: RenewalHarness,
) -> None:
    mesh.enroll("nas")
    mesh.wait(DUE_S)
    mesh.require_work_lease()
    mesh.crash_and_restart()
    assert mesh.lease() is None
    mesh.wait(61)
    assert mesh.require_work_lease().item.host == "nas"


def test_renewal_whose_worker_died_counts_toward_the_rate_limit(mesh: RenewalHarness) -> None:
    mesh.enroll("nas")
    mesh.wait(DUE_S)
    mesh.require_work_lease()
    mesh.broker.subsystems.processes.leases.pop_leases_held_by(mesh.worker)
    assert mesh.lease() is None
    mesh.wait(60)
    assert mesh.require_work_lease().item.host == "nas"


@pytest.mark.long
def test_work_lease_cannot_be_extended_indefinitely(mesh: RenewalHarness) -> None:
    nas = mesh.enroll("nas")
    mesh.wait(178)
    lease = mesh.require_work_lease()
    with pytest.raises(RenewalInProgressError):
        mesh.pull(nas, "nas")
    for _ in range(LEASE_MS_MAX // 50_000 - 1):
        mesh.wait(50)
        mesh.broker.send(mesh.worker, ExtendLease(lease.lease_id, LEASE_MS_MAX), Ack)
    mesh.wait(51)
    with pytest.raises(LeaseLostError):
        mesh.broker.send(mesh.worker, ExtendLease(lease.lease_id, LEASE_MS_MAX), Ack)


def test_released_work_lease_does_not_count_toward_the_rate_limit(mesh: RenewalHarness) -> None:
    mesh.enroll("nas")
    mesh.wait(DUE_S)
    lease = mesh.require_work_lease()
    mesh.broker.send(mesh.worker, ReleaseLease(lease.lease_id), Ack)
    assert mesh.require_work_lease().lease_id > lease.lease_id


def test_rolled_back_work_lease_does_not_count_toward_the_rate_limit(mesh: RenewalHarness) -> None:
    mesh.enroll("nas")
    mesh.wait(DUE_S)
    batch = mesh.broker.dispatcher.start_request_batch()
    outgoing = [dispatch_in_batch(mesh.broker, batch, mesh.worker, LeaseWork())]
    mesh.broker.dispatcher.rollback(batch, outgoing, StorageError("disk full"))
    mesh.wait(1)
    assert mesh.require_work_lease().item.host == "nas"


def test_worker_poll_delay_matches_remaining_interval(mesh: RenewalHarness) -> None:
    mesh.enroll("nas")
    mesh.wait(DUE_S)
    mesh.fail(mesh.require_work_lease())
    mesh.wait(1)
    answer = mesh.send_lease_work_request()
    assert answer.lease is None
    assert 58_000 <= answer.next_in_ms <= 59_000
    mesh.clock.advance(answer.next_in_ms)
    mesh.tick()
    assert mesh.require_work_lease().item.host == "nas"


def test_expired_member_does_not_cause_busy_polling(mesh: RenewalHarness) -> None:
    mesh.enroll("nas")
    mesh.wait(301)
    answer = mesh.send_lease_work_request()
    assert answer.lease is None
    mesh.wait(1)
    assert mesh.send_lease_work_request().next_in_ms == 60_000


def test_waking_the_renewal_workers_starts_no_renewal(mesh: RenewalHarness) -> None:
    mesh.wait(61)
    events = len(mesh.broker.events)
    mesh.broker.ask(Service.CONSOLE, WakeRenewalWorkers(), Ack)
    assert mesh.broker.events[events:] == [WorkAvailable(Service.RENEWAL)]
    assert mesh.send_lease_work_request().lease is None


def test_second_forced_renewal_within_interval_is_throttled(mesh: RenewalHarness) -> None:
    broker = mesh.broker
    mesh.wait(61)
    broker.ask(Service.CONSOLE, ForceRenewal("root"), Ack)
    lease = mesh.require_work_lease()
    assert isinstance(lease.item, RenewOwnCertificate)
    mesh.fail(lease)
    mesh.wait(20)
    events = len(broker.events)
    with pytest.raises(ThrottledError, match="started 20 s ago") as refused:
        broker.ask(Service.CONSOLE, ForceRenewal("root"), Ack)
    assert refused.value.hint.startswith("wait 40 s")
    assert refused.value.retry_after_ms == 40_000
    assert not broker.subsystems.renewal.force_renewal
    assert WorkAvailable(Service.RENEWAL) not in broker.events[events:]
    mesh.wait(40)
    broker.ask(Service.CONSOLE, ForceRenewal("root"), Ack)
    assert isinstance(mesh.require_work_lease().item, RenewOwnCertificate)


def test_forcing_renewal_during_a_running_attempt_schedules_another_attempt(
    mesh: RenewalHarness,
) -> None:
    broker = mesh.broker
    mesh.wait(61)
    broker.ask(Service.CONSOLE, ForceRenewal("root"), Ack)
    lease = mesh.require_work_lease()
    mesh.wait(59)
    broker.send(mesh.worker, ExtendLease(lease.lease_id, 60_000), Ack)
    mesh.wait(2)
    broker.ask(Service.CONSOLE, ForceRenewal("root"), Ack)
    mesh.fail(lease)
    assert broker.subsystems.renewal.force_renewal
    again = mesh.require_work_lease()
    assert isinstance(again.item, RenewOwnCertificate)
    mesh.fail(again)
    assert not broker.subsystems.renewal.force_renewal


def test_forced_renewal_is_throttled_if_the_certificate_was_just_issued(
    mesh: RenewalHarness,
) -> None:
    broker, now = mesh.broker, mesh.clock.wall()
    issued = UnixSeconds(int(now) - 60 - 10)
    end = UnixSeconds(int(now) + 86_400)
    note = ReportOwnCertificate(True, "bb", issued, end, "installed", "")
    broker.ask(Service.RENEWAL, note, Ack)
    with pytest.raises(ThrottledError, match="was issued 10 s ago"):
        broker.ask(Service.CONSOLE, ForceRenewal("root"), Ack)


def test_internally_triggered_renewal_is_deferred_until_interval_ends(mesh: RenewalHarness) -> None:
    subsystems = mesh.broker.subsystems
    mesh.wait(61)
    mesh.broker.ask(Service.CONSOLE, ForceRenewal("root"), Ack)
    mesh.fail(mesh.require_work_lease())
    subsystems.renewal.force_renewal = True
    mesh.wait(50)
    assert mesh.lease() is None
    assert 9_000 <= mesh.send_lease_work_request().next_in_ms <= 10_000
    mesh.wait(10)
    assert isinstance(mesh.require_work_lease().item, RenewOwnCertificate)


def test_member_throttles_its_own_renewal_attempts_after_a_ca_initiated_renewal(
    mesh: RenewalHarness,
) -> None:
    subsystems = mesh.broker.subsystems
    mesh.wait(61)
    subsystems.authority.keys.vault = None  # make this node act as a member of another primary
    subsystems.node.host = "nas"
    assert subsystems.node.membership is not None
    until, atlas = UnixSeconds(int(mesh.clock.wall()) + 1000), subsystems.node.membership.member_id
    peer = AuthenticatedPeer("ab", "atlas", "ff", until, member_id=atlas)
    mesh.broker.dispatch_request_batch([(mesh.gateway, StartRekey(peer=peer, term=1), b"r" * 16)])
    assert isinstance(mesh.require_work_lease().item, GenerateKeyAndCSR)
    with pytest.raises(ThrottledError):
        mesh.broker.ask(Service.CONSOLE, ForceRenewal("root"), Ack)


def test_offline_member_is_renewed_only_once_it_reports_again(mesh: RenewalHarness) -> None:
    away = [mesh.enroll(f"away{number}") for number in range(3)]
    assert away
    _record_heartbeats(mesh, *(f"away{number}" for number in range(3)))
    mesh.wait(1)
    mesh.enroll("near")
    mesh.enroll("fresh")
    mesh.wait(DUE_S)
    _record_heartbeats(mesh, "near")
    hosts = []
    while (lease := mesh.lease()) is not None:
        assert isinstance(lease.item, RenewMember)
        hosts.append(lease.item.host)
    assert sorted(hosts) == ["fresh", "near"]
    mesh.wait(1)
    _record_heartbeats(mesh, "away1")
    assert mesh.require_work_lease().item.host == "away1"


def _record_heartbeats(mesh: RenewalHarness, *hosts: str) -> None:
    for host in hosts:
        seen = MemberPresence(UnixSeconds(int(mesh.clock.wall())), "aa", "served", 0, 0)
        mesh.broker.subsystems.node.presence.store_latest_heartbeat(
            _get_member_id(mesh, host), seen
        )


def _get_member_id(mesh: RenewalHarness, host: str) -> str:
    member = mesh.broker.ledger.member_by_host(host)
    assert member is not None
    return member.member_id


def _find_host_by_serial(mesh: RenewalHarness, serial: str) -> str:
    stored = mesh.broker.ledger.certificate(serial)
    return stored[0].host if stored else ""
