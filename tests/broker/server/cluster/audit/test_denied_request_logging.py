"""Denied requests of operators and members are recorded in the audit log, with a rate limit."""

from pathlib import Path

import pytest

from broker.common.errors import ConflictError, MeshError, NotFoundError
from broker.server.cluster.audit.denied_requests import ROUTINE_REQUESTS, is_audited_request_type
from broker.server.handlers import HANDLERS
from broker.wire.base import Ack, Request
from broker.wire.cluster.failover import StepDown, StepDownAnswer
from broker.wire.cluster.replication import EncryptedCAKeyPackage, FetchCAKey
from broker.wire.codec import decode_journal_record
from broker.wire.hosts.approval import ApprovalView, DecideApproval
from broker.wire.hosts.enrollment import JoinMeshRequest, PollPendingJoinRequest, RevokeInvite
from broker.wire.hosts.renewal import RenewalAnswer, RenewCallerCertificate, RenewExpiredCertificate
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.journal.facts import ActionRefused, PeerCertificateRejected
from broker.wire.processes.remote_workers import RegisterRemoteWorkerKey
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr
from tests.support.mesh.in_process_mesh import InProcessMesh
from workers.watchdog.restart_rules import build_step_down_request


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """Return the primary, atlas."""
    return InProcessBroker.create_with_new_mesh(home)


def read_denial_journal_records(broker: InProcessBroker) -> list[tuple[str, ActionRefused]]:
    """Return (actor, record) for each `ActionRefused` entry in the journal."""
    rows = broker.ledger.list_audit_rows(0, 1000)
    recorded = ((row.actor, decode_journal_record(row.payload)) for row in rows)
    return [(actor, fact) for actor, fact in recorded if isinstance(fact, ActionRefused)]


def test_denied_request_is_recorded_with_operator_and_error_code(broker: InProcessBroker) -> None:
    with pytest.raises(ConflictError):
        broker.ask(Service.CONSOLE, RevokeMember("atlas", "x", "mallory"), RevocationAnswer)
    assert read_denial_journal_records(broker) == [
        ("mallory", ActionRefused("revoke-member", "atlas", "conflict"))
    ]


def test_denied_approval_and_invite_requests_are_recorded(broker: InProcessBroker) -> None:
    requests: list[tuple[Request, type]] = [
        (DecideApproval("ab", True, "eve", ""), ApprovalView),
        (RevokeInvite("cd", "eve"), Ack),
    ]
    for request, kind in requests:
        with pytest.raises(NotFoundError):
            broker.ask(Service.CONSOLE, request, kind)
    recorded = [(fact.action, fact.subject) for _, fact in read_denial_journal_records(broker)]
    assert recorded == [("decide-approval", "ab"), ("revoke-invite", "cd")]


def test_request_for_an_already_completed_action_is_not_audited_as_a_denial(
    make_mesh: MakeMesh,
) -> None:
    """An idempotent script that runs every hour would otherwise fill the journal."""
    mesh = make_mesh("birch")
    broker = mesh["atlas"].broker
    broker.ask(Service.CONSOLE, RevokeMember("birch", "", "ann"), RevocationAnswer)
    for _ in range(2):
        with pytest.raises(ConflictError) as recorded:
            broker.ask(Service.CONSOLE, RevokeMember("birch", "", "ann"), RevocationAnswer)
        assert recorded.value.already
    with pytest.raises(ConflictError) as recorded:
        broker.ask(Service.CONSOLE, RevokeMember("atlas", "", "ann"), RevocationAnswer)
    assert not recorded.value.already
    assert [fact.subject for _, fact in read_denial_journal_records(broker)] == ["atlas"]


def test_shutdown_without_a_standby_is_not_audited_as_a_denial(broker: InProcessBroker) -> None:
    assert broker.ask(Service.WATCHDOG, build_step_down_request(), StepDownAnswer).successor == ""
    with pytest.raises(ConflictError):
        broker.ask(Service.CONSOLE, StepDown("ann"), StepDownAnswer)
    assert [actor for actor, _ in read_denial_journal_records(broker)] == ["ann"]


