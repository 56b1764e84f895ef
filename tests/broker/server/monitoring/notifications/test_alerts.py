"""Which problems in a mesh produce notifications, tested with in-process brokers."""

import logging
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.twofactor.totp import TOTP

from broker.common.clock import wall_clock_s
from broker.common.runtime.log_events import EventName
from broker.server.monitoring.notifications.logic.delivery import INDIVIDUAL_MAX
from broker.server.periodic import PeriodicTasks
from broker.wire.base import Ack
from broker.wire.hosts.approval import ApprovalView, DecideApproval
from broker.wire.hosts.enrollment import JoinAnswer
from broker.wire.hosts.renewal import ReportOwnCertificate
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.journal.facts import RenewalFailed
from tests.support.mesh.failover_helpers import stop_primary_and_await_failover
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr, make_join_request
from tests.support.mesh.in_process_mesh import (
    PLACEHOLDER_PEER,
    InProcessMesh,
    InProcessNode,
    install_fake_clock,
)
from tests.support.mesh.notification_helpers import (
    DAY_MS,
    DUE_MS,
    WEBHOOK,
    advance_clock_and_check_alerts,
    list_notifications,
    list_notified_events,
    mesh_with_notifications,
    record_certificate_served_state,
    record_renewal_failure,
    renew_members,
    run_notification_checks,
    stay_online_for,
)
from tests.support.workers.worker_loop_helpers import get_logged_event_fields


@pytest.mark.long
def test_first_renewal_failure_and_recovery_are_notified(home: Path) -> None:
    with mesh_with_notifications(home, "nas") as mesh:
        stay_online_for(mesh, DUE_MS)
        record_renewal_failure(mesh, "nas", "no address answered")
        run_notification_checks(mesh)
        record_renewal_failure(mesh, "nas", "refused the connection")
        run_notification_checks(mesh)
        assert list_notified_events(mesh["atlas"]) == [("renewal.failed", "nas")]
        assert list_notifications(mesh["atlas"])[0].detail == "no address answered"
        renew_members(mesh, "nas", "atlas")
        run_notification_checks(mesh)
        assert list_notified_events(mesh["atlas"])[1:] == [("renewal.recovered", "nas")]
        stay_online_for(mesh, DUE_MS)
        record_renewal_failure(mesh, "nas", "no address answered")
        run_notification_checks(mesh)
        assert list_notified_events(mesh["atlas"])[2:] == [("renewal.failed", "nas")]


def test_serving_the_old_certificate_sends_no_renewal_recovery_notification(home: Path) -> None:
    with mesh_with_notifications(home, "nas") as mesh:
        stay_online_for(mesh, DUE_MS)
        record_renewal_failure(mesh, "nas", "no address answered")
        record_certificate_served_state(mesh, "nas", "installed")
        run_notification_checks(mesh)
        record_certificate_served_state(mesh, "nas", "served")
        run_notification_checks(mesh)
        assert list_notified_events(mesh["atlas"]) == [("renewal.failed", "nas")]


@pytest.mark.long
def test_failed_hook_and_stale_service_are_notified_as_distinct_events(home: Path) -> None:
    with mesh_with_notifications(home, "nas", "printer") as mesh:
        mesh["nas"].down = mesh["printer"].down = True
        record_certificate_served_state(mesh, "nas", "failed", "hook nginx: exit 1")
        record_certificate_served_state(mesh, "printer", "stale", "port 443 serves another serial")
        run_notification_checks(mesh)
        assert sorted(list_notified_events(mesh["atlas"])) == [
            ("hook.failed", "nas"),
            ("served.mismatch", "printer"),
        ]


@pytest.mark.long
def test_restart_neither_repeats_nor_loses_notifications(home: Path) -> None:
    with mesh_with_notifications(home, "nas") as mesh:
        stay_online_for(mesh, DUE_MS)
        record_renewal_failure(mesh, "nas", "no address answered")
        mesh["atlas"].restart()
        mesh.run(8_000, until=lambda: mesh.is_active_primary(mesh["atlas"]))
        stay_online_for(mesh, 600_000)  # after a start, a host has `health.grace` to renew
        assert list_notified_events(mesh["atlas"]) == [("renewal.failed", "nas")]
        mesh["atlas"].restart()
        mesh.run(8_000, until=lambda: mesh.is_active_primary(mesh["atlas"]))
        run_notification_checks(mesh)
        assert list_notified_events(mesh["atlas"]) == [("renewal.failed", "nas")]
        renew_members(mesh, "nas")
        run_notification_checks(mesh)
        assert list_notified_events(mesh["atlas"])[1:] == [("renewal.recovered", "nas")]


