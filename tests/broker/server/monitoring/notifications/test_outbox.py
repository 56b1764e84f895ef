"""The notification outbox delivers at least once per target and logs anything it drops."""

import logging
from pathlib import Path
from typing import Any

import msgspec
import pytest

from broker.common.errors import ForbiddenError, LeaseLostError, NotFoundError
from broker.common.runtime.log_events import EventName
from broker.server.monitoring.notifications.logic.delivery import (
    OUTBOX_ENTRIES_MAX,
    TARGET_PAUSE_MS,
)
from broker.server.monitoring.notifications.outbox import (
    make_notification_builder,
    queue_notification,
)
from broker.server.periodic import PeriodicTasks
from broker.wire.base import Ack
from broker.wire.events import WorkAvailable
from broker.wire.ids import Service
from broker.wire.monitoring.notifications import (
    ListNotifications,
    NotificationOutboxEntry,
    NotificationsView,
    SendTestNotification,
)
from broker.wire.processes.work import ApprovalResult, CompleteWork, LeaseWork, LeaseWorkReply
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode
from tests.support.mesh.notification_helpers import (
    DAY_MS,
    WEBHOOK_AND_NTFY,
    claim_next_notification_to_send,
    list_notified_events,
    mesh_with_notifications,
    record_renewal_failure,
    report_notification_delivery,
    run_notification_checks,
)
from tests.support.workers.worker_loop_helpers import get_logged_event_fields


def get_newest_notification(node: InProcessNode) -> NotificationOutboxEntry:
    """Return the newest notification with its delivery status."""
    return node.ask(Service.CONSOLE, ListNotifications(1), NotificationsView).notices[0]


def send_test_notification(node: InProcessNode) -> None:
    """Queue a test notification, as `certmesh notify test` does."""
    node.ask(Service.CONSOLE, SendTestNotification("ann"), NotificationsView)


def get_idle_poll_delay_ms(node: InProcessNode, worker: bytes) -> int:
    """Assert that there is no work and return the delay until the worker should poll again."""
    answer = node.broker.send(worker, LeaseWork(), LeaseWorkReply)
    assert answer.lease is None
    return answer.next_in_ms


def test_slow_target_does_not_block_other_targets(home: Path) -> None:
    with mesh_with_notifications(home, notify=WEBHOOK_AND_NTFY) as mesh:
        atlas = mesh["atlas"]
        send_test_notification(atlas)
        send_test_notification(atlas)
        worker = atlas.broker.register_worker(Service.NOTIFY)
        first, second = (
            claim_next_notification_to_send(atlas, worker),
            claim_next_notification_to_send(atlas, worker),
        )
        assert first is not None
        assert second is not None
        assert (first[1].waiting, second[1].waiting) == (("webhook",), ("ntfy",))
        assert first[1].notice == second[1].notice, "oldest first"
        assert get_idle_poll_delay_ms(atlas, worker)
        report_notification_delivery(atlas, worker, first[0], "webhook")
        third = claim_next_notification_to_send(atlas, worker)
        assert third is not None
        assert third[1].waiting == ("webhook",)
        assert third[1].notice != first[1].notice
        assert claim_next_notification_to_send(atlas, worker) is None


def test_queuing_a_notification_publishes_a_work_available_event(home: Path) -> None:
    with mesh_with_notifications(home) as mesh:
        mesh["atlas"].broker.events.clear()
        send_test_notification(mesh["atlas"])
        assert WorkAvailable(Service.NOTIFY) in mesh["atlas"].broker.events


def test_target_that_received_a_notification_does_not_get_it_again_after_restart(
    home: Path,
) -> None:
    with mesh_with_notifications(home, notify=WEBHOOK_AND_NTFY) as mesh:
        atlas = mesh["atlas"]
        send_test_notification(atlas)
        worker = atlas.broker.register_worker(Service.NOTIFY)
        lease, _ = _require_notification_lease(atlas, worker)
        report_notification_delivery(atlas, worker, lease, "webhook")
        atlas.restart()
        worker = atlas.broker.register_worker(Service.NOTIFY)
        lease, item = _require_notification_lease(atlas, worker)
        assert item.waiting == ("ntfy",)
        assert claim_next_notification_to_send(atlas, worker) is None
        report_notification_delivery(atlas, worker, lease, "ntfy")
        assert get_newest_notification(atlas).state == "sent"


