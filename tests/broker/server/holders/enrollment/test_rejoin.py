"""Reusing a host name after a lost disk, a revocation or a member leaving.

A name must be recoverable, but it must never pass to another machine without an operator's consent.
"""

import hashlib
import secrets
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.twofactor.totp import TOTP
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.errors import (
    AlreadyEnrolledError,
    ApprovalDeniedError,
    ConflictError,
    InviteUsedError,
    NameNotAllowedError,
    RevokedError,
)
from broker.common.units import UnixSeconds
from broker.server.holders.enrollment.name_conflicts import REPLACES_MEMBER
from broker.wire.base import Ack
from broker.wire.cluster.failover import NominateStandby
from broker.wire.codec import decode_journal_record
from broker.wire.events import BundleChanged
from broker.wire.hosts.approval import ApprovalListView, ApprovalView, DecideApproval, ListApprovals
from broker.wire.hosts.enrollment import (
    CreateInvite,
    InviteView,
    JoinAnswer,
    PollPendingJoinRequest,
    RevokeInvite,
)
from broker.wire.hosts.roster import (
    LeaveMesh,
    ReinstateMember,
    RevocationAnswer,
    RevokeMember,
    WhoAmI,
    WhoAmIAnswer,
)
from broker.wire.ids import Service
from broker.wire.journal.facts import AnyFact, InviteCreated, MemberRevoked, PolicyChanged
from tests.support.ledger.ledger_helpers import list_revoked
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
    get_issued_certificate,
    make_csr,
    make_join_request,
    peer_from_certificate,
)

REPLACES_NOTE = REPLACES_MEMBER.format(host="nas")


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """An in-process broker that accepts codes without approval (the most permissive policy)."""
    return InProcessBroker.create_with_new_mesh(home)


def invite(broker: InProcessBroker, host: str = "nas", *, rejoin: bool = False) -> str:
    """Create an invite and return its secret."""
    secret = secrets.token_urlsafe(16)
    digest = hashlib.sha256(secret.encode()).hexdigest()
    request = CreateInvite(digest, host, (), 3600, "ann", rejoin)
    broker.ask(Service.CONSOLE, request, InviteView)
    return secret


def send_join_request(
    broker: InProcessBroker, csr: bytes | None = None, host: str = "nas", **fields: str
) -> JoinAnswer:
    """Send a join request as the gateway."""
    request = make_join_request(host, csr or make_csr(host), **fields)
    return broker.ask(Service.GATEWAY, request, JoinAnswer)


def current_totp_code(broker: InProcessBroker, offset_s: int = 0) -> str:
    """Return the TOTP code for the current time plus `offset_s`."""
    totp = TOTP(broker.subsystems.authority.keys.totp_secret, 6, hashes.SHA1(), 30)
    return totp.generate(wall_clock_s() + offset_s).decode()


def revoke_member(broker: InProcessBroker, host: str = "nas", reason: str = "stolen") -> None:
    """Revoke a member as the operator."""
    broker.ask(Service.CONSOLE, RevokeMember(host, reason, "ann"), RevocationAnswer)


def approve_or_deny_join(broker: InProcessBroker, ticket: str, *, approve: bool = True) -> None:
    """Approve or deny a pending join as the operator."""
    broker.ask(Service.CONSOLE, DecideApproval(ticket, approve, "ann"), ApprovalView)


def poll_pending_join(broker: InProcessBroker, ticket: str) -> JoinAnswer:
    """Poll for the decision on a pending join, as the joining host does with its ticket."""
    return broker.ask(Service.GATEWAY, PollPendingJoinRequest(ticket, "ticket"), JoinAnswer)


def list_pending_approval_notes(broker: InProcessBroker) -> list[str]:
    """Return the notes shown to the operator for the pending approvals."""
    view = broker.ask(Service.CONSOLE, ListApprovals("pending"), ApprovalListView)
    return [approval.note for approval in view.approvals]


def get_active_member_id(broker: InProcessBroker, host: str = "nas") -> str:
    """Return the ID of the active member with this host name."""
    member = broker.ledger.member_by_host(host)
    assert member is not None
    return member.member_id