def test_unsolicited_ca_key_request_is_recorded(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("birch")
    with pytest.raises(MeshError):
        mesh["atlas"].ask(
            Service.GATEWAY,
            FetchCAKey(peer=mesh["birch"].peer, public_key=b"k" * 32),
            EncryptedCAKeyPackage,
        )
    assert read_denied_actions(mesh) == [("birch", "accept-key")]


def test_rejected_renewal_is_recorded(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("birch")
    with pytest.raises(MeshError):
        mesh["atlas"].ask(
            Service.GATEWAY,
            RenewCallerCertificate(peer=mesh["birch"].peer, csr=make_csr("cedar")),
            RenewalAnswer,
        )
    assert read_denied_actions(mesh) == [("birch", "renew-as-peer")]


def read_denied_actions(mesh: InProcessMesh) -> list[tuple[str, str]]:
    """Return (actor, action) for each denial, asserting that none was logged as a rejected peer."""
    broker = mesh["atlas"].broker
    rows = broker.ledger.list_audit_rows(0, 1000)
    facts = [(row.actor, decode_journal_record(row.payload)) for row in rows]
    assert not [fact for _, fact in facts if isinstance(fact, PeerCertificateRejected)]
    return [(actor, fact.action) for actor, fact in facts if isinstance(fact, ActionRefused)]


def test_repeated_identical_denial_is_recorded_once(broker: InProcessBroker) -> None:
    for _ in range(50):
        with pytest.raises(ConflictError):
            broker.ask(Service.CONSOLE, RevokeMember("atlas", "x", "ann"), RevocationAnswer)
    assert len(read_denial_journal_records(broker)) == 1


def test_denied_member_requests_add_at_most_one_journal_entry_per_second(
    make_mesh: MakeMesh,
) -> None:
    mesh = make_mesh("birch", "cedar")
    for host in ("birch", "cedar"):
        with pytest.raises(MeshError):
            mesh["atlas"].ask(
                Service.GATEWAY,
                FetchCAKey(peer=mesh[host].peer, public_key=b"k" * 32),
                EncryptedCAKeyPackage,
            )
    assert read_denied_actions(mesh) == [("birch", "accept-key")]
    mesh.run(1_500)
    with pytest.raises(MeshError):
        mesh["atlas"].ask(
            Service.GATEWAY,
            FetchCAKey(peer=mesh["cedar"].peer, public_key=b"k" * 32),
            EncryptedCAKeyPackage,
        )
    assert read_denied_actions(mesh) == [("birch", "accept-key"), ("cedar", "accept-key")]


def test_denied_dry_run_is_not_recorded(broker: InProcessBroker) -> None:
    request = RevokeMember("atlas", "x", "ann", dry_run=True)
    with pytest.raises(ConflictError):
        broker.ask(Service.CONSOLE, request, RevocationAnswer)
    assert read_denial_journal_records(broker) == []


def test_terminal_escape_sequence_in_subject_is_stored_escaped(broker: InProcessBroker) -> None:
    with pytest.raises(NotFoundError):
        broker.ask(Service.CONSOLE, RevokeMember("\x1b[2J", "x", "ann"), RevocationAnswer)
    ((_, fact),) = read_denial_journal_records(broker)
    assert fact.subject == repr("\x1b[2J")


def test_every_authenticated_mutating_request_is_auditable() -> None:
    exempt = {JoinMeshRequest, PollPendingJoinRequest, RenewExpiredCertificate}
    exempt |= {RegisterRemoteWorkerKey}  # retried every few seconds, so it has its own hourly row
    unaudited = {
        kind.__name__
        for kind in {kind for kind, handler in HANDLERS.items() if handler.remembered} - exempt
        if not is_audited_request_type(kind) and "lease_id" not in kind.__struct_fields__
    }
    assert unaudited == set()
    assert set(HANDLERS) >= ROUTINE_REQUESTS