def test_notification_in_flight_during_a_broker_restart_is_sent_again(home: Path) -> None:
    with mesh_with_notifications(home) as mesh:
        atlas = mesh["atlas"]
        send_test_notification(atlas)
        worker = atlas.broker.register_worker(Service.NOTIFY)
        lease, item = _require_notification_lease(atlas, worker)
        atlas.restart()
        worker = atlas.broker.register_worker(Service.NOTIFY)
        with pytest.raises(LeaseLostError):
            report_notification_delivery(atlas, worker, lease, "webhook")
        assert _require_notification_lease(atlas, worker)[1].notice == item.notice


def test_failed_notification_backs_off_without_delaying_newer_ones(home: Path) -> None:
    with mesh_with_notifications(home) as mesh:
        atlas = mesh["atlas"]
        send_test_notification(atlas)
        waits = []
        for _ in range(4):
            worker = atlas.broker.register_worker(Service.NOTIFY)
            lease, _ = _require_notification_lease(atlas, worker)
            report_notification_delivery(atlas, worker, lease, detail="answered status 500")
            waits.append(_advance_clock_until_work_is_due(mesh, atlas))
        assert waits == [30, 60, 120, 240]
        assert get_newest_notification(atlas).errors == ("answered status 500",)
        assert get_newest_notification(atlas).attempts == 4
        worker = atlas.broker.register_worker(Service.NOTIFY)
        lease, item = _require_notification_lease(atlas, worker)
        report_notification_delivery(atlas, worker, lease, detail="answered status 500")
        fail_id = item.notice.notice_id
        send_test_notification(atlas)
        mesh.clock.advance(30_000)
        worker = atlas.broker.register_worker(Service.NOTIFY)
        assert _require_notification_lease(atlas, worker)[1].notice.notice_id != fail_id


def test_failure_pauses_all_notifications_to_that_target(home: Path) -> None:
    with mesh_with_notifications(home, notify=WEBHOOK_AND_NTFY) as mesh:
        atlas = mesh["atlas"]
        send_test_notification(atlas)
        send_test_notification(atlas)
        worker = atlas.broker.register_worker(Service.NOTIFY)
        lease, item = _require_notification_lease(atlas, worker)
        assert item.waiting == ("webhook",)
        report_notification_delivery(atlas, worker, lease, detail="refused the connection")
        assert _require_notification_lease(atlas, worker)[1].waiting == ("ntfy",)
        assert claim_next_notification_to_send(atlas, worker) is None
        mesh.clock.advance(TARGET_PAUSE_MS)
        assert _require_notification_lease(atlas, worker)[1].waiting == ("webhook",)


def test_retry_after_from_target_delays_next_attempt(home: Path) -> None:
    with mesh_with_notifications(home) as mesh:
        atlas = mesh["atlas"]
        send_test_notification(atlas)
        worker = atlas.broker.register_worker(Service.NOTIFY)
        lease, _ = _require_notification_lease(atlas, worker)
        report_notification_delivery(
            atlas, worker, lease, detail="answered status 429", retry_after_ms=300_000
        )
        assert _advance_clock_until_work_is_due(mesh, atlas) == 330


