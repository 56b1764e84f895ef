"""An in-process primary on a fake clock, for driving renewals step by step."""

import hashlib
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.units import BACKDATE_S, UnixSeconds
from broker.server.periodic import PeriodicTasks
from broker.wire.base import Ack
from broker.wire.cluster.audit import AuditView, ListAudit
from broker.wire.hosts.enrollment import (
    CreateInvite,
    InviteView,
    IssuedCertificateChain,
    JoinAnswer,
)
from broker.wire.hosts.renewal import (
    RenewalAnswer,
    RenewCallerCertificate,
    RenewWithLease,
    ReportInstalledCertificate,
    ReportOwnCertificate,
)
from broker.wire.hosts.roster import AuthenticatedPeer, RecordHeartbeat
from broker.wire.ids import ServedState, Service
from broker.wire.processes.liveness import WorkerHeartbeat, WorkerHeartbeatReply
from broker.wire.processes.work import (
    CompleteWork,
    InstallResult,
    Lease,
    LeaseWork,
    LeaseWorkReply,
    WorkFailed,
)
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
    get_issued_certificate,
    make_csr,
    make_join_request,
    peer_from_certificate,
)
from tests.support.mesh.in_process_mesh import FakeClock, install_fake_clock

STEP_MS = 10_000
"""Must be below the failover grace period, or the primary assumes it was suspended and polls its
peers."""
FIVE_MINUTES = {"leaf_lifetime": "5m", "renew_at": 0.59}


class RenewalHarness:
    """An in-process primary with a fake clock, one renewal worker and one gateway."""

    def __init__(self, home: Path, clock: FakeClock, **sections: Any) -> None:
        wanted = {"renewal": {"attempt_every": "1m", "jitter": 0.0}, **sections}
        self.broker = InProcessBroker.create_with_new_mesh(home, **wanted)
        self.clock = clock
        self.start()
        self.report_own_certificate()

    def start(self) -> None:
        """Create the periodic tasks and register the workers after a broker start."""
        self.ticks = PeriodicTasks(self.broker.subsystems)
        self.worker = self.broker.register_worker(Service.RENEWAL, "renewal-0")
        self.gateway = self.broker.register_worker(Service.GATEWAY, "gateway-9")

    def crash_and_restart(self) -> None:
        """Restart the broker and discard its in-memory state, as after `kill -9`."""
        self.broker.crash()
        self.start()
        self.report_own_certificate()

    def report_own_certificate(self) -> None:
        """Report that the primary's own certificate is valid for years, so it is never due."""
        end = UnixSeconds(wall_clock_s() + 10**8)
        begin = UnixSeconds(wall_clock_s() - BACKDATE_S)
        note = ReportOwnCertificate(True, "aa", begin, end, "installed", "")
        self.broker.ask(Service.RENEWAL, note, Ack)

    def tick(self) -> None:
        """Run the periodic tasks once."""
        batch = self.broker.dispatcher.start_request_batch()
        self.ticks.run(batch, boottime_ms(), wall_clock_s())
        self.broker.events.extend(self.broker.dispatcher.finish(batch, []))

    def wait(self, seconds: float) -> None:
        """Advance the clock in small steps, with worker heartbeats and periodic tasks at each."""
        left_ms = int(seconds * 1000)
        while left_ms > 0:
            self.clock.advance(min(left_ms, STEP_MS))
            left_ms -= STEP_MS
            for worker in (self.worker, self.gateway):
                self.broker.send(worker, WorkerHeartbeat(1, 2 * STEP_MS), WorkerHeartbeatReply)
            self.tick()

    def enroll(self, host: str) -> IssuedCertificateChain:
        """Enroll a member by invite."""
        secret = secrets.token_urlsafe(8)
        digest = hashlib.sha256(secret.encode()).hexdigest()
        wanted = CreateInvite(digest, host, (), 3600, "root")
        self.broker.ask(Service.CONSOLE, wanted, InviteView)
        request = make_join_request(host, make_csr(host), invite_secret=secret)
        return get_issued_certificate(self.broker.ask(Service.GATEWAY, request, JoinAnswer))

    def send_lease_work_request(self) -> LeaseWorkReply:
        """Send `LeaseWork` as the renewal worker."""
        return self.broker.send(self.worker, LeaseWork(), LeaseWorkReply)

    def lease(self) -> Lease | None:
        """Return the renewal worker's next work lease, or None if no work is due."""
        return self.send_lease_work_request().lease

    def require_work_lease(self) -> Lease:
        """Return the renewal worker's next work lease, asserting that there is one."""
        lease = self.lease()
        assert lease is not None
        return lease

    def fail(self, lease: Lease, reason: str = "no route") -> None:
        """Report that the leased renewal failed."""
        self.broker.send(self.worker, CompleteWork(lease.lease_id, WorkFailed(reason)), Ack)

    def renew_with_work_lease(self, lease: Lease, csr: bytes = b"") -> IssuedCertificateChain:
        """Request a member's certificate as the worker that holds the work lease to renew it."""
        request = RenewWithLease(lease.lease_id, csr or make_csr(lease.item.host))
        return self.broker.send(self.worker, request, RenewalAnswer).issued

    def complete_push_renewal(
        self, lease: Lease, state: ServedState = "served"
    ) -> IssuedCertificateChain:
        """Finish a CA-initiated renewal: request the certificate and report it as installed."""
        issued = self.renew_with_work_lease(lease)
        done = CompleteWork(lease.lease_id, InstallResult(issued.serial, state, ""))
        self.broker.send(self.worker, done, Ack)
        return issued

    def pull(
        self, issued: IssuedCertificateChain, host: str, csr: bytes = b""
    ) -> IssuedCertificateChain:
        """Request a renewal as the member does over mutual TLS (a pull renewal)."""
        request = RenewCallerCertificate(
            peer=peer_from_certificate(issued, host), csr=csr or make_csr(host)
        )
        return self.broker.send(self.gateway, request, RenewalAnswer).issued

    def report_served_certificate(
        self, issued: IssuedCertificateChain, host: str, state: ServedState = "served"
    ) -> None:
        """Report, as the member, which certificate it serves."""
        request = ReportInstalledCertificate(
            issued.serial, state, "", peer=peer_from_certificate(issued, host)
        )
        self.broker.send(self.gateway, request, Ack)

    def audit_event_names(self) -> list[str]:
        """Return the event names in the audit log."""
        rows = self.broker.ask(Service.CONSOLE, ListAudit(after=0, limit=500), AuditView).rows
        return [row.event for row in rows]


def make_heartbeat_request(
    peer: AuthenticatedPeer, pin: str, serial: str = "", not_after: int = 0
) -> RecordHeartbeat:
    """Return a member heartbeat. `serial` and `not_after` override the reported certificate."""
    return RecordHeartbeat(
        peer=peer,
        pin=pin,
        served_serial=serial or peer.serial,
        served_not_after=UnixSeconds(not_after or peer.not_after),
        served="served",
        endpoint=None,
        clock=wall_clock_s(),
        bundle_sequence=0,
        term=1,
    )


@contextmanager
def open_renewal_harness(home: Path, **sections: Any) -> Iterator[RenewalHarness]:
    """Open a `RenewalHarness` that issues five-minute certificates."""
    with install_fake_clock() as clock:
        yield RenewalHarness(home, clock, **{"policy": FIVE_MINUTES, **sections})
