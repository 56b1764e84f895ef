"""Retrying a failed certificate deployment on this node, with backoff between attempts."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.common.clock import wall_clock_s
from broker.common.units import UnixSeconds
from broker.server.periodic import PeriodicTasks
from broker.wire.base import Ack
from broker.wire.hosts.renewal import (
    ForceRenewal,
    RenewalAnswer,
    RenewWithLease,
    ReportOwnCertificate,
)
from broker.wire.ids import ServedState, Service
from broker.wire.node import GetStatus, StatusView
from broker.wire.processes.work import (
    CompleteWork,
    InstallResult,
    LeaseWork,
    LeaseWorkReply,
    RenewOwnCertificate,
    WorkFailed,
    WorkResult,
)
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr
from tests.support.mesh.in_process_mesh import FakeClock, install_fake_clock

DAY_S = 86_400
BACKOFF = {"attempt_every": "1m", "backoff_min": "2m", "backoff_max": "4m", "jitter": 0.0}


class DeploymentRetryHarness:
    """One node with a certificate that is not due for weeks."""

    def __init__(self, home: Path, clock: FakeClock) -> None:
        self.broker = InProcessBroker.create_with_new_mesh(home, renewal=BACKOFF)
        self.clock = clock
        self.issued_at = wall_clock_s()
        self.attach_to_broker()

    def attach_to_broker(self) -> None:
        """Set up the periodic tasks and a renewal worker for the current broker instance."""
        self.ticks = PeriodicTasks(self.broker.subsystems)
        self.worker = self.broker.register_worker(Service.RENEWAL)

    def report_deployment_state(
        self, state: ServedState, serial: str = "aa", damage: str = ""
    ) -> None:
        """Report the state of the last deployment and any damage to the files on disk."""
        note = ReportOwnCertificate(
            True,
            serial,
            UnixSeconds(self.issued_at - DAY_S),
            UnixSeconds(self.issued_at + 30 * DAY_S),
            state,
            "hook web exit 1" if state == "failed" else "",
            damage=damage,
        )
        self.broker.send(self.worker, note, Ack)

    def attempt(self, result: WorkResult) -> RenewOwnCertificate | None:
        """Lease the renewal of this node's certificate, if due, and complete it with `result`."""
        lease = self.broker.send(self.worker, LeaseWork(), LeaseWorkReply).lease
        if lease is None:
            return None
        assert isinstance(lease.item, RenewOwnCertificate)
        self.broker.send(self.worker, CompleteWork(lease.lease_id, result), Ack)
        return lease.item

    def advance_clock(self, seconds: int) -> None:
        """Advance the clock, running the periodic tasks every five seconds."""
        for _ in range(seconds // 5):
            self.clock.advance(5_000)
            batch = self.broker.dispatcher.start_request_batch()
            now_ms = self.clock.ns // 1_000_000
            self.ticks.run(batch, now_ms, wall_clock_s())  # type: ignore[arg-type]  # milliseconds
            self.broker.dispatcher.finish(batch, [])
        # The old registration has timed out.
        self.worker = self.broker.register_worker(Service.RENEWAL)


@pytest.fixture
def retry_harness(home: Path) -> Iterator[DeploymentRetryHarness]:
    """A node with a manually advanced clock."""
    with install_fake_clock() as clock:
        yield DeploymentRetryHarness(home, clock)


@pytest.mark.long
@pytest.mark.parametrize("state", ["failed", "stale"])
def test_failed_deployment_is_retried_even_if_certificate_is_not_due(
    retry_harness: DeploymentRetryHarness, state: ServedState
) -> None:
    retry_harness.report_deployment_state("installed")
    retry_harness.advance_clock(300)
    assert retry_harness.attempt(WorkFailed("no")) is None
    retry_harness.report_deployment_state(state)
    assert retry_harness.attempt(WorkFailed("no")) is None, "the backoff has not elapsed yet"
    retry_harness.advance_clock(125)
    assert retry_harness.attempt(WorkFailed("no")) is not None


@pytest.mark.long
def test_retry_backoff_doubles_up_to_maximum(retry_harness: DeploymentRetryHarness) -> None:
    retry_harness.report_deployment_state("failed")
    gaps: list[int] = []
    waited_s = 0
    while len(gaps) < 4:
        retry_harness.advance_clock(10)
        waited_s += 10
        if retry_harness.attempt(WorkFailed("hook web exit 1")) is not None:
            gaps.append(waited_s)
            waited_s = 0
    assert gaps == [120, 240, 240, 240]


@pytest.mark.long
def test_failed_deployment_without_rollback_also_backs_off(
    retry_harness: DeploymentRetryHarness,
) -> None:
    retry_harness.report_deployment_state("installed")
    retry_harness.advance_clock(300)
    retry_harness.broker.ask(Service.CONSOLE, ForceRenewal(""), Ack)
    lease = retry_harness.broker.send(retry_harness.worker, LeaseWork(), LeaseWorkReply).lease
    assert lease is not None
    renewal = RenewWithLease(lease.lease_id, make_csr("atlas"))
    serial = retry_harness.broker.send(retry_harness.worker, renewal, RenewalAnswer).issued.serial
    retry_harness.report_deployment_state("failed", serial)
    done = InstallResult(serial, "failed", "hook web exit 1")
    retry_harness.broker.send(retry_harness.worker, CompleteWork(lease.lease_id, done), Ack)
    retry_harness.advance_clock(65)
    assert retry_harness.attempt(done) is None
    retry_harness.advance_clock(60)
    assert retry_harness.attempt(done) is not None


@pytest.mark.long
def test_successful_deployment_stops_retries_and_resets_backoff(
    retry_harness: DeploymentRetryHarness,
) -> None:
    retry_harness.report_deployment_state("failed")
    retry_harness.advance_clock(125)
    retry_harness.report_deployment_state("served")
    assert retry_harness.attempt(WorkFailed("no")) is None
    retry_harness.advance_clock(600)
    assert retry_harness.attempt(WorkFailed("no")) is None
    retry_harness.report_deployment_state("failed")
    retry_harness.advance_clock(125)
    assert retry_harness.attempt(WorkFailed("no")) is not None, (
        "the backoff restarts from its minimum"
    )


@pytest.mark.long
def test_ca_initiated_renewal_clears_the_failure_of_an_earlier_member_initiated_one(
    retry_harness: DeploymentRetryHarness,
) -> None:
    retry_harness.report_deployment_state("served")
    retry_harness.advance_clock(300)
    retry_harness.broker.ask(Service.CONSOLE, ForceRenewal(""), Ack)
    assert retry_harness.attempt(WorkFailed("no route")) is not None
    retry_harness.report_deployment_state("served")
    assert retry_harness.broker.subsystems.renewal.own_failure == "no route", (
        "reporting the same certificate must not clear the failure"
    )
    retry_harness.issued_at = UnixSeconds(retry_harness.issued_at + DAY_S)
    retry_harness.report_deployment_state("served", "bb")
    assert retry_harness.broker.subsystems.renewal.own_failure == ""


@pytest.mark.long
def test_busy_ca_counts_as_failure_only_after_repeated_attempts(
    retry_harness: DeploymentRetryHarness,
) -> None:
    """A busy reply is normal when many members renew at once.

    A forced renewal stays pending meanwhile.
    """
    retry_harness.report_deployment_state("served")
    retry_harness.advance_clock(300)
    retry_harness.broker.ask(Service.CONSOLE, ForceRenewal(""), Ack)
    subsystems = retry_harness.broker.subsystems
    for _ in range(3):
        assert retry_harness.attempt(WorkFailed("the CA is busy", queued=True)) is not None
        assert (subsystems.renewal.own_failure, subsystems.renewal.force_renewal) == ("", True)
        retry_harness.advance_clock(300)
    assert retry_harness.attempt(WorkFailed("the CA is busy", queued=True)) is not None
    assert (subsystems.renewal.own_failure, subsystems.renewal.force_renewal) == (
        "the CA is busy",
        False,
    )


def test_deployment_retries_resume_after_broker_restart(
    retry_harness: DeploymentRetryHarness,
) -> None:
    retry_harness.report_deployment_state("failed")
    retry_harness.broker.crash()
    retry_harness.attach_to_broker()
    retry_harness.report_deployment_state("failed")
    assert retry_harness.attempt(WorkFailed("no")) is None
    retry_harness.advance_clock(125)
    assert retry_harness.attempt(WorkFailed("no")) is not None


def test_only_operator_forced_renewal_requests_fresh_key(
    retry_harness: DeploymentRetryHarness,
) -> None:
    retry_harness.report_deployment_state("failed")
    retry_harness.advance_clock(125)
    retry = retry_harness.attempt(WorkFailed("no"))
    assert retry is not None
    assert not retry.fresh
    retry_harness.advance_clock(125)
    retry_harness.broker.ask(Service.CONSOLE, ForceRenewal(""), Ack)
    forced = retry_harness.attempt(WorkFailed("no"))
    assert forced is not None
    assert forced.fresh


@pytest.mark.long
def test_failure_reported_twice_increases_backoff_once(
    retry_harness: DeploymentRetryHarness,
) -> None:
    """The worker reports the deployment state first and the lease result afterwards."""
    retry_harness.report_deployment_state("installed")
    retry_harness.advance_clock(300)
    retry_harness.broker.ask(Service.CONSOLE, ForceRenewal(""), Ack)
    lease = retry_harness.broker.send(retry_harness.worker, LeaseWork(), LeaseWorkReply).lease
    assert lease is not None
    retry_harness.report_deployment_state("failed")
    retry_harness.broker.send(
        retry_harness.worker, CompleteWork(lease.lease_id, WorkFailed("no")), Ack
    )
    retry_harness.advance_clock(125)
    assert retry_harness.attempt(WorkFailed("no")) is not None


@pytest.mark.long
def test_damaged_certificate_version_is_replaced_even_if_previous_is_valid(
    retry_harness: DeploymentRetryHarness,
) -> None:
    """Unless a damaged version is replaced, more damage would leave no fallback version."""
    retry_harness.report_deployment_state("installed")
    retry_harness.advance_clock(300)
    assert retry_harness.attempt(WorkFailed("no")) is None
    retry_harness.report_deployment_state("installed", damage="v0002/key.pem is empty")
    status = retry_harness.broker.ask(Service.CONSOLE, GetStatus(), StatusView)
    assert any("v0002/key.pem is empty" in text for text in status.warnings)
    assert retry_harness.attempt(WorkFailed("no")) is not None
