"""Simulates many members renewing against one primary on a fake clock.

Like a real member, each one generates a key when the CA starts a renewal (push), installs the
certificate, requests renewal itself (pull) if the CA is late, and rate-limits its attempts.
"""

import random
import secrets
from dataclasses import dataclass, field
from typing import Any, Literal

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.units import BACKDATE_S, UnixSeconds
from broker.server.cluster.failover.replacement_poll import START_WAIT_GRACE_DIVISOR
from broker.server.rules.policy import renewal_schedule
from broker.server.rules.policy.renewal_schedule import compute_renewal_due_time
from broker.wire.base import ErrorReply
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.hosts.renewal import RenewalAnswer, RenewCallerCertificate, RenewWithLease
from broker.wire.processes.work import (
    CompleteWork,
    InstallResult,
    LeaseWork,
    LeaseWorkReply,
    RenewMember,
    WorkFailed,
)
from tests.support.mesh.in_process_broker import make_csr, peer_from_certificate
from tests.support.mesh.renewal_harness import RenewalHarness, make_heartbeat_request

FailureMode = Literal["", "unreachable", "flaky", "off"]
""""": healthy. "unreachable": push fails. "flaky": 1/3 of calls fail. "off": all calls fail."""
RENEW_AT_FRACTION = 0.59
ATTEMPT_INTERVAL_MS = 60_000


@dataclass
class SimulatedMember:
    """A simulated member with its certificate and its renewal history.

    Each member has its own random generator, because the order in which the CA renews members
    depends on their random IDs.
    """

    host: str
    issued: IssuedCertificateChain
    rng: random.Random
    failure_mode: FailureMode = ""
    pending: bytes = b""
    pulled_ms: int = -ATTEMPT_INTERVAL_MS
    attempts_ms: list[int] = field(default_factory=list)
    renewals: list[int] = field(default_factory=list)

    @property
    def pull_renewal_time(self) -> int:
        """The Unix time at which the member starts requesting renewal itself."""
        begin = UnixSeconds(self.issued.not_before + BACKDATE_S)
        end = self.issued.not_after
        return renewal_schedule.compute_member_initiated_time(
            compute_renewal_due_time(begin, end, fraction=RENEW_AT_FRACTION, jitter=0.0), begin, end
        )

    def get_or_create_pending_csr(self) -> bytes:
        """Return the CSR for the pending key, generating one if necessary."""
        self.pending = self.pending or make_csr(self.host)
        return self.pending

    def install_certificate(self, issued: IssuedCertificateChain) -> None:
        self.issued, self.pending = issued, b""
        self.renewals.append(wall_clock_s())


