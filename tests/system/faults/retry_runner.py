"""Kill the broker during a request, restart it, and retry with the same request ID.

The resulting journal is compared with a control run in which the broker replied before it was
killed. The request must have exactly one effect, or no effect and an error with a specific code.
"""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from broker.server.authority.keys.vault import load_ca_key_directory
from broker.wire.base import ErrorReply, Reply, Request
from broker.wire.codec import encode
from broker.wire.ids import Service
from broker.wire.messages import ReplyEnvelope
from tests.system.faults.crash import CrashEnvironment
from tests.system.faults.retry_cases import PreparedMesh, RetryCase
from tests.system.faults.standalone_broker import (
    BrokerDiedError,
    BrokerForkServer,
    BrokerHome,
    RawZMQClient,
)

REQUEST_FAILPOINTS = (
    "decide.before",
    "row.after",
    "decide.after",
    "commit.before",
    "head.after",
    "commit.after",
    "answer.before",
    "send.after",
)
"""The failpoints that a request passes, in order from receipt to reply."""
FILE_FAILPOINTS = (
    "write-new.before",
    "write-new.after",
    "write-atomic.after",
    "job.before",
    "job.after",
)
"""Failpoints for requests that use background jobs or write files."""


@dataclass(frozen=True)
class RetryOutcome:
    """The result of sending one request before and after a broker restart.

    Attributes:
        first: The reply before the kill, or None if the broker died first.
        second: The reply to the retry after the restart.
        third: The reply to a second retry.
        events: The new journal events, excluding those that every startup adds.
        slots: The number of key slots in the vault at the end.
    """

    first: ReplyEnvelope | None
    second: ReplyEnvelope
    third: ReplyEnvelope
    events: tuple[str, ...]
    slots: int


def run_retry_case(
    environment: CrashEnvironment, prepared: PreparedMesh, case: RetryCase, point: str
) -> RetryOutcome:
    """Run one case on a copy of the prepared mesh.

    If `point` is empty, the broker is killed after it replies.
    """
    launcher = environment.nursery
    home = prepared.home.copy_to_new_directory()
    try:
        request_id = secrets.token_bytes(16)
        with _start_broker_session(home, launcher) as session:
            request = case.ready(prepared, session.ask)
            session.get_service_client(case.service)
            if point and environment.arm is not None:
                environment.arm(home, point)
            elif point:
                launcher.arm_failpoint(point)
            first = session.answer(case.service, request_id, request)
        environment.after_kill(home)
        with _start_broker_session(home, launcher) as session:
            second = session.answer(case.service, request_id, request)
            assert second is not None, home.log()[-2000:]
            third = second
            if case.remembered:
                third = session.answer(case.service, request_id, request) or second
        return RetryOutcome(
            first, second, third, _read_new_journal_events(prepared, home), _count_key_slots(home)
        )
    finally:
        home.delete_directory_and_log()


def find_retry_violation(case: RetryCase, control: RetryOutcome, outcome: RetryOutcome) -> str:
    """Compare `outcome` with the control run and describe the violation, or return ""."""
    refused = isinstance(outcome.second.reply, ErrorReply)
    if case.remembered and _encode_reply(outcome.second) != _encode_reply(outcome.third):
        return (
            f"two retries got different replies: {outcome.second.reply} and {outcome.third.reply}"
        )
    if (
        case.remembered
        and outcome.first
        and _encode_reply(outcome.first) != _encode_reply(outcome.second)
    ):
        return f"the reply changed from {outcome.first.reply} to {outcome.second.reply}"
    if (
        isinstance(outcome.second.reply, ErrorReply)
        and outcome.second.reply.code in _UNEXPECTED_CODES
    ):
        return f"unexpected error code: {outcome.second.reply}"
    events = tuple(dict.fromkeys(outcome.events)) if case.row_first else outcome.events
    if events != control.events and not (
        refused and _events_are_prefix_of_control(outcome, control)
    ):
        return f"effects {outcome.events} differ from the control run's {control.events}"
    if refused:
        done = _was_request_committed(case, control, outcome)
        return (
            (f"the request was committed, but its retry failed: {outcome.second.reply}")
            if done
            else ""
        )
    same = outcome.slots == control.slots
    return "" if same else f"{outcome.slots} key slots, but {control.slots} in the control run"


_IGNORED_EVENTS = {"ca.unlocked", "action.refused", "member.moved", "totp.step_used"}
"""Events that a broker startup or a rejected retry may add, or that depend on the time.

A TOTP step is recorded only if the prepared mesh has not used it, which changes during a test run.
"""
_UNEXPECTED_CODES = {"internal", "malformed", "unregistered"}


def _events_are_prefix_of_control(outcome: RetryOutcome, control: RetryOutcome) -> bool:
    """Return whether the run's events are a prefix of the control run's events."""
    return outcome.events == control.events[: len(outcome.events)]


def _was_request_committed(case: RetryCase, control: RetryOutcome, outcome: RetryOutcome) -> bool:
    """Return whether the request was fully committed, together with its stored reply."""
    is_kept = case.remembered and not case.row_first and bool(control.events)
    succeeds = not isinstance(control.second.reply, ErrorReply)
    return is_kept and succeeds and outcome.events == control.events


def _encode_reply(answer: ReplyEnvelope) -> bytes:
    return encode(answer)[1]


class _BrokerSession:
    """The client connections to one broker process, one per service."""

    def __init__(self, home: BrokerHome, launcher: BrokerForkServer) -> None:
        self._home, self._nursery = home, launcher
        self._callers: dict[Service, RawZMQClient] = {}

    def get_service_client(self, service: Service) -> RawZMQClient:
        """Return the client for `service`, registering it on first use."""
        if service not in self._callers:
            self._callers[service] = RawZMQClient(self._home, self._nursery, service)
        return self._callers[service]

    def answer(self, service: Service, request_id: bytes, request: Request) -> ReplyEnvelope | None:
        """Send a request and return the reply, or None if the broker dies first."""
        try:
            return self.get_service_client(service).ask(request_id, request)
        except BrokerDiedError:
            return None

    def ask(self, service: Service, request: Request) -> Reply:
        """Send a setup request, which must succeed."""
        answer = self.answer(service, secrets.token_bytes(16), request)
        assert answer is not None, self._home.log()[-2000:]
        assert not isinstance(answer.reply, ErrorReply), answer
        return answer.reply

    def close(self) -> None:
        """Close all clients."""
        for caller in self._callers.values():
            caller.close()


@contextmanager
def _start_broker_session(home: BrokerHome, launcher: BrokerForkServer) -> Iterator[_BrokerSession]:
    launcher.disarm_failpoint()
    launcher.start(home)
    session = _BrokerSession(home, launcher)
    try:
        yield session
    finally:
        session.close()
        launcher.disarm_failpoint()
        status = launcher.kill_broker()
    assert status == -9, (status, home.log()[-2000:])


def _read_new_journal_events(stage: PreparedMesh, home: BrokerHome) -> tuple[str, ...]:
    with stage.home.open_ledger_copy() as before, home.open_ledger_copy() as after:
        assert after.verify_chain()[2] is None
        assert after.find_corrupt_derived_tables() == ()
        rows: list[Any] = after.list_audit_rows(before.head.sequence, 500)
    return tuple(row.event for row in rows if row.event not in _IGNORED_EVENTS)


def _count_key_slots(home: BrokerHome) -> int:
    vault = load_ca_key_directory(home.paths.authority)
    assert vault is not None
    return len(vault.sealed.slots)
