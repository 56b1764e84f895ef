"""Capacity limits and fair ordering for the approval queue.

Invariants: no source address exceeds its quota, and a flood from a few sources can neither fill the
reserved slots nor push other requests to the back.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from broker.common.errors import BusyError, ThrottledError
from broker.common.sentences import Command
from broker.server.engine.core.logic.lockout import get_source_lockout_key

PENDING_MAX = 256
"""Maximum number of pending requests. Further ones are rejected until some are decided."""
PENDING_PER_SOURCE_MAX = 8
"""Maximum pending requests per source address. It allows several machines behind one NAT."""
RESERVED_SLOTS = 64
"""Queue slots reserved for source addresses that have no pending request yet."""
RETRY_MS = 30_000
HINT = Command("certmesh approval list", on="the CA")


def check_approval_queue_has_room(
    pending: Sequence[tuple[str, str]], source: str, host: str, quota: int = PENDING_PER_SOURCE_MAX
) -> None:
    """Check that the queue can take a request for `host` from `source`.

    `pending` has the source address and host name of every queued request.

    Raises:
        BusyError: The queue is full.
        ThrottledError: This source is over its quota or already has a request for this host.
    """
    from_source = [
        name
        for other, name in pending
        if get_source_lockout_key(other) == get_source_lockout_key(source)
    ]
    if host in from_source:
        raise ThrottledError(
            f"a request for {host} from this address is already pending",
            hint=HINT,
            retry_after_ms=RETRY_MS,
        )
    if len(from_source) >= quota:
        raise ThrottledError(
            f"{len(from_source)} requests from {source} are already pending",
            hint=HINT,
            retry_after_ms=RETRY_MS,
        )
    if len(pending) >= (PENDING_MAX - RESERVED_SLOTS if from_source else PENDING_MAX):
        raise BusyError(
            "too many requests are waiting for approval", hint=HINT, retry_after_ms=RETRY_MS
        )


def order_round_robin_by_source_address[T](
    rows: Iterable[T], source_of: Callable[[T], str]
) -> list[T]:
    """Reorder requests round-robin by source address. `rows` must be sorted oldest first."""
    counts: Counter[str] = Counter()
    ranked: list[tuple[int, T]] = []
    for row in rows:
        key = get_source_lockout_key(source_of(row))
        ranked.append((counts[key], row))
        counts[key] += 1
    return [row for _, row in sorted(ranked, key=lambda entry: entry[0])]
