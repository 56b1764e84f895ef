"""Joining a mesh: credential checks, name policy, idempotent retries and approval."""

import hashlib
import secrets
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from broker.common.errors import (
    ApprovalDeniedError,
    BadCredentialError,
    CALockedError,
    ConflictError,
    CSRRejectedError,
    EnrollmentClosedError,
    InviteExpiredError,
    InviteUsedError,
    NameNotAllowedError,
    NotFoundError,
    ThrottledError,
)
from broker.wire.authority.ca import CAInfoView, LockAuthority
from broker.wire.base import Ack
from broker.wire.hosts.approval import ApprovalListView, ApprovalView, DecideApproval, ListApprovals
from broker.wire.hosts.enrollment import (
    CreateInvite,
    EnrollmentView,
    InviteView,
    JoinAnswer,
    PollPendingJoinRequest,
    RevokeInvite,
    SetTOTPEnrollmentOpen,
)
from broker.wire.hosts.roster import ReinstateMember, RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.processes.work import ApprovalResult, CompleteWork, LeaseWork, LeaseWorkReply
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
    get_issued_certificate,
    make_csr,
    make_join_request,
)
from tests.support.mesh.totp import current_totp_code
from tests.support.polling import eventually


def create_invite(broker: InProcessBroker, host: str, **fields: Any) -> str:
    """Create an invite and return its secret."""
    secret = secrets.token_urlsafe(16)
    wanted = {"sans": (), "ttl_s": 3600, "operator": "root", **fields}
    request = CreateInvite(hashlib.sha256(secret.encode()).hexdigest(), host, **wanted)
    broker.ask(Service.CONSOLE, request, InviteView)
    return secret


def send_join_request(
    broker: InProcessBroker, host: str, csr: bytes | None = None, **fields: Any
) -> JoinAnswer:
    """Send a join request as the gateway."""
    request = make_join_request(host, csr or make_csr(host), **fields)
    return broker.ask(Service.GATEWAY, request, JoinAnswer)


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """An in-process broker that does not require approval."""
    return InProcessBroker.create_with_new_mesh(home)


def test_invited_host_gets_certificate_with_names_from_policy_and_invite(
    broker: InProcessBroker,
) -> None:
    answer = send_join_request(
        broker, "nas", invite_secret=create_invite(broker, "nas", sans=("files.local",))
    )
    leaf = x509.load_der_x509_certificate(get_issued_certificate(answer).leaf)
    sans = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert sans.get_values_for_type(x509.DNSName) == [
        "nas.home.internal",
        "nas.local",
        "files.local",
    ]
    assert [str(ip) for ip in sans.get_values_for_type(x509.IPAddress)] == ["127.0.0.9"]
    assert answer.server_name == "nas.home.internal"
    found = broker.ledger.certificate(get_issued_certificate(answer).serial)
    assert found is not None
    assert found[0].member_id == answer.member_id


def test_used_invite_is_rejected_for_another_key(broker: InProcessBroker) -> None:
    """An invite is permanently bound to the first key that uses it."""
    secret = create_invite(broker, "nas")
    send_join_request(broker, "nas", invite_secret=secret)
    with pytest.raises(InviteUsedError, match="already been used"):
        send_join_request(broker, "nas", invite_secret=secret)


def test_repeated_join_with_same_key_returns_same_certificate(broker: InProcessBroker) -> None:
    secret, csr = create_invite(broker, "nas"), make_csr("nas")
    first = send_join_request(broker, "nas", csr, invite_secret=secret)
    again = send_join_request(broker, "nas", csr, invite_secret=secret)
    assert get_issued_certificate(again).leaf == get_issued_certificate(first).leaf
    assert broker.ledger.member_count() == 2


def test_join_with_same_request_id_is_idempotent_across_crash(broker: InProcessBroker) -> None:
    """The broker replays its first reply."""
    request = make_join_request("nas", make_csr("nas"), invite_secret=create_invite(broker, "nas"))
    request_id = secrets.token_bytes(16)
    first = broker.send(broker.register_worker(Service.GATEWAY), request, JoinAnswer, request_id)
    sequence = broker.ledger.head.sequence
    broker.crash()
    before = broker.ledger.head.sequence
    again = broker.send(broker.register_worker(Service.GATEWAY), request, JoinAnswer, request_id)
    assert again == first
    assert broker.ledger.head.sequence == before
    assert before >= sequence


