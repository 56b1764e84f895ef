"""A member asks for the names of its service, and gets them only when an operator approves."""

from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography import x509

from broker.cli.doctor.services import check_deployments
from broker.common.certfiles.x509_fields import get_sans
from broker.common.display.health import format_remedy
from broker.common.errors import (
    ApprovalDeniedError,
    ApprovalExpiredError,
    ApprovalPendingError,
    ConflictError,
    MeshError,
    NameNotAllowedError,
    NotFoundError,
    ThrottledError,
)
from broker.server.holders.guests.service_requests import REQUEST_QUOTA
from broker.wire.base import Ack
from broker.wire.certificates.deployments import (
    DEPLOYMENTS_MAX,
    DeploymentReport,
    DeploymentsView,
    ListDeployments,
)
from broker.wire.certificates.guests import (
    AuthorizeServiceCertificate,
    ChangeGuestNames,
    GetGuest,
    GuestUse,
    GuestView,
    IssueServiceCertificate,
    ReleaseService,
    RevokeGuest,
    ServiceReleased,
)
from broker.wire.hosts.approval import (
    ApprovalListView,
    ApprovalView,
    DecideApproval,
    JoinApprovalRequest,
    ListApprovals,
)
from broker.wire.hosts.renewal import RenewalAnswer
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from broker.wire.processes.work import ApprovalResult, CompleteWork, LeaseWork, LeaseWorkReply
from tests.support.mesh.failover_helpers import (
    MakeMesh,
    get_journal_event_names,
    stop_primary_and_await_failover,
)
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.in_process_mesh import InProcessMesh
from tests.support.mesh.notification_helpers import (
    DAY_MS,
    advance_clock_and_check_alerts,
    list_notifications,
    mesh_with_notifications,
)
from workers.shared.push_renewal.report import format_error_with_hint

WIKI, DOCS = "wiki.home.arpa", "docs.home.arpa"


@pytest.fixture
def pair(make_mesh: MakeMesh) -> InProcessMesh:
    return make_mesh("birch")


def ask(
    mesh: InProcessMesh, *names: str, label: str = "wiki", use: GuestUse | None = None
) -> tuple[str, ...]:
    """Request a certificate as birch's renewal worker does, and return its names."""
    request = IssueServiceCertificate(
        label=label, csr=make_csr(label), peer=mesh["birch"].peer, names=names, use=use
    )
    answer = mesh.primary().ask(Service.GATEWAY, request, RenewalAnswer)
    return get_sans(x509.load_der_x509_certificate(answer.issued.leaf))


def list_pending(mesh: InProcessMesh) -> tuple[JoinApprovalRequest, ...]:
    return mesh.primary().ask(Service.CONSOLE, ListApprovals("pending"), ApprovalListView).approvals


def file_request(mesh: InProcessMesh, *names: str, **options: str) -> JoinApprovalRequest:
    with pytest.raises(ApprovalPendingError) as waiting:
        ask(mesh, *names, **options)
    prefix = waiting.value.hint.partition("certmesh approval approve ")[2]
    (request,) = (each for each in list_pending(mesh) if each.approval_id.startswith(prefix))
    return request


def decide(
    mesh: InProcessMesh, request: JoinApprovalRequest, *, yes: bool = True, method: str = "service"
) -> None:
    decision = DecideApproval(request.approval_id, yes, "ann", "why", method)
    mesh.primary().ask(Service.CONSOLE, decision, ApprovalView)


def test_repeated_call_files_one_request_and_succeeds_after_approval(pair: InProcessMesh) -> None:
    request, head = file_request(pair, WIKI), pair["atlas"].broker.ledger.head
    assert (request.host, request.source, request.sans) == ("wiki", "birch", (WIKI,))
    assert (file_request(pair, WIKI.upper()), pair["atlas"].broker.ledger.head) == (request, head)
    decide(pair, request)
    assert get_journal_event_names(pair, "atlas")[-2:] == ["guest.created", "approval.granted"]
    assert ask(pair, WIKI) == (WIKI,)


def test_added_name_needs_approval_again_after_an_operator_removes_it(pair: InProcessMesh) -> None:
    decide(pair, file_request(pair, WIKI))
    request = file_request(pair, WIKI, DOCS)
    assert (request.sans, ask(pair)) == ((DOCS,), (WIKI,))
    decide(pair, request)
    assert set(ask(pair, WIKI, DOCS)) == {WIKI, DOCS}
    pair["atlas"].ask(Service.CONSOLE, ChangeGuestNames("wiki", (), (DOCS,), "ann"), GuestView)
    decide(pair, request)  # repeating the decision grants nothing
    assert file_request(pair, WIKI, DOCS).approval_id != request.approval_id


