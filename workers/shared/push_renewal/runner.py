"""Renews several members' certificates in parallel, each under a work lease.

The broker grants the work leases. Calls to members run in threads. All broker requests and
heartbeats run in the thread that calls `run`. A hung member occupies one slot until its deadline
and does not delay the others. The CA's local workers and remote renewal workers both use this
runner.
"""

from collections.abc import Callable
from functools import partial
from typing import Protocol

from broker.common.clock import boottime_ms
from broker.common.errors import InternalError, LeaseLostError, MeshError, StorageError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.settings.sections import RenewalSettings
from broker.common.units import Millis
from broker.wire.base import Ack, Reply, Request
from broker.wire.hosts import renewal
from broker.wire.processes import work as wire
from workers.shared.peers.parallel_calls import PeerSessionProtocol
from workers.shared.peers.route_calls import call_route
from workers.shared.peers.threaded_calls import GRACE_MS, SHUTDOWN_WAIT_MS, ThreadedCalls, Waiter
from workers.shared.push_renewal.attempt import EXTEND_EVERY_MS, RETRY_DELAY_MS, RenewalAttempt
from workers.shared.push_renewal.report import RenewalStats, log_renewal_result

WAIT_MS_MAX = 1_000
"""Maximum sleep while renewals are in progress."""

LEASE_POLL_MS_MIN = 20
LEASE_POLL_MS_MAX = 5_000
"""Bounds on the polling interval for new work. No event wakes the runner while it is busy."""

OpenMemberSession = Callable[[str], PeerSessionProtocol]
"""Opens a session that accepts only the member with the given ID."""


class WorkLeaseProvider(Protocol):
    """The broker that grants renewal work leases: a `WorkerContext` or a `RemoteWorkerContext`.

    It is used only from the thread that calls `run`. An implementation must send a local worker
    heartbeat before a request that may be slow.
    """

    def ask[R: Reply](self, request: Request, kind: type[R], /) -> R:
        """Send a request and return the reply. Raises `MeshError` for an error reply."""
        ...

    def post(self, request: Request, /) -> object:
        """Send a request and ignore the reply."""
        ...