@pytest.mark.long
def test_failing_notification_is_dropped_and_logged_after_one_day(home: Path, caplog: Any) -> None:
    caplog.set_level(logging.INFO, logger="certmesh")
    with mesh_with_notifications(home) as mesh:
        atlas = mesh["atlas"]
        send_test_notification(atlas)
        mesh.clock.advance(2 * DAY_MS)
        _run_outbox_cleanup(mesh)
        assert get_newest_notification(atlas).state == "waiting", "it was never tried"
        worker = atlas.broker.register_worker(Service.NOTIFY)
        lease, _ = _require_notification_lease(atlas, worker)
        report_notification_delivery(atlas, worker, lease, detail="answered status 500")
        mesh.clock.advance(60_000)
        _run_outbox_cleanup(mesh)
        assert get_newest_notification(atlas).state == "dropped"
        (line,) = get_logged_event_fields(caplog, EventName.NOTICE_DROPPED)
        assert (line["kind"], line["last_error"]) == ("notify.test", "webhook: answered status 500")


def test_full_outbox_evicts_sent_entries_before_waiting_ones(home: Path, caplog: Any) -> None:
    caplog.set_level(logging.INFO, logger="certmesh")
    with mesh_with_notifications(home) as mesh:
        atlas = mesh["atlas"]
        send_test_notification(atlas)
        worker = atlas.broker.register_worker(Service.NOTIFY)
        lease, item = _require_notification_lease(atlas, worker)
        report_notification_delivery(atlas, worker, lease, "webhook")
        dispatcher, subsystems = atlas.broker.dispatcher, atlas.broker.subsystems
        batch = dispatcher.start_request_batch()
        for number in range(OUTBOX_ENTRIES_MAX):
            notice = make_notification_builder(
                subsystems.notifications, item.notice.at
            ).build_test_notification(f"{number:032x}", "ann")
            queue_notification(subsystems.notifications, batch, notice)
        dispatcher.finish(batch, [])
        assert subsystems.core.ledger.get_outbox_entry(item.notice.notice_id) is None
        assert len(subsystems.core.ledger.list_outbox_entries(1000)) == OUTBOX_ENTRIES_MAX
        assert get_logged_event_fields(caplog, EventName.NOTICE_DROPPED) == []
        send_test_notification(atlas)
        (line,) = get_logged_event_fields(caplog, EventName.NOTICE_DROPPED)
        assert line["reason"] == "the outbox is full"


@pytest.mark.long
def test_notification_for_removed_target_is_dropped(home: Path) -> None:
    with mesh_with_notifications(home, notify=WEBHOOK_AND_NTFY) as mesh:
        atlas = mesh["atlas"]
        send_test_notification(atlas)
        worker = atlas.broker.register_worker(Service.NOTIFY)
        lease, _ = _require_notification_lease(atlas, worker)
        report_notification_delivery(atlas, worker, lease, "webhook")
        atlas.broker.settings = _settings_with_notify_targets(
            atlas, webhook=WEBHOOK_AND_NTFY["webhook"]
        )
        atlas.restart()
        atlas.ticks = PeriodicTasks(atlas.broker.subsystems)
        _run_outbox_cleanup(mesh)
        assert (get_newest_notification(atlas).state, get_newest_notification(atlas).waiting) == (
            "dropped",
            (),
        )


def test_sending_a_test_notification_without_targets_raises_not_found(home: Path) -> None:
    with (
        mesh_with_notifications(home, notify={}) as mesh,
        pytest.raises(NotFoundError, match="no notification target") as result,
    ):
        send_test_notification(mesh["atlas"])
    assert "notify add" in result.value.hint


def test_manual_test_notification_is_sent_even_while_the_target_is_in_backoff(home: Path) -> None:
    with mesh_with_notifications(home) as mesh:
        atlas = mesh["atlas"]
        send_test_notification(atlas)
        worker = atlas.broker.register_worker(Service.NOTIFY)
        lease, _ = _require_notification_lease(atlas, worker)
        report_notification_delivery(atlas, worker, lease, detail="refused the connection")
        assert claim_next_notification_to_send(atlas, worker) is None
        send_test_notification(atlas)
        assert (
            _require_notification_lease(atlas, worker)[1].notice.notice_id
            == get_newest_notification(atlas).notice.notice_id
        )


