"""The approval loop against a stub broker, and its prompt on a real pseudo-terminal."""

import contextlib
import fcntl
import logging
import os
import pty
import termios
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.duration import Duration
from broker.common.errors import ForbiddenError, LeaseLostError, NotPrimaryError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.common.units import UnixSeconds
from broker.wire.base import Reply, Request
from broker.wire.hosts.approval import ApprovalListView, JoinApprovalRequest, ListApprovals
from broker.wire.ids import Service
from broker.wire.processes.liveness import RegisterWorker, WorkerHeartbeat
from broker.wire.processes.work import (
    ApprovalResult,
    CompleteWork,
    ExtendLease,
    GenerateKeyAndCSR,
    ReleaseLease,
    RequestApproval,
    WorkFailed,
)
from tests.support.polling import PATIENCE_MS, eventually
from tests.support.workers.approval_harness import ITEM, ApprovalHarness
from tests.support.workers.worker_loop_helpers import (
    get_logged_event_fields,
    open_worker_context,
    start_worker_process,
)
from workers.approval.decider import DenyAllDecider, LeavePendingDecider
from workers.approval.loop import PERIOD_MS, ApprovalLoop
from workers.approval.prompt import PromptDecider
from workers.approval.prompt_rules import AUTO_DENY_REASON
from workers.approval.terminal import Terminal
from workers.shared.loop import IterationResult
from workers.shared.peers.threaded_calls import Waiter


class TerminalUser:
    """Simulates the operator at the other end of a pseudo-terminal."""

    def __init__(self) -> None:
        self._master, self._slave = pty.openpty()
        self.path = Path(os.ttyname(self._slave))
        self.opened = 0
        self._screen = b""

    def open(self) -> Terminal:
        """Open the pseudo-terminal in the way that the interactive approval prompt does."""
        self.opened += 1
        return Terminal(self.path)

    def type(self, text: str) -> None:
        """Send keystrokes to the terminal."""
        os.write(self._master, text.encode())

    def is_text_on_screen(self, text: str) -> bool:
        """Return whether `text` is on the screen by now."""
        os.set_blocking(self._master, False)
        with contextlib.suppress(OSError):
            self._screen += os.read(self._master, 65536)
        return text in self._screen.decode(errors="replace")

    def has_typed_ahead(self) -> bool:
        """Return whether a whole line waits in the terminal's input queue."""
        os.set_blocking(self._slave, False)
        waiting = bytearray(4)
        fcntl.ioctl(self._slave, termios.FIONREAD, waiting)
        return int.from_bytes(waiting, "little") > 0

    def answer_when_prompted(self, text: str) -> threading.Thread:
        """Start a thread that types `text` once the prompt appears."""

        def wait_and_type() -> None:
            eventually(lambda: self.is_text_on_screen("yes or no"))
            self.type(text)

        thread = threading.Thread(target=wait_and_type)
        thread.start()
        return thread

    def close_terminal(self) -> None:
        for fd in (self._master, self._slave):
            with contextlib.suppress(OSError):
                os.close(fd)


@pytest.fixture
def terminal_user() -> Iterator[TerminalUser]:
    """An operator at a pseudo-terminal."""
    user = TerminalUser()
    yield user
    user.close_terminal()


@pytest.fixture
def approval_harness(paths: Paths, settings: Settings) -> Iterator[ApprovalHarness]:
    """A stub broker with one pending join request."""
    one = ApprovalHarness(paths, settings)
    yield one
    one.stop.close()


def make_prompting_approval_loop(person: TerminalUser, timeout_ms: int = 5000) -> ApprovalLoop:
    """Return an approval loop that prompts on the simulated terminal."""
    return ApprovalLoop(PromptDecider(person.open, "anna", Duration(timeout_ms)))


def test_decider_named_deny_denies_the_join_request_and_logs_the_reason(
    approval_harness: ApprovalHarness, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "certmesh")

    approval_harness.run_iteration(ApprovalLoop(DenyAllDecider()))

    assert approval_harness.get_reported_decision() == ApprovalResult(
        approve=False, operator="", reason=AUTO_DENY_REASON
    )
    (line,) = get_logged_event_fields(caplog, EventName.APPROVAL_DENIED)
    assert line["reason"] == "enrollment auto-denied (no interactive console to approve)"


