"""Helpers for notification tests: a mesh with a webhook and a simulated notify worker."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from broker.wire.base import Ack
from broker.wire.hosts.renewal import RenewalAnswer, RenewWithLease
from broker.wire.ids import Service
from broker.wire.journal.facts import CertificateDeploymentReported, RenewalFailed
from broker.wire.monitoring.notifications import ListNotifications, Notification, NotificationsView
from broker.wire.processes.work import (
    CompleteWork,
    InstallResult,
    Lease,
    LeaseWork,
    LeaseWorkReply,
    NotificationResult,
    ReleaseLease,
    SendNotification,
)
from tests.support.mesh.in_process_broker import make_csr, peer_from_certificate
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode, install_fake_clock

WEBHOOK = {"webhook": "https://hooks.example.org/certmesh"}
WEBHOOK_AND_NTFY = {**WEBHOOK, "ntfy": "https://ntfy.example.org/ops"}
DAY_MS = 86_400_000
DUE_MS = 21 * DAY_MS
"""After this long, a 30-day certificate is due for renewal but triggers no expiry warning yet."""


@contextmanager
def mesh_with_notifications(
    home: Path, *hosts: str, notify: dict[str, Any] | None = None, **sections: Any
) -> Iterator[InProcessMesh]:
    """Open an in-process mesh whose nodes send notifications, by default to a webhook."""
    with install_fake_clock() as clock:
        channels = WEBHOOK if notify is None else notify
        mesh = InProcessMesh.open(home, clock, *hosts, notify=channels, **sections)
        mesh.run(1_000)
        yield mesh
        for node in mesh.nodes.values():
            node.broker.ledger.close()


@contextmanager
def mesh_without_grace(home: Path, *hosts: str) -> Iterator[InProcessMesh]:
    """Open a mesh that alerts at once, but not about its workers, which do not run."""
    with (
        patch("broker.server.monitoring.health.findings._iter_process_warnings", return_value=()),
        mesh_with_notifications(home, *hosts, health={"grace": "0s"}) as mesh,
    ):
        yield mesh


def advance_clock_and_check_alerts(mesh: InProcessMesh, ms: int) -> None:
    """Advance the clock by `ms`, wait for an active primary, and run the notification checks."""
    mesh.clock.advance(ms)
    mesh.run(20_000, until=lambda: any(map(mesh.is_active_primary, mesh.nodes.values())))
    run_notification_checks(mesh)


def stay_online_for(mesh: InProcessMesh, ms: int) -> None:
    """Like `advance_clock_and_check_alerts`, but no host seems to return from an absence."""
    mesh.clock.advance(ms)
    for node in mesh.nodes.values():
        mesh.send_heartbeats(node)
    advance_clock_and_check_alerts(mesh, 0)


def let_time_pass(mesh: InProcessMesh, seconds: int) -> None:
    """Let the nodes see the current state, skip ahead, and run until they trust their reports."""
    mesh.run(1_000)
    mesh.clock.advance(seconds * 1000)
    mesh.run(mesh["atlas"].broker.settings.failover.grace.ms)
    advance_clock_and_check_alerts(mesh, 0)


def run_notification_checks(mesh: InProcessMesh) -> None:
    """Run the mesh long enough for every node to check for new alerts."""
    mesh.run(2_500)


def list_notifications(node: InProcessNode) -> list[Notification]:
    """Return the node's notifications, oldest first."""
    view = node.ask(Service.CONSOLE, ListNotifications(100), NotificationsView)
    return [line.notice for line in reversed(view.notices)]


def list_notified_events(node: InProcessNode) -> list[tuple[str, str]]:
    """Return (event, subject) for each of the node's notifications, oldest first."""
    return [(notice.event, notice.subject) for notice in list_notifications(node)]


def record_renewal_failure(mesh: InProcessMesh, host: str, detail: str) -> None:
    """Append a `RenewalFailed` record for `host` to the primary's journal."""
    _append_to_primary_journal(mesh, RenewalFailed(_get_member_id(mesh, host), detail))


def renew_members(mesh: InProcessMesh, *hosts: str) -> None:
    """Simulate the primary's renewal worker until `hosts` have new certificates."""
    broker = mesh.primary().broker
    worker = broker.register_worker(Service.RENEWAL, "renewal-9")
    left, others = set(hosts), list[int]()
    while left:
        answer = broker.send(worker, LeaseWork(), LeaseWorkReply)
        assert answer.lease is not None, left
        lease_id, host = answer.lease.lease_id, answer.lease.item.host
        if host not in left:
            others.append(lease_id)
            continue
        request = RenewWithLease(lease_id, make_csr(host))
        issued = broker.send(worker, request, RenewalAnswer).issued
        done = InstallResult(issued.serial, "installed", "", 0)
        broker.send(worker, CompleteWork(lease_id, done), Ack)
        node = mesh[host]
        node.peer = peer_from_certificate(issued, host)
        node.report_own_certificate()
        left.discard(host)
    for lease_id in others:
        broker.send(worker, ReleaseLease(lease_id), Ack)


def record_certificate_served_state(
    mesh: InProcessMesh, host: str, state: Any, detail: str = ""
) -> None:
    """Append a `CertificateDeploymentReported` record for `host` to the primary's journal."""
    serial = mesh[host].peer.serial
    _append_to_primary_journal(
        mesh, CertificateDeploymentReported(_get_member_id(mesh, host), serial, state, detail)
    )


def claim_next_notification_to_send(
    node: InProcessNode, worker: bytes
) -> tuple[Lease, SendNotification] | None:
    """Claim the next notification to send, as the notify worker does, or return None."""
    answer = node.broker.send(worker, LeaseWork(), LeaseWorkReply)
    if answer.lease is None:
        return None
    assert isinstance(answer.lease.item, SendNotification)
    return answer.lease, answer.lease.item


def report_notification_delivery(
    node: InProcessNode, worker: bytes, lease: Lease, *taken: str, **result_fields: Any
) -> None:
    """Report a claimed notification as done, listing the channels that accepted it."""
    node.broker.send(
        worker, CompleteWork(lease.lease_id, NotificationResult(taken, **result_fields)), Ack
    )


def _get_member_id(mesh: InProcessMesh, host: str) -> str:
    member = mesh.primary().broker.ledger.member_by_host(host)
    assert member is not None
    return member.member_id


def _append_to_primary_journal(mesh: InProcessMesh, fact: Any) -> None:
    dispatcher = mesh.primary().broker.dispatcher
    batch = dispatcher.start_request_batch()
    batch.append(fact, "test")
    dispatcher.finish(batch, [])
