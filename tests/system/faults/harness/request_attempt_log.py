"""The log of request attempts and their results, which the ledgers are checked against."""

import threading
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import override

from tests.system.faults.harness.http_probe import Outcome

BULKY = frozenset({"der", "issuing"})
"""Large fields that are omitted from reports."""


@dataclass(frozen=True, slots=True)
class RequestAttempt:
    """One attempt of a workload operation, and the response that the client received.

    Attributes:
        op: Operation name; attempts with the same name are retries of one request.
        kind: Operation type: join, renew, revoke, invite, heartbeat, approve, deny, leave, race.
        host: The host that the operation concerns.
        node: The node that received the request.
        began_ms: Start time on the boot-time clock.
        ended_ms: End time on the boot-time clock.
        outcome: `done`, `refused`, `unknown`, or `wrong`.
        code: The error code, if rejected.
        detail: The reason for a failure.
        facts: From the response: `serial`, `leaf` (its digest), `key`, `member`, `invite`,
            `approval`, and the certificates (`der`, `issuing`). From the request: `key` and
            `secret` (the invite secret's digest) for a join, and `by` (the authenticated member ID)
            for a member's request.
    """

    op: str
    kind: str
    host: str
    node: str
    began_ms: int
    ended_ms: int
    outcome: Outcome
    code: str = ""
    detail: str = ""
    facts: Mapping[str, str] = field(default_factory=dict)

    @property
    def succeeded(self) -> bool:
        """Whether the client received a success response."""
        return self.outcome == "done"

    @override
    def __str__(self) -> str:
        """Return one line for a report."""
        result = self.code or self.outcome
        shown = {name: text for name, text in self.facts.items() if name not in BULKY}
        facts = " ".join(f"{name}={text[:16]}" for name, text in shown.items())
        took = f"{self.began_ms}+{self.ended_ms - self.began_ms}ms"
        return f"{took} {self.op} {self.kind} {self.host} at {self.node}: {result} {facts}".rstrip()


class RequestAttemptLog:
    """A thread-safe log of every request attempt during the lifetime of one mesh."""

    def __init__(self, attempts: Iterable[RequestAttempt] = ()) -> None:
        self._lock = threading.Lock()
        self._attempts = list(attempts)

    def append(self, attempt: RequestAttempt) -> None:
        """Append an attempt."""
        with self._lock:
            self._attempts.append(attempt)

    def all(self) -> tuple[RequestAttempt, ...]:
        """Return all attempts so far, in order of completion."""
        with self._lock:
            return tuple(self._attempts)

    def list_attempts_from_index(self, count: int) -> tuple[RequestAttempt, ...]:
        """Return the attempts after the first `count`."""
        return self.all()[count:]


def get_last_attempt_per_operation(attempts: Iterable[RequestAttempt]) -> dict[str, RequestAttempt]:
    """Return the last attempt of each operation, by operation name."""
    return {item.op: item for item in attempts}
