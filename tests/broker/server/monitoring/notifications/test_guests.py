"""Notifications about guests (non-member devices): expiring certificates and new ACME accounts."""

from pathlib import Path

from broker.server.monitoring.notifications.logic.delivery import INDIVIDUAL_MAX
from broker.wire.certificates.acme import (
    ACMEAccount,
    ACMEOrderView,
    CreateGuestEABCredentials,
    GuestEABCredentials,
    PlaceACMEOrder,
)
from broker.wire.certificates.guests import (
    GetGuest,
    GuestCertificateIssued,
    GuestView,
    IssueGuestCertificate,
)
from broker.wire.hosts.approval import ApprovalListView, ApprovalView, DecideApproval, ListApprovals
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from tests.support.acme.client import (
    generate_account_key,
    make_account_signer,
    make_new_account_request,
)
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.in_process_mesh import InProcessNode
from tests.support.mesh.notification_helpers import (
    DAY_MS,
    advance_clock_and_check_alerts,
    list_notifications,
    mesh_with_notifications,
    run_notification_checks,
)

SIGN_COMMAND = "certmesh device sign tv CSR"


def issue_guest_certificate(node: InProcessNode) -> None:
    """Issue a one-year certificate to the guest `tv`."""
    request = IssueGuestCertificate("tv", make_csr("tv"), ("tv.home.arpa",), None, 0, "csr", "ann")
    node.ask(Service.CONSOLE, request, GuestCertificateIssued)


def test_guest_expiry_is_notified_at_each_threshold_until_reissued(home: Path) -> None:
    with mesh_with_notifications(home) as mesh:
        atlas = mesh["atlas"]
        issue_guest_certificate(atlas)

        def expiry_notifications() -> list[tuple[str, str, str]]:
            notices = [
                entry for entry in list_notifications(atlas) if entry.event == "guest.expiring"
            ]
            return [
                (entry.severity, entry.summary.partition(" expires ")[2], entry.hint)
                for entry in notices
            ]

        advance_clock_and_check_alerts(mesh, 334 * DAY_MS)
        assert expiry_notifications() == []
        for days in (2, 20, 3, 4):
            advance_clock_and_check_alerts(mesh, days * DAY_MS)
        assert expiry_notifications() == [
            ("warning", "in 28 days", SIGN_COMMAND),
            ("warning", "in 5 days", SIGN_COMMAND),
        ]
        status = atlas.ask(Service.CONSOLE, GetStatus(), StatusView)
        assert any(text.endswith(SIGN_COMMAND) for text in status.warnings)
        assert status.guests is not None
        assert (status.guests.count, status.guests.first) == (1, "tv")
        issue_guest_certificate(atlas)
        advance_clock_and_check_alerts(mesh, 5 * DAY_MS)
        assert len(expiry_notifications()) == 2
        status = atlas.ask(Service.CONSOLE, GetStatus(), StatusView)
        assert not any("guest" in text for text in status.warnings)


def list_guest_registered_notifications(node: InProcessNode) -> list[tuple[str, str, str]]:
    """Return (summary, detail, hint) of each `guest.registered` notification."""
    notices = [entry for entry in list_notifications(node) if entry.event == "guest.registered"]
    return [(entry.summary, entry.detail, entry.hint) for entry in notices]


def test_each_new_acme_account_of_guest_is_notified_once(home: Path) -> None:
    """An unexpected account can mean that the guest's EAB key has leaked."""
    with mesh_with_notifications(home) as mesh:
        atlas = mesh["atlas"]
        request = CreateGuestEABCredentials("proxy", ("web.home.arpa",), "ann")
        invited = atlas.ask(Service.CONSOLE, request, GuestEABCredentials)
        account_key = generate_account_key()
        for _ in range(2):
            atlas.ask(
                Service.ACME,
                make_new_account_request(account_key, invited.kid, invited.key),
                ACMEAccount,
            )
            run_notification_checks(mesh)
        expected = (
            "a new ACME client registered with the EAB key of device proxy",
            "from 10.0.0.9: test/1",
            (
                "certmesh device show proxy; if you do not recognize a client: "
                "certmesh device revoke proxy"
            ),
        )
        assert list_guest_registered_notifications(atlas) == [expected]
        atlas.restart()
        mesh.run(8_000, until=lambda: mesh.is_active_primary(atlas))
        run_notification_checks(mesh)
        assert list_guest_registered_notifications(atlas) == [expected]
        atlas.ask(
            Service.ACME,
            make_new_account_request(generate_account_key(), invited.kid, invited.key),
            ACMEAccount,
        )
        run_notification_checks(mesh)
        assert list_guest_registered_notifications(atlas) == [expected, expected]
        view = atlas.ask(Service.CONSOLE, GetGuest("proxy"), GuestView)
        assert [(entry.source, entry.client) for entry in view.clients] == 2 * [
            ("10.0.0.9", "test/1")
        ]


def test_many_new_acme_accounts_produce_one_summary(home: Path) -> None:
    with mesh_with_notifications(home) as mesh:
        atlas = mesh["atlas"]
        request = CreateGuestEABCredentials("proxy", ("web.home.arpa",), "ann")
        invited = atlas.ask(Service.CONSOLE, request, GuestEABCredentials)
        for _ in range(INDIVIDUAL_MAX + 1):
            atlas.ask(
                Service.ACME,
                make_new_account_request(generate_account_key(), invited.kid, invited.key),
                ACMEAccount,
            )
        run_notification_checks(mesh)
        [(summary, _detail, _hint)] = list_guest_registered_notifications(atlas)
        assert (
            summary
            == f"{INDIVIDUAL_MAX + 1} new ACME clients registered with the EAB keys of devices"
        )


def test_operator_approved_acme_account_sends_no_registration_notification(home: Path) -> None:
    with mesh_with_notifications(home) as mesh:
        atlas, key = mesh["atlas"], generate_account_key()
        atlas.ask(Service.ACME, make_new_account_request(key), ACMEAccount)
        order = PlaceACMEOrder(make_account_signer(key), ("nas.home.arpa",), "10.0.0.9")
        assert atlas.ask(Service.ACME, order, ACMEOrderView).order is None
        (approval,) = atlas.ask(
            Service.CONSOLE, ListApprovals("pending"), ApprovalListView
        ).approvals
        advance_clock_and_check_alerts(mesh, 3_000)
        (notice,) = list_notifications(atlas)
        assert notice.detail == "ACME client registration from 10.0.0.9"
        yes = DecideApproval(approval.approval_id, approve=True, operator="ann")
        atlas.ask(Service.CONSOLE, yes, ApprovalView)
        assert atlas.ask(Service.ACME, order, ACMEOrderView).order is not None
        run_notification_checks(mesh)
        assert list_guest_registered_notifications(atlas) == []