def test_revocation_with_same_request_id_is_idempotent_across_crash(
    broker: InProcessBroker,
) -> None:
    send_join_request(broker, "nas", invite_secret=create_invite(broker, "nas"))
    request_id, revoke = secrets.token_bytes(16), RevokeMember("nas", "lost", "root")
    console = broker.register_worker(Service.CONSOLE)
    first = broker.send(console, revoke, RevocationAnswer, request_id)
    broker.crash()
    again = broker.register_worker(Service.CONSOLE)
    assert broker.send(again, revoke, RevocationAnswer, request_id) == first
    with pytest.raises(ConflictError):
        broker.send(again, revoke, RevocationAnswer)


def test_used_invite_cannot_fetch_the_certificate_of_a_later_enrollment(
    broker: InProcessBroker,
) -> None:
    spent, csr = create_invite(broker, "nas"), make_csr("nas")
    send_join_request(broker, "nas", invite_secret=spent)
    broker.ask(Service.CONSOLE, RevokeMember("nas", "rebuilt", "root"), RevocationAnswer)
    broker.ask(Service.CONSOLE, ReinstateMember("nas", "root"), Ack)
    send_join_request(broker, "nas", csr, totp_code=current_totp_code(broker))
    with pytest.raises(InviteUsedError):
        send_join_request(broker, "nas", csr, invite_secret=spent)


@pytest.mark.parametrize("foreign", ["wrong-secret", "other-host"])
def test_unknown_invite_and_invite_for_other_host_get_same_error(
    broker: InProcessBroker, foreign: str
) -> None:
    secret = create_invite(broker, "nas") if foreign == "other-host" else "x" * 22
    with pytest.raises(BadCredentialError, match="not valid for this mesh or this host"):
        send_join_request(broker, "pi", invite_secret=secret)


@pytest.mark.long
def test_expired_invite_is_rejected(broker: InProcessBroker) -> None:
    secret = create_invite(broker, "nas", ttl_s=1)
    weak = make_csr("nas", key=ec.generate_private_key(ec.SECP521R1()))

    def invite_has_expired() -> bool:
        try:
            send_join_request(broker, "nas", weak, invite_secret=secret)
        except InviteExpiredError:
            return True
        except CSRRejectedError:  # the invite has not expired yet
            return False
        raise AssertionError("a weak key was certified")

    eventually(invite_has_expired)


def test_revoked_invite_is_rejected(broker: InProcessBroker) -> None:
    secret = create_invite(broker, "nas")
    invite_id = hashlib.sha256(secret.encode()).hexdigest()
    broker.ask(Service.CONSOLE, RevokeInvite(invite_id[:12], "root"), Ack)
    with pytest.raises(InviteUsedError, match="revoked"):
        send_join_request(broker, "nas", invite_secret=secret)


def test_invite_is_not_consumed_by_rejected_csr(broker: InProcessBroker) -> None:
    secret = create_invite(broker, "nas")
    with pytest.raises(CSRRejectedError):
        send_join_request(broker, "nas", make_csr("nas", ("evil.local",)), invite_secret=secret)
    assert send_join_request(broker, "nas", invite_secret=secret).issued is not None


def test_totp_code_is_accepted_only_once(broker: InProcessBroker) -> None:
    """Replay is also rejected after a restart."""
    used = current_totp_code(broker)
    assert send_join_request(broker, "nas", totp_code=used).issued is not None
    with pytest.raises(BadCredentialError, match="already been used"):
        send_join_request(broker, "pi", totp_code=used)
    broker.crash()
    with pytest.raises(BadCredentialError, match="already been used"):
        send_join_request(broker, "pi", totp_code=used)