class SimulatedMemberFleet:
    """A set of simulated members and the renewal worker that renews them."""

    def __init__(
        self, mesh: RenewalHarness, failure_modes: dict[str, FailureMode], seed: int
    ) -> None:
        self.mesh = mesh
        self.members = {
            host: SimulatedMember(
                host, mesh.enroll(host), random.Random(f"{seed} {host}"), failure_mode
            )
            for host, failure_mode in failure_modes.items()
        }
        self.lost: list[str] = []
        self.failures = 0
        self.signed: set[str] = set()

    def run(self, seconds: int, step_s: int = 5) -> None:
        """Advance time and run renewals.

        Running members whose certificates expire are added to `lost`.
        """
        for _ in range(seconds // step_s):
            self.mesh.wait(step_s)
            self.send_heartbeats(only_due=True)  # the others make no difference to renewal
            self.run_push_renewals()
            self.run_pull_renewals()
            now = wall_clock_s()
            self.lost += [
                f"{member.host} at {now}"
                for member in self.members.values()
                if member.failure_mode != "off" and member.issued.not_after <= now
            ]

    def send_heartbeats(self, *, only_due: bool = False) -> None:
        """Send a heartbeat from every running member that has a valid certificate."""
        mesh = self.mesh.broker.ledger.mesh()
        assert mesh is not None
        calls = [
            (
                self.mesh.gateway,
                make_heartbeat_request(peer_from_certificate(member.issued, member.host), mesh.pin),
            )
            for member in self.members.values()
            if member.failure_mode != "off" and member.issued.not_after > wall_clock_s()
            if not only_due or member.issued.renew_at <= wall_clock_s()
        ]
        self.mesh.broker.dispatch_request_batch(
            [(identity, request, secrets.token_bytes(16)) for identity, request in calls]
        )

    def run_push_renewals(self) -> None:
        """Simulate the renewal worker: lease all due renewals, then sign and install each."""
        leases = []
        while True:
            answers = self._dispatch_request_batch([(self.mesh.worker, LeaseWork())] * 16)
            granted = [a.lease for a in answers if isinstance(a, LeaseWorkReply) and a.lease]
            leases += granted
            if len(granted) < 16:
                break
        reached, results = [], []
        for lease in leases:
            assert isinstance(lease.item, RenewMember)
            member = self.members[lease.item.host]
            member.attempts_ms.append(boottime_ms())
            if self._should_step_fail(member, "push"):
                results.append(CompleteWork(lease.lease_id, WorkFailed("no route")))
            else:
                reached.append((lease, member))
        signing = [
            RenewWithLease(lease.lease_id, member.get_or_create_pending_csr())
            for lease, member in reached
        ]
        signed = self._dispatch_request_batch([(self.mesh.worker, request) for request in signing])
        for (lease, member), answer in zip(reached, signed, strict=True):
            assert isinstance(answer, RenewalAnswer), answer
            self.signed.add(answer.issued.serial)
            if self._should_step_fail(member, "deliver"):
                results.append(CompleteWork(lease.lease_id, WorkFailed("connection lost")))
                continue
            member.install_certificate(answer.issued)
            done = InstallResult(answer.issued.serial, "served", "")
            results.append(CompleteWork(lease.lease_id, done))
        self.failures += sum(isinstance(result.result, WorkFailed) for result in results)
        self._dispatch_request_batch([(self.mesh.worker, result) for result in results])

    def run_pull_renewals(self) -> None:
        """Request renewal as each member that the CA has not renewed in time."""
        now, now_ms = wall_clock_s(), boottime_ms()
        late = [
            member
            for member in self.members.values()
            if member.pull_renewal_time <= now < member.issued.not_after
            and now_ms - member.pulled_ms >= ATTEMPT_INTERVAL_MS
            and not self._should_step_fail(member, "pull")
        ]
        requests = [
            RenewCallerCertificate(
                peer=peer_from_certificate(m.issued, m.host), csr=m.get_or_create_pending_csr()
            )
            for m in late
        ]
        for member in late:
            member.pulled_ms = now_ms
        answers = self._dispatch_request_batch(
            [(self.mesh.gateway, request) for request in requests]
        )
        for member, answer in zip(late, answers, strict=True):
            if isinstance(answer, RenewalAnswer):
                if answer.issued.serial not in self.signed:
                    member.attempts_ms.append(now_ms)  # otherwise this repeats a push that was lost
                member.install_certificate(answer.issued)
            else:
                assert isinstance(answer, ErrorReply), answer
                assert answer.code in self._list_expected_refusals(), answer

    def _list_expected_refusals(self) -> set[str]:
        """Return the errors after which a member tries again later.

        After a restart, the primary asks its members whether it was replaced. The simulated ones
        do not answer, so it waits as long as it may.
        """
        subsystems = self.mesh.broker.subsystems
        uptime_ms = boottime_ms() - subsystems.core.started_ms
        wait_ms = subsystems.core.settings.failover.grace.ms // START_WAIT_GRACE_DIVISOR
        refusals = {"throttled", "renewal_in_progress"}
        return refusals | {"not_primary"} if uptime_ms <= wait_ms else refusals

    def _should_step_fail(self, member: SimulatedMember, step: str) -> bool:
        if member.failure_mode == "off":
            return True
        if member.failure_mode == "unreachable":
            return step != "pull"
        return member.failure_mode == "flaky" and member.rng.random() < 1 / 3

    def _dispatch_request_batch(self, calls: list[tuple[bytes, Any]]) -> list[Any]:
        """Dispatch the calls in one batch and return the replies in order."""
        if not calls:
            return []
        numbered = [(identity, request, secrets.token_bytes(16)) for identity, request in calls]
        entries = self.mesh.broker.dispatch_request_batch(numbered)
        replies = {entry.caller.request_id: entry.reply for entry in entries}
        return [replies[request_id] for _, _, request_id in numbered]