@pytest.mark.long
@pytest.mark.parametrize(
    ("lifetime", "after_ms", "steps"),
    [
        ("30d", (20 * DAY_MS, 3 * DAY_MS, 6 * DAY_MS, DAY_MS), (0, 1, 2, 3)),
        ("90d", (61 * DAY_MS, 15 * DAY_MS, 7 * DAY_MS, 6 * DAY_MS, DAY_MS), (0, 1, 2, 3, 4)),
        ("5m", (205_000, 40_000, 25_000, 30_000), (0, 1, 2, 3)),
    ],
)
def test_each_expiry_threshold_is_notified_once(
    home: Path, lifetime: str, after_ms: tuple[int, ...], steps: tuple[int, ...]
) -> None:
    policy = {"leaf_lifetime": lifetime}
    with mesh_with_notifications(home, "nas", policy=policy, renewal={"jitter": 0.0}) as mesh:
        mesh["nas"].down = True
        member_events: list[str] = []
        for ms, count in zip(after_ms, steps, strict=True):
            advance_clock_and_check_alerts(mesh, ms)
            run_notification_checks(mesh)
            member_events = [
                event for event, host in list_notified_events(mesh["atlas"]) if host == "nas"
            ]
            assert len(member_events) == count, (ms, member_events)
        assert member_events[-1] == "member.expired"
        assert set(member_events[:-1]) == {"member.expiring"}


def test_revoking_member_clears_its_alerts_without_recovery_notification(home: Path) -> None:
    with mesh_with_notifications(home, "nas") as mesh:
        stay_online_for(mesh, DUE_MS)
        record_renewal_failure(mesh, "nas", "no address answered")
        run_notification_checks(mesh)
        mesh["atlas"].ask(Service.CONSOLE, RevokeMember("nas", "gone", "ann"), RevocationAnswer)
        run_notification_checks(mesh)
        assert list_notified_events(mesh["atlas"]) == [("renewal.failed", "nas")]
        ledger = mesh["atlas"].broker.ledger
        assert ledger.list_alerts_by_subject_prefix("") == []


@pytest.mark.long
def test_many_simultaneous_failures_produce_one_summary(home: Path) -> None:
    with mesh_with_notifications(home) as mesh:
        dispatcher, subsystems = mesh["atlas"].broker.dispatcher, mesh["atlas"].broker.subsystems
        for number in range(12):
            mesh.join(f"h{number}", 10 + number)
        for node in mesh.nodes.values():
            node.down = node.host != "atlas"
        batch = dispatcher.start_request_batch()
        for number in range(12):
            member = subsystems.core.ledger.member_by_host(f"h{number}")
            assert member is not None
            batch.append(RenewalFailed(member.member_id, "no route to host"), "test")
        dispatcher.finish(batch, [])
        run_notification_checks(mesh)
        (notice,) = list_notifications(mesh["atlas"])
        assert notice.summary == "renewal is failing for 12 certificates"
        assert "h0, h1" in notice.detail
        assert notice.detail.endswith("for example: no route to host")
        record_renewal_failure(mesh, "h0", "still")
        advance_clock_and_check_alerts(mesh, 60_000)
        assert len(list_notifications(mesh["atlas"])) == 1


def test_expiry_is_logged_once_when_no_notification_target_is_configured(
    home: Path, caplog: Any
) -> None:
    caplog.set_level(logging.INFO, logger="certmesh")
    with mesh_with_notifications(home, "nas", notify={}) as mesh:
        mesh["nas"].down = True
        advance_clock_and_check_alerts(mesh, 24 * DAY_MS)
        run_notification_checks(mesh)
        run_notification_checks(mesh)
        assert list_notifications(mesh["atlas"]) == []
        lines = [
            line["host"] for line in get_logged_event_fields(caplog, EventName.CERTIFICATE_EXPIRING)
        ]
        assert sorted(lines) == ["atlas", "nas"]


def test_events_excluded_by_settings_are_not_notified(home: Path) -> None:
    with mesh_with_notifications(
        home, "nas", notify={"webhook": "https://h.example/x", "on": ["hook.failed"]}
    ) as mesh:
        advance_clock_and_check_alerts(mesh, DUE_MS)
        mesh["nas"].down = True
        record_renewal_failure(mesh, "nas", "no address answered")
        record_certificate_served_state(mesh, "nas", "failed", "exit 1")
        run_notification_checks(mesh)
        mesh["nas"].down = False
        renew_members(mesh, "nas", "atlas")
        run_notification_checks(mesh)
        assert list_notified_events(mesh["atlas"]) == [("hook.failed", "nas")]


def test_member_sends_its_own_alert_for_a_failure_the_primary_cannot_see(home: Path) -> None:
    with mesh_with_notifications(home, "nas") as mesh:
        subsystems = mesh["nas"].broker.subsystems
        subsystems.renewal.own_failure = "no address answered"
        run_notification_checks(mesh)
        assert list_notified_events(mesh["nas"]) == [("renewal.failed", "nas")]
        assert list_notified_events(mesh["atlas"]) == []
        peer = mesh["nas"].peer
        note = ReportOwnCertificate(
            True, peer.serial, wall_clock_s(), peer.not_after, "failed", "hook nginx: exit 1"
        )
        subsystems.renewal.own_failure = ""
        mesh["nas"].ask(Service.RENEWAL, note, Ack)
        run_notification_checks(mesh)
        assert list_notified_events(mesh["nas"])[1:] == []
        assert list_notified_events(mesh["atlas"]) == [("hook.failed", "nas")], (
            "the primary also sees this failure"
        )