def test_decider_named_queue_leaves_join_request_pending_and_reports_queue_length(
    approval_harness: ApprovalHarness,
) -> None:
    pending = JoinApprovalRequest(
        approval_id=ITEM.approval_id,
        host=ITEM.host,
        sans=ITEM.sans,
        source=ITEM.source,
        method=ITEM.method,
        key_fingerprint=ITEM.key_fingerprint,
        words=ITEM.words,
        requested_at=UnixSeconds(1),
        expires_at=UnixSeconds(2),
        state="pending",
    )
    approval_harness.extra[ListApprovals] = lambda _: ApprovalListView(approvals=(pending,))

    outcome = approval_harness.run_iteration(ApprovalLoop(LeavePendingDecider()))

    assert approval_harness.get_reported_decision().approve is None
    assert outcome.state == "1 waiting for approval"


def test_deferred_join_request_that_is_offered_again_causes_no_busy_loop(
    approval_harness: ApprovalHarness,
) -> None:
    approval_harness.items = [ITEM, ITEM]
    loop = ApprovalLoop(LeavePendingDecider())

    with (
        approval_harness.broker,
        open_worker_context(
            approval_harness.paths, approval_harness.settings, Service.APPROVAL
        ) as context,
    ):
        first, second = loop.run_iteration(context), loop.run_iteration(context)

    assert first.next_in_ms == 0
    assert second.next_in_ms == PERIOD_MS


def test_idle_loop_waits_for_interval_given_by_broker(approval_harness: ApprovalHarness) -> None:
    approval_harness.items = []

    outcome = approval_harness.run_iteration(ApprovalLoop(DenyAllDecider()))

    assert outcome == IterationResult(next_in_ms=4000, state="no pending requests")


def test_listing_approvals_is_not_retried_after_the_broker_forbids_it(
    approval_harness: ApprovalHarness,
) -> None:

    def raise_forbidden(_: Request) -> Reply:
        raise ForbiddenError("not for you")

    approval_harness.items = []
    approval_harness.extra[ListApprovals] = raise_forbidden
    loop = ApprovalLoop(DenyAllDecider())

    with (
        approval_harness.broker,
        open_worker_context(
            approval_harness.paths, approval_harness.settings, Service.APPROVAL
        ) as context,
    ):
        assert [loop.run_iteration(context).state for _ in range(2)] == ["", ""]

    assert len(approval_harness.broker.received_requests(ListApprovals)) == 1


def test_loop_idles_without_error_on_non_primary(approval_harness: ApprovalHarness) -> None:

    def raise_not_primary(_: Request) -> Reply:
        raise NotPrimaryError("nas is not the primary")

    approval_harness.items = []
    approval_harness.extra[ListApprovals] = raise_not_primary

    outcome = approval_harness.run_iteration(ApprovalLoop(DenyAllDecider()))

    assert outcome.error == ""
    assert outcome.state.startswith("idle")


def test_unexpected_work_type_is_completed_as_failed(approval_harness: ApprovalHarness) -> None:
    approval_harness.items = [GenerateKeyAndCSR(host="node-c")]

    approval_harness.run_iteration(ApprovalLoop(DenyAllDecider()))

    (call,) = approval_harness.broker.received_requests(CompleteWork)
    assert isinstance(call.result, WorkFailed)


def test_decider_crash_denies_request(
    approval_harness: ApprovalHarness, caplog: pytest.LogCaptureFixture
) -> None:
    """A bug must neither admit the host nor leave it waiting forever."""
    caplog.set_level(logging.DEBUG, "certmesh")

    class CrashingDecider:
        def decide(self, item: RequestApproval, waiter: Waiter) -> ApprovalResult | None:
            raise RuntimeError(f"no idea about {item.host} {waiter}")

    approval_harness.run_iteration(ApprovalLoop(CrashingDecider()))

    assert approval_harness.get_reported_decision() == ApprovalResult(
        approve=False, operator="", reason="the decider failed: RuntimeError"
    )
    assert get_logged_event_fields(caplog, EventName.DECIDER_CRASHED)


def test_answering_yes_approves_the_join_and_records_the_operator(
    approval_harness: ApprovalHarness, terminal_user: TerminalUser
) -> None:
    typing = terminal_user.answer_when_prompted("yes\n")

    approval_harness.run_iteration(make_prompting_approval_loop(terminal_user))

    typing.join()
    assert approval_harness.get_reported_decision() == ApprovalResult(
        approve=True, operator="anna", reason=""
    )


