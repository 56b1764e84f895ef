"""The validator's loop, which validates ACME challenges and probes devices' TLS ports.

Each runs in a thread with a deadline.
"""

from contextlib import closing, suppress
from functools import partial

from broker.common.clock import boottime_ms
from broker.common.errors import LeaseLostError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.base import Ack, Event
from broker.wire.events import WorkAvailable
from broker.wire.ids import Service
from broker.wire.processes import work
from workers.shared.loop import IterationResult, WorkerContext
from workers.shared.peers.threaded_calls import ThreadedCalls
from workers.validator.resolver import NameResolver

PERIOD_MS = 60_000
CONCURRENT_MAX = 8
ABORT_AFTER_MS = 6_000
"""Hard deadline. A validation times out a second earlier unless the server trickles data."""
PROBE_ABORT_AFTER_MS = 20_000
RELEASE_TIMEOUT_MS = 300

Result = work.ChallengeValidationResult | work.GuestProbeResult


class ValidatorLoop:
    """Takes pending ACME challenges from the broker as work leases and validates them."""

    service = Service.VALIDATOR
    wake_events: tuple[type[Event], ...] = (WorkAvailable,)
    period_ms = PERIOD_MS

    def __init__(self, settings: Settings, _paths: Paths) -> None:
        self._resolver = NameResolver(settings.acme.resolvers, settings.discovery)

    def run_iteration(self, ctx: WorkerContext) -> IterationResult:
        """Validate challenges until none is in flight or available."""
        in_flight: dict[int, work.Lease] = {}
        with closing(ThreadedCalls[int, Result]()) as calls:
            while True:
                next_ms = self._lease_and_start_validations(ctx, calls, in_flight)
                if ctx.stopping():
                    for lease_id in in_flight:
                        ctx.ask(work.ReleaseLease(lease_id), Ack, timeout_ms=RELEASE_TIMEOUT_MS)
                    return IterationResult(next_in_ms=next_ms)
                if not in_flight:
                    return IterationResult(next_in_ms=min(next_ms, PERIOD_MS))
                deadline_ms = calls.get_earliest_deadline_ms()
                assert deadline_ms is not None, "every validation has a deadline"
                wait_ms = min(deadline_ms - boottime_ms(), next_ms or PERIOD_MS)
                _wait_for_result_or_work(ctx, max(0, wait_ms), calls.wakeup.fileno())
                for lease_id, answer in calls.collect_finished().items():
                    _report_validation_result(ctx, in_flight.pop(lease_id), answer)

    def _lease_and_start_validations(
        self,
        ctx: WorkerContext,
        calls: ThreadedCalls[int, Result],
        in_flight: dict[int, work.Lease],
    ) -> int:
        """Take challenges from the broker and start validating them, up to the concurrency limit.

        Return the delay before the next poll.
        """
        while len(in_flight) < CONCURRENT_MAX and not ctx.stopping():
            answer = ctx.ask(work.LeaseWork(), work.LeaseWorkReply)
            if answer.lease is None:
                return answer.next_in_ms
            self._start_validation(calls, answer.lease)
            in_flight[answer.lease.lease_id] = answer.lease
        return 0

    def _start_validation(self, calls: ThreadedCalls[int, Result], lease: work.Lease) -> None:
        from workers.shared.peers.abortable_sockets import OpenSockets  # noqa: PLC0415 (lazy import: TLS is large and may never be needed)
        from workers.validator.validation import ValidationAttempt  # noqa: PLC0415 (lazy import)

        item = lease.item
        sockets = OpenSockets()
        if isinstance(item, work.ProbeGuest):
            from workers.validator import guest_probe  # noqa: PLC0415 (lazy import)

            probe = partial(guest_probe.fetch_served_certificate, self._resolver, sockets, item)
            calls.start(lease.lease_id, sockets, probe, PROBE_ABORT_AFTER_MS)
            return
        assert isinstance(item, work.ValidateChallenge), "not a validator's work item"
        calls.start(
            lease.lease_id,
            sockets,
            partial(ValidationAttempt(self._resolver, sockets).run, item),
            ABORT_AFTER_MS,
        )


def to_validation_result(
    item: work.ValidateChallenge, answer: Result | Exception
) -> work.ChallengeValidationResult:
    """Return the validation result, mapping a timeout or exception to a connection problem."""
    if isinstance(answer, work.ChallengeValidationResult):
        return answer
    detail = f"{item.name} timed out or sent an invalid HTTP or TLS response"
    return work.ChallengeValidationResult("connection", detail)


def _wait_for_result_or_work(ctx: WorkerContext, wait_ms: int, wakeup_fd: int) -> None:
    """Wait until a validation finishes or new work is announced."""
    events = ctx.events
    if events is None:
        ctx.wait(wait_ms, wakeup_fd)
        return
    ctx.wait(wait_ms, wakeup_fd, events.socket)
    while events.receive() is not None:
        pass  # drain the events; the caller polls the broker anyway


def _report_validation_result(
    ctx: WorkerContext, lease: work.Lease, answer: Result | Exception
) -> None:
    """Log a validation result and report it to the broker."""
    if isinstance(lease.item, work.ProbeGuest):
        if not isinstance(answer, work.GuestProbeResult):
            answer = work.GuestProbeResult(error="timed out")
        with suppress(LeaseLostError):  # the check is still due
            ctx.ask(work.CompleteWork(lease.lease_id, answer), Ack)
        return
    assert isinstance(lease.item, work.ValidateChallenge), "not a validator's work item"
    answer = to_validation_result(lease.item, answer)
    fields = {"name": lease.item.name, "challenge": lease.item.challenge}
    if answer.problem:
        log(EventName.CHALLENGE_FAILED, detail=answer.detail, **fields)
    else:
        log(EventName.CHALLENGE_MET, address=answer.address, **fields)
    try:
        ctx.ask(work.CompleteWork(lease.lease_id, answer), Ack)
    except LeaseLostError as error:
        log(EventName.CHALLENGE_FAILED, detail=error.detail, **fields)