def append_journal_record(broker: InProcessBroker, fact: AnyFact) -> None:
    """Append a record to the journal and commit it."""
    batch = broker.dispatcher.start_request_batch()
    batch.append(fact, "ann")
    broker.dispatcher.finish(batch, [])


def read_revocation_cause(broker: InProcessBroker, member_id: str) -> str:
    """Return the cause recorded in the journal for a member's revocation."""
    rows = broker.ledger.list_audit_rows(0, 1000)
    facts = [decode_journal_record(row.payload) for row in rows]
    found = [f for f in facts if isinstance(f, MemberRevoked) and f.member_id == member_id]
    return found[-1].cause


def test_rejoin_invite_replaces_and_revokes_existing_member(broker: InProcessBroker) -> None:
    first = send_join_request(broker, invite_secret=invite(broker))
    again = send_join_request(broker, invite_secret=invite(broker, rejoin=True))
    assert again.member_id == get_active_member_id(broker) != first.member_id
    assert read_revocation_cause(broker, first.member_id) == "rejoined"
    assert broker.ledger.member_count() == 2
    assert get_issued_certificate(first).serial in {
        serial for serial, _ in list_revoked(broker.ledger, 0, "member")
    }
    assert any(isinstance(event, BundleChanged) for event in broker.events)


def test_replaced_identity_is_rejected_immediately(broker: InProcessBroker) -> None:
    first = get_issued_certificate(send_join_request(broker, invite_secret=invite(broker)))
    second = get_issued_certificate(
        send_join_request(broker, invite_secret=invite(broker, rejoin=True))
    )
    with pytest.raises(RevokedError):
        broker.ask(Service.GATEWAY, WhoAmI(peer_from_certificate(first, "nas")), WhoAmIAnswer)
    answer = broker.ask(Service.GATEWAY, WhoAmI(peer_from_certificate(second, "nas")), WhoAmIAnswer)
    assert answer.host == "nas"


def test_rejoin_revokes_old_and_enrolls_new_member_in_one_batch(broker: InProcessBroker) -> None:
    send_join_request(broker, invite_secret=invite(broker))
    secret = invite(broker, rejoin=True)
    before = broker.ledger.head.sequence
    request = make_join_request("nas", make_csr("nas"), invite_secret=secret)
    identity = broker.register_worker(Service.GATEWAY)
    broker.dispatch_request_batch([(identity, request, secrets.token_bytes(16))])
    written = [row.event for row in broker.ledger.list_audit_rows(before, 10)]
    assert written == ["member.revoked", "invite.used", "member.joined", "certificate.issued"]


def test_retried_rejoin_returns_same_certificate(broker: InProcessBroker) -> None:
    send_join_request(broker, invite_secret=invite(broker))
    secret, csr = invite(broker, rejoin=True), make_csr("nas")
    first = send_join_request(broker, csr, invite_secret=secret)
    broker.crash()
    again = send_join_request(broker, csr, invite_secret=secret)
    assert get_issued_certificate(again).leaf == get_issued_certificate(first).leaf
    with pytest.raises(InviteUsedError):
        send_join_request(broker, invite_secret=secret)
    assert get_active_member_id(broker) == first.member_id


def test_invite_for_active_name_requires_rejoin_flag(broker: InProcessBroker) -> None:
    send_join_request(broker, invite_secret=invite(broker))
    with pytest.raises(AlreadyEnrolledError) as refused:
        invite(broker)
    assert "--rejoin" in refused.value.hint


def test_ordinary_invite_needs_approval_when_another_host_has_since_taken_the_name(
    broker: InProcessBroker,
) -> None:
    spare = invite(broker)
    first = send_join_request(broker, totp_code=current_totp_code(broker))
    answer = send_join_request(broker, invite_secret=spare)
    assert answer.issued is None
    assert (
        list_pending_approval_notes(broker)[0].startswith(REPLACES_NOTE),
        get_active_member_id(broker),
    ) == (
        True,
        first.member_id,
    )


