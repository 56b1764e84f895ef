"""Renewal after expiry: rate limits, CA rollover, and the expired node's own behavior."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import (
    BadCredentialError,
    CALockedError,
    NotAMemberError,
    NotPrimaryError,
    RenewalInProgressError,
    ThrottledError,
)
from broker.common.runtime.log_events import EventName
from broker.common.units import UnixSeconds
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.wire.authority.ca import CAInfoView, LockAuthority
from broker.wire.authority.policy import PolicyPatch, PolicyView, SetPolicy
from broker.wire.base import Ack
from broker.wire.cluster.audit import AuditView, ListAudit
from broker.wire.hosts.renewal import RenewalAnswer, RenewExpiredCertificate, ReportOwnCertificate
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from broker.wire.processes.work import (
    CompleteWork,
    GenerateKeyAndCSR,
    LeaseWork,
    LeaseWorkReply,
    RenewOwnCertificate,
    WorkFailed,
)
from tests.support.mesh.failover_helpers import MakeMesh, stop_primary_and_await_failover
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr
from tests.support.mesh.in_process_mesh import (
    FakeClock,
    InProcessMesh,
    InProcessNode,
    install_fake_clock,
)
from tests.support.mesh.renewal_after_expiry_helpers import (
    GRACE_PERIOD_SETTINGS,
    GRACE_S,
    LIFETIME_S,
    EnrolledHost,
    SuspendSimulator,
    enroll_host,
    generate_p256_key,
    renew_expired_certificate,
)
from tests.support.mesh.rollover_mesh import RolloverMesh

MINUTES_S = 120


@pytest.fixture
def clock() -> Iterator[FakeClock]:
    with install_fake_clock() as clock:
        yield clock


@pytest.fixture
def broker(home: Path, clock: FakeClock) -> InProcessBroker:
    """A broker that issues one-hour certificates with a one-day grace period."""
    del clock
    return InProcessBroker.create_with_new_mesh(home, **GRACE_PERIOD_SETTINGS)


@pytest.fixture
def suspend_simulator(broker: InProcessBroker, clock: FakeClock) -> SuspendSimulator:
    """A helper that advances the broker's clock."""
    return SuspendSimulator(broker, clock)


@pytest.fixture
def enrolled_host(broker: InProcessBroker) -> EnrolledHost:
    """An enrolled member whose certificate the test lets expire."""
    return enroll_host(broker)


def list_audit_rows_for_event(broker: InProcessBroker, event: str) -> list[Any]:
    """Return the audit rows of one event."""
    view = broker.ask(Service.CONSOLE, ListAudit(after=0, limit=500), AuditView)
    return [row for row in view.rows if row.event == event]


