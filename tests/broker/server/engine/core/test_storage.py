"""A full disk is reported through health checks, metrics, status and notifications."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import StorageError
from broker.wire.base import Ack
from broker.wire.events import WorkAvailable
from broker.wire.hosts.enrollment import CreateInvite, InviteView
from broker.wire.ids import Service
from broker.wire.monitoring.metrics import Metric
from broker.wire.processes.work import (
    CompleteWork,
    LeaseWork,
    LeaseWorkReply,
    NotificationResult,
    SendNotification,
)
from tests.support.mesh.in_process_mesh import InProcessMesh, install_fake_clock
from tests.support.mesh.notification_helpers import (
    WEBHOOK,
    claim_next_notification_to_send,
    list_notified_events,
    report_notification_delivery,
)
from tests.support.mesh.storage_failure_helpers import (
    get_node_and_primary_readiness,
    run_ignoring_storage_errors,
    status,
)
from tests.support.metrics_helpers import get_metric_value, scrape_metrics
from tests.support.small_disk import set_up_full_disk_simulation
from workers.shared.httpserver.health import HealthStatus

INVITE = CreateInvite("ab" * 32, "nas", (), 60, "ann")
READY, REFUSED = HealthStatus(), HealthStatus(503, "storage")
Fill = Callable[[], AbstractContextManager[None]]


@pytest.fixture
def fill_disk(home: Path) -> Iterator[Fill]:
    """A context manager factory that fills the disk holding the mesh."""
    with set_up_full_disk_simulation(home) as found:
        yield found


@pytest.fixture
def mesh(home: Path, fill_disk: Fill) -> Iterator[InProcessMesh]:
    """A mesh with primary atlas and member birch, both with webhook notifications."""
    assert callable(fill_disk)
    with install_fake_clock() as clock:
        found = InProcessMesh.open(home, clock, "birch", notify=WEBHOOK)
        found.run(2_000)
        yield found
        for node in found.nodes.values():
            node.broker.ledger.close()


def test_primary_on_full_disk_fails_health_check_before_any_write_request(
    mesh: InProcessMesh, fill_disk: Fill
) -> None:
    """A primary with a full disk fails its health check, so load balancers send it no joins."""
    atlas = mesh["atlas"]
    assert get_node_and_primary_readiness(atlas) == (READY, READY)
    with fill_disk():
        run_ignoring_storage_errors(mesh, atlas, 6_000)
        assert get_node_and_primary_readiness(atlas) == (REFUSED, REFUSED)
        assert get_metric_value(scrape_metrics(atlas.broker), Metric.STORAGE_OK) == 0
        with pytest.raises(StorageError):
            atlas.ask(Service.CONSOLE, INVITE, InviteView)
        view = status(atlas)
        assert "not writable" in view.warnings[0]
        assert "free up space" in view.warnings[0]
        assert view.survives_until == view.members[0].survives_until
        assert view.member_count == 2
    run_ignoring_storage_errors(mesh, atlas, 2_000)
    assert get_node_and_primary_readiness(atlas) == (READY, READY)
    assert get_metric_value(scrape_metrics(atlas.broker), Metric.STORAGE_OK) == 1
    atlas.ask(Service.CONSOLE, INVITE, InviteView)
    assert "ledger.unwritable" not in {problem.code for problem in status(atlas).problems}


@pytest.mark.long
def test_full_disk_notification_is_sent_while_disk_is_full(
    mesh: InProcessMesh, fill_disk: Fill
) -> None:
    """The outbox is stored on the full disk, but the notification must still go out."""
    atlas = mesh["atlas"]
    worker = atlas.broker.register_worker(Service.NOTIFY)
    with fill_disk():
        run_ignoring_storage_errors(mesh, atlas, 5_000)
        assert atlas.broker.send(worker, LeaseWork(), LeaseWorkReply).lease is None
        atlas.broker.events.clear()
        run_ignoring_storage_errors(mesh, atlas, 12_000)
        assert WorkAvailable(Service.NOTIFY) in atlas.broker.events
        lease = atlas.broker.send(worker, LeaseWork(), LeaseWorkReply).lease
        assert lease is not None
        assert isinstance(lease.item, SendNotification)
        notice = lease.item.notice
        assert (notice.event, notice.subject, notice.severity) == (
            "storage.failed",
            "atlas",
            "error",
        )
        assert "free up space" in notice.hint
        with pytest.raises(StorageError):
            atlas.broker.send(
                worker, CompleteWork(lease.lease_id, NotificationResult(("webhook",), "")), Ack
            )
        run_ignoring_storage_errors(mesh, atlas, 30_000)
    run_ignoring_storage_errors(mesh, atlas, 3_000)
    assert list_notified_events(atlas) == [
        ("storage.failed", "atlas"),
        ("storage.recovered", "atlas"),
    ]
    worker = atlas.broker.register_worker(Service.NOTIFY)
    again = claim_next_notification_to_send(atlas, worker)
    assert again is not None
    assert again[1].notice == notice, (
        "the resent notification must be identical, so receivers can deduplicate it"
    )
    report_notification_delivery(atlas, worker, again[0], "webhook")
    after = claim_next_notification_to_send(atlas, worker)
    assert after is not None
    assert after[1].notice.event == "storage.recovered"


def test_notification_delivered_just_as_disk_space_returns_is_recorded_only_once(
    mesh: InProcessMesh, fill_disk: Fill
) -> None:
    """A notification sent while the disk was full is written to the ledger only once afterward.

    Recording it again in the next loop iteration would crash the broker.
    """
    atlas = mesh["atlas"]
    worker = atlas.broker.register_worker(Service.NOTIFY)
    with fill_disk():
        run_ignoring_storage_errors(mesh, atlas, 17_000)
        lease = atlas.broker.send(worker, LeaseWork(), LeaseWorkReply).lease
    assert lease is not None
    mesh.clock.advance(1_000)
    taken = CompleteWork(lease.lease_id, NotificationResult(("webhook",), ""))
    (answer,) = atlas.broker.dispatch_request_batch(
        [(worker, taken, bytes(16))],
        lambda batch: atlas.ticks.run(batch, boottime_ms(), wall_clock_s()),
    )
    assert answer.reply == Ack()
    run_ignoring_storage_errors(mesh, atlas, 3_000)
    assert list_notified_events(atlas) == [
        ("storage.failed", "atlas"),
        ("storage.recovered", "atlas"),
    ]
    after = claim_next_notification_to_send(atlas, worker)
    assert after is not None
    assert after[1].notice.event == "storage.recovered", "the failure must not be sent twice"


def test_briefly_full_disk_sends_no_notification(mesh: InProcessMesh, fill_disk: Fill) -> None:
    atlas = mesh["atlas"]
    with fill_disk():
        run_ignoring_storage_errors(mesh, atlas, 5_000)
    run_ignoring_storage_errors(mesh, atlas, 12_000)
    assert list_notified_events(atlas) == []
