"""`BrokerLoop` on fake sockets: batching, rollback, and a reply for every caller."""

import hashlib
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from broker.common.errors import StorageError
from broker.common.units import UnixSeconds
from broker.server.engine.core.dispatch import IncomingMessage
from broker.server.engine.core.loop import BATCH_MS_MAX, BrokerLoop
from broker.wire.authority.ca import CAInfoView, LockAuthority, UnlockAuthority
from broker.wire.base import Ack, ErrorReply, Request
from broker.wire.cluster.audit import AuditVerificationResult, VerifyAudit
from broker.wire.codec import encode
from broker.wire.hosts.enrollment import (
    CreateInvite,
    EnrollmentView,
    InviteView,
    IssuedCertificateChain,
    JoinAnswer,
    SetTOTPEnrollmentOpen,
)
from broker.wire.hosts.roster import (
    AuthenticatedPeer,
    GetTrustBundle,
    RecordHeartbeat,
    RevokeMember,
)
from broker.wire.ids import Service
from broker.wire.journal.facts import RenewalFailed, TOTPStepUsed
from broker.wire.messages import RequestEnvelope
from broker.wire.node import GetNode, GetStatus, NodeView
from broker.wire.processes.work import (
    CompleteWork,
    ExtendLease,
    LeaseWork,
    LeaseWorkReply,
    ReleaseLease,
    RenewMember,
    WorkFailed,
)
from tests.support.mesh.fake_sockets import (
    FakeIdentityFrame,
    FakeRouterSocket,
    dispatch_in_batch,
    make_broker_loop_with_fake_sockets,
)
from tests.support.mesh.in_process_broker import (
    PASSPHRASE,
    InProcessBroker,
    get_issued_certificate,
    make_csr,
    make_join_request,
)
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.polling import eventually