def test_rejoin_invite_created_before_member_joined_needs_approval(broker: InProcessBroker) -> None:
    spare = invite(broker, rejoin=True)
    first = send_join_request(broker, totp_code=current_totp_code(broker))
    assert send_join_request(broker, invite_secret=spare).issued is None
    assert get_active_member_id(broker) == first.member_id


def test_ordinary_invite_from_a_split_brain_merge_does_not_replace_a_member(
    broker: InProcessBroker,
) -> None:
    first = send_join_request(broker, invite_secret=invite(broker))
    secret = secrets.token_urlsafe(16)
    digest = hashlib.sha256(secret.encode()).hexdigest()
    append_journal_record(
        broker, InviteCreated(digest, "nas", (), UnixSeconds(wall_clock_s() + 3600))
    )
    assert send_join_request(broker, invite_secret=secret).issued is None
    assert get_active_member_id(broker) == first.member_id


def test_totp_join_under_the_name_of_an_active_member_needs_approval(
    broker: InProcessBroker,
) -> None:
    """Otherwise anyone with the TOTP secret could impersonate any host."""
    first = send_join_request(broker, invite_secret=invite(broker))
    answer = send_join_request(broker, totp_code=current_totp_code(broker))
    assert answer.issued is None
    assert len(answer.words) == 4
    assert list_pending_approval_notes(broker)[0].startswith(REPLACES_NOTE)
    assert get_active_member_id(broker) == first.member_id
    assert (
        broker.ask(
            Service.GATEWAY,
            WhoAmI(peer_from_certificate(get_issued_certificate(first), "nas")),
            WhoAmIAnswer,
        ).state
        == "active"
    )


def test_approved_join_replaces_member_when_ticket_is_polled(broker: InProcessBroker) -> None:
    first = send_join_request(broker, invite_secret=invite(broker))
    ticket = send_join_request(broker, totp_code=current_totp_code(broker)).ticket_id
    approve_or_deny_join(broker, ticket)
    assert get_active_member_id(broker) == first.member_id  # approved, but not yet polled
    second = poll_pending_join(broker, ticket)
    assert get_active_member_id(broker) == second.member_id != first.member_id
    assert read_revocation_cause(broker, first.member_id) == "rejoined"
    assert (
        get_issued_certificate(poll_pending_join(broker, ticket)).leaf
        == get_issued_certificate(second).leaf
    )


def test_denied_replacement_keeps_member_and_leaves_invite_open(broker: InProcessBroker) -> None:
    spare = invite(broker)
    first = send_join_request(broker, totp_code=current_totp_code(broker))
    ticket = send_join_request(broker, invite_secret=spare).ticket_id
    approve_or_deny_join(broker, ticket, approve=False)
    with pytest.raises(ApprovalDeniedError):
        poll_pending_join(broker, ticket)
    assert get_active_member_id(broker) == first.member_id
    row = broker.ledger.invite(hashlib.sha256(spare.encode()).hexdigest())
    assert row is not None
    assert row.state == "open"


def test_invite_redeemed_after_approval_records_new_member_id(broker: InProcessBroker) -> None:
    """A split-brain merge compares the uses of an invite by member ID."""
    spare, csr = invite(broker), make_csr("nas")
    send_join_request(broker, totp_code=current_totp_code(broker))
    ticket = send_join_request(broker, csr, invite_secret=spare).ticket_id
    assert send_join_request(broker, csr, invite_secret=spare).ticket_id == ticket
    approve_or_deny_join(broker, ticket)
    member_id = poll_pending_join(broker, ticket).member_id
    row = broker.ledger.invite(hashlib.sha256(spare.encode()).hexdigest())
    assert row is not None
    assert (row.state, row.member_id) == ("used", member_id)
    assert send_join_request(broker, csr, invite_secret=spare).member_id == member_id