def test_answering_yes_approves_the_request_of_a_service_as_such(
    approval_harness: ApprovalHarness, terminal_user: TerminalUser
) -> None:
    approval_harness.items = [replace(ITEM, method="service", words=())]
    typing = terminal_user.answer_when_prompted("yes\n")

    approval_harness.run_iteration(make_prompting_approval_loop(terminal_user))

    typing.join()
    assert approval_harness.get_reported_decision() == ApprovalResult(True, "anna", "", "service")


def test_answering_no_denies_the_join_and_records_the_operator(
    approval_harness: ApprovalHarness, terminal_user: TerminalUser
) -> None:
    typing = terminal_user.answer_when_prompted("n\n")

    approval_harness.run_iteration(make_prompting_approval_loop(terminal_user))

    typing.join()
    assert (
        approval_harness.get_reported_decision().approve,
        approval_harness.get_reported_decision().operator,
    ) == (
        False,
        "anna",
    )


def test_unclear_answer_repeats_prompt(
    approval_harness: ApprovalHarness, terminal_user: TerminalUser
) -> None:
    typing = terminal_user.answer_when_prompted("\nmaybe\nyes\n")

    approval_harness.run_iteration(make_prompting_approval_loop(terminal_user))

    typing.join()
    assert approval_harness.get_reported_decision().approve is True
    eventually(lambda: terminal_user.is_text_on_screen("Please type yes or no"))


def test_input_typed_before_prompt_is_discarded(
    approval_harness: ApprovalHarness, terminal_user: TerminalUser
) -> None:
    """An extra "yes" meant for the previous host must not approve the next one."""
    terminal_user.type("yes\nyes\n")
    eventually(terminal_user.has_typed_ahead)

    approval_harness.run_iteration(make_prompting_approval_loop(terminal_user, timeout_ms=300))

    assert approval_harness.get_reported_decision().approve is False
    assert "no answer" in approval_harness.get_reported_decision().reason


@pytest.mark.long
def test_prompt_timeout_denies_request(
    approval_harness: ApprovalHarness, terminal_user: TerminalUser
) -> None:
    """The reason states how long the prompt waited."""
    approval_harness.run_iteration(make_prompting_approval_loop(terminal_user, timeout_ms=1000))

    assert approval_harness.get_reported_decision() == ApprovalResult(
        approve=False, operator="", reason="no answer within 1 s"
    )


def test_closed_terminal_denies_request(
    approval_harness: ApprovalHarness, terminal_user: TerminalUser
) -> None:

    def close_terminal_when_prompted() -> None:
        eventually(lambda: terminal_user.is_text_on_screen("yes or no"))
        terminal_user.close_terminal()

    leaving = threading.Thread(target=close_terminal_when_prompted)
    leaving.start()

    approval_harness.run_iteration(make_prompting_approval_loop(terminal_user))

    leaving.join()
    assert approval_harness.get_reported_decision().approve is False
    assert "terminal was closed" in approval_harness.get_reported_decision().reason


def test_end_of_input_denies_request(
    approval_harness: ApprovalHarness, terminal_user: TerminalUser
) -> None:
    typing = terminal_user.answer_when_prompted("\x04")

    approval_harness.run_iteration(make_prompting_approval_loop(terminal_user))

    typing.join()
    assert approval_harness.get_reported_decision().approve is False


def test_prompt_without_terminal_denies_request(approval_harness: ApprovalHarness) -> None:

    def open_dev_null_as_terminal() -> Terminal:
        return Terminal(Path("/dev/null"))

    approval_harness.run_iteration(
        ApprovalLoop(PromptDecider(open_dev_null_as_terminal, "anna", Duration(5000)))
    )

    assert approval_harness.get_reported_decision().reason == AUTO_DENY_REASON


