"""Notifications about a host whose CRL is about to expire, which would break its services."""

from pathlib import Path

from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from tests.support.mesh.failover_helpers import copy_crls, install_expiring_crl
from tests.support.mesh.notification_helpers import (
    list_notifications,
    list_notified_events,
    mesh_with_notifications,
    run_notification_checks,
)

DAY_S = 86_400


def test_expiring_crl_on_a_member_sends_one_alert_and_one_recovery_notification(home: Path) -> None:
    with mesh_with_notifications(home, "nas", "pi") as mesh:
        install_expiring_crl(mesh, "nas", 4 * DAY_S)
        run_notification_checks(mesh)
        assert list_notified_events(mesh["atlas"]) == []
        mesh.clock.advance(2 * DAY_S * 1000)
        run_notification_checks(mesh)
        run_notification_checks(mesh)
        (notice,) = list_notifications(mesh["atlas"])
        assert (notice.event, notice.subject) == ("renewal.failed", "nas")
        assert "CRL expires in" in notice.detail
        mesh["atlas"].ask(Service.CONSOLE, RevokeMember("pi", "lost", "ann"), RevocationAnswer)
        copy_crls(mesh, "nas")
        run_notification_checks(mesh)
        assert list_notifications(mesh["atlas"])[-1].event == "renewal.recovered"