def test_repeated_bad_signatures_throttle_source_and_are_audited_once(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    suspend_simulator.sleep(LIFETIME_S + 600)
    attempts = broker.settings.enrollment.attempts
    for _ in range(attempts):
        with pytest.raises(BadCredentialError):
            renew_expired_certificate(
                broker, enrolled_host.request(signer=generate_p256_key(), source="127.0.0.66")
            )
    with pytest.raises(ThrottledError) as refused:
        renew_expired_certificate(broker, enrolled_host.request(source="127.0.0.66"))
    assert refused.value.retry_after_ms > 0
    assert len(list_audit_rows_for_event(broker, "auth.failed")) == 1
    assert list_audit_rows_for_event(broker, "auth.failed")[0].fields["host"] == "127.0.0.66"
    assert renew_expired_certificate(broker, enrolled_host.request()).serial


def test_lockout_after_failed_joins_does_not_block_renewal_of_an_expired_certificate(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    suspend_simulator.sleep(LIFETIME_S + 600)
    limiter = broker.subsystems.core.limiter
    for _ in range(20):
        limiter.record_join_failure("127.0.0.9", boottime_ms(), invited=False)
    assert renew_expired_certificate(broker, enrolled_host.request()).serial


def test_renewal_of_an_expired_certificate_obeys_the_per_host_rate_limit(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    suspend_simulator.sleep(LIFETIME_S + 600)
    renew_expired_certificate(broker, enrolled_host.request())
    with pytest.raises(ThrottledError):
        renew_expired_certificate(broker, enrolled_host.request(make_csr("nas")))
    suspend_simulator.sleep(MINUTES_S)
    assert renew_expired_certificate(broker, enrolled_host.request(make_csr("nas"))).serial


def test_renewal_after_expiry_is_rejected_while_the_ca_is_already_renewing_that_member(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    suspend_simulator.sleep(LIFETIME_S + 600)
    subsystems, key = broker.subsystems, ("member", enrolled_host.member_id)
    subsystems.processes.leases.grant_lease(
        key, GenerateKeyAndCSR("nas"), b"worker", now_ms=subsystems.core.started_ms, ttl_ms=10**9
    )
    with pytest.raises(RenewalInProgressError):
        renew_expired_certificate(broker, enrolled_host.request())


def test_renewing_an_expired_certificate_on_a_locked_ca_raises_ca_locked_error(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    broker.ask(Service.CONSOLE, LockAuthority("ann"), CAInfoView)
    suspend_simulator.sleep(LIFETIME_S + 600)
    for signer in (enrolled_host.key, generate_p256_key()):
        with pytest.raises(CALockedError):
            broker.ask(Service.GATEWAY, enrolled_host.request(signer=signer), RenewalAnswer)


@pytest.mark.long
def test_expired_certificate_of_old_ca_renews_only_until_rollover_ends(
    home: Path, clock: FakeClock
) -> None:
    mesh = RolloverMesh.begin(home, clock)
    broker = mesh["atlas"].broker
    patch = PolicyPatch(leaf_lifetime_s=LIFETIME_S, expired_grace_s=GRACE_S)
    broker.ask(Service.CONSOLE, SetPolicy(patch, "ann"), PolicyView)
    nas, pi = enroll_host(broker, "nas"), enroll_host(broker, "pi")
    clock.advance(2_400_000)
    mesh.run(10_000)
    enroll_host(broker, "owl")  # its certificate keeps the old CA trusted for another hour
    old, new = mesh.pin, mesh.start().next_pin
    mesh.run(60_000, until=lambda: mesh.status().trusting == 1)
    mesh.finish()
    clock.advance(1_500_000)
    mesh.run(10_000)
    assert mesh.status().phase == "switched"
    assert nas.issued.not_after < wall_clock_s()
    issued = renew_expired_certificate(broker, nas.request())
    assert [
        compute_sha256_fingerprint(nas.issued.root),
        compute_sha256_fingerprint(issued.root),
    ] == [old, new]
    clock.advance(7_200_000)
    mesh.run(10_000, until=lambda: mesh.status().phase == "none")
    with pytest.raises(NotAMemberError, match="CA that has been replaced"):
        renew_expired_certificate(broker, pi.request())
    nas.install_certificate(issued)
    assert renew_expired_certificate(broker, nas.request()).serial


# Behavior of the node whose certificate has expired


def report_own_expiry(node: InProcessNode, *, ends_in_s: int) -> None:
    """Report that the node's own certificate expires in `ends_in_s` seconds."""
    end = UnixSeconds(wall_clock_s() + ends_in_s)
    note = ReportOwnCertificate(True, "ab", UnixSeconds(end - 3600), end, "installed", "")
    node.ask(Service.RENEWAL, note, Ack)


def lease_own_renewal(node: InProcessNode) -> RenewOwnCertificate | None:
    """Lease and return the node's own renewal task, or None if there is none."""
    identity = node.broker.register_worker(Service.RENEWAL)
    lease = node.broker.send(identity, LeaseWork(), LeaseWorkReply).lease
    if lease is None:
        return None
    assert isinstance(lease.item, RenewOwnCertificate)
    return lease.item


def test_expired_member_asks_the_primary_and_then_the_standby_for_renewal(
    mesh: InProcessMesh,
) -> None:
    report_own_expiry(mesh["cedar"], ends_in_s=0)
    item = lease_own_renewal(mesh["cedar"])
    assert item is not None
    assert (item.by_old_key, item.via_broker) == (True, False)
    assert [endpoint.host for endpoint in item.doors] == ["atlas", "birch"]


def test_member_with_valid_certificate_renews_over_mutual_tls(mesh: InProcessMesh) -> None:
    report_own_expiry(mesh["cedar"], ends_in_s=1)
    item = lease_own_renewal(mesh["cedar"])
    assert item is not None
    assert (item.by_old_key, item.doors) == (False, ())


def test_expired_standby_renews_at_primary(mesh: InProcessMesh) -> None:
    report_own_expiry(mesh["birch"], ends_in_s=-5)
    item = lease_own_renewal(mesh["birch"])
    assert item is not None
    assert item.by_old_key
    assert [endpoint.host for endpoint in item.doors] == ["atlas"]


def test_expired_primary_signs_its_own_renewal(mesh: InProcessMesh) -> None:
    report_own_expiry(mesh["atlas"], ends_in_s=-5)
    item = lease_own_renewal(mesh["atlas"])
    assert item is not None
    assert (item.by_old_key, item.via_broker) == (False, True)


@pytest.mark.long
def test_former_primary_redirects_renewal_of_an_expired_certificate_to_the_new_primary(
    make_mesh: MakeMesh,
) -> None:
    mesh = make_mesh("birch", "cedar", "dune", **GRACE_PERIOD_SETTINGS)
    mesh.nominate_standby("birch")
    mesh.run(2_000)
    mesh["cedar"].down = True
    stop_primary_and_await_failover(mesh)
    mesh["atlas"].down = False
    mesh.run(20_000, until=lambda: mesh["atlas"].role == "standby")
    broker = mesh["atlas"].broker
    with pytest.raises(NotPrimaryError) as refused:
        broker.ask(
            Service.GATEWAY,
            RenewExpiredCertificate(b"", b"", b"", source="127.0.0.3"),
            RenewalAnswer,
        )
    assert "birch" in refused.value.hint
    mesh.clock.advance(60_000)
    report_own_expiry(mesh["atlas"], ends_in_s=-5)
    item = lease_own_renewal(mesh["atlas"])
    assert item is not None
    assert (item.by_old_key, [endpoint.host for endpoint in item.doors]) == (True, ["birch"])


@pytest.mark.long
def test_member_that_cannot_renew_logs_once_and_backs_off(
    make_mesh: MakeMesh, caplog: pytest.LogCaptureFixture
) -> None:
    mesh = make_mesh("cedar", renewal={"backoff_min": "1m", "backoff_max": "1h"})
    cedar = mesh["cedar"]
    tries, end = 0, wall_clock_s() - 5
    for _ in range(720):
        mesh.clock.advance(10_000)
        cedar.tick()
        report_own_expiry(cedar, ends_in_s=end - wall_clock_s())
        identity = cedar.broker.register_worker(Service.RENEWAL)
        lease = cedar.broker.send(identity, LeaseWork(), LeaseWorkReply).lease
        if lease is not None:
            tries += 1
            done = CompleteWork(
                lease.lease_id, WorkFailed("over since long (certmesh invite create)")
            )
            cedar.broker.send(identity, done, Ack)
    assert 5 <= tries <= 10
    records = [record.msg for record in caplog.records if isinstance(record.msg, dict)]
    expired = [line for line in records if line["event"] == EventName.CERTIFICATE_EXPIRED.value]
    assert [line["host"] for line in expired] == ["cedar"]
    status = cedar.ask(Service.CONSOLE, GetStatus(), StatusView)
    assert status.own is not None
    assert status.own.last_error == "over since long (certmesh invite create)"
    assert any("this host's certificate has expired" in text for text in status.warnings)


@pytest.mark.parametrize("ends_in_s", [0, 2 * 3600], ids=["expired", "not yet valid"])
def test_attempt_that_fails_just_after_the_clock_is_corrected_leaves_no_warning(
    make_mesh: MakeMesh, ends_in_s: int
) -> None:
    mesh = make_mesh("cedar")
    cedar = mesh["cedar"]
    report_own_expiry(cedar, ends_in_s=ends_in_s)
    identity = cedar.broker.register_worker(Service.RENEWAL)
    lease = cedar.broker.send(identity, LeaseWork(), LeaseWorkReply).lease
    assert lease is not None
    mesh.clock.jump_s = ends_in_s - 3000
    mesh.run(1_500)
    cedar.broker.send(identity, CompleteWork(lease.lease_id, WorkFailed("not due")), Ack)
    mesh.run(1_500)
    status = cedar.ask(Service.CONSOLE, GetStatus(), StatusView)
    assert [text for text in status.warnings if "renewal" in text] == []


def test_host_that_returns_expired_has_one_problem(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("cedar")
    cedar = mesh["cedar"]
    mesh.run(2_000)
    mesh["atlas"].down = True
    mesh.run(20_000)

    def list_problems() -> dict[str, str]:
        problems = cedar.ask(Service.CONSOLE, GetStatus(), StatusView).problems
        return {p.code: p.text for p in problems if p.code != "process.unresponsive"}

    assert "primary.unreachable" in list_problems()
    report_own_expiry(cedar, ends_in_s=-5)
    cedar.broker.subsystems.renewal.own_failure = "no route"
    assert list(list_problems()) == ["certificate.expired"]
    assert "no route" in list_problems()["certificate.expired"]