def test_completing_notification_with_wrong_result_type_is_forbidden(home: Path) -> None:
    with mesh_with_notifications(home) as mesh:
        atlas = mesh["atlas"]
        send_test_notification(atlas)
        worker = atlas.broker.register_worker(Service.NOTIFY)
        lease, _ = _require_notification_lease(atlas, worker)
        wrong = CompleteWork(lease.lease_id, ApprovalResult(True, "ann", ""))
        with pytest.raises(ForbiddenError):
            atlas.broker.send(worker, wrong, Ack)


def test_notification_is_not_leased_to_other_worker_types(home: Path) -> None:
    with mesh_with_notifications(home, "nas") as mesh:
        mesh["nas"].down = True
        record_renewal_failure(mesh, "nas", "no route")
        run_notification_checks(mesh)
        assert list_notified_events(mesh["atlas"]) == [("renewal.failed", "nas")]
        answer = mesh["atlas"].ask(Service.APPROVAL, LeaseWork(), LeaseWorkReply)
        assert answer.lease is None


def _require_notification_lease(node: InProcessNode, worker: bytes) -> tuple[Any, Any]:
    result = claim_next_notification_to_send(node, worker)
    assert result is not None
    return result


def _advance_clock_until_work_is_due(mesh: InProcessMesh, node: InProcessNode) -> int:
    """Advance the clock as the broker advises and return the seconds until work is available."""
    waited_ms = 0
    while waited_ms < DAY_MS:
        worker = node.broker.register_worker(Service.NOTIFY)
        answer = node.broker.send(worker, LeaseWork(), LeaseWorkReply)
        subsystems = node.broker.subsystems
        for grant in subsystems.processes.leases.pop_leases_held_by(worker):
            subsystems.processes.leases.remove_lease_if_present(grant)
        if answer.lease is not None:
            return waited_ms // 1000
        mesh.clock.advance(answer.next_in_ms)
        waited_ms += answer.next_in_ms
    raise AssertionError(f"nothing after {waited_ms} ms")


def _run_outbox_cleanup(mesh: InProcessMesh) -> None:
    for _ in range(12):
        run_notification_checks(mesh)


def _settings_with_notify_targets(node: InProcessNode, **notify: str) -> Any:
    settings = node.broker.settings
    targets = {**dict.fromkeys(("webhook", "ntfy"), ""), **notify}
    return msgspec.structs.replace(
        settings, notify=msgspec.structs.replace(settings.notify, **targets)
    )


def test_refusal_that_an_older_release_stored_as_final_is_retried(home: Path) -> None:
    with mesh_with_notifications(home) as mesh:
        atlas = mesh["atlas"]
        send_test_notification(atlas)
        (row,) = atlas.broker.ledger.list_pending_outbox_entries()
        atlas.broker.ledger.update_outbox_entry(row._replace(tries={"webhook": (-1, "404")}))
        worker = atlas.broker.register_worker(Service.NOTIFY)
        lease, _ = _require_notification_lease(atlas, worker)
        report_notification_delivery(atlas, worker, lease, detail="returned HTTP status 404")
        assert claim_next_notification_to_send(atlas, worker) is None
        mesh.clock.advance(31_000)
        lease, _ = _require_notification_lease(atlas, worker)
        report_notification_delivery(atlas, worker, lease, "webhook")
        assert get_newest_notification(atlas).state == "sent"


def test_test_notification_can_go_to_one_target(home: Path) -> None:
    with mesh_with_notifications(home, notify=WEBHOOK_AND_NTFY) as mesh:
        atlas = mesh["atlas"]
        view = atlas.ask(Service.CONSOLE, SendTestNotification("ann", "ntfy"), NotificationsView)
        assert get_newest_notification(atlas).waiting == ("ntfy",)
        assert view.notices[0].notice == get_newest_notification(atlas).notice
        with pytest.raises(NotFoundError):
            atlas.ask(Service.CONSOLE, SendTestNotification("ann", "slack"), NotificationsView)
