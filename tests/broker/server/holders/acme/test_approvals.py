"""ACME mode `approved`: an operator compares four verification words and approves the client."""

from pathlib import Path

import pytest
from joserfc.jwk import ECKey

from broker.common.errors import (
    ApprovalDeniedError,
    NameNotAllowedError,
    NotAMemberError,
    ThrottledError,
)
from broker.server.holders.acme.accounts import UNAPPROVED_ACCOUNTS_MAX
from broker.wire.certificates.acme import (
    ACMEAccount,
    ACMEOrderView,
    FindACMEAccount,
    PlaceACMEOrder,
)
from broker.wire.hosts.approval import (
    ApprovalListView,
    ApprovalView,
    DecideApproval,
    JoinApprovalRequest,
    ListApprovals,
)
from broker.wire.ids import Service
from tests.support.acme.challenge_helpers import (
    BrokerACMEAccountClient,
    create_acme_broker,
    create_guest_eab_credentials,
)
from tests.support.acme.client import (
    generate_account_key,
    make_account_signer,
    make_new_account_request,
)
from tests.support.mesh.in_process_broker import InProcessBroker

NAS = "nas.home.arpa"


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """A broker where an operator approves the orders of uninvited ACME clients."""
    return InProcessBroker.create_with_new_mesh(home, acme={"mode": "approved"})


def create_uninvited_account(broker: InProcessBroker) -> ECKey:
    """Create an account without an invitation and return its key."""
    key = generate_account_key()
    broker.ask(Service.ACME, make_new_account_request(key), ACMEAccount)
    return key


def place_order(broker: InProcessBroker, key: ECKey, *names: str) -> ACMEOrderView:
    request = PlaceACMEOrder(make_account_signer(key), names, "10.0.0.9")
    return broker.ask(Service.ACME, request, ACMEOrderView)


def list_pending_approvals(broker: InProcessBroker) -> tuple[JoinApprovalRequest, ...]:
    return broker.ask(Service.CONSOLE, ListApprovals("pending"), ApprovalListView).approvals


def approve_or_deny_pending_request(broker: InProcessBroker, *, yes: bool) -> None:
    """Approve or deny the only pending approval request."""
    (approval,) = list_pending_approvals(broker)
    decision = DecideApproval(approval.approval_id, approve=yes, operator="ann", reason="not yours")
    broker.ask(Service.CONSOLE, decision, ApprovalView)


def test_approval_shows_client_verification_words_and_survives_broker_crash(
    broker: InProcessBroker,
) -> None:
    key = create_uninvited_account(broker)
    reply = place_order(broker, key, NAS)
    assert reply.order is None
    (approval,) = list_pending_approvals(broker)
    assert approval.words == reply.words
    assert (approval.host, approval.sans, approval.method) == (NAS, (NAS,), "acme")
    assert "ACME client" in approval.note
    assert place_order(broker, key, NAS).words == reply.words
    assert len(list_pending_approvals(broker)) == 1
    broker.crash()
    approve_or_deny_pending_request(broker, yes=True)
    placed = place_order(broker, key, NAS).order
    assert placed is not None
    assert placed.state == "ready"
    guest = broker.ledger.find_active_guest_by_label(NAS)
    assert guest is not None
    assert guest.names == (NAS,)
    assert not list_pending_approvals(broker)


def test_approval_applies_only_to_account_that_requested_it(broker: InProcessBroker) -> None:
    honest, other = create_uninvited_account(broker), create_uninvited_account(broker)
    reply = place_order(broker, honest, NAS)
    with pytest.raises(ThrottledError):
        place_order(broker, other, NAS)
    approve_or_deny_pending_request(broker, yes=True)
    assert place_order(broker, honest, NAS).order is not None
    again = place_order(broker, other, NAS)
    assert again.order is None
    assert len(again.words) == len(reply.words) == 4
    assert again.words != reply.words


