"""Member counts and event counters for metrics. Sans-IO.

The roster is counted one page at a time, which bounds the cost of each step. A typical LAN fits in
one page. For a larger mesh, metrics report the last complete count, which is a few seconds old.
"""

from collections import Counter
from collections.abc import Iterator, Mapping

import msgspec

from broker.common.runtime.metrics import MetricsRecorder
from broker.common.units import Millis
from broker.wire.base import ErrorReply, Request
from broker.wire.hosts.approval import SERVICE_METHOD
from broker.wire.hosts.enrollment import JoinMeshRequest
from broker.wire.ids import Role
from broker.wire.journal import facts
from broker.wire.messages import AnyReply
from broker.wire.monitoring.metrics import Metric
from broker.wire.processes.liveness import WorkerHeartbeat

COUNT_TTL_MS = 5_000
"""How long a completed count is reused."""


class MemberCounts(msgspec.Struct, frozen=True):
    """A completed count: members by role and state, and how many have the newest bundle."""

    members: Mapping[tuple[Role, str], int]
    enforcing: int


class MemberCounter(msgspec.Struct):
    """An incremental count of the members, together with the last completed count.

    `after` is the last member ID counted so far, or None if no count is in progress.
    """

    after: str | None = None
    last: MemberCounts | None = None
    _last_ms: Millis | None = None
    _members: Counter[tuple[Role, str]] = msgspec.field(default_factory=Counter)
    _enforcing: int = 0

    def begin(self, now_ms: Millis) -> None:
        """Start counting the members, unless a count is in progress or the last is still fresh."""
        if self.after is None and (self._last_ms is None or now_ms - self._last_ms >= COUNT_TTL_MS):
            self.after = ""
            self._enforcing = 0
            self._members = Counter()

    def add_member(self, role: Role, state: str, *, enforces: bool) -> None:
        self._members[role, state] += 1
        self._enforcing += enforces

    def finish(self, now_ms: Millis) -> None:
        """Complete the current count and store it in `last`."""
        self.last = MemberCounts(self._members, self._enforcing)
        self._last_ms = now_ms
        self.after = None

    def reset(self) -> None:
        """Discard all counts, because this node is no longer the primary."""
        self.after = self.last = self._last_ms = None


Series = tuple[Metric, tuple[str, ...]]
"""A counter and its label values."""


DEFERRED = "deferred"
"""The result label for a request whose reply is deferred."""


INITIAL_SERIES: tuple[Series, ...] = (
    *((Metric.RENEWALS_TOTAL, (result,)) for result in ("ok", "failed", "refused")),
    (Metric.ISSUED_TOTAL, ()),
    *((Metric.REVOKED_TOTAL, (cause,)) for cause in ("revoked", "left", "rejoined", "merged")),
    *((Metric.FAILOVERS_TOTAL, (cause,)) for cause in ("silence", "handover", "operator")),
    *(
        (Metric.JOINS_TOTAL, (method, result))
        for method in ("invite", "totp")
        for result in ("joined", "pending", "refused")
    ),
)
"""Series that are initialized to zero.

Otherwise, monitoring could not detect their first increment.
"""


def iter_counters_for_journal_record(fact: facts.AnyFact) -> Iterator[Series]:
    """Yield the metric counters to increment when a journal record is committed."""
    match fact:
        case facts.CertificateIssued() | facts.CertificateRenewed():
            yield Metric.ISSUED_TOTAL, ()
        case facts.MemberRevoked(cause=cause):
            yield Metric.REVOKED_TOTAL, (cause,)
        case facts.MemberJoined(method=method):
            yield Metric.JOINS_TOTAL, (method, "joined")
        case facts.ApprovalRequested(method=method) if method != SERVICE_METHOD:
            yield Metric.JOINS_TOTAL, (method, "pending")
        case facts.FailoverPromoted(cause=cause):
            yield Metric.FAILOVERS_TOTAL, (cause,)
        case _:
            return


def iter_counters_for_request(request: Request, reply: AnyReply | None) -> Iterator[Series]:
    """Yield the counters to increment for a request. `reply` is None if none was sent yet."""
    is_deferred = reply is None and not isinstance(request, WorkerHeartbeat)
    result = DEFERRED if is_deferred else reply.code if isinstance(reply, ErrorReply) else "ok"
    yield Metric.BROKER_REQUESTS_TOTAL, (str(request.__struct_config__.tag), result)
    if isinstance(request, JoinMeshRequest) and isinstance(reply, ErrorReply):
        yield Metric.JOINS_TOTAL, ("invite" if request.invite_secret else "totp", "refused")


def make_recorder_with_counters_at_zero() -> MetricsRecorder:
    """Return a metrics recorder with the series in `INITIAL_SERIES` set to zero."""
    meter = MetricsRecorder()
    for metric, labels in INITIAL_SERIES:
        meter.count(metric, *labels, by=0)
    return meter