def test_restarting_a_failing_member_sends_no_recovery_notification(home: Path) -> None:
    with mesh_with_notifications(home, "nas") as mesh:
        mesh["atlas"].down = True
        subsystems = mesh["nas"].broker.subsystems
        started = subsystems.node.own_certificate.not_before
        assert started is not None
        mesh.clock.advance(22 * DAY_MS)
        subsystems.renewal.own_failure = "no address answered"
        mesh.run(15_000)
        mesh["nas"].restart()
        peer = mesh["nas"].peer
        note = ReportOwnCertificate(True, peer.serial, started, peer.not_after, "installed", "")
        mesh["nas"].ask(Service.RENEWAL, note, Ack)
        mesh.run(15_000)
        assert list_notified_events(mesh["nas"]) == [("renewal.failed", "nas")]


@pytest.mark.long
def test_new_primary_announces_its_promotion_and_sends_pending_alerts(home: Path) -> None:
    with mesh_with_notifications(home, "birch", "nas") as mesh:
        mesh.nominate_standby("birch")
        run_notification_checks(mesh)
        assert list_notified_events(mesh["birch"]) == []
        stay_online_for(mesh, DUE_MS)
        renew_members(mesh, "atlas", "birch")
        record_renewal_failure(mesh, "nas", "no address answered")
        mesh.run(2_000, until=lambda: mesh.lag("birch") == 0)
        stop_primary_and_await_failover(mesh)
        mesh.run(3_000)
        assert sorted(list_notified_events(mesh["birch"])) == [
            ("failover.promoted", "birch"),
            ("renewal.failed", "nas"),
        ]
        mesh["birch"].restart()
        mesh.run(12_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
        mesh.run(3_000)
        assert len(list_notified_events(mesh["birch"])) == 2


@pytest.mark.long
def test_demoted_primary_discards_unsent_alerts_about_other_members(home: Path) -> None:
    with mesh_with_notifications(home, "birch", "nas", notify={}) as mesh:
        mesh.nominate_standby("birch")
        stay_online_for(mesh, DUE_MS)
        renew_members(mesh, "atlas", "birch")
        record_renewal_failure(mesh, "nas", "no address answered")
        run_notification_checks(mesh)
        ledger = mesh["atlas"].broker.ledger
        assert ledger.count_unsent_alerts("renewal.failed") == 1, "no target is configured"
        stop_primary_and_await_failover(mesh)
        mesh["atlas"].down = False
        mesh.run(12_000, until=lambda: mesh["atlas"].role == "standby")
        run_notification_checks(mesh)
        assert ledger.count_unsent_alerts("renewal.failed") == 0


@pytest.mark.long
def test_pending_approval_is_notified_once_and_cleared_when_decided(home: Path) -> None:
    with install_fake_clock() as clock:
        mesh = InProcessMesh(home, clock)
        broker = InProcessBroker.create_with_new_mesh(home, approval=True, notify=WEBHOOK)
        atlas = InProcessNode("atlas", broker, PLACEHOLDER_PEER, PeriodicTasks(broker.subsystems))
        mesh.nodes["atlas"] = atlas
        _send_totp_join_request(broker, "nas")
        atlas.tick()
        assert list_notified_events(atlas) == []
        run_notification_checks(mesh)
        run_notification_checks(mesh)
        assert list_notified_events(atlas) == [("approval.pending", "nas")]
        (row,) = broker.ledger.approvals("pending", 5)
        # The whole text, because the request's secret words must not be in it.
        assert list_notifications(atlas)[0].detail == "join request from 127.0.0.9"
        deny = DecideApproval(row.approval_id, False, "ann", "")
        broker.ask(Service.CONSOLE, deny, ApprovalView)
        mesh.run(2 * broker.settings.failover.tick.ms)
        assert broker.ledger.list_alerts_by_subject_prefix("") == []
        for number in range(7):
            for _ in range(31):
                clock.advance(1_000)
                atlas.tick()
            _send_totp_join_request(broker, f"h{number}")
        run_notification_checks(mesh)
        assert len(list_notified_events(atlas)) == INDIVIDUAL_MAX + 1
        broker.ledger.close()


def _send_totp_join_request(broker: InProcessBroker, host: str) -> None:
    totp = TOTP(broker.subsystems.authority.keys.totp_secret, 6, hashes.SHA1(), 30)
    code = totp.generate(wall_clock_s()).decode()
    broker.ask(Service.GATEWAY, make_join_request(host, make_csr(host), totp_code=code), JoinAnswer)