def test_client_service_without_names_asks_for_its_default_name(pair: InProcessMesh) -> None:
    decide(pair, file_request(pair, use="client"))
    assert ask(pair, use="client") == ("wiki.home.internal",)
    assert pair["atlas"].ask(Service.CONSOLE, GetGuest("wiki"), GuestView).guest.use == "client"


def test_denial_holds_until_the_request_would_have_expired(pair: InProcessMesh) -> None:
    decide(pair, file_request(pair, WIKI), yes=False)
    with pytest.raises(ApprovalDeniedError) as denied:
        ask(pair, WIKI)
    assert denied.value.hint.endswith(f"certmesh cert grant wiki@birch --name {WIKI}")
    assert list_pending(pair) == ()
    advance_clock_and_check_alerts(pair, DAY_MS)
    file_request(pair, WIKI)


def test_direct_grant_ends_the_request(pair: InProcessMesh) -> None:
    file_request(pair, WIKI)
    grant = AuthorizeServiceCertificate("wiki", (WIKI,), None, "birch", "ann")
    pair["atlas"].ask(Service.CONSOLE, grant, GuestView)
    assert (ask(pair, WIKI), list_pending(pair)) == ((WIKI,), ())


@pytest.mark.parametrize("event", ["other names", "old names", "removed", "revoked"])
def test_obsolete_request_cannot_be_approved(pair: InProcessMesh, event: str) -> None:
    decide(pair, file_request(pair, WIKI))
    old, other = file_request(pair, DOCS), file_request(pair, "git.home.arpa", label="git")
    ask(pair)  # an ordinary renewal withdraws nothing
    assert old in list_pending(pair)
    if event == "other names":
        file_request(pair, "new.home.arpa")
    elif event == "old names":
        ask(pair, WIKI)
    elif event == "removed":
        release = ReleaseService(label="wiki", peer=pair["birch"].peer, requests_only=True)
        pair["atlas"].ask(Service.GATEWAY, release, ServiceReleased)
        assert ask(pair) == (WIKI,)
    else:
        pair["atlas"].ask(Service.CONSOLE, RevokeGuest("wiki", operator="ann"), Ack)
    with pytest.raises(ApprovalExpiredError):
        decide(pair, old)
    decide(pair, other)


def test_what_cannot_be_granted_is_refused_without_a_request(pair: InProcessMesh) -> None:
    grant = AuthorizeServiceCertificate("docs", (DOCS,), None, "atlas", "ann")
    pair["atlas"].ask(Service.CONSOLE, grant, GuestView)
    decide(pair, file_request(pair, WIKI))
    for label in ("wiki", "new"):
        for name in ("example.com", "a b", "atlas.home.internal"):
            with pytest.raises(NameNotAllowedError):
                ask(pair, name, label=label)
    for label in ("docs", "atlas"):
        with pytest.raises((ConflictError, NameNotAllowedError)):
            ask(pair, "free.home.arpa", label=label, use="client")
    assert list_pending(pair) == ()


def test_approval_fails_if_the_name_was_taken_or_the_member_revoked(pair: InProcessMesh) -> None:
    second = file_request(pair, WIKI)
    grant = AuthorizeServiceCertificate("other", (WIKI,), None, "atlas", "ann")
    pair["atlas"].ask(Service.CONSOLE, grant, GuestView)
    with pytest.raises(NameNotAllowedError):
        decide(pair, second)
    pair["atlas"].ask(Service.CONSOLE, RevokeMember("birch", "lost", "ann"), RevocationAnswer)
    with pytest.raises(NotFoundError, match="no longer a member"):
        decide(pair, second)
    assert list_pending(pair) == (second,)