def test_closed_enrollment_rejects_totp_codes_but_accepts_invites(broker: InProcessBroker) -> None:
    secret = create_invite(broker, "nas")
    broker.ask(Service.CONSOLE, SetTOTPEnrollmentOpen(open=False, operator="root"), EnrollmentView)
    with pytest.raises(EnrollmentClosedError):
        send_join_request(broker, "pi", totp_code=current_totp_code(broker))
    assert send_join_request(broker, "nas", invite_secret=secret).issued is not None


@pytest.mark.parametrize("host", ["../nas", "nas/x", "na\ns", "*.local", "a" * 254, ".."])
def test_host_name_with_path_or_wildcard_characters_is_rejected(
    broker: InProcessBroker, host: str
) -> None:
    """The broker validates names itself instead of trusting the gateway."""
    before = broker.ledger.member_count()
    with pytest.raises((NameNotAllowedError, BadCredentialError)):
        broker.ask(
            Service.CONSOLE,
            CreateInvite("ab" * 32, host[:253], (), 3600, "root"),
            InviteView,
        )
    assert broker.ledger.member_count() == before


@pytest.mark.parametrize("sans", [("evil.com",), ("atlas.home.internal",), ("other.local",)])
def test_csr_with_sans_of_other_host_is_rejected(
    broker: InProcessBroker, sans: tuple[str, ...]
) -> None:
    """The request fails instead of having the names silently dropped."""
    with pytest.raises(CSRRejectedError, check=has_reason(Reason.CSR_FOREIGN_NAMES)):
        send_join_request(
            broker, "nas", make_csr("nas", sans), invite_secret=create_invite(broker, "nas")
        )


def test_csr_with_common_name_of_other_host_is_rejected(broker: InProcessBroker) -> None:
    """The common name is checked like any SAN."""
    with pytest.raises(CSRRejectedError, check=has_reason(Reason.CSR_FOREIGN_NAMES)):
        send_join_request(
            broker, "nas", make_csr("atlas"), invite_secret=create_invite(broker, "nas")
        )


def test_sans_not_listed_in_invite_are_rejected(broker: InProcessBroker) -> None:
    with pytest.raises(NameNotAllowedError, match="does not allow"):
        send_join_request(
            broker, "nas", sans=("db.local",), invite_secret=create_invite(broker, "nas")
        )


def test_join_fails_with_unlock_hint_while_ca_is_locked(broker: InProcessBroker) -> None:
    """A locked CA signs nothing."""
    secret = create_invite(broker, "nas")
    broker.ask(Service.CONSOLE, LockAuthority("root"), CAInfoView)
    with pytest.raises(CALockedError) as raised:
        send_join_request(broker, "nas", invite_secret=secret)
    assert "ca unlock" in raised.value.hint


def test_source_with_wrong_codes_is_throttled_but_others_are_not(broker: InProcessBroker) -> None:
    for _ in range(5):
        with pytest.raises(BadCredentialError):
            send_join_request(broker, "nas", totp_code="000000", source="127.0.0.66")
    with pytest.raises(ThrottledError):
        send_join_request(broker, "nas", totp_code=current_totp_code(broker), source="127.0.0.66")
    assert send_join_request(broker, "nas", totp_code=current_totp_code(broker)).issued is not None