def test_approved_join_fails_when_invite_was_revoked_while_pending(broker: InProcessBroker) -> None:
    spare = invite(broker)
    first = send_join_request(broker, totp_code=current_totp_code(broker))
    ticket = send_join_request(broker, invite_secret=spare).ticket_id
    digest = hashlib.sha256(spare.encode()).hexdigest()
    broker.ask(Service.CONSOLE, RevokeInvite(digest, "ann"), Ack)
    approve_or_deny_join(broker, ticket)
    with pytest.raises(ApprovalDeniedError, match="used or revoked"):
        poll_pending_join(broker, ticket)
    assert get_active_member_id(broker) == first.member_id


def test_approval_is_invalidated_by_later_revocation(broker: InProcessBroker) -> None:
    send_join_request(broker, invite_secret=invite(broker))
    ticket = send_join_request(broker, totp_code=current_totp_code(broker)).ticket_id
    approve_or_deny_join(broker, ticket)
    revoke_member(broker)
    with pytest.raises(ApprovalDeniedError, match="because stolen"):
        poll_pending_join(broker, ticket)
    assert broker.ledger.member_by_host("nas") is None


def test_approval_is_invalidated_when_name_passes_to_another_member(
    broker: InProcessBroker,
) -> None:
    send_join_request(broker, invite_secret=invite(broker))
    ticket = send_join_request(broker, totp_code=current_totp_code(broker)).ticket_id
    approve_or_deny_join(broker, ticket)
    third = send_join_request(broker, invite_secret=invite(broker, rejoin=True))
    with pytest.raises(ApprovalDeniedError, match="changed after approval was requested"):
        poll_pending_join(broker, ticket)
    assert get_active_member_id(broker) == third.member_id


def test_replacement_rejected_by_changed_policy_keeps_old_member(broker: InProcessBroker) -> None:
    first = send_join_request(broker, invite_secret=invite(broker))
    ticket = send_join_request(broker, totp_code=current_totp_code(broker)).ticket_id
    approve_or_deny_join(broker, ticket)
    mesh = broker.ledger.mesh()
    assert mesh is not None
    narrow = replace(mesh.policy, networks=("10.0.0.0/8",))
    append_journal_record(broker, PolicyChanged(narrow, ("networks",)))
    head = broker.ledger.head
    with pytest.raises(NameNotAllowedError):
        poll_pending_join(broker, ticket)
    assert broker.ledger.head == head
    assert get_active_member_id(broker) == first.member_id


def test_join_never_replaces_primary_or_standby(broker: InProcessBroker) -> None:
    send_join_request(broker, invite_secret=invite(broker))
    spare = invite(broker, rejoin=True)
    ticket = send_join_request(broker, totp_code=current_totp_code(broker)).ticket_id
    approve_or_deny_join(broker, ticket)
    broker.ask(Service.CONSOLE, NominateStandby("nas", "ann"), Ack)
    with pytest.raises(AlreadyEnrolledError, match="standby") as refused:
        send_join_request(broker, invite_secret=spare)
    assert "standby remove nas" in refused.value.hint
    with pytest.raises(AlreadyEnrolledError, match="standby"):
        poll_pending_join(broker, ticket)
    with pytest.raises(AlreadyEnrolledError, match="primary"):
        invite(broker, "atlas", rejoin=True)
    with pytest.raises(AlreadyEnrolledError, match="primary"):
        send_join_request(broker, host="atlas", totp_code=current_totp_code(broker, 30))


def test_totp_join_under_the_name_of_a_revoked_member_needs_approval(
    broker: InProcessBroker,
) -> None:
    send_join_request(broker, invite_secret=invite(broker))
    revoke_member(broker)
    answer = send_join_request(broker, totp_code=current_totp_code(broker))
    assert answer.issued is None
    (note,) = list_pending_approval_notes(broker)
    assert note.startswith("this name was revoked on 2")
    assert "because stolen" in note
    approve_or_deny_join(broker, answer.ticket_id)
    assert poll_pending_join(broker, answer.ticket_id).issued is not None


def test_join_with_an_invite_created_after_the_revocation_needs_no_approval(
    broker: InProcessBroker,
) -> None:
    send_join_request(broker, invite_secret=invite(broker))
    revoke_member(broker)
    assert send_join_request(broker, invite_secret=invite(broker)).issued is not None


