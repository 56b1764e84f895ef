"""The `operator_required` policy: which broker requests must name an operator."""

import hashlib
import secrets
from pathlib import Path
from typing import Any, get_args

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.twofactor.totp import TOTP

from broker.common.clock import wall_clock_s
from broker.common.errors import ForbiddenError, MeshError
from broker.server.handlers import HANDLERS
from broker.server.rules.policy.operators import require_operator_name
from broker.wire.authority.ca import CAInfoView, LockAuthority, UnlockAuthority
from broker.wire.authority.key_slots import UnlockWithTOTP
from broker.wire.authority.policy import Policy, PolicyPatch, PolicyView, Profile, SetPolicy
from broker.wire.base import Ack, Request
from broker.wire.cluster.backup import TakeBackup
from broker.wire.cluster.failover import PromoteNode, RecordDrillResult, StepDown, TriggerRosterSync
from broker.wire.hosts.approval import ApprovalListView, ApprovalView, DecideApproval, ListApprovals
from broker.wire.hosts.enrollment import (
    CreateInvite,
    EnrollmentView,
    InviteView,
    JoinAnswer,
    PollPendingJoinRequest,
    SetTOTPEnrollmentOpen,
)
from broker.wire.hosts.renewal import ForceRenewal, StartHookTest
from broker.wire.hosts.roster import RequestMemberRenewal, RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.messages import AnyRequest
from broker.wire.monitoring.notifications import SendTestNotification
from broker.wire.monitoring.sharing import ShareSettings
from broker.wire.people.operator_names import format_operator
from broker.wire.processes.watchdog import RestartProcess
from broker.wire.processes.work import ApprovalResult, CompleteWork, LeaseWork, LeaseWorkReply
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
    get_issued_certificate,
    make_csr,
    make_join_request,
)

DECISIONS = frozenset(kind for kind, verb in HANDLERS.items() if verb.decision)
MAINTENANCE_REQUESTS = frozenset(
    {
        UnlockAuthority,
        UnlockWithTOTP,
        LockAuthority,
        ForceRenewal,
        TakeBackup,
        TriggerRosterSync,
        StepDown,
        SendTestNotification,
        RecordDrillResult,
        RestartProcess,
        StartHookTest,
        RequestMemberRenewal,
        ShareSettings,
    }
)
"""Requests that name an operator but do not change membership or trust.

Unlocking has its own credential. Emergency actions must never be harder to use: lock, and
step-down, which a stopping node also sends.
"""

UNNAMED_OPERATOR = format_operator("root", "")
NAMED_OPERATOR = format_operator("root", "ann")
STRICT = Policy(operator_required=True)


def create_broker_with_profile(
    home: Path, profile: Profile, *, approval: bool = True
) -> InProcessBroker:
    """Create an in-process broker whose policy uses this profile."""
    broker = InProcessBroker.create_with_new_mesh(home)
    patch = PolicyPatch(profile=profile, approval=approval)
    broker.ask(Service.CONSOLE, SetPolicy(patch, "ann"), PolicyView)
    return broker


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """An in-process broker that requires operator names, and approval for joins with a code."""
    return create_broker_with_profile(home, "my-team")


def submit_pending_join(broker: InProcessBroker, host: str = "nas") -> str:
    """Submit a join that needs approval and return its ticket ID."""
    totp = TOTP(broker.subsystems.authority.keys.totp_secret, 6, hashes.SHA1(), 30)
    code = totp.generate(wall_clock_s()).decode()
    request = make_join_request(host, make_csr(host), totp_code=code)
    return broker.ask(Service.GATEWAY, request, JoinAnswer).ticket_id


def make_invite_request(operator: str) -> CreateInvite:
    """Build a `CreateInvite` request from this operator."""
    return CreateInvite(hashlib.sha256(secrets.token_bytes(8)).hexdigest(), "pi", (), 60, operator)


@pytest.mark.parametrize("nobody", ["", UNNAMED_OPERATOR])
@pytest.mark.parametrize("approve", [True, False])
def test_approval_decision_without_operator_name_is_rejected_with_hint(
    broker: InProcessBroker, nobody: str, *, approve: bool
) -> None:
    ticket = submit_pending_join(broker)
    with pytest.raises(ForbiddenError) as raised:
        broker.ask(Service.CONSOLE, DecideApproval(ticket, approve, nobody), ApprovalView)
    assert "--operator NAME" in raised.value.hint
    assert broker.ledger.count_pending_approvals() == 1

    decision = DecideApproval(ticket, approve, NAMED_OPERATOR, "as agreed")
    view = broker.ask(Service.CONSOLE, decision, ApprovalView)
    assert view.approval.operator == "ann (as root)"


