"""Each problem is notified once, across nodes and across failovers."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from broker.common.clock import wall_clock_s
from broker.server.monitoring.notifications.deduplication import copy_sent_alerts_from_primary
from broker.wire.base import Ack
from broker.wire.cluster.failover import StepDown, StepDownAnswer
from broker.wire.cluster.failover_probes import HelloAnswer, KeyHolderProbe
from broker.wire.cluster.signed_statements import SignedStatementGossip
from broker.wire.hosts.renewal import ReportOwnCertificate
from broker.wire.ids import ServedState, Service
from broker.wire.monitoring.notifications import NotifiedAlert
from tests.support.mesh.failover_helpers import get_role_report, stop_primary_and_await_failover
from tests.support.mesh.in_process_mesh import InProcessMesh
from tests.support.mesh.notification_helpers import (
    DAY_MS,
    DUE_MS,
    advance_clock_and_check_alerts,
    list_notified_events,
    mesh_with_notifications,
    record_certificate_served_state,
    record_renewal_failure,
    renew_members,
    run_notification_checks,
    stay_online_for,
)

HOOK_ERROR = 'hook web exit 1: "no such unit"; rolled back to 4dc44a'


def report_deployment_state(
    mesh: InProcessMesh, host: str, state: ServedState, detail: str = ""
) -> None:
    """Report a host's deployment state to its own broker and to the primary."""
    peer = mesh[host].peer
    note = ReportOwnCertificate(True, peer.serial, wall_clock_s(), peer.not_after, state, detail)
    mesh[host].ask(Service.RENEWAL, note, Ack)
    record_certificate_served_state(mesh, host, state, detail)


def simulate_hook_failure(mesh: InProcessMesh, host: str) -> None:
    """Simulate a renewal whose hook fails, which reports both a hook and a renewal failure."""
    report_deployment_state(mesh, host, "failed", HOOK_ERROR)
    record_renewal_failure(mesh, host, HOOK_ERROR)
    run_notification_checks(mesh)


@pytest.mark.parametrize(
    ("on", "event"),
    [(("renewal.failed", "hook.failed"), "hook.failed"), (("renewal.failed",), "renewal.failed")],
)
def test_failed_hook_sends_one_notification(home: Path, on: tuple[str, ...], event: str) -> None:
    notify = {"webhook": "https://h.example/x", "on": list(on)}
    with mesh_with_notifications(home, "nas", notify=notify) as mesh:
        advance_clock_and_check_alerts(mesh, DUE_MS)
        simulate_hook_failure(mesh, "nas")
        assert list_notified_events(mesh["atlas"]) == [(event, "nas")]


def test_alert_with_unknown_event_from_newer_release_is_decodable() -> None:
    """An undecodable probe reply would count as silence and could trigger a failover."""
    newer = NotifiedAlert("comet.seen", "ab", "nas")
    assert msgspec.json.decode(msgspec.json.encode(newer), type=NotifiedAlert) == newer


def test_member_claiming_to_be_primary_is_not_sent_alerts(home: Path) -> None:
    """A member that claims to be primary could be a removed former primary."""
    with mesh_with_notifications(home, "nas") as mesh:
        advance_clock_and_check_alerts(mesh, DUE_MS)
        simulate_hook_failure(mesh, "atlas")
        claim = msgspec.structs.replace(get_role_report(mesh, "atlas"), host="nas")
        hello = KeyHolderProbe(peer=mesh["nas"].peer, claim=claim, gossip=SignedStatementGossip())
        answer = mesh["atlas"].ask(Service.GATEWAY, hello, HelloAnswer)
        assert (answer.claim.host, answer.unreached, answer.known) == ("atlas", "", None)


def test_copying_sent_alerts_from_a_peer_skips_unknown_event_types(home: Path) -> None:
    with mesh_with_notifications(home) as mesh:
        notices, dispatcher = (
            mesh["atlas"].broker.subsystems.notifications,
            mesh["atlas"].broker.dispatcher,
        )
        batch = dispatcher.start_request_batch()
        known = (
            NotifiedAlert("comet.seen", "ab", "nas"),
            NotifiedAlert("hook.failed", "cd", "nas"),
        )
        copy_sent_alerts_from_primary(notices, batch, known, wall_clock_s())
        dispatcher.finish(batch, [])
        assert [row.event for row in notices.ledger.list_sent_alerts(9)] == ["hook.failed"]