def test_join_with_an_invite_created_before_the_revocation_needs_approval(
    broker: InProcessBroker,
) -> None:
    """An attacker who stole the machine may also have the spare invite."""
    spare = invite(broker)
    send_join_request(broker, totp_code=current_totp_code(broker))
    revoke_member(broker)
    assert send_join_request(broker, invite_secret=spare).issued is None
    assert "because stolen" in list_pending_approval_notes(broker)[0]


def test_reinstated_name_can_join_but_old_identity_stays_revoked(broker: InProcessBroker) -> None:
    first = get_issued_certificate(send_join_request(broker, invite_secret=invite(broker)))
    revoke_member(broker)
    broker.ask(Service.CONSOLE, ReinstateMember("nas", "ann"), Ack)
    with pytest.raises(RevokedError):
        broker.ask(Service.GATEWAY, WhoAmI(peer_from_certificate(first, "nas")), WhoAmIAnswer)
    broker.crash()
    assert send_join_request(broker, totp_code=current_totp_code(broker)).issued is not None


def test_second_revocation_blocks_a_reinstated_host_name_again(broker: InProcessBroker) -> None:
    send_join_request(broker, invite_secret=invite(broker))
    revoke_member(broker)
    broker.ask(Service.CONSOLE, ReinstateMember("nas", "ann"), Ack)
    send_join_request(broker, totp_code=current_totp_code(broker))
    revoke_member(broker, reason="broken into")
    assert send_join_request(broker, totp_code=current_totp_code(broker, 30)).issued is None
    assert "because broken into" in list_pending_approval_notes(broker)[0]


@pytest.mark.parametrize("host", ["nas", "never"])
def test_only_revoked_name_can_be_reinstated(broker: InProcessBroker, host: str) -> None:
    send_join_request(broker, invite_secret=invite(broker))
    with pytest.raises(ConflictError):
        broker.ask(Service.CONSOLE, ReinstateMember(host, "ann"), Ack)
    revoke_member(broker)
    if host == "nas":
        broker.ask(Service.CONSOLE, ReinstateMember(host, "ann"), Ack)
    with pytest.raises(ConflictError):
        broker.ask(Service.CONSOLE, ReinstateMember(host, "ann"), Ack)


def test_name_of_member_that_left_can_join_without_approval(broker: InProcessBroker) -> None:
    answer = send_join_request(broker, invite_secret=invite(broker))
    peer = peer_from_certificate(get_issued_certificate(answer), "nas")
    broker.ask(Service.GATEWAY, LeaveMesh(peer), Ack)
    assert read_revocation_cause(broker, answer.member_id) == "left"
    with pytest.raises(RevokedError):
        broker.ask(Service.GATEWAY, WhoAmI(peer), WhoAmIAnswer)
    assert send_join_request(broker, totp_code=current_totp_code(broker)).issued is not None


def test_leave_with_same_request_id_is_idempotent_across_crash(broker: InProcessBroker) -> None:
    peer = peer_from_certificate(
        get_issued_certificate(send_join_request(broker, invite_secret=invite(broker))), "nas"
    )
    request_id, gateway = secrets.token_bytes(16), broker.register_worker(Service.GATEWAY)
    broker.send(gateway, LeaveMesh(peer), Ack, request_id)
    broker.crash()
    again = broker.register_worker(Service.GATEWAY)
    assert broker.send(again, LeaveMesh(peer), Ack, request_id) == Ack()


def test_standby_cannot_leave_until_removed_as_standby(broker: InProcessBroker) -> None:
    peer = peer_from_certificate(
        get_issued_certificate(send_join_request(broker, invite_secret=invite(broker))), "nas"
    )
    broker.ask(Service.CONSOLE, NominateStandby("nas", "ann"), Ack)
    with pytest.raises(ConflictError) as refused:
        broker.ask(Service.GATEWAY, LeaveMesh(peer), Ack)
    assert "standby remove nas" in refused.value.hint
