"""The alert scan does bounded work per tick and still covers every member."""

from pathlib import Path
from typing import Any

import pytest

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.units import UnixSeconds
from broker.server.engine.core.caller import Tick
from broker.server.engine.host_reports.presence import MemberPresence
from broker.server.engine.node.state import PendingPrimaryHandover
from broker.server.monitoring.health.certificates import HOSTS_MAX
from broker.server.monitoring.health.verdict import assess_if_due
from broker.server.monitoring.notifications import event_alerts, outbox
from broker.server.monitoring.notifications.logic.alerts import ALERTS_PER_EVENT_MAX
from broker.server.monitoring.notifications.monitor import scan_for_alerts
from broker.wire.journal.facts import ActionRefused, CertificateDeploymentReported, FailoverPromoted
from tests.support.ledger.fact_builders import make_merged_record
from tests.support.ledger.ledger_helpers import sqlite_connection
from tests.support.mesh.failover_helpers import stop_primary_and_await_failover
from tests.support.mesh.in_process_mesh import InProcessMesh
from tests.support.mesh.notification_helpers import (
    DUE_MS,
    advance_clock_and_check_alerts,
    list_notifications,
    list_notified_events,
    mesh_with_notifications,
    record_certificate_served_state,
    record_renewal_failure,
    renew_members,
    run_notification_checks,
)

DAY_S = 86_400


def insert_cloned_member_rows(mesh: InProcessMesh, count: int, **changes: Any) -> None:
    """Insert `count` copies of member `nas` into the ledger, with these columns overridden."""
    ledger = mesh["atlas"].broker.ledger
    connection = sqlite_connection(ledger)
    nas = ledger.member_by_host("nas")
    assert nas is not None
    cursor = connection.execute("SELECT * FROM members WHERE member_id = ?", (nas.member_id,))
    names = [column[0] for column in cursor.description]
    row = dict(zip(names, cursor.fetchone(), strict=True))
    placeholders = ", ".join("?" * len(names))
    connection.execute("BEGIN")
    for number in range(count):
        member_row = {**row, **changes, "member_id": f"{number:032x}", "host": f"m{number}"}
        statement = f"INSERT INTO members VALUES ({placeholders})"  # noqa: S608 (only placeholders are interpolated)
        connection.execute(statement, [member_row[name] for name in names])
    connection.execute("COMMIT")


def run_alert_scan(mesh: InProcessMesh) -> None:
    """Run only the primary's assessment, and queue the resulting notifications."""
    dispatcher, subsystems = mesh["atlas"].broker.dispatcher, mesh["atlas"].broker.subsystems
    batch = dispatcher.start_request_batch()
    mesh.clock.advance(1_000)
    at = Tick(boottime_ms(), wall_clock_s())
    scan_for_alerts(subsystems.notifications, batch, at.now)
    event_alerts.update(subsystems.notifications, batch, assess_if_due(subsystems.status, at), at)
    outbox.queue_new_alerts(subsystems.notifications, batch, at.now_ms, at.now)
    dispatcher.finish(batch, [])


def test_each_fault_of_a_host_is_listed_alerts_once_and_recovers(home: Path) -> None:
    with mesh_with_notifications(home, "nas") as mesh:
        atlas, now = mesh["atlas"], wall_clock_s()
        connection = sqlite_connection(atlas.broker.ledger)
        update = (
            "UPDATE members SET served = ?, last_error = ?, serving_until = ? WHERE host = 'nas'"
        )
        end = mesh["nas"].peer.not_after
        for columns, code, events in (
            (("served", "no route", end), "member.renewal_failing", {"renewal.failed"}),
            (("failed", "exit 1", end), "member.not_deployed", {"hook.failed"}),
            (("stale", "", end), "member.not_deployed", {"served.mismatch"}),
            (
                ("stale", "", now + DAY_S),
                "member.not_deployed",
                {"served.mismatch", "member.expiring"},
            ),
            (("stale", "", now), "member.expired", {"member.expired"}),
        ):
            sent = len(list_notifications(atlas))
            connection.execute(update, columns)
            run_alert_scan(mesh)
            run_alert_scan(mesh)
            assert (code, "nas") in {
                (p.code, p.subject) for p in atlas.broker.subsystems.status.found
            }
            connection.execute(update, ("served", "", end))
            run_alert_scan(mesh)
            *raised, last = (notice.event for notice in list_notifications(atlas)[sent:])
            assert (sorted(raised), last) == (sorted(events), "renewal.recovered")