def test_revoke_invite_policy_and_promote_requests_each_require_an_operator_name(
    broker: InProcessBroker,
) -> None:
    mesh = broker.ledger.mesh()
    requests: tuple[tuple[Request, Any], ...] = (
        (RevokeMember("atlas", "lost", UNNAMED_OPERATOR), RevocationAnswer),
        (make_invite_request(UNNAMED_OPERATOR), InviteView),
        (SetTOTPEnrollmentOpen(open=False, operator=UNNAMED_OPERATOR), EnrollmentView),
        (SetPolicy(PolicyPatch(operator_required=False), UNNAMED_OPERATOR), PolicyView),
        (PromoteNode(UNNAMED_OPERATOR), Ack),
    )
    for request, kind in requests:
        with pytest.raises(ForbiddenError, match="requires an operator name"):
            broker.ask(Service.CONSOLE, request, kind)
    assert broker.ledger.mesh() == mesh
    assert broker.ledger.member_count() == 1
    assert not broker.ledger.invites(10)


def test_dry_run_and_ca_lock_need_no_operator_name(broker: InProcessBroker) -> None:
    patch = PolicyPatch(approval=False)
    broker.ask(Service.CONSOLE, SetPolicy(patch, UNNAMED_OPERATOR, dry_run=True), PolicyView)
    view = broker.ask(Service.CONSOLE, LockAuthority(UNNAMED_OPERATOR), CAInfoView)
    assert view.state == "locked"


def test_single_user_policy_profile_allows_approval_without_an_operator_name(home: Path) -> None:
    broker = create_broker_with_profile(home, "just-me")
    ticket = submit_pending_join(broker)

    broker.ask(Service.CONSOLE, DecideApproval(ticket, True, UNNAMED_OPERATOR), ApprovalView)

    answer = broker.ask(Service.GATEWAY, PollPendingJoinRequest(ticket, "ticket"), JoinAnswer)
    assert get_issued_certificate(answer).serial


def test_worker_approval_without_operator_name_is_rejected_and_reassigned(
    broker: InProcessBroker,
) -> None:
    ticket = submit_pending_join(broker)
    worker = broker.register_worker(Service.APPROVAL, "tty")
    lease = broker.send(worker, LeaseWork(), LeaseWorkReply).lease
    assert lease is not None
    with pytest.raises(ForbiddenError):
        broker.send(
            worker, CompleteWork(lease.lease_id, ApprovalResult(True, UNNAMED_OPERATOR, "")), Ack
        )
    assert broker.ledger.count_pending_approvals() == 1
    assert broker.send(worker, LeaseWork(), LeaseWorkReply).lease is None

    other = broker.register_worker(Service.APPROVAL, "other")
    again = broker.send(other, LeaseWork(), LeaseWorkReply).lease
    assert again is not None
    broker.send(other, CompleteWork(again.lease_id, ApprovalResult(True, NAMED_OPERATOR, "")), Ack)
    (line,) = broker.ask(Service.CONSOLE, ListApprovals(), ApprovalListView).approvals
    assert (line.approval_id, line.state, line.operator) == (ticket, "approved", "ann (as root)")


def test_worker_denial_needs_no_operator_name(broker: InProcessBroker) -> None:
    submit_pending_join(broker)
    worker = broker.register_worker(Service.APPROVAL)
    lease = broker.send(worker, LeaseWork(), LeaseWorkReply).lease
    assert lease is not None
    broker.send(
        worker,
        CompleteWork(lease.lease_id, ApprovalResult(False, "", "no decider is configured")),
        Ack,
    )
    assert broker.ledger.count_pending_approvals() == 0


def test_every_request_with_an_operator_field_is_classed_as_decision_or_maintenance() -> None:
    named = {kind for kind in get_args(AnyRequest) if "operator" in kind.__struct_fields__}
    assert named == DECISIONS | MAINTENANCE_REQUESTS
    assert not DECISIONS & MAINTENANCE_REQUESTS


@pytest.mark.parametrize("kind", sorted(DECISIONS, key=str))
def test_every_administrative_decision_without_an_operator_name_is_rejected(
    kind: type[Request],
) -> None:
    fields = {name: False if name == "dry_run" else "" for name in kind.__struct_fields__}
    with pytest.raises(ForbiddenError):
        require_operator_name(STRICT, kind(**{**fields, "operator": UNNAMED_OPERATOR}))
    require_operator_name(STRICT, kind(**{**fields, "operator": "ann"}))
    require_operator_name(STRICT, kind(**{**fields, "operator": "token:ci"}))
    require_operator_name(Policy(operator_required=False), kind(**{**fields, "operator": ""}))
    require_operator_name(None, kind(**{**fields, "operator": ""}))


def test_operator_requirement_survives_restart(broker: InProcessBroker) -> None:
    broker.crash()
    with pytest.raises(MeshError):
        broker.ask(Service.CONSOLE, make_invite_request(UNNAMED_OPERATOR), InviteView)
    broker.ask(Service.CONSOLE, make_invite_request("ann"), InviteView)
