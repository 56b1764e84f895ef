"""Retried requests: transient errors are not cached, and retries cannot fill the journal."""

import hashlib
import secrets
from pathlib import Path

import pytest

from broker.common.errors import ApprovalDeniedError, MeshError, ThrottledError
from broker.server.holders.enrollment.approval_limits import PENDING_PER_SOURCE_MAX
from broker.wire.hosts.approval import ApprovalView, DecideApproval
from broker.wire.hosts.enrollment import (
    CreateInvite,
    InviteView,
    JoinAnswer,
    PollPendingJoinRequest,
)
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr, make_join_request


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """An in-process broker whose policy does not require approval."""
    return InProcessBroker.create_with_new_mesh(home)


def create_invite(broker: InProcessBroker, host: str) -> str:
    """Create an invite and return its secret."""
    secret = secrets.token_urlsafe(16)
    digest = hashlib.sha256(secret.encode()).hexdigest()
    broker.ask(Service.CONSOLE, CreateInvite(digest, host, (), 3600, "ann"), InviteView)
    return secret


def create_invite_needing_approval(broker: InProcessBroker, host: str) -> str:
    """Return an invite that needs approval, because its host was revoked after its creation."""
    broker.ask(
        Service.GATEWAY,
        make_join_request(host, make_csr(host), invite_secret=create_invite(broker, host)),
        JoinAnswer,
    )
    broker.ask(Service.CONSOLE, RevokeMember(host, "old", "ann"), RevocationAnswer)
    early = create_invite(broker, host)
    admitted = make_join_request(host, make_csr(host), invite_secret=create_invite(broker, host))
    broker.ask(Service.GATEWAY, admitted, JoinAnswer)
    broker.ask(Service.CONSOLE, RevokeMember(host, "again", "ann"), RevocationAnswer)
    return early


def approve_or_deny_join(broker: InProcessBroker, ticket: str, *, approve: bool) -> None:
    """Approve or deny a pending join as the operator."""
    broker.ask(Service.CONSOLE, DecideApproval(ticket, approve, "ann"), ApprovalView)


def test_throttled_error_is_not_replayed_for_same_request_id(broker: InProcessBroker) -> None:
    tickets = []
    for number in range(PENDING_PER_SOURCE_MAX):
        host = f"web{number}"
        request = make_join_request(
            host, make_csr(host), invite_secret=create_invite_needing_approval(broker, host)
        )
        tickets.append(broker.ask(Service.GATEWAY, request, JoinAnswer).ticket_id)
    late = make_join_request(
        "late", make_csr("late"), invite_secret=create_invite_needing_approval(broker, "late")
    )
    gateway, request_id = broker.register_worker(Service.GATEWAY), secrets.token_bytes(16)
    with pytest.raises(ThrottledError):
        broker.send(gateway, late, JoinAnswer, request_id)
    approve_or_deny_join(broker, tickets[0], approve=False)
    assert broker.send(gateway, late, JoinAnswer, request_id).ticket_id


def test_permanent_error_is_replayed_for_same_request_id(broker: InProcessBroker) -> None:
    """Resending a wrong invite after a lost reply must not count as a second attempt."""
    wrong = make_join_request("nas", make_csr("nas"), invite_secret="wrong")
    gateway, request_id = broker.register_worker(Service.GATEWAY), secrets.token_bytes(16)
    for _ in range(2):
        with pytest.raises(MeshError):
            broker.send(gateway, wrong, JoinAnswer, request_id)
    rows = [row.event for row in broker.ledger.list_audit_rows(0, 1000)]
    assert rows.count("join.refused") == 1


def test_retries_after_denial_are_throttled_and_do_not_grow_journal(
    broker: InProcessBroker,
) -> None:
    """A denied request does not consume the invite, so it could be repeated forever."""
    secret = create_invite_needing_approval(broker, "nas")
    first = make_join_request("nas", make_csr("nas"), invite_secret=secret)
    ticket = broker.ask(Service.GATEWAY, first, JoinAnswer).ticket_id
    approve_or_deny_join(broker, ticket, approve=False)
    with pytest.raises(ApprovalDeniedError):
        broker.ask(Service.GATEWAY, PollPendingJoinRequest(ticket, "ticket"), JoinAnswer)
    head = broker.ledger.head.sequence
    for _ in range(20):
        again = make_join_request("nas", make_csr("nas"), invite_secret=secret)
        with pytest.raises(ThrottledError) as refused:
            broker.ask(Service.GATEWAY, again, JoinAnswer)
        assert refused.value.retry_after_ms > 0
    assert broker.ledger.head.sequence - head <= 1