def test_two_accounts_approved_for_the_same_name_share_one_guest_record(
    broker: InProcessBroker,
) -> None:
    first, second = create_uninvited_account(broker), create_uninvited_account(broker)
    place_order(broker, first, NAS)
    approve_or_deny_pending_request(broker, yes=True)
    place_order(broker, first, NAS)
    place_order(broker, second, NAS)
    (approval,) = list_pending_approvals(broker)
    assert f"for the device {NAS}" in approval.note
    approve_or_deny_pending_request(broker, yes=True)
    assert place_order(broker, second, NAS).order is not None
    guest = broker.ledger.find_active_guest_by_label(NAS)
    assert guest is not None
    assert len(broker.ledger.list_acme_accounts_of_guest(guest.guest_id, 9)) == 2


def test_additional_name_requires_new_approval(broker: InProcessBroker) -> None:
    key = create_uninvited_account(broker)
    place_order(broker, key, NAS)
    approve_or_deny_pending_request(broker, yes=True)
    assert place_order(broker, key, NAS).order is not None
    assert place_order(broker, key, "wiki.home.arpa").order is None
    approve_or_deny_pending_request(broker, yes=True)
    assert place_order(broker, key, "wiki.home.arpa").order is not None
    guest = broker.ledger.find_active_guest_by_label(NAS)
    assert guest is not None
    assert guest.names == (NAS, "wiki.home.arpa")


def test_order_after_denial_fails_with_operator_reason(broker: InProcessBroker) -> None:
    key = create_uninvited_account(broker)
    place_order(broker, key, NAS)
    approve_or_deny_pending_request(broker, yes=False)
    with pytest.raises(ApprovalDeniedError, match=r"ann .*: not yours"):
        place_order(broker, key, NAS)


@pytest.mark.parametrize("name", ["atlas.home.internal", "ca.home.internal", "www.example.org"])
def test_reserved_or_out_of_policy_name_creates_no_approval_request(
    broker: InProcessBroker, name: str
) -> None:
    key = create_uninvited_account(broker)
    with pytest.raises(NameNotAllowedError):
        place_order(broker, key, name)
    assert not list_pending_approvals(broker)


def test_unapproved_accounts_are_limited_in_number_and_not_written_to_journal(
    broker: InProcessBroker,
) -> None:
    first, before = create_uninvited_account(broker), broker.ledger.head
    accounts = broker.subsystems.acme.unapproved_accounts
    (row,) = accounts.values()
    for number in range(UNAPPROVED_ACCOUNTS_MAX):
        accounts[str(number)] = row
    create_uninvited_account(broker)
    assert len(accounts) <= UNAPPROVED_ACCOUNTS_MAX + 1
    assert broker.ledger.head == before
    with pytest.raises(NotAMemberError):
        broker.ask(
            Service.ACME, FindACMEAccount(make_account_signer(first).account_id), ACMEAccount
        )


@pytest.mark.parametrize("name", ["photos.home.internal", "photos.local"])
def test_name_directly_under_the_mesh_domain_can_be_approved(
    broker: InProcessBroker, name: str
) -> None:
    key = create_uninvited_account(broker)
    assert place_order(broker, key, name).order is None
    approve_or_deny_pending_request(broker, yes=True)
    assert place_order(broker, key, name).order is not None
    guest = broker.ledger.find_active_guest_by_label("photos")
    assert guest is not None
    assert guest.names == (name,)


@pytest.mark.parametrize("taken_before_order", [True, False])
def test_new_acme_guest_gets_a_suffixed_label_if_its_default_label_is_taken(
    broker: InProcessBroker, *, taken_before_order: bool
) -> None:
    key, name = create_uninvited_account(broker), "photos.home.internal"
    if taken_before_order:
        create_guest_eab_credentials(broker, NAS, label="photos")
    place_order(broker, key, name)
    approve_or_deny_pending_request(broker, yes=True)
    create_guest_eab_credentials(broker, NAS, label="photos")
    assert place_order(broker, key, name).order is not None
    (guest,) = broker.ledger.list_guests_granted_name(name)
    assert guest.label.startswith("photos-")


def test_open_mode_validates_a_name_directly_under_the_mesh_domain(home: Path) -> None:
    broker, name = create_acme_broker(home, mode="open"), "photos.home.internal"
    for client in (BrokerACMEAccountClient(broker), BrokerACMEAccountClient(broker)):
        order = client.complete_challenges(client.place_order(name))
        assert client.finish(order).state == "valid"
    with pytest.raises(NameNotAllowedError):
        client.place_order("atlas.home.internal")