@pytest.fixture(autouse=True)
def _no_batch_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the queued requests in one batch, however slow the machine is."""
    monkeypatch.setattr("broker.server.engine.core.loop.BATCH_MS_MAX", 3_600_000)


def test_control_requests_are_answered_before_ordinary_requests(home: Path) -> None:
    """A burst of renewals must not delay worker heartbeats."""
    broker = InProcessBroker.create_with_new_mesh(home)
    loop, control, requests = make_broker_loop_with_fake_sockets(broker)
    console = broker.register_worker(Service.CONSOLE)
    order: list[str] = []
    control.sent = SimpleNamespace(append=lambda _: order.append("control"))
    requests.sent = SimpleNamespace(append=lambda _: order.append("requests"))
    for number in range(5):
        requests.queue_request(console, number, GetNode())
    control.queue_request(console, 9, GetNode())
    loop.process_one_batch({control, requests})
    assert order == ["control", *["requests"] * 5]


def test_every_caller_gets_reply_when_batch_commit_fails(home: Path) -> None:
    """Readers get their result, writers get a storage error, and none times out."""
    broker = InProcessBroker.create_with_new_mesh(home)
    loop, _, requests = make_broker_loop_with_fake_sockets(broker)
    console = broker.register_worker(Service.CONSOLE)
    loop.process_one_batch({requests})  # flush the broker's own startup writes
    connection = broker.ledger._connection
    pages = connection.execute("PRAGMA page_count").fetchone()[0]
    connection.execute(f"PRAGMA max_page_count={pages}")
    requests.queue_request(console, 0, GetNode())
    for number in range(1, 60):
        requests.queue_request(
            console, number, SetTOTPEnrollmentOpen(open=not number % 2, operator="x" * 1000)
        )
    while requests.waiting:
        loop.process_one_batch({requests})
    answers = requests.sent_replies()
    assert set(answers) == set(range(60))
    assert isinstance(answers[0], NodeView)
    refused = [reply for reply in answers.values() if isinstance(reply, ErrorReply)]
    assert refused
    assert {fault.code for fault in refused} == {"storage"}
    connection.execute("PRAGMA max_page_count=1000000")
    requests.queue_request(console, 99, SetTOTPEnrollmentOpen(open=False, operator="root"))
    loop.process_one_batch({requests})
    assert isinstance(requests.sent_replies()[99], EnrollmentView)


def test_batch_size_is_bounded(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    loop, _, requests = make_broker_loop_with_fake_sockets(broker)
    console = broker.register_worker(Service.CONSOLE)
    for number in range(200):
        requests.queue_request(console, number, GetNode())
    loop.process_one_batch({requests})
    assert 0 < len(requests.sent) <= 64


def test_loop_handles_fewer_requests_after_slow_periodic_tasks(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "broker.server.engine.core.loop.BATCH_MS_MAX", BATCH_MS_MAX
    )  # the clock is fake here
    with install_fake_clock() as clock:
        broker = InProcessBroker.create_with_new_mesh(home)
        loop, _, requests = make_broker_loop_with_fake_sockets(broker)
        console = broker.register_worker(Service.CONSOLE)
        loop.process_one_batch(())
        for number in range(60):
            requests.queue_request(console, number, GetNode())
        receive = requests.recv
        decided: list[int] = []

        def recv_and_advance_clock(flags: int, *, copy: bool) -> FakeIdentityFrame:
            clock.advance(1)
            return receive(flags, copy=copy)

        requests.recv = recv_and_advance_clock  # type: ignore[assignment,method-assign]  # each one takes a millisecond
        for periodic_ms in (0, 50):
            clock.advance(1_000)
            loop._periodic = cast(
                "Any", SimpleNamespace(run=lambda *_, ms=periodic_ms: clock.advance(ms))
            )
            before = len(requests.sent)
            loop.process_one_batch({requests})
            decided.append(len(requests.sent) - before)
        assert 0 < decided[1] < decided[0]


def test_rollback_fails_every_reply_that_depends_on_the_batch(home: Path) -> None:
    """A duplicate join in the same batch must not return an uncommitted certificate."""
    broker = InProcessBroker.create_with_new_mesh(home)
    gateway, console = (
        broker.register_worker(Service.GATEWAY),
        broker.register_worker(Service.CONSOLE),
    )
    secret = "nas-secret"
    digest = hashlib.sha256(secret.encode()).hexdigest()
    broker.send(console, CreateInvite(digest, "nas", (), 60, "root"), InviteView)
    request = make_join_request("nas", make_csr("nas"), invite_secret=secret)
    batch = broker.dispatcher.start_request_batch()
    calls = [(gateway, request), (gateway, request), (console, GetStatus())]
    outgoing = [dispatch_in_batch(broker, batch, *call) for call in calls]
    broker.dispatcher.rollback(batch, outgoing, StorageError("disk full"))
    assert [type(entry.reply) for entry in outgoing] == [ErrorReply, ErrorReply, ErrorReply]
    assert broker.ledger.member_by_host("nas") is None


def test_batch_rollback_restores_in_memory_work_leases_ca_key_and_trust_bundle(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(
        home, policy={"leaf_lifetime": "1h", "renew_at": 0.00001}
    )
    enroll_host_by_invite(broker, "nas")
    console, worker = (
        broker.register_worker(Service.CONSOLE),
        broker.register_worker(Service.RENEWAL),
    )
    gateway = broker.register_worker(Service.GATEWAY)
    granted = broker.send(worker, LeaseWork(), LeaseWorkReply).lease
    assert granted is not None
    batch = broker.dispatcher.start_request_batch()
    done = CompleteWork(granted.lease_id, WorkFailed("no route"))
    requests: list[tuple[bytes, Request]] = [
        (worker, done),
        (console, RevokeMember("nas", "lost", "root")),
        (gateway, GetTrustBundle()),
        (console, LockAuthority("root")),
    ]
    outgoing = [dispatch_in_batch(broker, batch, *call) for call in requests]
    assert not [entry for entry in outgoing if isinstance(entry.reply, ErrorReply)]
    broker.dispatcher.rollback(batch, outgoing, StorageError("disk full"))
    subsystems = broker.subsystems
    assert subsystems.authority.keys.state == "unlocked"
    assert subsystems.node.mesh_view.bundle is None
    assert subsystems.renewal.backoff == {}
    assert broker.send(worker, ExtendLease(granted.lease_id, 1000), Ack) == Ack()
    assert broker.send(worker, done, Ack) == Ack()


def test_work_lease_completes_only_once_within_a_batch(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(
        home, policy={"leaf_lifetime": "1h", "renew_at": 0.00001}
    )
    enroll_host_by_invite(broker, "nas")
    worker = broker.register_worker(Service.RENEWAL)
    granted = broker.send(worker, LeaseWork(), LeaseWorkReply).lease
    assert granted is not None
    assert isinstance(granted.item, RenewMember)
    # Record the failure first, so completion writes nothing and only the reply cache applies.
    batch = broker.dispatcher.start_request_batch()
    batch.append(RenewalFailed(granted.item.member_id, "no route"), "renewal")
    batch.commit()
    done = CompleteWork(granted.lease_id, WorkFailed("no route"))
    once, other = bytes(16), bytes([1] * 16)
    calls: list[tuple[bytes, Request, bytes]] = [
        (worker, done, once),
        (worker, done, once),
        (worker, done, other),
        (worker, ReleaseLease(granted.lease_id), bytes([2] * 16)),
    ]
    replies = [entry.reply for entry in broker.dispatch_request_batch(calls)]
    assert replies[:2] == [Ack(), Ack()]
    refused = [reply.code for reply in replies[2:] if isinstance(reply, ErrorReply)]
    assert refused == ["lease_lost", "lease_lost"]


def test_work_item_is_not_leased_again_until_its_result_is_committed(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(
        home,
        policy={"leaf_lifetime": "1h", "renew_at": 0.00001},
        renewal={"backoff_min": "1h", "backoff_max": "1h"},
    )
    enroll_host_by_invite(broker, "nas")
    first, second = (broker.register_worker(Service.RENEWAL, f"renewal-{n}") for n in (0, 1))
    granted = broker.send(first, LeaseWork(), LeaseWorkReply).lease
    assert granted is not None
    done = CompleteWork(granted.lease_id, WorkFailed("no route"))
    batch = broker.dispatcher.start_request_batch()
    outgoing = [
        dispatch_in_batch(broker, batch, first, done),
        dispatch_in_batch(broker, batch, second, LeaseWork()),
    ]
    assert isinstance(outgoing[1].reply, LeaseWorkReply)
    assert outgoing[1].reply.lease is None
    broker.dispatcher.rollback(batch, outgoing, StorageError("disk full"))
    assert broker.send(first, done, Ack) == Ack()
    assert broker.send(second, LeaseWork(), LeaseWorkReply).lease is None


def test_work_lease_granted_in_a_rolled_back_batch_is_released(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(
        home, policy={"leaf_lifetime": "1h", "renew_at": 0.00001}
    )
    enroll_host_by_invite(broker, "nas")
    console, worker = (
        broker.register_worker(Service.CONSOLE),
        broker.register_worker(Service.RENEWAL),
    )
    batch = broker.dispatcher.start_request_batch()
    closing = SetTOTPEnrollmentOpen(open=False, operator="root")
    outgoing = [
        dispatch_in_batch(broker, batch, console, closing),
        dispatch_in_batch(broker, batch, worker, LeaseWork()),
    ]
    broker.dispatcher.rollback(batch, outgoing, StorageError("disk full"))
    assert len(broker.subsystems.processes.leases) == 0

    def try_lease_again() -> object:
        return broker.send(worker, LeaseWork(), LeaseWorkReply).lease

    assert eventually(try_lease_again)


@pytest.mark.long
def test_scan_for_due_renewals_wraps_around_when_cursor_is_past_last_member(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(
        home, policy={"leaf_lifetime": "1h", "renew_at": 0.00001}
    )
    for number in range(4):
        enroll_host_by_invite(broker, f"m{number}")
    subsystems = broker.subsystems
    subsystems.renewal.due_after = (2**40, "")  # a cursor past the end must wrap around
    worker = broker.register_worker(Service.RENEWAL)
    hosts = set()

    def lease_next_due_member() -> object:
        granted = broker.send(worker, LeaseWork(), LeaseWorkReply).lease
        if granted is not None and isinstance(granted.item, RenewMember):
            hosts.add(granted.item.host)
        return len(hosts) == 4

    eventually(lease_next_due_member)


def test_locking_the_ca_cancels_an_unlock_in_progress(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    loop, control, requests = make_broker_loop_with_fake_sockets(broker)
    console = broker.register_worker(Service.CONSOLE)
    broker.send(console, LockAuthority("root"), CAInfoView)
    requests.queue_request(console, 1, UnlockAuthority(PASSPHRASE.encode(), "root"))
    loop.process_one_batch({requests})
    requests.queue_request(console, 2, LockAuthority("root"))
    loop.process_one_batch({requests})
    eventually(lambda: _run_until_unlock_reply(loop, broker, requests))
    assert broker.subsystems.authority.keys.state == "locked"
    answer = requests.sent_replies()[1]
    assert isinstance(answer, ErrorReply)
    assert answer.code == "conflict"
    assert control.sent == []


def _run_until_unlock_reply(
    loop: BrokerLoop, broker: InProcessBroker, requests: FakeRouterSocket
) -> bool:
    loop.process_one_batch({broker.subsystems.core.background.wakeup.fileno()})
    return 1 in requests.sent_replies()


def test_audit_verification_ignores_uncommitted_journal_entries(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    loop, _, requests = make_broker_loop_with_fake_sockets(broker)
    console = broker.register_worker(Service.CONSOLE)
    requests.queue_request(console, 0, SetTOTPEnrollmentOpen(open=False, operator="root"))
    requests.queue_request(console, 1, VerifyAudit())
    loop.process_one_batch({requests})
    assert not requests.waiting

    def poll_for_verdict() -> object:
        loop.process_one_batch({broker.subsystems.core.background.wakeup.fileno()})
        return requests.sent_replies().get(1)

    found = eventually(poll_for_verdict)
    assert isinstance(found, AuditVerificationResult)
    assert found.first_bad is None


@pytest.mark.parametrize(
    "hostile",
    [
        {"clock": -(2**63)},
        {"clock": 2**62},
        {"bundle_sequence": -1},
        {"term": 2**60},
    ],
)
def test_heartbeat_with_out_of_range_numbers_is_rejected_as_malformed(
    home: Path, hostile: dict[str, int]
) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    peer = AuthenticatedPeer("ab", "nas", "cd", UnixSeconds(1))
    fields: dict[str, Any] = {
        "clock": 0,
        "bundle_sequence": 0,
        "term": 1,
        **hostile,
    }
    beat = RecordHeartbeat(
        peer=peer,
        pin="ab",
        served_serial="",
        served_not_after=None,
        served="unknown",
        endpoint=None,
        **fields,
    )
    frames = encode(RequestEnvelope(bytes(16), 1, beat))
    batch = broker.dispatcher.start_request_batch()
    entry = broker.dispatcher.dispatch(batch, IncomingMessage(cast("Any", None), b"x", frames))
    assert entry is not None
    assert isinstance(entry.reply, ErrorReply)
    assert entry.reply.code == "malformed"


def test_constraint_violation_raises_storage_error_and_rolls_back(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    batch = broker.dispatcher.start_request_batch()
    batch.append(TOTPStepUsed(1), "x")
    with pytest.raises(StorageError, match="rejected a row"):
        batch.append(TOTPStepUsed(1), "x")
    broker.dispatcher.rollback(batch, [], StorageError("void"))
    assert not broker.ledger.is_totp_step_used(1)


def test_oversized_reply_is_replaced_with_error(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the caller would drop the reply and retry until its timeout."""
    monkeypatch.setattr("broker.server.engine.core.loop.MESSAGE_BYTES_MAX", 300)
    broker = InProcessBroker.create_with_new_mesh(home)
    loop, _, requests = make_broker_loop_with_fake_sockets(broker)
    requests.queue_request(broker.register_worker(Service.CONSOLE), 7, GetNode())
    loop.process_one_batch({requests})
    answer = requests.sent_replies()[7]
    assert isinstance(answer, ErrorReply)
    assert answer.code == "oversized"


def enroll_host_by_invite(broker: InProcessBroker, host: str) -> IssuedCertificateChain:
    """Enroll a member by invite."""
    digest = hashlib.sha256(host.encode()).hexdigest()
    broker.ask(Service.CONSOLE, CreateInvite(digest, host, (), 3600, "root"), InviteView)
    request = make_join_request(host, make_csr(host), invite_secret=host)
    return get_issued_certificate(broker.ask(Service.GATEWAY, request, JoinAnswer))