def test_worker_sends_heartbeats_and_extends_work_lease_while_prompting(
    approval_harness: ApprovalHarness, terminal_user: TerminalUser
) -> None:
    approval_harness.ttl_ms = 300

    def answer_late() -> None:
        eventually(lambda: len(approval_harness.broker.received_requests(ExtendLease)) >= 3)
        terminal_user.type("yes\n")

    thinking = threading.Thread(target=answer_late)
    thinking.start()
    beats_before = len(approval_harness.broker.received_requests(WorkerHeartbeat))

    approval_harness.run_iteration(make_prompting_approval_loop(terminal_user))

    thinking.join()
    assert approval_harness.get_reported_decision().approve is True
    assert {call.lease_id for call in approval_harness.broker.received_requests(ExtendLease)} == {7}
    assert len(approval_harness.broker.received_requests(WorkerHeartbeat)) > beats_before + 1


def test_prompt_is_abandoned_when_the_work_lease_is_lost(
    approval_harness: ApprovalHarness, terminal_user: TerminalUser, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "certmesh")
    approval_harness.ttl_ms = 300

    def raise_lease_lost(_: Request) -> Reply:
        raise LeaseLostError("lease 7 ended")

    approval_harness.extra[ExtendLease] = raise_lease_lost

    outcome = approval_harness.run_iteration(make_prompting_approval_loop(terminal_user))

    assert approval_harness.broker.received_requests(CompleteWork) == []
    assert outcome.next_in_ms == 0
    eventually(lambda: terminal_user.is_text_on_screen("decided elsewhere"))
    assert get_logged_event_fields(caplog, EventName.APPROVAL_RELEASED)


def test_temporary_error_extending_the_work_lease_does_not_end_the_prompt(
    approval_harness: ApprovalHarness, terminal_user: TerminalUser
) -> None:
    approval_harness.ttl_ms = 300

    def raise_busy(_: Request) -> Reply:
        raise ForbiddenError("in the middle of a restart")

    approval_harness.extra[ExtendLease] = raise_busy

    def answer_late() -> None:
        eventually(lambda: len(approval_harness.broker.received_requests(ExtendLease)) >= 2)
        terminal_user.type("yes\n")

    thinking = threading.Thread(target=answer_late)
    thinking.start()

    approval_harness.run_iteration(make_prompting_approval_loop(terminal_user))

    thinking.join()
    assert approval_harness.get_reported_decision().approve is True


def test_shutdown_during_prompt_releases_the_work_lease_without_deciding(
    approval_harness: ApprovalHarness, terminal_user: TerminalUser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("workers.approval.loop.RELEASE_TIMEOUT_MS", PATIENCE_MS)
    monkeypatch.setattr("broker.client.sync_client.STOP_GRACE_MS", PATIENCE_MS)

    def stop_worker_when_prompted() -> None:
        eventually(lambda: terminal_user.is_text_on_screen("yes or no"))
        approval_harness.stop.trigger()

    stopping = threading.Thread(target=stop_worker_when_prompted)
    stopping.start()

    approval_harness.run_iteration(make_prompting_approval_loop(terminal_user, timeout_ms=30_000))

    stopping.join()
    assert [call.lease_id for call in approval_harness.broker.received_requests(ReleaseLease)] == [
        7
    ]
    assert approval_harness.broker.received_requests(CompleteWork) == []


@pytest.mark.long
def test_approval_worker_run_with_once_flag_denies_joins_by_default(
    approval_harness: ApprovalHarness,
) -> None:
    with approval_harness.broker:
        process = start_worker_process("workers.approval", approval_harness.paths, "--once")
        output, _ = process.communicate(timeout=20)

    assert process.returncode == 0, output
    assert approval_harness.get_reported_decision().reason == AUTO_DENY_REASON


@pytest.mark.long
def test_decider_option_overrides_settings_and_changes_the_worker_instance_name(
    approval_harness: ApprovalHarness,
) -> None:
    with approval_harness.broker:
        process = start_worker_process(
            "workers.approval", approval_harness.paths, "--once", "--decider", "queue"
        )
        output, _ = process.communicate(timeout=20)

    assert process.returncode == 0, output
    assert approval_harness.get_reported_decision().approve is None
    (ready,) = approval_harness.broker.received_requests(RegisterWorker)
    assert ready.instance == f"approval-queue-{process.pid}"


@pytest.mark.long
def test_unknown_decider_option_exits_with_usage_error(approval_harness: ApprovalHarness) -> None:
    process = start_worker_process("workers.approval", approval_harness.paths, "--decider", "allow")
    output, _ = process.communicate(timeout=20)

    assert process.returncode == 2
    assert output.strip() == "certmesh: --decider must be one of: deny, queue, prompt, webhook"