@pytest.mark.long
@pytest.mark.parametrize("host", ["nas", "atlas", "birch"])
def test_new_primary_notifies_recovery_without_repeating_alert(home: Path, host: str) -> None:
    with mesh_with_notifications(home, "birch", "nas") as mesh:
        mesh.nominate_standby("birch")
        simulate_hook_failure(mesh, host)
        assert list_notified_events(mesh["atlas"]) == [("hook.failed", host)]
        assert list_notified_events(mesh["birch"]) == []
        stop_primary_and_await_failover(mesh)
        run_notification_checks(mesh)
        assert list_notified_events(mesh["birch"]) == [("failover.promoted", "birch")]
        mesh["atlas"].down = False
        mesh.run(6_000, until=lambda: mesh["atlas"].role == "standby")
        run_notification_checks(mesh)
        report_deployment_state(mesh, host, "served")
        run_notification_checks(mesh)
        assert list_notified_events(mesh["birch"])[1:] == [("renewal.recovered", host)]
        assert list_notified_events(mesh["atlas"]) == [("hook.failed", host)]


@pytest.mark.long
@pytest.mark.parametrize(
    ("is_copied", "is_over", "expected"),
    [
        (True, False, []),
        (True, True, ["renewal.recovered"]),
        (False, False, ["hook.failed"]),
        (False, True, []),
    ],
)
def test_successor_of_a_switchover_knows_only_the_alerts_that_it_has_copied(
    home: Path, expected: list[str], *, is_copied: bool, is_over: bool
) -> None:
    with mesh_with_notifications(home, "birch", "nas") as mesh:
        mesh.nominate_standby("birch")
        report_deployment_state(mesh, "nas", "failed", HOOK_ERROR)
        mesh.run(3_000, until=lambda: list_notified_events(mesh["atlas"]))
        if is_copied:
            run_notification_checks(mesh)
        mesh["atlas"].ask(Service.CONSOLE, StepDown(operator="ann"), StepDownAnswer)
        mesh.run(20_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
        if is_over:
            report_deployment_state(mesh, "nas", "served")
        mesh.run(20_000)
        assert list_notified_events(mesh["atlas"]) == [("hook.failed", "nas")]
        sent = list_notified_events(mesh["birch"])
        assert [event for event, host in sent if host == "nas"] == expected


@pytest.mark.long
@pytest.mark.parametrize("host", ["nas", "birch", "atlas"])
def test_expiring_certificate_is_notified_by_only_one_node(home: Path, host: str) -> None:
    with mesh_with_notifications(home, "birch", "nas") as mesh:
        mesh.nominate_standby("birch")
        stay_online_for(mesh, DUE_MS)
        renew_members(mesh, *({*mesh.nodes} - {host}))
        for _ in range(3):
            stay_online_for(mesh, 3 * DAY_MS)
        notified = [
            one
            for each in mesh.nodes.values()
            for one in list_notified_events(each)
            if one[1] == host
        ]
        assert notified == [("member.expiring", host), ("member.expired", host)]


@pytest.mark.parametrize(
    "other", [{"ntfy": "https://ntfy.example.org/nas"}, {"on": ("member.expiring",)}]
)
def test_member_sends_its_own_alerts_if_its_notify_settings_differ_from_the_primary(
    home: Path, other: dict[str, Any]
) -> None:
    with mesh_with_notifications(home, "nas") as mesh:
        broker = mesh["nas"].broker
        notify = msgspec.structs.replace(broker.settings.notify, **other)
        broker.settings = msgspec.structs.replace(broker.settings, notify=notify)
        mesh["nas"].restart()
        advance_clock_and_check_alerts(mesh, DUE_MS + 3 * DAY_MS)
        assert list_notified_events(mesh["nas"]) == [("member.expiring", "nas")]


@pytest.mark.long
def test_member_notifies_own_expiry_when_primary_is_down(home: Path) -> None:
    with mesh_with_notifications(home, "nas") as mesh:
        mesh["atlas"].down = True
        mesh.run(20_000)
        mesh.clock.advance(DUE_MS + 3 * DAY_MS)
        mesh.run(20_000)
        no_primary = ("problem.raised", "nas")
        assert list_notified_events(mesh["nas"]) == [no_primary, ("member.expiring", "nas")]