class PushRenewalRunner:
    """Renews due members until none is left.

    Args:
        broker: Leases out members, signs certificates and records results.
        ctx: Waits, sends worker heartbeats and reports stop requests.
        open_peers: Opens a session. Each member gets its own, which is closed when it is done.
        policy: The `[renewal]` settings, for `in_flight` and `peer_timeout`.
    """

    def __init__(
        self,
        broker: WorkLeaseProvider,
        ctx: Waiter,
        open_peers: OpenMemberSession,
        policy: RenewalSettings,
    ) -> None:
        self._broker = broker
        self._ctx = ctx
        self._open_peers = open_peers
        self._policy = policy
        self._calls: ThreadedCalls[int, Reply] = ThreadedCalls()
        self._attempts: dict[int, RenewalAttempt] = {}
        self._sessions: dict[int, PeerSessionProtocol] = {}
        self._next_lease_ms: Millis | None = Millis(0)
        self._stats = RenewalStats()

    def run(self, first: wire.Lease, stats: RenewalStats) -> None:
        """Renew the member leased in `first`, and then all other due members.

        Further members are leased with `LeaseWork(local=False)`. The method returns when no renewal
        is in progress and either none is due or the broker has local work waiting. On a stop
        request, unfinished leases are released.

        Args:
            first: A newly granted `RenewMember` lease.
            stats: Counts the results that the broker accepts.
        """
        self._stats = stats
        self._next_lease_ms = Millis(0)
        try:
            self._start_renewal_attempt(first)
            while not self._ctx.stopping():
                self._acquire_leases_for_due_renewals()
                if not self._attempts:
                    break
                self._ctx.wait(self._get_ms_until_next_timer(), self._calls.wakeup.fileno())
                self._collect_member_responses()
                self._extend_leases_and_send_due_requests()
            self._release_all_leases()
        finally:
            self._abort_all_attempts()

    def close(self) -> None:
        """Abort any remaining calls, on exit or after a membership change."""
        self._calls.close()

    def _acquire_leases_for_due_renewals(self) -> None:
        """Take work leases for due renewals, up to the concurrency limit or until none is due."""
        while self._can_lease_another_renewal():
            now_ms = boottime_ms()
            try:
                answer = self._broker.ask(wire.LeaseWork(local=False), wire.LeaseWorkReply)
            except MeshError as error:
                # Finish the renewals in progress first. The worker loop sees the error afterward.
                self._next_lease_ms = Millis(now_ms + max(RETRY_DELAY_MS, error.retry_after_ms))
                return
            if answer.lease is not None:
                self._start_renewal_attempt(answer.lease)
            elif answer.local_waits:
                self._next_lease_ms = None
            else:
                wait_ms = min(max(answer.next_in_ms, LEASE_POLL_MS_MIN), LEASE_POLL_MS_MAX)
                self._next_lease_ms = Millis(now_ms + wait_ms)

    def _can_lease_another_renewal(self) -> bool:
        again_ms = self._next_lease_ms
        return (
            len(self._attempts) < self._policy.in_flight
            and again_ms is not None
            and boottime_ms() >= again_ms
            and not self._ctx.stopping()
        )

    def _start_renewal_attempt(self, lease: wire.Lease) -> None:
        assert isinstance(lease.item, wire.RenewMember), "expected a RenewMember lease"
        extend_ms = Millis(boottime_ms() + min(EXTEND_EVERY_MS, lease.ttl_ms // 3))
        attempt = RenewalAttempt(lease.lease_id, lease.ttl_ms, lease.item, extend_ms)
        self._attempts[lease.lease_id] = attempt
        self._start_next_member_request(attempt)

    def _start_next_member_request(self, attempt: RenewalAttempt) -> None:
        """Start the next call to this member."""
        lease_id = attempt.lease_id
        try:
            session = self._sessions.get(lease_id) or self._open_peers(attempt.item.member_id)
        except MeshError as error:
            attempt.on_member_response(error)
            return
        self._sessions[lease_id] = session
        route, body = attempt.build_next_request_to_member()
        timeout_ms = attempt.get_member_call_timeout_ms(self._policy.peer_timeout.ms)
        call = partial(
            call_route, session, attempt.item.endpoint, route, body, timeout_s=timeout_ms / 1000
        )
        self._calls.start(lease_id, session, call, timeout_ms + GRACE_MS)

    def _collect_member_responses(self) -> None:
        """Pass the finished member calls to their attempts."""
        for lease_id, answer in self._calls.collect_finished().items():
            attempt = self._attempts[lease_id]
            if isinstance(answer, OSError):
                attempt.on_member_response(StorageError(f"local I/O error: {answer}"))
            elif isinstance(answer, Exception) and not isinstance(answer, MeshError):
                # An unexpected error must not affect the other renewals.
                attempt.on_member_response(
                    InternalError(f"request failed ({type(answer).__name__})")
                )
            else:
                attempt.on_member_response(answer)

    def _extend_leases_and_send_due_requests(self) -> None:
        """Extend each renewal attempt's work lease, and send its broker request if one is due."""
        for attempt in list(self._attempts.values()):
            if self._ctx.stopping():
                return
            now_ms = boottime_ms()
            if now_ms >= attempt.extend_at_ms:
                self._broker.post(wire.ExtendLease(attempt.lease_id, attempt.ttl_ms))
                attempt.extend_at_ms = Millis(now_ms + min(EXTEND_EVERY_MS, attempt.ttl_ms // 3))
            if attempt.is_current_step_a_broker_request and now_ms >= attempt.retry_at_ms:
                self._send_pending_broker_request(attempt)

    def _send_pending_broker_request(self, attempt: RenewalAttempt) -> None:
        """Send a renewal attempt's pending broker request.

        Then start its next call to the member, or remove the attempt if it has finished.
        """
        if attempt.step == "sign":
            self._request_certificate(attempt)
        else:
            self._report_renewal_result_to_broker(attempt)
        if attempt.step == "install":
            self._start_next_member_request(attempt)
        elif attempt.step == "over":
            self._remove_attempt(attempt)

    def _request_certificate(self, attempt: RenewalAttempt) -> None:
        requested_ms = boottime_ms()
        try:
            request = renewal.RenewWithLease(attempt.lease_id, attempt.csr, attempt.proof)
            answer = self._broker.ask(request, renewal.RenewalAnswer)
        except MeshError as error:
            self._handle_broker_error(attempt, error)
        else:
            attempt.on_certificate_issued(answer.issued, requested_ms, boottime_ms())

    def _report_renewal_result_to_broker(self, attempt: RenewalAttempt) -> None:
        assert attempt.result is not None, "the attempt has no result to report"
        if attempt.failing_since_ms is None:
            log_renewal_result(attempt.item.host, attempt.result)
        try:
            self._broker.ask(wire.CompleteWork(attempt.lease_id, attempt.result), Ack)
        except MeshError as error:
            self._handle_broker_error(attempt, error)
        else:
            attempt.mark_result_accepted_by_broker()
            self._stats.count_result(attempt.result)

    def _handle_broker_error(self, attempt: RenewalAttempt, error: MeshError) -> None:
        attempt.on_broker_error(error, boottime_ms())
        if attempt.step == "over":
            # Another worker has the lease, or it will expire. Either way the renewal is retried.
            host = attempt.item.host
            detail = error.detail
            log(EventName.CERTIFICATE_RENEWAL_SKIPPED, host=host, detail=detail)

    def _get_ms_until_next_timer(self) -> int:
        """Return the time until the next timer: a lease extension, retry, deadline or poll."""
        now_ms = boottime_ms()
        timers = [Millis(now_ms + WAIT_MS_MAX)]
        for attempt in self._attempts.values():
            timers.append(attempt.extend_at_ms)
            if attempt.is_current_step_a_broker_request:
                timers.append(Millis(attempt.retry_at_ms))
        deadline_ms = self._calls.get_earliest_deadline_ms()
        lease_ms = self._next_lease_ms
        if deadline_ms is not None:
            timers.append(deadline_ms)
        if lease_ms is not None and len(self._attempts) < self._policy.in_flight:
            timers.append(lease_ms)
        return max(0, min(timers) - now_ms)

    def _release_all_leases(self) -> None:
        """On shutdown, report the finished renewals and release the other work leases.

        Calls in progress get a short time to finish first.
        """
        until_ms = boottime_ms() + SHUTDOWN_WAIT_MS
        while len(self._calls) and (left_ms := until_ms - boottime_ms()) > 0:
            self._calls.wait(left_ms)
            self._collect_member_responses()
        for attempt in list(self._attempts.values()):
            if attempt.step == "tell":
                self._report_renewal_result_to_broker(attempt)
            if attempt.step != "over" and not self._release_lease(attempt):
                return

    def _release_lease(self, attempt: RenewalAttempt) -> bool:
        """Release a renewal attempt's work lease. Return False if the broker is unavailable."""
        try:
            self._broker.ask(wire.ReleaseLease(attempt.lease_id), Ack)
        except LeaseLostError:
            return True
        except MeshError:
            # Unregistering or lease expiry releases the remaining leases.
            return False
        return True

    def _remove_attempt(self, attempt: RenewalAttempt) -> None:
        del self._attempts[attempt.lease_id]
        session = self._sessions.pop(attempt.lease_id, None)
        if session is not None:
            session.close()

    def _abort_all_attempts(self) -> None:
        for attempt in list(self._attempts.values()):
            self._calls.abort(attempt.lease_id)
            self._remove_attempt(attempt)
