"""Admin requests that issue, change, list and revoke certificates of non-members (guests)."""

import pytest

from broker.common.errors import ConflictError, NotFoundError
from broker.server.cluster.replication.reviews import REVIEWS_MAX
from broker.wire.base import Ack
from broker.wire.certificates.guests import (
    ChangeGuestNames,
    GetGuest,
    GuestCertificateIssued,
    GuestsView,
    GuestUse,
    GuestView,
    IssueGuestCertificate,
    ListGuests,
    RevokeGuest,
)
from broker.wire.cluster.failover import (
    CloseMergeConflictReview,
    ListMergeConflictReviews,
    MergeConflictListView,
)
from broker.wire.events import BundleChanged
from broker.wire.ids import Service
from broker.wire.journal.facts import MergeConflict
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr
from tests.support.mesh.in_process_mesh import InProcessMesh

TV, FAX = "tv.home.arpa", "fax.home.arpa"


@pytest.fixture
def primary_broker(make_mesh: MakeMesh) -> InProcessBroker:
    """The broker of a single-node mesh."""
    mesh: InProcessMesh = make_mesh()
    return mesh.primary().broker


def issue_guest_certificate(
    broker: InProcessBroker,
    label: str,
    *names: str,
    use: GuestUse | None = None,
    lifetime_s: int = 0,
) -> GuestCertificateIssued:
    """Request a certificate for a non-member (guest), as the admin API process does."""
    request = IssueGuestCertificate(label, make_csr(label), names, use, lifetime_s, "csr", "ann")
    return broker.ask(Service.CONSOLE, request, GuestCertificateIssued)


def get_guest(broker: InProcessBroker, label: str) -> GuestView:
    return broker.ask(Service.CONSOLE, GetGuest(label), GuestView)


def test_repeated_issue_request_renews_with_the_same_names_and_certificate_purpose(
    primary_broker: InProcessBroker,
) -> None:
    first, second = (
        issue_guest_certificate(primary_broker, "tv", TV),
        issue_guest_certificate(primary_broker, "tv"),
    )
    assert (first.is_new, second.is_new) == (True, False)
    assert [held.state for held in get_guest(primary_broker, "tv").certificates] == [
        "active",
        "superseded",
    ]
    for names, use in (((FAX,), None), ((), "client")):
        with pytest.raises(ConflictError, match=r"tv already exists with the names|tv is a server"):
            issue_guest_certificate(primary_broker, "tv", *names, use=use)  # type: ignore[arg-type]  # mypy widens the tuple
    shorter = issue_guest_certificate(primary_broker, "tv", lifetime_s=86_400)
    assert shorter.guest.lifetime_s == 86_400
    assert shorter.issued.not_after < second.issued.not_after


def test_removing_guest_name_revokes_certificates_that_contain_it(
    primary_broker: InProcessBroker,
) -> None:
    issue_guest_certificate(primary_broker, "tv", TV)
    primary_broker.ask(Service.CONSOLE, ChangeGuestNames("tv", (FAX,), (), "ann"), GuestView)
    assert get_guest(primary_broker, "tv").certificates[0].state == "active"
    with pytest.raises(ConflictError, match="not granted to tv"):
        primary_broker.ask(
            Service.CONSOLE, ChangeGuestNames("tv", (), ("x.home.arpa",), "ann"), GuestView
        )
    with pytest.raises(ConflictError, match="cannot remove the last name"):
        primary_broker.ask(Service.CONSOLE, ChangeGuestNames("tv", (), (TV, FAX), "ann"), GuestView)
    primary_broker.ask(Service.CONSOLE, ChangeGuestNames("tv", (), (TV,), "ann"), GuestView)
    assert get_guest(primary_broker, "tv").certificates[0].state == "revoked"
    assert issue_guest_certificate(primary_broker, "tv").guest.names == (FAX,)


def test_guest_list_is_paginated(primary_broker: InProcessBroker) -> None:
    for label in ("a", "b", "c"):
        issue_guest_certificate(primary_broker, label, f"{label}.home.arpa")
    seen, after = [], ""
    while True:
        view = primary_broker.ask(Service.CONSOLE, ListGuests(after, 2), GuestsView)
        seen += [line.label for line in view.guests]
        after = view.next_after
        if not after:
            break
    assert (seen, view.total) == (["a", "b", "c"], 3)


def test_revoked_guest_stays_visible_and_frees_its_names(primary_broker: InProcessBroker) -> None:
    other = issue_guest_certificate(primary_broker, "fax", FAX).issued.serial
    issue_guest_certificate(primary_broker, "tv", TV)
    with pytest.raises(NotFoundError, match="tv has no certificate"):
        primary_broker.ask(Service.CONSOLE, RevokeGuest("tv", "", "ann", other), Ack)
    primary_broker.ask(Service.CONSOLE, RevokeGuest("tv", "sold", "ann"), Ack)
    assert (
        get_guest(primary_broker, "tv").guest.state,
        get_guest(primary_broker, "tv").guest.reason,
    ) == (
        "revoked",
        "sold",
    )
    with pytest.raises(NotFoundError):
        primary_broker.ask(Service.CONSOLE, RevokeGuest("tv", "", "ann"), Ack)
    assert issue_guest_certificate(primary_broker, "screen", TV).is_new


def test_removing_guest_name_publishes_a_bundle_changed_event_immediately(
    primary_broker: InProcessBroker,
) -> None:
    issue_guest_certificate(primary_broker, "tv", TV, FAX)
    primary_broker.events.clear()
    primary_broker.ask(Service.CONSOLE, ChangeGuestNames("tv", (), (FAX,), "ann"), GuestView)
    assert (
        BundleChanged(primary_broker.ledger.get_last_bundle_change_sequence())
        in primary_broker.events
    )


def test_merge_conflict_review_beyond_the_first_page_can_be_found_and_closed(
    primary_broker: InProcessBroker,
) -> None:
    batch = primary_broker.dispatcher.start_request_batch()
    for number in range(REVIEWS_MAX + 1):
        batch.append(MergeConflict(f"{number:04x}aa", "guest", f"tv{number}", "", ""), "x")
    primary_broker.dispatcher.finish(batch, [])
    request = ListMergeConflictReviews(match=f"tv{REVIEWS_MAX}")
    [last] = primary_broker.ask(Service.CONSOLE, request, MergeConflictListView).reviews
    primary_broker.ask(Service.CONSOLE, CloseMergeConflictReview(last.review_id[:4], "ann"), Ack)
    assert primary_broker.ask(Service.CONSOLE, request, MergeConflictListView).reviews == ()