@pytest.mark.long
def test_alert_scan_reaches_all_members_with_expiring_crls(home: Path) -> None:
    with mesh_with_notifications(home, "nas") as mesh:
        count, presence = 2 * HOSTS_MAX + 1, mesh["atlas"].broker.subsystems.node.presence
        insert_cloned_member_rows(mesh, count)
        soon = UnixSeconds(wall_clock_s() + DAY_S)
        for number in range(count):
            report = MemberPresence(
                wall_clock_s(), "aa", "served", bundle_sequence=1, skew_s=0, crl_until=soon
            )
            presence.store_latest_heartbeat(f"{number:032x}", report)
        for _ in range(4):
            run_alert_scan(mesh)
        assert mesh["atlas"].broker.ledger.count_alerts("renewal.failed") == count


@pytest.mark.long
def test_stored_alerts_are_capped_per_event_type(home: Path) -> None:
    """Many expired hosts must not hide a failed hook."""
    with mesh_with_notifications(home, "nas") as mesh:
        now = wall_clock_s()
        over = {"renew_at": now - 9 * DAY_S, "not_after": now - 5, "serving_until": now - 5}
        insert_cloned_member_rows(mesh, ALERTS_PER_EVENT_MAX + HOSTS_MAX, **over)
        for _ in range(ALERTS_PER_EVENT_MAX // HOSTS_MAX + 4):
            run_alert_scan(mesh)
        ledger = mesh["atlas"].broker.ledger
        assert ledger.count_alerts("member.expired") == ALERTS_PER_EVENT_MAX
        ledger._connection.execute("UPDATE members SET served = 'failed' WHERE host = 'nas'")
        for _ in range(ALERTS_PER_EVENT_MAX // HOSTS_MAX + 4):
            run_alert_scan(mesh)
        assert "hook.failed" in [notice.event for notice in list_notifications(mesh["atlas"])]


def test_alerts_are_cleared_for_members_that_are_no_longer_in_the_ledger(home: Path) -> None:
    with mesh_with_notifications(home, "nas") as mesh:
        insert_cloned_member_rows(mesh, 3, last_error="no route")
        ledger = mesh["atlas"].broker.ledger
        ledger._connection.execute("UPDATE members SET renew_at = 1 WHERE host LIKE 'm%'")
        run_alert_scan(mesh)
        assert ledger.count_alerts("renewal.failed") == 3
        ledger._connection.execute("DELETE FROM members WHERE host LIKE 'm%'")
        run_alert_scan(mesh)
        assert ledger.count_alerts("renewal.failed") == 0


@pytest.mark.long
def test_failure_recorded_before_restart_is_notified_after_it(home: Path) -> None:
    with mesh_with_notifications(home, "nas") as mesh:
        run_notification_checks(mesh)
        mesh["nas"].down = True
        record_renewal_failure(mesh, "nas", "no address answered")
        mesh["atlas"].restart()
        mesh.run(8_000, until=lambda: mesh.is_active_primary(mesh["atlas"]))
        run_notification_checks(mesh)
        assert list_notified_events(mesh["atlas"]) == [("renewal.failed", "nas")]


@pytest.mark.long
def test_promotion_to_primary_in_an_earlier_term_sends_no_second_notification(home: Path) -> None:
    with mesh_with_notifications(home, "birch", "nas") as mesh:
        mesh.nominate_standby("birch")
        stop_primary_and_await_failover(mesh)
        run_notification_checks(mesh)
        birch = mesh["birch"]
        assert list_notified_events(birch) == [("failover.promoted", "birch")]
        birch.broker.ledger.set_term(9)
        subsystems = birch.broker.subsystems
        subsystems.notifications.cursor.read_to = None
        batch = birch.broker.dispatcher.start_request_batch()
        scan_for_alerts(subsystems.notifications, batch, wall_clock_s())
        birch.broker.dispatcher.finish(batch, [])
        assert birch.broker.ledger.count_unsent_alerts("failover.promoted") == 0


def test_promotion_entry_copied_by_a_split_brain_merge_sends_no_notification(home: Path) -> None:
    with mesh_with_notifications(home, "nas") as mesh:
        atlas = mesh["atlas"]
        earlier = FailoverPromoted(atlas.peer.member_id, "atlas", "operator", "a year ago")
        batch = atlas.broker.dispatcher.start_request_batch()
        batch.append(make_merged_record(earlier, term=1, sequence=3), "nas")
        atlas.broker.dispatcher.finish(batch, [])
        run_notification_checks(mesh)
        assert list_notified_events(atlas) == []


def test_recovery_is_not_notified_if_the_original_alert_was_never_sent(home: Path) -> None:
    notify = {"webhook": "https://h.example/x", "on": ["renewal.recovered"]}
    with mesh_with_notifications(home, "nas", notify=notify) as mesh:
        advance_clock_and_check_alerts(mesh, DUE_MS)
        record_renewal_failure(mesh, "nas", "no address answered")
        run_notification_checks(mesh)
        renew_members(mesh, "nas", "atlas")
        run_notification_checks(mesh)
        assert list_notified_events(mesh["atlas"]) == []


@pytest.mark.long
def test_many_failures_are_processed_over_several_scans(home: Path) -> None:
    with mesh_with_notifications(home, "nas") as mesh:
        run_alert_scan(mesh)
        count = 3 * HOSTS_MAX
        insert_cloned_member_rows(mesh, count)
        dispatcher = mesh["atlas"].broker.dispatcher
        batch = dispatcher.start_request_batch()
        for number in range(count):
            batch.append(
                CertificateDeploymentReported(f"{number:032x}", "aa", "failed", "hook web"), "test"
            )
        dispatcher.finish(batch, [])
        ledger, counts = mesh["atlas"].broker.ledger, []
        for _ in range(4):
            run_alert_scan(mesh)
            counts.append(ledger.count_alerts("hook.failed"))
        assert counts[0] < count == counts[-1]
        for _ in range(4):
            run_alert_scan(mesh)
        assert list_notified_events(mesh["atlas"]) == [("hook.failed", "")], "none has recovered"
        assert ledger.count_alerts("hook.failed") == count
        ledger._connection.execute("DELETE FROM members WHERE host LIKE 'm%'")
        for _ in range(3):
            run_alert_scan(mesh)
        assert ledger.count_alerts("hook.failed") == 0


def test_alert_scan_sees_a_journal_entry_written_after_a_rolled_back_one(home: Path) -> None:
    with mesh_with_notifications(home, "nas") as mesh:
        run_notification_checks(mesh)
        dispatcher, subsystems = mesh["atlas"].broker.dispatcher, mesh["atlas"].broker.subsystems
        batch = dispatcher.start_request_batch()
        batch.append(ActionRefused("set-policy", "mesh", "forbidden"), "ann")
        scan_for_alerts(subsystems.notifications, batch, wall_clock_s())
        batch.rollback()
        batch = dispatcher.start_request_batch()
        batch.append(FailoverPromoted(mesh["atlas"].peer.member_id, "atlas", "operator", ""), "ann")
        dispatcher.finish(batch, [])
        run_alert_scan(mesh)
        assert list_notified_events(mesh["atlas"]) == [("failover.promoted", "atlas")]


def test_alert_postponed_during_a_primary_handover_is_sent_if_the_handover_fails(
    home: Path,
) -> None:
    with mesh_with_notifications(home, "nas") as mesh:
        run_alert_scan(mesh)
        record_certificate_served_state(mesh, "nas", "failed", "hook web exit 1")
        dispatcher, subsystems = mesh["atlas"].broker.dispatcher, mesh["atlas"].broker.subsystems
        batch = dispatcher.start_request_batch()
        scan_for_alerts(subsystems.notifications, batch, wall_clock_s())
        dispatcher.finish(batch, [])
        subsystems.node.handover = PendingPrimaryHandover("birch", 1, 1)
        run_alert_scan(mesh)
        assert list_notified_events(mesh["atlas"]) == []
        subsystems.node.handover = None
        run_alert_scan(mesh)
        assert list_notified_events(mesh["atlas"]) == [("hook.failed", "nas")]
