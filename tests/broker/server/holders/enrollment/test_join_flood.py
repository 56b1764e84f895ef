"""Join floods from unauthenticated clients use bounded resources and block no other host."""

import hashlib
import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.twofactor.totp import TOTP

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import BadCredentialError, LeaseLostError, ThrottledError
from broker.server.authority.signing.unlock import UNLOCK_SOURCE
from broker.server.engine.core.lockout_store import LOCAL_ATTEMPTS
from broker.server.engine.core.logic.lockout import KEYS_MAX
from broker.server.engine.processes.leases import LEASE_MS
from broker.server.holders.enrollment import wrong_codes
from broker.server.holders.enrollment.approval_limits import PENDING_PER_SOURCE_MAX
from broker.server.periodic import PeriodicTasks
from broker.wire.base import Ack
from broker.wire.hosts.approval import ApprovalListView, ListApprovals
from broker.wire.hosts.enrollment import (
    CreateInvite,
    InviteView,
    JoinAnswer,
    PollPendingJoinRequest,
)
from broker.wire.ids import Service
from broker.wire.processes.work import (
    ApprovalResult,
    CompleteWork,
    Lease,
    LeaseWork,
    LeaseWorkReply,
    RequestApproval,
)
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
    get_issued_certificate,
    make_csr,
    make_join_request,
)
from tests.support.mesh.in_process_mesh import FakeClock, install_fake_clock

STEP_MS = 30_000
FLUSH_MS = 6_000
TICK_MS = 2_000
FLOOD = 10_000
MALLORY, FRIEND = "10.66.6.6", "10.0.0.7"


@pytest.fixture
def clock() -> Iterator[FakeClock]:
    """A manually advanced clock; each `STEP_MS` produces a new TOTP code."""
    with install_fake_clock() as pushed:
        yield pushed


@pytest.fixture
def broker(home: Path, clock: FakeClock) -> InProcessBroker:
    """An in-process broker that requires approval for joins with a code."""
    del clock
    return InProcessBroker.create_with_new_mesh(home, approval=True)


def current_totp_code(broker: InProcessBroker) -> str:
    """Return the current TOTP code."""
    totp = TOTP(broker.subsystems.authority.keys.totp_secret, 6, hashes.SHA1(), 30)
    return totp.generate(wall_clock_s()).decode()


def join_with_totp_code(
    broker: InProcessBroker, host: str, source: str, given: str = ""
) -> JoinAnswer:
    """Join with the given TOTP code, or with the current one."""
    request = make_join_request(
        host, make_csr(host), totp_code=given or current_totp_code(broker), source=source
    )
    return broker.ask(Service.GATEWAY, request, JoinAnswer)


def join_with_invite(broker: InProcessBroker, host: str, source: str) -> JoinAnswer:
    """Create an invite and join with it."""
    secret = secrets.token_urlsafe(16)
    digest = hashlib.sha256(secret.encode()).hexdigest()
    broker.ask(Service.CONSOLE, CreateInvite(digest, host, (), 3600, "ann"), InviteView)
    request = make_join_request(host, make_csr(host), invite_secret=secret, source=source)
    return broker.ask(Service.GATEWAY, request, JoinAnswer)


def send_wrong_codes(
    broker: InProcessBroker, count: int, source: str = "", *, hosts: bool = False
) -> None:
    """Send `count` joins with a wrong code, from different addresses unless `source` is set."""
    gateway, csr = broker.register_worker(Service.GATEWAY), make_csr("nas")
    wrong = f"{(int(current_totp_code(broker)) + 7) % 1_000_000:06}"
    for n in range(count):
        address = source or f"10.{n >> 16 & 255}.{n >> 8 & 255}.{n & 255}"
        host = f"h{n}" if hosts else "nas"
        request = make_join_request(host, csr, totp_code=wrong, source=address)
        broker.dispatch_request_batch([(gateway, request, secrets.token_bytes(16))])