@pytest.mark.long
def test_pending_and_new_requests_of_a_member_are_bounded(pair: InProcessMesh) -> None:
    for round_number in range(REQUEST_QUOTA.burst // DEPLOYMENTS_MAX):
        names = [f"n{round_number}-{n}.home.arpa" for n in range(DEPLOYMENTS_MAX)]
        requests = [file_request(pair, name, label=name.partition(".")[0]) for name in names]
        with pytest.raises(ThrottledError, match="already pending"):
            ask(pair, WIKI)
        for request in requests:
            decide(pair, request, yes=False)
    with pytest.raises(ThrottledError, match="rate limit"):
        ask(pair, WIKI)


def test_api_client_that_expects_a_join_cannot_approve(pair: InProcessMesh) -> None:
    request = file_request(pair, WIKI)
    with pytest.raises(ConflictError):
        decide(pair, request, method="")
    assert list_pending(pair) == (request,)


@pytest.mark.parametrize(("method", "outcome"), [("", "approval_pending"), ("service", WIKI)])
def test_decider_grants_names_only_if_it_knows_that_they_are_for_a_service(
    pair: InProcessMesh, method: str, outcome: str
) -> None:
    file_request(pair, WIKI)
    broker = pair["atlas"].broker
    worker = broker.register_worker(Service.APPROVAL)
    lease = broker.send(worker, LeaseWork(), LeaseWorkReply).lease
    broker.send(worker, CompleteWork(lease.lease_id, ApprovalResult(True, "bot", "", method)), Ack)
    assert broker.send(worker, LeaseWork(), LeaseWorkReply).lease is None
    try:
        (seen,) = ask(pair, WIKI)
    except MeshError as error:
        seen = error.code
    assert seen == outcome


@pytest.mark.long
def test_request_raises_an_alert_and_survives_a_failover(home: Path) -> None:
    with mesh_with_notifications(home, "birch", "nas", "oak") as mesh:
        mesh.nominate_standby("nas")
        request = file_request(mesh, WIKI)
        mesh.run(5_000)
        advance_clock_and_check_alerts(mesh, 5_000)
        (notice,) = (n for n in list_notifications(mesh["atlas"]) if n.event == "approval.pending")
        assert "service certificate request from birch" in str(notice)
        stop_primary_and_await_failover(mesh, successor="nas")
        assert file_request(mesh, WIKI) == request
        mesh.run(60_000)
        decide(mesh, request)
        assert ask(mesh, WIKI) == (WIKI,)


def list_problem_codes(mesh: InProcessMesh, report: DeploymentReport) -> list[str]:
    """Return what the primary lists about requests and services once birch has sent a report."""
    mesh["birch"].deployments = (report,)
    mesh["birch"].report_own_certificate()
    mesh.run(3_000)
    view = mesh.primary().ask(Service.CONSOLE, GetStatus(), StatusView)
    codes = sorted(p.code for p in view.problems if p.code.startswith(("approval.", "service.")))
    in_doctor = list(check_deployments(Mock(status=view)))
    assert len(in_doctor) == sum(code.startswith("service.") for code in codes)
    return codes


def test_pending_request_is_one_problem(pair: InProcessMesh) -> None:
    request = file_request(pair, WIKI)
    waiting = DeploymentReport("wiki", "unknown", "issue", "needs approval", verdict="waiting")
    assert list_problem_codes(pair, waiting) == ["approval.pending"]
    decide(pair, request)
    assert list_problem_codes(pair, waiting) == ["service.waiting"]


@pytest.mark.parametrize("approve", [True, False])
@pytest.mark.parametrize("step", ["issue", ""])
def test_decided_request_does_not_come_back_in_the_hosts_old_report(pair, step, approve):
    request = file_request(pair, WIKI)
    waiting = DeploymentReport("wiki", "unknown", step, "x", verdict="waiting", approval_hint="y")
    assert list_problem_codes(pair, waiting) == ["approval.pending"]
    decide(pair, request, yes=approve)
    assert list_problem_codes(pair, waiting) == []
    listed = pair.primary().ask(Service.CONSOLE, ListDeployments(host="birch"), DeploymentsView)
    assert [(e.state, e.problem) for e in listed.deployments if e.name == "wiki"] == [
        ("unknown", "")
    ]
    failed = DeploymentReport("wiki", "unknown", "issue", "denied", verdict="failed")
    assert list_problem_codes(pair, failed) == ["service.failed"]


@pytest.mark.parametrize(
    "report",
    [
        DeploymentReport("docs", "unknown", "issue", "no answer", verdict="waiting"),
        DeploymentReport("wiki", "installed", "probe", "refused", verdict="waiting", is_down=True),
    ],
)
def test_pending_request_hides_no_other_wait(pair: InProcessMesh, report: DeploymentReport) -> None:
    file_request(pair, WIKI)
    assert list_problem_codes(pair, report) == ["approval.pending", "service.waiting"]


def test_member_shows_its_request_in_one_sentence_with_the_command_that_approves(
    pair: InProcessMesh,
) -> None:
    with pytest.raises(ApprovalPendingError) as waiting:
        ask(pair, WIKI)
    error = waiting.value
    detail = format_error_with_hint(error)
    report = DeploymentReport(
        "wiki", "unknown", "issue", detail, verdict="waiting", approval_hint=error.hint
    )
    assert list_problem_codes(pair, report) == ["approval.pending"]
    view = pair["birch"].ask(Service.CONSOLE, GetStatus(), StatusView)
    (problem,) = (each for each in view.problems if each.code == "service.waiting")
    assert (problem.summary, str(format_remedy(problem))) == (error.detail, error.hint)
    assert "(" not in problem.text