class TestApproval:
    """Joins with a TOTP code in a mesh that requires operator approval."""

    @pytest.fixture
    def broker(self, home: Path) -> InProcessBroker:
        """An in-process broker that requires approval."""
        return InProcessBroker.create_with_new_mesh(home, approval=True)

    def decide(self, broker: InProcessBroker, ticket: str, *, approve: bool) -> None:
        """Approve or deny a pending join as the operator."""
        decision = DecideApproval(ticket, approve, "root", "" if approve else "unknown box")
        broker.ask(Service.CONSOLE, decision, ApprovalView)

    def poll(self, broker: InProcessBroker, ticket: str, secret: str = "ticket") -> JoinAnswer:
        """Poll for the decision on a pending join, as the joining host does with its ticket."""
        return broker.ask(Service.GATEWAY, PollPendingJoinRequest(ticket, secret), JoinAnswer)

    def test_wrong_code_creates_no_approval_request(self, broker: InProcessBroker) -> None:
        with pytest.raises(BadCredentialError):
            send_join_request(broker, "nas", totp_code="000000")
        assert broker.ledger.count_pending_approvals() == 0

    def test_approved_join_gets_certificate_by_polling_after_broker_restart(
        self, broker: InProcessBroker
    ) -> None:
        answer = send_join_request(broker, "nas", totp_code=current_totp_code(broker))
        assert answer.issued is None
        assert len(answer.words) == 4
        broker.crash()
        assert self.poll(broker, answer.ticket_id).issued is None
        view = broker.ask(Service.CONSOLE, ListApprovals("pending"), ApprovalListView)
        assert view.approvals[0].words == answer.words
        self.decide(broker, answer.ticket_id, approve=True)
        issued = get_issued_certificate(self.poll(broker, answer.ticket_id))
        assert get_issued_certificate(self.poll(broker, answer.ticket_id)).leaf == issued.leaf

    def test_denied_join_reports_reason_and_cannot_be_approved_later(
        self, broker: InProcessBroker
    ) -> None:
        answer = send_join_request(broker, "nas", totp_code=current_totp_code(broker))
        self.decide(broker, answer.ticket_id, approve=False)
        with pytest.raises(ApprovalDeniedError, match="unknown box"):
            self.poll(broker, answer.ticket_id)
        with pytest.raises(ConflictError):
            self.decide(broker, answer.ticket_id, approve=True)

    def test_approval_reason_is_stored_in_audit_log(self, broker: InProcessBroker) -> None:
        answer = send_join_request(broker, "nas", totp_code=current_totp_code(broker))
        request = DecideApproval(answer.ticket_id, approve=True, operator="ann", reason="my box")
        view = broker.ask(Service.CONSOLE, request, ApprovalView)
        assert (view.approval.state, view.approval.reason) == ("approved", "my box")
        assert b"my box" in broker.ledger.list_audit_rows(0, 1000)[-1].payload

    def test_polling_ticket_requires_its_secret(self, broker: InProcessBroker) -> None:
        answer = send_join_request(broker, "nas", totp_code=current_totp_code(broker))
        self.decide(broker, answer.ticket_id, approve=True)
        with pytest.raises(NotFoundError):
            self.poll(broker, answer.ticket_id, secret="guess")

    def test_repeated_join_with_same_key_returns_same_ticket(self, broker: InProcessBroker) -> None:
        csr, used = make_csr("nas"), current_totp_code(broker)
        first = send_join_request(broker, "nas", csr, totp_code=used)
        assert send_join_request(broker, "nas", csr, totp_code=used).ticket_id == first.ticket_id

    def test_approval_left_undecided_by_a_worker_is_offered_only_to_other_workers(
        self, broker: InProcessBroker
    ) -> None:
        """A join that one approval worker leaves undecided is passed on to a different worker.

        This lets an interactive prompt run alongside the supervised queue worker.
        """
        send_join_request(broker, "nas", totp_code=current_totp_code(broker))
        queue, prompt = (
            broker.register_worker(Service.APPROVAL, name) for name in ("approval", "tty")
        )
        granted = broker.send(queue, LeaseWork(), LeaseWorkReply).lease
        assert granted is not None
        left = CompleteWork(granted.lease_id, ApprovalResult(None, "", ""))
        broker.send(queue, left, Ack)
        assert broker.send(queue, LeaseWork(), LeaseWorkReply).lease is None
        assert broker.send(prompt, LeaseWork(), LeaseWorkReply).lease is not None

    def test_join_with_invite_needs_no_approval(self, broker: InProcessBroker) -> None:
        assert (
            send_join_request(broker, "nas", invite_secret=create_invite(broker, "nas")).issued
            is not None
        )


def test_credential_is_checked_before_csr_is_parsed(broker: InProcessBroker) -> None:
    weak = make_csr("nas", key=ec.generate_private_key(ec.SECP521R1()))
    with pytest.raises(BadCredentialError):
        send_join_request(broker, "nas", weak, invite_secret="unknown")
    with pytest.raises(CSRRejectedError):
        send_join_request(broker, "nas", weak, invite_secret=create_invite(broker, "nas"))