def advance_clock_and_run_tasks(broker: InProcessBroker, clock: FakeClock, ms: int) -> None:
    """Advance the clock by `ms` while running the broker's periodic tasks."""
    ticks = PeriodicTasks(broker.subsystems)
    for _ in range(ms // TICK_MS + 1):
        clock.advance(TICK_MS)
        batch = broker.dispatcher.start_request_batch()
        ticks.run(batch, boottime_ms(), wall_clock_s())
        broker.dispatcher.finish(batch, [])


def lease_pending_approval_job(broker: InProcessBroker, worker: bytes) -> Lease | None:
    """As this worker, ask the broker to assign one pending approval request (a work lease)."""
    return broker.send(worker, LeaseWork(), LeaseWorkReply).lease


def get_leased_approval_host(granted: Lease | None) -> str:
    """Return the host named in the approval request that the broker assigned to a worker."""
    assert granted is not None
    assert isinstance(granted.item, RequestApproval)
    return granted.item.host


@pytest.mark.long
def test_flood_from_one_source_does_not_block_other_joins(broker: InProcessBroker) -> None:
    """One sender must not fill the approval queue."""
    before = broker.ledger.head.sequence

    send_wrong_codes(broker, FLOOD, MALLORY, hosts=True)

    assert broker.ledger.count_pending_approvals() == 0
    assert broker.ledger.head.sequence - before == broker.settings.enrollment.attempts
    assert len(broker.subsystems.core.limiter) <= 16
    assert join_with_totp_code(broker, "pi", FRIEND).ticket_id
    shown = broker.ask(Service.CONSOLE, ListApprovals("pending", limit=1), ApprovalListView)
    assert [line.host for line in shown.approvals] == ["pi"]


@pytest.mark.long
def test_flood_from_many_addresses_keeps_memory_and_journal_bounded(
    broker: InProcessBroker,
) -> None:
    """An attacker may control a whole subnet, and other hosts must still join."""
    before = broker.ledger.head.sequence

    send_wrong_codes(broker, FLOOD, hosts=True)

    assert broker.ledger.head.sequence - before <= 110
    assert len(broker.subsystems.core.limiter) <= 4 * KEYS_MAX
    assert join_with_totp_code(broker, "pi", "192.168.1.7").ticket_id


@pytest.mark.long
def test_valid_codes_from_one_source_are_limited_to_its_queue_quota(
    broker: InProcessBroker, clock: FakeClock
) -> None:
    """A stolen authenticator produces a valid code every 30 seconds."""
    throttled = 0
    for n in range(3 * PENDING_PER_SOURCE_MAX):
        advance_clock_and_run_tasks(broker, clock, STEP_MS)
        try:
            join_with_totp_code(broker, f"box{n}", MALLORY)
        except ThrottledError:
            throttled += 1
    assert broker.ledger.count_pending_approvals() == PENDING_PER_SOURCE_MAX
    assert throttled == 2 * PENDING_PER_SOURCE_MAX
    advance_clock_and_run_tasks(broker, clock, STEP_MS)
    join_with_totp_code(broker, "pi", FRIEND)

    shown = broker.ask(Service.CONSOLE, ListApprovals("pending", limit=2), ApprovalListView)
    assert [line.host for line in shown.approvals] == ["box0", "pi"]
    every = broker.ask(Service.CONSOLE, ListApprovals("", limit=2), ApprovalListView)
    assert [line.host for line in every.approvals] == ["box0", "pi"]
    first, second = (broker.register_worker(Service.APPROVAL, name) for name in ("one", "two"))
    assert [
        get_leased_approval_host(lease_pending_approval_job(broker, worker))
        for worker in (first, second)
    ] == [
        "box0",
        "pi",
    ]


@pytest.mark.long
def test_totp_code_is_not_consumed_when_the_approval_queue_is_full(
    broker: InProcessBroker, clock: FakeClock
) -> None:
    for n in range(PENDING_PER_SOURCE_MAX):
        advance_clock_and_run_tasks(broker, clock, STEP_MS)
        join_with_totp_code(broker, f"box{n}", MALLORY)
    advance_clock_and_run_tasks(broker, clock, STEP_MS)
    with pytest.raises(ThrottledError):
        join_with_totp_code(broker, "late", MALLORY)
    assert join_with_totp_code(broker, "pi", FRIEND).ticket_id


def test_approval_request_warns_when_the_source_is_outside_the_allowed_networks(
    broker: InProcessBroker,
) -> None:
    join_with_totp_code(broker, "pi", "203.0.113.9")
    (line,) = broker.ask(Service.CONSOLE, ListApprovals("pending"), ApprovalListView).approvals
    assert "outside the policy's networks" in line.note
    granted = lease_pending_approval_job(broker, broker.register_worker(Service.APPROVAL))
    assert granted is not None
    assert isinstance(granted.item, RequestApproval)
    assert (granted.item.note, granted.item.mesh) == (line.note, "home")


def test_pending_approval_does_not_block_other_joins(broker: InProcessBroker) -> None:
    pending = join_with_totp_code(broker, "nas", FRIEND)
    approval_worker = broker.register_worker(Service.APPROVAL)
    granted = lease_pending_approval_job(broker, approval_worker)
    assert get_leased_approval_host(granted) == "nas"

    assert join_with_invite(broker, "pi", FRIEND).issued is not None
    with pytest.raises(BadCredentialError):
        join_with_totp_code(broker, "box", MALLORY, "000000")
    assert granted is not None
    done = CompleteWork(granted.lease_id, ApprovalResult(True, "ann", ""))
    broker.send(approval_worker, done, Ack)
    answer = broker.ask(
        Service.GATEWAY, PollPendingJoinRequest(pending.ticket_id, "ticket"), JoinAnswer
    )
    assert get_issued_certificate(answer).serial


def test_approval_is_reassigned_when_its_work_lease_expires_and_late_result_is_rejected(
    broker: InProcessBroker, clock: FakeClock
) -> None:
    """A frozen worker neither blocks the queue nor decides after it resumes."""
    join_with_totp_code(broker, "nas", FRIEND)
    frozen, other = (broker.register_worker(Service.APPROVAL, name) for name in ("one", "two"))
    held = lease_pending_approval_job(broker, frozen)
    assert held is not None
    assert lease_pending_approval_job(broker, other) is None

    advance_clock_and_run_tasks(broker, clock, LEASE_MS)
    taken = lease_pending_approval_job(broker, broker.register_worker(Service.APPROVAL, "two"))

    assert get_leased_approval_host(taken) == "nas"
    late = CompleteWork(held.lease_id, ApprovalResult(True, "ann", ""))
    with pytest.raises(LeaseLostError):
        broker.send(broker.register_worker(Service.APPROVAL, "one"), late, Ack)
    assert broker.ledger.count_pending_approvals() == 1


def test_wrong_codes_lock_out_only_their_source(broker: InProcessBroker) -> None:
    send_wrong_codes(broker, FLOOD // 10, MALLORY, hosts=True)

    with pytest.raises(ThrottledError):
        join_with_totp_code(broker, "pi", MALLORY)
    assert join_with_totp_code(broker, "pi", FRIEND).ticket_id
    assert join_with_invite(broker, "box", MALLORY).issued is not None


@pytest.mark.long
def test_wrong_codes_for_host_name_do_not_lock_out_that_host(broker: InProcessBroker) -> None:
    send_wrong_codes(broker, FLOOD // 10)

    assert join_with_totp_code(broker, "nas", FRIEND).ticket_id
    assert join_with_invite(broker, "pi", FRIEND).issued is not None


@pytest.mark.long
def test_join_lockout_survives_broker_crash(broker: InProcessBroker, clock: FakeClock) -> None:
    """Lockout state is flushed to the ledger every few seconds."""
    send_wrong_codes(broker, 5, MALLORY)
    for _ in range(5):
        broker.subsystems.core.limiter.record_local_auth_failure(UNLOCK_SOURCE, boottime_ms())
    advance_clock_and_run_tasks(broker, clock, FLUSH_MS)
    broker.crash()

    with pytest.raises(ThrottledError):
        join_with_totp_code(broker, "pi", MALLORY)
    with pytest.raises(ThrottledError):
        broker.subsystems.core.limiter.raise_if_local_auth_locked_out(UNLOCK_SOURCE, boottime_ms())
    assert join_with_totp_code(broker, "pi", FRIEND).ticket_id
    advance_clock_and_run_tasks(broker, clock, broker.settings.enrollment.attempts_wait.ms)
    assert join_with_totp_code(broker, "box", MALLORY).ticket_id


def test_setting_wall_clock_back_does_not_end_lockout(
    broker: InProcessBroker, clock: FakeClock
) -> None:
    """The lockout stays in force while the broker runs and across a restart."""
    send_wrong_codes(broker, 5, MALLORY)
    advance_clock_and_run_tasks(broker, clock, FLUSH_MS)
    clock.jump_s = -86_400
    with pytest.raises(ThrottledError):
        join_with_totp_code(broker, "pi", MALLORY)
    broker.crash()
    with pytest.raises(ThrottledError):
        join_with_totp_code(broker, "pi", MALLORY)


@pytest.mark.long
def test_corrupt_lockout_state_blocks_totp_joins_temporarily_but_not_invites(
    broker: InProcessBroker, clock: FakeClock
) -> None:
    broker.ledger.set_local_value(LOCAL_ATTEMPTS, b"\xff torn")
    broker.crash()

    with pytest.raises(ThrottledError):
        join_with_totp_code(broker, "pi", FRIEND)
    assert join_with_invite(broker, "box", FRIEND).issued is not None
    advance_clock_and_run_tasks(
        broker, clock, broker.settings.enrollment.attempts_wait.ms + STEP_MS
    )
    assert join_with_totp_code(broker, "pi", FRIEND).ticket_id


def test_uncounted_rejections_do_not_write_to_disk_until_periodic_flush(
    broker: InProcessBroker, clock: FakeClock
) -> None:
    for number in range(wrong_codes.LIMIT):
        send_wrong_codes(broker, 1, f"10.67.0.{number}")
    send_wrong_codes(broker, 5, MALLORY)
    send_wrong_codes(broker, 1, FRIEND)
    wal = Path(f"{broker.paths.ledger}-wal")
    before = wal.stat().st_mtime_ns

    send_wrong_codes(broker, 1000, MALLORY)
    send_wrong_codes(broker, 3, FRIEND)

    assert wal.stat().st_mtime_ns == before
    advance_clock_and_run_tasks(broker, clock, FLUSH_MS)
    assert broker.ledger.get_local_value(LOCAL_ATTEMPTS)
