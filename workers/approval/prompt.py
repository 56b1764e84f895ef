"""The `prompt` decider, which asks an operator on the terminal."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from broker.common.clock import boottime_ms
from broker.common.duration import Duration
from broker.common.errors import LeaseLostError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.wire.processes.work import ApprovalResult, RequestApproval
from workers.approval import prompt_rules
from workers.approval.terminal import Terminal, TerminalGoneError

if TYPE_CHECKING:
    from workers.shared.peers.threaded_calls import Waiter


class PromptDecider:
    """Prompts for yes or no. Denies on timeout, or if the terminal is closed or missing.

    Args:
        open_terminal: Opens the terminal, or raises `OSError` if there is none.
        operator: The name to record with the decision.
        timeout: How long to wait for an answer.
    """

    def __init__(
        self, open_terminal: Callable[[], Terminal], operator: str, timeout: Duration
    ) -> None:
        self._open_terminal = open_terminal
        self._operator = operator
        self._timeout = timeout

    def decide(self, item: RequestApproval, waiter: Waiter) -> ApprovalResult | None:
        """Return the operator's decision, a denial, or None if the process is stopping."""
        try:
            terminal = self._open_terminal()
        except OSError:
            log(
                EventName.APPROVAL_DENIED,
                level="warning",
                host=item.host,
                reason=prompt_rules.AUTO_DENY_REASON,
            )
            return prompt_rules.make_denial(prompt_rules.AUTO_DENY_REASON)
        with terminal:
            try:
                self._show_prompt(terminal, item)
                return self._wait_for_answer(terminal, waiter, item.method)
            except TerminalGoneError:
                return prompt_rules.make_denial(
                    "the terminal was closed before the operator answered", self._operator
                )
            except LeaseLostError:
                terminal.write("\nThe request was decided elsewhere or is no longer pending.\n")
                raise

    def _show_prompt(self, terminal: Terminal, item: RequestApproval) -> None:
        terminal.write(prompt_rules.describe_join_request(item))
        # Input typed before the request was displayed must not count as the answer.
        terminal.discard_input()
        terminal.write(
            prompt_rules.format_approval_prompt(
                item.host, self._timeout.s, has_words=bool(item.words)
            )
        )

    def _wait_for_answer(
        self, terminal: Terminal, waiter: Waiter, method: str
    ) -> ApprovalResult | None:
        deadline_ms = boottime_ms() + self._timeout.ms
        while (left_ms := deadline_ms - boottime_ms()) > 0:
            if waiter.stopping():
                terminal.write("\nStopping; the request remains pending.\n")
                return None
            waiter.wait(left_ms, terminal.fileno())
            line = terminal.read_line()
            answer = None if line is None else prompt_rules.parse_yes_no(line)
            if answer:
                return prompt_rules.make_approval(self._operator, method)
            if answer is False:
                return prompt_rules.make_denial("denied by the operator", self._operator)
            if line is not None:
                terminal.write("Please type yes or no: ")
        terminal.write("\nNo answer: denied.\n")
        return prompt_rules.make_denial(f"no answer within {self._timeout.s} s")
